//! Declares what a test needs from the host, and which test runs include it.
//!
//! A test that needs only the compiler is a plain `#[test]`. Every other test uses [`stead_test`](crate::stead_test):
//!
//! ```text
//! #[stead_test(engine, programs("incus"), exclusive("kubernetes"), long)]
//! fn rolling_upgrade_keeps_instances() { .. }
//! ```
//!
//! The first argument is the [`Tier`]. The others are the builder methods of [`Needs`]. `cargo test` lists such tests
//! as ignored. The runner (`cargo xtask test`) reads their declarations, schedules them and counts their skips.

use crate::{skip, skip::Skip};
use serde::{Deserialize, Serialize};
use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::atomic::{AtomicBool, Ordering},
};

/// Set by the runner to the name of a [`Run`], or to [`DESCRIBE`].
pub const RUN_VARIABLE: &str = "STEAD_TEST_RUN";
/// Value of [`RUN_VARIABLE`] that makes each declared test print its [`Needs`] instead of running.
pub const DESCRIBE: &str = "describe";
/// Prefix of the output line `NEEDS test-name JSON`.
pub const NEEDS_PREFIX: &str = "NEEDS ";

static IN_LONG_RUN: AtomicBool = AtomicBool::new(false);

/// What a test runs on, from the cheapest to the most expensive. `Host` and above need root.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tier {
    /// A single process.
    Unit,
    /// Other programs, files and sockets.
    Files,
    /// Namespaces, mounts, loop devices and netlink.
    Host,
    /// Real engines in namespaces.
    Engine,
    /// Virtual machines, emulated if the host has no KVM.
    Vm,
}

impl Tier {
    pub const ALL: [Self; 5] = [Self::Unit, Self::Files, Self::Host, Self::Engine, Self::Vm];

    pub fn name(self) -> &'static str {
        match self {
            Self::Unit => "unit",
            Self::Files => "files",
            Self::Host => "host",
            Self::Engine => "engine",
            Self::Vm => "vm",
        }
    }
}

/// A selection of tests. Every test belongs to `Standard`, `Long`, both of them, or `Hosts`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Run {
    /// `make test-fast`: the standard tests that need no root.
    Fast,
    /// `make test`, which CI runs.
    Standard,
    /// `make test-long`: the `long` tests, and the `extended` ones at full length.
    Long,
    /// `make test-hosts`: the tests of the installed package on a host with systemd and KVM.
    Hosts,
}

impl Run {
    pub const ALL: [Self; 4] = [Self::Fast, Self::Standard, Self::Long, Self::Hosts];

    pub fn name(self) -> &'static str {
        match self {
            Self::Fast => "fast",
            Self::Standard => "standard",
            Self::Long => "long",
            Self::Hosts => "hosts",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Length {
    Standard,
    Extended,
    Long,
    Hosts,
}

/// The declaration of one test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Needs {
    pub tier: Tier,
    /// The names of host resources that the test needs exclusively. Tests that list the same name never run at the same
    /// time.
    pub exclusive: Vec<String>,
    /// Whether no other test may run at the same time.
    pub is_alone: bool,
    programs: Vec<String>,
    length: Length,
}

impl Needs {
    pub fn new(tier: Tier) -> Self {
        Self { tier, exclusive: Vec::new(), is_alone: false, programs: Vec::new(), length: Length::Standard }
    }

    pub fn files() -> Self {
        Self::new(Tier::Files)
    }

    pub fn host() -> Self {
        Self::new(Tier::Host)
    }

    pub fn engine() -> Self {
        Self::new(Tier::Engine)
    }

    pub fn vm() -> Self {
        Self::new(Tier::Vm)
    }

    /// Declares a test of `make test-hosts`. Like all VM tests, these run one at a time.
    pub fn hosts() -> Self {
        Self { length: Length::Hosts, ..Self::vm() }
    }

    /// Skips the test unless these programs are installed.
    pub fn programs(mut self, programs: &[&str]) -> Self {
        self.programs.extend(programs.iter().map(|&program| program.to_owned()));
        self
    }

