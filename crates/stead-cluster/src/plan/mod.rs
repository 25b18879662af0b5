//! Plans: the steps that lead from the observed state to the desired state, and their dependencies.
//!
//! A plan is a serialisable value. [`plan()`] computes it without side effects and [`check`] verifies it independently.
//! Applying it involves no choices: the steps name the member that handles each join or removal, the way each machine
//! stops, and the node that initialises the cluster.

pub mod check;
mod deletions;
pub mod desired;
pub(crate) mod health;
pub(crate) mod non_members;
mod planner;
mod steps;
pub mod summary;
pub(crate) mod supported_changes;
mod text;
mod view;

pub use deletions::{Deletion, DeletionKind};
pub use planner::plan;
pub use steps::{Action, NetworkChange, Plan, Step, StepId, StopMode};
#[cfg(test)]
pub(crate) use text::text;

#[cfg(test)]
mod tests;
