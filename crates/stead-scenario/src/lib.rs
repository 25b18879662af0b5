//! `stead test`: runs a workload through faults, judges what it observed, and shrinks a failure to its cause.
//!
//! ```text
//! Scenario + cluster file ─▶ Experiment ─seed─▶ Schedule ─run─▶ History ─checks─▶ Findings ─▶ Report
//!                                                  ▲                                  │
//!                                                  └───────────── shrink ─────────────┘
//! ```
//! A history is saved before it is judged. Only `run`, `session` and `output` have effects. Clusters, snapshots and faults are those of `stead-cluster`.

pub mod checks;
mod error;
mod experiment;
pub mod file;
#[cfg(test)]
mod fixtures;
mod logs;
mod output;
pub mod report;
mod run;
pub mod schedule;
pub mod session;
mod shrink;

pub use error::ScenarioError;
pub use experiment::{Cause, Experiment, KnownPoint};
pub use file::Scenario;
pub use output::OutputDir;
pub use stead_history as history;
