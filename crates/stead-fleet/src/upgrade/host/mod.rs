//! Upgrades or reboots the hosts of a cluster one member at a time, evacuating each member first.

pub mod apply;
pub mod kernel;
pub mod plan;
pub mod progress;
