//! The process model that machines and networks share: detached supervisors, and children that die with them.
//!
//! A supervisor holds an exclusive `flock` on `<dir>/lock` until it exits. That lock, not a PID, determines whether it
//! is running. On a systemd host, supervisors run in transient scopes ([`scope`]). What a supervisor does is left to
//! `stead-machine` and `stead-network`.

// `eprintln!` panics if the write fails, which would kill a supervisor. Use `stead_os::note` instead.
#![deny(clippy::print_stderr)]

pub mod child;
pub mod daemon;
pub mod files;
pub mod scope;
pub mod sys;
pub mod teardown;

pub use daemon::DaemonError;
pub use teardown::TeardownError;
