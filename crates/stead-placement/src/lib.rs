//! Computes where instances should run on an Incus or LXD cluster, given a snapshot and a policy.
//!
//! The priorities are, in order: hard constraints, group preferences, balance, and the cost of moves. The crate
//! provides a planner ([`plan()`]), an independent plan checker ([`check()`]), placement for new instances
//! ([`place()`]), and a [`scriptlet`] that applies the same rules inside the server.
//!
//! It does no I/O and reads no clock, so taking snapshots and performing moves is up to the caller. Results do not
//! depend on the order of the snapshot's lists.

pub mod check;
pub mod load;
mod model;
pub mod place;
pub mod plan;
mod planner;
pub mod policy;
mod resource;
pub mod scriptlet;
pub mod settings;
pub mod snapshot;

pub use check::check;
pub use place::place;
pub use plan::{Plan, Report};
pub use planner::plan;
pub use policy::Policy;
pub use resource::Resource;
pub use snapshot::Snapshot;
