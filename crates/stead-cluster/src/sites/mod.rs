//! The two implementations of [`Site`](crate::Site).

mod bare_metal;
mod local;

pub use bare_metal::BareMetal;
pub use local::Local;

use crate::{Plan, apply::member_steps::MemberSteps, cluster::UpReport};
use std::time::Instant;

/// `later` has the plans that were made after the first.
fn report(plan: Plan, later: Vec<Plan>, steps: MemberSteps, began: Instant) -> UpReport {
    UpReport {
        plan,
        later,
        applied: steps.applied.into_inner(),
        has_started_faults: false,
        seconds: began.elapsed().as_secs_f64(),
        agents: steps.nodes.agents.into_inner(),
    }
}
