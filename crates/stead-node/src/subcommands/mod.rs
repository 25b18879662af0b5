//! Subcommands of the node binary that run as ordinary processes rather than as PID 1.

pub mod connect;
pub mod connections;
mod container;
mod privileges;
pub mod program;
