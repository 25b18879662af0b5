//! Day-two operations on any Incus or LXD cluster, whether or not Stead created it.
//!
//! This crate observes a cluster and carries out changes. `stead-placement` decides where instances belong.

pub mod channel;
pub mod daemon;
pub mod database;
pub mod facts;
pub mod frontend;
pub mod health;
pub mod instance;
pub mod lock;
pub mod maintenance;
pub mod newcomers;
pub mod observe;
pub mod plan;
pub mod provision;
pub mod rebalance;
pub mod recovery;
pub mod scriptlet;
pub mod shell;
pub mod sysctl;
pub mod upgrade;

pub use stead_incus::remote;
