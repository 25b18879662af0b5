//! Day-two operations on any Incus or LXD cluster, whether or not Stead created it.
//!
//! | module | purpose |
//! |---|---|
//! | [`observe`] | reads a cluster into a snapshot |
//! | [`plan`] | computes verified plans for existing and new instances |
//! | [`rebalance`] | executes moves, with a journal that survives crashes |
//! | [`maintenance`] | evacuates, fails over, restores and removes members, and repairs interrupted moves |
//! | [`replication`], [`backups`] | keep replicas of instances, and their backups in a restic repository |
//! | [`upgrade`] | upgrades the hosts or the engine |
//! | [`health`] | evaluates the quorum, members, storage and instances |
//! | [`database`], [`recovery`] | backs up and restores the database, and recovers from quorum loss |
//! | [`audit`] | records who has changed what |
//! | [`liveness`] | looks for signs that a supposedly dead host still runs |
//! | [`sysctl`] | applies the kernel parameters and modules that instances require |
//! | [`channel`] | versions image aliases and rebuilds instances from them |
//! | [`scriptlet`], [`frontend`] | sets up server-side placement and a virtual IP |
//! | [`remote`], [`shell`], [`access`], [`lock`] | API access, verified shell access and the cluster lock |
//!
//! `stead-placement` decides where instances belong, and `stead-instance` moves them.
//! Access to the nodes of a Stead cluster is in `stead-cluster`.

pub mod access;
pub mod audit;
pub mod backups;
pub mod channel;
mod daemon;
pub mod database;
pub mod evacuation_record;
pub mod frontend;
pub mod health;
pub mod image_sync;
pub mod instance;
pub mod liveness;
pub mod lock;
pub mod maintenance;
pub mod migrate;
pub mod observe;
pub mod plan;
pub mod rebalance;
pub mod recovery;
pub mod replication;
mod request;
pub mod scriptlet;
mod settings;
pub mod sysctl;
pub mod upgrade;

pub use query::QueryError;
pub use request::{RequestError, request_failed};
pub use stead_incus::remote;
use stead_instance::query;
pub use stead_instance::{deletion, hold, shell, volumes};
