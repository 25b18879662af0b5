//! Declares what a test needs from the host, and which test runs include it.
//!
//! A test that needs only the compiler is a plain `#[test]`. Every other test uses [`stead_test`](crate::stead_test):
//!
//! ```text
//! #[stead_test(engine, programs("incus"), uses(Kubernetes), long)]
//! fn rolling_upgrade_keeps_instances() { .. }
//! ```
//!
//! The first argument is the [`Tier`]. The others are the builder methods of [`Needs`]. `cargo test` lists such tests
//! as ignored. The runner (`cargo xtask test`) reads their declarations, schedules them and counts their skips.

use crate::{resource::Resource, skip, skip::Skip};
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
static IN_SOAK_RUN: AtomicBool = AtomicBool::new(false);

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
    /// `make test`: the standard tests that need no root, and the life cycle of one real cluster.
    Quick,
    /// The standard tests that are not in `Quick`.
    Rest,
    /// `make ci`: both of the above.
    Standard,
    /// `make test-long`: the `long` tests, and the `extended` ones at full length.
    Long,
    /// `make soak`: the `soak` tests, with many repetitions.
    Soak,
    /// `make test-hosts`: the tests of the installed package on a host with systemd and KVM.
    Hosts,
}

impl Run {
    pub const ALL: [Self; 6] = [Self::Quick, Self::Rest, Self::Standard, Self::Long, Self::Soak, Self::Hosts];

    pub fn name(self) -> &'static str {
        match self {
            Self::Quick => "quick",
            Self::Rest => "rest",
            Self::Standard => "standard",
            Self::Long => "long",
            Self::Soak => "soak",
            Self::Hosts => "hosts",
        }
    }

    fn is_current(self) -> bool {
        env::var(RUN_VARIABLE).is_ok_and(|run| run == self.name())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Length {
    Quick,
    Standard,
    Extended,
    Long,
    Hosts,
}

/// The declaration of one test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Needs {
    pub tier: Tier,
    pub resources: Vec<Resource>,
    /// The names of the [inputs](crate::inputs) that the runner provides.
    pub inputs: Vec<String>,
    /// Whether no other test may run at the same time.
    pub is_alone: bool,
    programs: Vec<String>,
    length: Length,
    is_soaked: bool,
}

impl Needs {
    pub fn new(tier: Tier) -> Self {
        Self {
            tier,
            resources: Vec::new(),
            inputs: Vec::new(),
            is_alone: false,
            programs: Vec::new(),
            length: Length::Standard,
            is_soaked: false,
        }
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

    /// Declares a test of `make test-hosts`.
    pub fn hosts() -> Self {
        Self { length: Length::Hosts, ..Self::vm() }.uses(&[Resource::TestHost])
    }

    /// Skips the test unless these programs are installed.
    pub fn programs(mut self, programs: &[&str]) -> Self {
        self.programs.extend(programs.iter().map(|&program| program.to_owned()));
        self
    }

    /// Names the resources that the test occupies while it runs.
    pub fn uses(mut self, resources: &[Resource]) -> Self {
        self.resources.extend(resources);
        self
    }

    /// Names the [inputs](crate::inputs) that the test reads.
    pub fn inputs(mut self, inputs: &[&str]) -> Self {
        self.inputs.extend(inputs.iter().map(|&input| input.to_owned()));
        self
    }

    /// Runs the test while no other test runs. Emulated machines that form a quorum miss their heartbeats if they have to
    /// share the CPUs.
    pub fn alone(self) -> Self {
        Self { is_alone: true, ..self }
    }

    /// Includes the test in `make test`, although it needs root.
    pub fn quick(self) -> Self {
        Self { length: Length::Quick, ..self }
    }

    /// Also includes the test in `make soak`, where [`repetitions`] returns a higher count.
    pub fn soak(self) -> Self {
        Self { is_soaked: true, ..self }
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
            Run::Quick => {
                self.length == Length::Quick || self.belongs_to(Run::Standard) && self.tier < Tier::Host
            }
            Run::Rest => self.belongs_to(Run::Standard) && !self.belongs_to(Run::Quick),
            Run::Standard => matches!(self.length, Length::Quick | Length::Standard | Length::Extended),
            Run::Soak => self.is_soaked,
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
    IN_SOAK_RUN.fetch_or(needs.is_soaked, Ordering::Relaxed);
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

/// Returns whether the current test run is `make test-long` or `make soak`.
///
/// # Panics
/// Panics unless the test is declared `extended` or `long`. Other tests are not part of the long run, so their long
/// variant would never run.
#[track_caller]
pub fn is_long_run() -> bool {
    assert!(IN_LONG_RUN.load(Ordering::Relaxed), "declare this test as `extended` or `long`");
    Run::Long.is_current() || Run::Soak.is_current()
}

/// Returns the number of repetitions for the current run.
///
/// # Panics
/// Panics unless the test is declared `soak`.
#[track_caller]
pub fn repetitions<T>(usual: T, soak: T) -> T {
    assert!(IN_SOAK_RUN.load(Ordering::Relaxed), "declare this test as `soak`");
    if Run::Soak.is_current() { soak } else { usual }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_declaration_belongs_to_a_run() {
        use Run::{Hosts, Long, Quick, Rest, Soak, Standard};
        let runs = |needs: Needs| Vec::from_iter(Run::ALL.into_iter().filter(|run| needs.belongs_to(*run)));
        assert_eq!(runs(Needs::files()), [Quick, Standard]);
        assert_eq!(runs(Needs::engine().quick()), [Quick, Standard]);
        assert_eq!(runs(Needs::host().soak()), [Rest, Standard, Soak]);
        assert_eq!(runs(Needs::engine().extended()), [Rest, Standard, Long]);
        assert_eq!(runs(Needs::files().long()), [Long]);
        assert_eq!(runs(Needs::hosts()), [Hosts]);
    }

    #[test]
    fn a_failure_is_not_a_skip() {
        let payload = catch_unwind(|| run(Needs::files(), || panic!("broken"))).unwrap_err();
        assert_eq!(payload.downcast_ref::<&str>(), Some(&"broken"));
    }
}
