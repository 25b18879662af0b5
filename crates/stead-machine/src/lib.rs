//! Starts and supervises machines on every backend, and implements `stead doctor`. Networks are left to
//! `stead-network`.
//!
//! Each machine has its own supervisor process (`stead machine supervise FILE`, [`supervise::run`]), which outlives the
//! command that started it. The supervisor holds an exclusive `flock` on `<dir>/lock` until it exits. That lock, not a
//! PID, determines whether a machine is running.

// `eprintln!` panics if the write fails, which would kill a supervisor. Use `stead_os::note` instead.
#![deny(clippy::print_stderr)]

pub mod backend;
mod cgroup;
pub mod console;
pub mod disks;
pub mod doctor;
mod error;
mod export;
mod guest;
pub mod host;
pub mod layers;
mod links;
pub mod machine;
mod markers;
mod migrate;
pub mod node;
mod spec_drive;
mod state;
pub mod stored;
pub mod supervise;

/// Parsers of untrusted input from guests and VMMs, exported for fuzzing.
pub mod parsers {
    pub use crate::backend::firecracker::client::error_message as firecracker_refusal;
    pub use crate::backend::qemu::migration_stream::split as split_migration_stream;
    pub use stead_network::{dns_alias::Alias as DnsAlias, metadata::http::Service as MetadataService};
}

pub use cgroup::CgroupError;
pub use console::Terminal;
pub use error::MachineError;
pub use machine::{Accelerator, Machine};
pub use state::{Absence, MachinePhase, MachineState};
pub use stead_supervisor::TeardownError;
pub use stored::{NodeMachine, StandaloneMachine, StoredMachine};
