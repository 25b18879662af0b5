//! Subcommands of the node binary that run as ordinary processes rather than as PID 1.

pub mod connect;
mod privileges;
pub mod program;
