//! Derives the memory, timeout and expected duration of a test from its declaration.

use std::time::Duration;
use stead_testkit::needs::{Needs, Run, Tier};

/// What the scheduler reserves for a test.
#[derive(Debug, Clone, PartialEq)]
pub struct Budget {
    pub tier: Tier,
    /// The memory for the test's machines and engines.
    pub memory_mib: u64,
    /// The names of host resources that the test needs exclusively. Tests that list the same name never run at the same
    /// time.
    pub exclusive: Vec<String>,
    /// Whether no other test may run at the same time.
    pub is_alone: bool,
    /// The test is killed after this time, which is many times its duration on an idle host.
    pub timeout: Duration,
    /// The expected duration in seconds. It is used only until the test's real duration has been measured.
    pub expected_s: f64,
}

impl Budget {
    pub fn new(needs: &Needs, run: Run) -> Self {
        let (memory_mib, timeout_s, expected_s) = match needs.tier {
            Tier::Unit => (0, 300, 0.05),
            Tier::Files => (0, 300, 0.5),
            Tier::Host => (256, 600, 5.0),
            Tier::Engine => (2048, 1800, 30.0),
            Tier::Vm => (2048, 2400, 60.0),
        };
        let timeout = Duration::from_secs(if matches!(run, Run::Long | Run::Hosts) {
            3 * timeout_s
        } else {
            timeout_s
        });
        Self {
            tier: needs.tier,
            memory_mib,
            exclusive: needs.exclusive.clone(),
            is_alone: needs.is_alone,
            timeout,
            expected_s,
        }
    }
}
