//! Upgrades the engine of a cluster to a new version.
//!
//! A version that changes the database schema works only once all members have it: each upgraded member waits for the
//! rest. One member therefore goes first, to show that the new version starts while the others keep serving. The others
//! then follow in parallel.
//!
//! The new version is installed by a user's command or by booting a Stead image ([`World`]).

pub mod apply;
pub mod outage;
pub mod plan;
pub mod progress;

pub use apply::{Context, EngineUpgradeError, Event, Report, upgrade};
pub use plan::{Plan, UpgradeOptions};

use crate::upgrade::World;
