//! Helpers for processes, files, mounts, cgroups and sysctls that all parts of the node share.

pub mod async_fd;
pub mod blocking;
pub mod cgroups;
pub mod command;
pub mod files;
pub mod log;
pub mod mounts;
pub(crate) mod oom;
pub mod reaper;
pub mod sysctl;
