//! Reads a cluster's state and converts it into a snapshot for the planner. Changes nothing in the cluster.

pub mod resources;
pub mod size;
pub mod snapshot;
pub mod usage;
