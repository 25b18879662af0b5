//! Upgrades or reboots the hosts of a cluster one member at a time, evacuating each member first.

mod apply;
pub mod kernel;
mod plan;
mod progress;
mod storage;

pub use apply::{
    Context, Event, KEEP_ENGINE_SCRIPT, Report, StepError, UpgradeError, check_access, check_options, plan,
    upgrade,
};
pub use plan::{Plan, Step, UpgradeOptions};
pub use progress::member_in_downtime;
