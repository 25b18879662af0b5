//! Moves one instance of an Incus or LXD cluster to another member, and keeps its data until the copy is durable.
//!
//! | module | purpose |
//! |---|---|
//! | [`mover`] | performs a move, and finishes or undoes an interrupted one |
//! | [`unit`](mod@unit) | an instance with its local volumes: recovery points, replicas and their promotion |
//! | [`service`] | runs an instance's check, and finds the last serving instance of a group |
//! | [`protection`] | chooses how a move survives a power cut, or refuses it |
//! | [`drain`] | empties a member that leaves, and returns its instances |
//! | [`volumes`], [`deletion`] | keep an instance's data until there is evidence that it is not needed |
//! | [`shell`], [`query`], [`engine_commands`] | run commands and SQL on the members |
//! | [`hold`] | lets a test hold a command at a named step |
//!
//! Nodes link this crate, so it must not depend on the planner. Callers choose the target and keep any journal.

pub mod copy_names;
pub mod deletion;
pub mod drain;
pub mod engine_commands;
pub mod hold;
pub mod interval;
mod migrate;
pub mod mover;
mod names;
pub mod operations;
pub mod power;
pub mod protection;
pub mod query;
pub mod service;
pub mod shell;
mod start;
pub mod temporary;
pub mod unit;
pub mod volumes;

pub use names::{id_from_host_name, id_of, project_of, project_or_default, uuid_of, volume_path};
pub use start::{settled_status, start, start_and_observe};
