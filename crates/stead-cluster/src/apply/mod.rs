//! Observes a cluster on this host and applies plans to it. The plan makes all choices.

mod erase_refusal;
pub(crate) mod execute;
pub mod host_access;
pub mod kubernetes;
pub(crate) mod local;
pub mod machines;
pub mod manifests;
pub(crate) mod member_steps;
pub(crate) mod members;
pub mod memory;
pub mod network;
pub(crate) mod node_steps;
pub mod observe;
pub(crate) mod placement;
pub(crate) mod prepare;
pub(crate) mod reboot;
pub(crate) mod replace;
pub(crate) mod start_limiter;
pub(crate) mod verify;
pub(crate) mod wait;
