//! Starts and supervises machines on every backend, manages their host networks, and implements `stead doctor`.
//!
//! Each machine has its own supervisor process (`stead machine supervise FILE`, [`supervise::run`]), which outlives the
//! command that started it. The supervisor holds an exclusive `flock` on `<dir>/lock` until it exits. That lock, not a
//! PID, determines whether a machine is running.

// `eprintln!` panics if the write fails, which would kill a supervisor. Use `stead_os::note` instead.
#![deny(clippy::print_stderr)]

pub mod backend;
mod cgroup;
mod child;
pub mod console;
mod daemon;
pub mod disks;
pub mod doctor;
mod error;
mod files;
mod frame_relay;
mod guest;
pub mod host;
pub mod kernel_net;
pub mod layers;
mod links;
mod metadata;
mod netlink;
pub mod netns;
pub mod network;
pub mod passt;
pub mod relay;
pub mod session;
pub mod spec;
mod spec_drive;
pub mod supervise;
mod sys;
pub mod teardown;
pub mod vm;

/// Parsers of untrusted input from guests and VMMs, exported for fuzzing.
pub mod parsers {
    pub use crate::{
        backend::firecracker::client::error_message as firecracker_refusal,
        metadata::http::Service as MetadataService,
    };
}

pub use cgroup::CgroupError;
pub use console::Terminal;
pub use daemon::DaemonError;
pub use error::MachineError;
pub use netlink::LinkError;
pub use spec::{Absence, Accelerator, MachinePhase, MachineSpec, MachineState};
pub use teardown::TeardownError;
