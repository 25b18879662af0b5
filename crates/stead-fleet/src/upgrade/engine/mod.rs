//! Upgrades the engine of a cluster to a new version.
//!
//! A version that changes the database schema works only once all members have it: each upgraded member waits for the
//! rest. One member therefore goes first, to show that the new version starts while the others keep serving. The others
//! then follow in parallel.
//!
//! The new version is installed by a user's command or by booting a Stead image ([`World`]).

mod apply;
mod error;
mod outage;
mod plan;
mod progress;
mod rehearsal;
mod resume;

pub use apply::{Context, Event, Report, plan, rehearse_only, upgrade};
pub use error::EngineUpgradeError;
pub use plan::{InstallMethod, Plan, Step, UpgradeOptions, join_names};
pub(crate) use progress::Progress;
pub use rehearsal::Rehearsal;

use super::World;
