//! Runs one member of an Incus or LXD cluster inside a container, either in a VM or nested on the host's kernel.
//!
//! [`Pod`] probes its environment, makes a [`plan`] and applies it. This crate handles everything specific to pods:
//! privileges, ordinals, the LAN between pods, cluster membership and health probes. Creating and running the machine
//! is left to `stead-standalone` and `stead-machine`.

pub mod ca;
mod discovery;
mod error;
mod facts;
pub mod file;
pub mod health;
pub mod init;
mod instance_dns;
pub mod kubernetes;
pub mod lan;
mod log;
mod membership;
mod memory;
mod monitor;
pub mod plan;
mod preflight;
mod run;
mod volume;

pub use error::PodError;
pub use log::SharedLog;
pub use run::Pod;
