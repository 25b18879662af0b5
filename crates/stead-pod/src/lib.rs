//! Runs one member of an Incus or LXD cluster inside a container, either in a VM or nested on the host's kernel.
//!
//! [`run`] probes the pod ([`facts`]), makes a [`plan`] and applies it. This crate handles everything specific to pods:
//! privileges, ordinals, the LAN between pods, cluster membership and health probes. Creating and running the machine
//! is left to `stead-standalone` and `stead-machine`.

mod attend;
pub mod authority;
mod error;
pub mod facts;
pub mod health;
pub mod init;
pub mod kubernetes;
pub mod lan;
pub mod membership;
pub mod memory;
pub mod names;
pub mod peers;
pub mod plan;
mod preflight;
pub mod run;
mod versions;
pub mod volume;

pub use error::PodError;
pub use run::Pod;
