//! Computes where instances should run on an Incus or LXD cluster, given a snapshot and a policy.
//!
//! The priorities are, in order: hard constraints, group preferences, balance, and the cost of moves. The crate
//! provides a planner ([`plan()`]), an independent plan checker ([`check()`]), placement for new instances
//! ([`place()`]), and a [`scriptlet`] that applies the same rules inside the server.
//!
//! It does no I/O and reads no clock, so taking snapshots and performing moves is up to the caller. Results do not
//! depend on the order of the snapshot's lists.

mod audit;
mod balance;
pub mod check;
mod economy;
mod exact;
mod exchange;
mod item;
mod levels;
pub mod load;
pub mod place;
pub mod plan;
mod planner;
pub mod policy;
mod problem;
mod repair;
mod schedule;
pub mod scriptlet;
mod search;
pub mod settings;
pub mod snapshot;
mod standing;
mod state;
mod why;

pub use check::check;
pub use place::place;
pub use plan::{Plan, Report};
pub use planner::plan;
pub use policy::Policy;
pub use problem::Resource;
pub use snapshot::Snapshot;
