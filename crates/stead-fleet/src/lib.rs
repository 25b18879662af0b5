//! Day-two operations on any Incus or LXD cluster, whether or not Stead created it.
//!
//! This crate observes a cluster and carries out changes. `stead-placement` decides where instances belong.

pub mod aim;
pub mod amounts;
pub mod backup;
pub mod channel;
pub mod contract;
pub mod daemon;
pub mod database;
pub mod evacuation;
pub mod facts;
pub mod frontend;
pub mod ground;
pub mod health;
pub mod journal;
pub mod lock;
pub mod newcomers;
pub mod note;
pub mod overview;
pub mod plan;
pub mod power;
mod preflight;
pub mod provision;
pub mod rebalance;
pub mod recovery;
pub mod remote;
pub mod repair;
pub mod scriptlet;
pub mod shell;
pub mod size;
pub mod snapshot;
pub mod upgrade;
pub mod usage;
pub mod version;
pub mod window;
