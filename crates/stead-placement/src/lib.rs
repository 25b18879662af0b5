//! Computes where instances should run on an Incus or LXD cluster, given a snapshot and a policy.
//!
//! The priorities are, in order: hard constraints, group preferences, balance, and the cost of moves. The crate
//! provides a planner ([`plan()`]), an independent plan checker ([`check()`]), a function that places new instances
//! ([`place()`]), a check of which members can be lost ([`loss`]), and a [`scriptlet`] that applies the same rules inside the server.
//!
//! The crate does no I/O and reads no clock, so the caller must take the snapshots and perform the moves. Results do
//! not depend on the order of the snapshot's lists.

pub mod check;
pub mod load;
pub mod loss;
mod model;
mod objective;
pub mod place;
pub mod plan;
mod planner;
pub mod policy;
mod resource;
pub mod scriptlet;
pub mod settings;
pub mod snapshot;

pub use check::{check, check_for};
pub use objective::Objective;
pub use place::place;
pub use plan::{Plan, Report};
pub use planner::{plan, plan_for};
pub use policy::Policy;
pub use resource::Resource;
pub use snapshot::Snapshot;
