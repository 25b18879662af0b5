//! Helpers for processes, files, mounts, cgroups and sysctls that all parts of the node share.

pub(crate) mod async_fd;
pub(crate) mod blocking;
pub mod cgroups;
pub(crate) mod command;
pub(crate) mod files;
pub(crate) mod log;
pub mod mounts;
pub(crate) mod oom;
pub mod reaper;
pub(crate) mod sysctl;
