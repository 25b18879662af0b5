//! Derives the memory, timeout and expected duration of a test from its declaration.

use std::time::Duration;
use stead_testkit::{
    needs::{Needs, Run, Tier},
    resource::Resource,
};

/// What the scheduler reserves for a test.
#[derive(Debug, Clone, PartialEq)]
pub struct Demand {
    pub tier: Tier,
    /// The memory for the test's machines and engines.
    pub memory_mib: u64,
    pub resources: Vec<Resource>,
    /// Whether no other test may run at the same time.
    pub is_alone: bool,
    /// The test is killed after this time, which is many times its duration on an idle host.
    pub timeout: Duration,
    /// The last measured duration in seconds, or else a guess from the tier.
    pub expected_s: f64,
}

impl Demand {
    pub fn new(needs: &Needs, run: Run) -> Self {
        let (memory_mib, timeout_s, expected_s) = match needs.tier {
            Tier::Unit => (0, 300, 0.05),
            Tier::Files => (0, 300, 0.5),
            Tier::Host => (256, 600, 5.0),
            Tier::Engine => (2048, 1800, 30.0),
            Tier::Vm => (2048, 2400, 60.0),
        };
        let factor: u32 = if matches!(run, Run::Long | Run::Soak | Run::Hosts) { 3 } else { 1 };
        Self {
            tier: needs.tier,
            memory_mib,
            resources: needs.resources.clone(),
            is_alone: needs.is_alone,
            timeout: factor * Duration::from_secs(timeout_s),
            expected_s: f64::from(factor) * expected_s,
        }
    }
}
