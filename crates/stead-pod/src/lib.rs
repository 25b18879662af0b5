//! Runs one member of an Incus or LXD cluster inside a container, either in a VM or nested on the host's kernel.
//!
//! [`run`] probes the pod ([`facts`]), makes a [`plan`] and applies it. This crate handles everything specific to pods:
//! privileges, ordinals, the LAN between pods, cluster membership and health probes. Creating and running the machine
//! is left to `stead-standalone` and `stead-machine`.

pub mod ca;
pub mod discovery;
mod error;
pub mod facts;
pub mod health;
pub mod init;
pub mod instance_dns;
pub mod kubernetes;
pub mod lan;
pub mod membership;
pub mod memory;
mod monitor;
pub mod plan;
mod preflight;
pub mod run;
mod upgrade;
pub mod volume;

pub use error::PodError;
pub use run::Pod;