    /// Names host resources that the test cannot share with another test.
    pub fn exclusive(mut self, resources: &[&str]) -> Self {
        self.exclusive.extend(resources.iter().map(|&resource| resource.to_owned()));
        self
    }

    /// Runs the test while no other test runs. Emulated machines that form a quorum miss their heartbeats if they have to
    /// share the CPUs.
    pub fn alone(self) -> Self {
        Self { is_alone: true, ..self }
    }

    /// Includes the test in the long run only.
    pub fn long(self) -> Self {
        Self { length: Length::Long, ..self }
    }

    /// Includes the test in both the standard run and the long run. The test calls [`is_long_run`] to do more work in
    /// the long run.
    pub fn extended(self) -> Self {
        Self { length: Length::Extended, ..self }
    }

    pub fn belongs_to(&self, run: Run) -> bool {
        match run {
            Run::Fast => self.belongs_to(Run::Standard) && self.tier < Tier::Host,
            Run::Standard => matches!(self.length, Length::Standard | Length::Extended),
            Run::Long => matches!(self.length, Length::Long | Length::Extended),
            Run::Hosts => self.length == Length::Hosts,
        }
    }
}

/// Runs a declared test. The current thread must be named after the test, which is what libtest does.
pub fn run(needs: Needs, test: impl FnOnce()) {
    run_named(std::thread::current().name().unwrap_or_default(), needs, test);
}

/// Runs a declared test and reports a skip to the runner.
///
/// # Panics
/// Panics if the test fails. If the test was not started by the runner, a skip also panics, because libtest would
/// otherwise count the skip as a pass.
pub fn run_named(name: &str, needs: Needs, test: impl FnOnce()) {
    let run = env::var(RUN_VARIABLE).ok();
    if run.as_deref() == Some(DESCRIBE) {
        return println!("\n{NEEDS_PREFIX}{name} {}", serde_json::json!(needs));
    }
    skip::DECLARED.store(true, Ordering::Relaxed);
    IN_LONG_RUN.fetch_or(needs.belongs_to(Run::Long), Ordering::Relaxed);
    let checked = || {
        if needs.tier >= Tier::Host && !rustix::process::geteuid().is_root() {
            skip::skip(Skip::NotRoot);
        }
        skip::require_programs(&needs.programs.iter().map(String::as_str).collect::<Vec<_>>());
        test();
    };
    match catch_unwind(AssertUnwindSafe(checked)).map_err(|payload| payload.downcast::<Skip>()) {
        Ok(()) => {}
        Err(Ok(reason)) if run.is_some() => println!("\n{}{}", skip::SKIP_PREFIX, serde_json::json!(reason)),
        Err(Ok(reason)) => panic!("this test cannot run here: {reason}"),
        Err(Err(payload)) => resume_unwind(payload),
    }
}

/// Returns whether the current test run is `make test-long`.
///
/// # Panics
/// Panics unless the test is declared `extended` or `long`. Other tests are not part of the long run, so their long
/// variant would never run.
#[track_caller]
pub fn is_long_run() -> bool {
    assert!(IN_LONG_RUN.load(Ordering::Relaxed), "declare this test as `extended` or `long`");
    env::var(RUN_VARIABLE).is_ok_and(|run| run == Run::Long.name())
}

/// Returns the number of repetitions for the current run.
#[track_caller]
pub fn repetitions<T>(standard: T, long: T) -> T {
    if is_long_run() { long } else { standard }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_declaration_belongs_to_a_run() {
        let runs = |needs: Needs| Run::ALL.map(|run| needs.belongs_to(run));
        assert_eq!(runs(Needs::files()), [true, true, false, false]);
        assert_eq!(runs(Needs::host()), [false, true, false, false]);
        assert_eq!(runs(Needs::engine().extended()), [false, true, true, false]);
        assert_eq!(runs(Needs::files().long()), [false, false, true, false]);
        assert_eq!(runs(Needs::hosts()), [false, false, false, true]);
    }

    #[test]
    fn a_failure_is_not_a_skip() {
        let payload = catch_unwind(|| run(Needs::files(), || panic!("broken"))).unwrap_err();
        assert_eq!(payload.downcast_ref::<&str>(), Some(&"broken"));
    }
}
