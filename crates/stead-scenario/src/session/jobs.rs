//! Decides how many runs happen at once, from the load that the first ones cause.

use super::load::{self, Window};
use crate::run::HostMonitor;
use std::{
    ops::Range,
    path::PathBuf,
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Instant,
};

/// The share of the CPU time that the runs may use on average. The rest is for boots and recoveries.
const TARGET_CPU_SHARE: f64 = 0.75;
/// One measurement multiplies the number of runs by at most this, because a system may idle at first.
const MAX_GROWTH: usize = 8;
/// A run may come to need this many times the memory that it has taken so far.
const MEMORY_MARGIN: u64 = 2;
const MIN_RUN_MEMORY: u64 = 64 << 20;
/// After this many overloaded windows in a row, fewer runs start.
const MAX_OVERLOADED_WINDOWS: u32 = 5;
pub(super) const MAX_JOBS: usize = 64;

/// Admits runs. It is shared by their threads and the one that measures.
pub(super) struct Jobs {
    state: Mutex<State>,
    changed: Condvar,
    /// The directory that has the nodes' disks.
    state_dir: PathBuf,
}

/// The right to run one cluster.
pub(super) struct Permit<'a> {
    jobs: &'a Jobs,
    is_starting: bool,
    /// Its index in [`State::admissions`].
    number: usize,
}

struct State {
    policy: Policy,
    running: usize,
    /// The runs whose clusters are still starting, which costs more than the rest of a run.
    starting: usize,
    /// Counts each change of `running`.
    changes: u64,
    /// The value of `running` after each admission.
    admissions: Vec<usize>,
    overloads: Vec<Range<Instant>>,
    /// The windows at whose end the disk was full.
    full_disk: Vec<Range<Instant>>,
}

/// The decisions, without clocks or threads.
#[derive(Debug)]
struct Policy {
    limit: usize,
    /// The limit never exceeds this. It is lowered by each overload that has spoiled a run.
    ceiling: usize,
    is_automatic: bool,
    has_backed_off: bool,
    /// The available memory before the first run, in bytes.
    initial_memory: u64,
    /// The most memory that one run has been seen to take, or has reserved.
    run_memory: u64,
    /// The sums of the CPU shares and of the numbers of runs, over all windows with steady runs.
    cpu_shares: f64,
    runs: f64,
    overloaded_windows: u32,
}

impl State {
    /// Returns the count of changes, unless a cluster is still starting.
    fn settled_changes(&self) -> Option<u64> {
        (self.starting == 0).then_some(self.changes)
    }

    fn is_full(&self, spare: bool) -> bool {
        // A repeated run must be able to have the host to itself.
        let clusters_per_job = if spare && !self.policy.has_backed_off { 2 } else { 1 };
        self.running >= self.policy.limit * clusters_per_job
    }
}

impl Policy {
    fn new(fixed: Option<usize>, reserved_memory: u64, initial_memory: u64) -> Self {
        Self {
            limit: fixed.unwrap_or(1),
            ceiling: fixed.unwrap_or(MAX_JOBS),
            is_automatic: fixed.is_none(),
            has_backed_off: false,
            initial_memory,
            run_memory: reserved_memory.max(MIN_RUN_MEMORY),
            cpu_shares: 0.0,
            runs: 0.0,
            overloaded_windows: 0,
        }
    }

    /// `is_steady` is whether the same `running` runs were past their start during the whole window.
    fn observe(&mut self, window: Window, running: usize, is_steady: bool) {
        if !self.is_automatic || running == 0 || !is_steady {
            return;
        }
        self.overloaded_windows = if window.is_overloaded { self.overloaded_windows + 1 } else { 0 };
        if self.overloaded_windows >= MAX_OVERLOADED_WINDOWS {
            self.overloaded_windows = 0;
            self.ceiling = self.ceiling.min((running * 2 / 3).max(1));
        }
        self.cpu_shares += window.cpu_share;
        self.runs += running as f64;
        let used_memory = self.initial_memory.saturating_sub(window.available_memory);
        self.run_memory = self.run_memory.max(used_memory / running as u64 * MEMORY_MARGIN);

        let by_cpu = (TARGET_CPU_SHARE * self.runs / self.cpu_shares.max(f64::EPSILON)) as usize;
        let by_memory = (self.initial_memory / self.run_memory) as usize;
        let by_growth = self.limit.max(running * MAX_GROWTH);
        self.limit = by_cpu.min(by_memory).min(by_growth).min(self.ceiling).max(1);
    }

    /// Halves the number of runs, given how many there were at most during the spoiled one.
    fn back_off(&mut self, concurrent: usize) {
        self.ceiling = self.ceiling.min((concurrent / 2).max(1));
        self.limit = self.limit.min(self.ceiling);
        self.has_backed_off = true;
    }
}

impl Jobs {
    /// `fixed` is the user's number of runs. `reserved_memory` is what one run may take at any time, in bytes.
    pub fn new(fixed: Option<usize>, reserved_memory: u64, state_dir: PathBuf) -> Self {
        let policy = Policy::new(fixed, reserved_memory, load::available_memory());
        let state = State {
            policy,
            running: 0,
            starting: 0,
            changes: 0,
            admissions: Vec::new(),
            overloads: Vec::new(),
            full_disk: Vec::new(),
        };
        Self { state: Mutex::new(state), changed: Condvar::new(), state_dir }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Measures one window, which blocks for about a second.
    pub fn measure(&self) {
        let began = Instant::now();
        let changes_before = self.state().settled_changes();
        let window = load::measure();
        let mut state = self.state();
        if window.is_overloaded {
            state.overloads.push(began..Instant::now());
        }
        if load::is_full(&self.state_dir) {
            state.full_disk.push(began..Instant::now());
        }
        let running = state.running;
        let is_steady = changes_before == Some(state.changes);
        state.policy.observe(window, running, is_steady);
        self.changed.notify_all();
    }

    pub fn limit(&self) -> usize {
        self.state().policy.limit
    }

    /// Waits until another run may start. With `spare`, each job has a second cluster that waits for its turn.
    pub fn admit(&self, spare: bool) -> Permit<'_> {
        let mut state = self
            .changed
            .wait_while(self.state(), |state| state.is_full(spare))
            .unwrap_or_else(PoisonError::into_inner);
        state.running += 1;
        state.starting += 1;
        state.changes += 1;
        let running = state.running;
        state.admissions.push(running);
        Permit { jobs: self, is_starting: true, number: state.admissions.len() - 1 }
    }

    /// Returns the new limit.
    pub fn back_off(&self, concurrent: usize) -> usize {
        let mut state = self.state();
        state.policy.back_off(concurrent);
        state.policy.limit
    }
}

fn spans_since(spans: &[Range<Instant>], began: Instant) -> Vec<Range<u64>> {
    let since_us = |time: Instant| time.saturating_duration_since(began).as_micros() as u64;
    let recent = &spans[spans.partition_point(|span| span.end <= began)..];
    recent.iter().map(|span| since_us(span.start)..since_us(span.end)).collect()
}

impl HostMonitor for Jobs {
    fn overloads_since(&self, began: Instant) -> Vec<Range<u64>> {
        spans_since(&self.state().overloads, began)
    }

    fn full_disk_since(&self, began: Instant) -> Option<u64> {
        let measured_us = spans_since(&self.state().full_disk, began).first().map(|span| span.start);
        // The current window has not been measured yet.
        let current_us = began.elapsed().saturating_sub(load::MAX_WINDOW).as_micros() as u64;
        measured_us.or(load::is_full(&self.state_dir).then_some(current_us))
    }
}

impl Permit<'_> {
    /// Returns the most runs that there have been at once since this one began.
    pub fn most_concurrent(&self) -> usize {
        self.jobs.state().admissions[self.number..].iter().copied().max().unwrap_or(1)
    }

    /// Records that the cluster is up.
    pub fn mark_started(&mut self) {
        if std::mem::take(&mut self.is_starting) {
            self.jobs.state().starting -= 1;
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.mark_started();
        let mut state = self.jobs.state();
        state.running -= 1;
        state.changes += 1;
        self.jobs.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// Returns the limit after some windows with runs that each take this share of the CPUs, and this much of 16 GiB.
    fn settle(policy: &mut Policy, cpu_share: f64, memory: u64) -> usize {
        for _ in 0..20 {
            let running = policy.limit;
            let demand = cpu_share * running as f64;
            let available_memory = (16 * GIB).saturating_sub(memory * running as u64);
            policy.observe(
                Window { cpu_share: demand.min(1.0), is_overloaded: demand > 3.0, available_memory },
                running,
                true,
            );
        }
        policy.limit
    }

    #[test]
    fn the_limit_follows_the_scarcest_resource() {
        let automatic = |reserved| Policy::new(None, reserved, 16 * GIB);
        assert_eq!(settle(&mut automatic(0), 0.07, GIB / 8), 10);
        assert_eq!(settle(&mut automatic(0), 0.9, GIB / 8), 1);
        assert_eq!(settle(&mut automatic(0), 0.01, 2 * GIB), 4);
        assert_eq!(settle(&mut automatic(6 * GIB), 0.01, GIB / 8), 2);
        assert_eq!(settle(&mut Policy::new(Some(8), 0, 16 * GIB), 0.9, GIB), 8);
    }

    #[test]
    fn a_spoiled_run_lowers_the_limit_for_good() {
        for fixed in [None, Some(8)] {
            let mut policy = Policy::new(fixed, 0, 16 * GIB);
            settle(&mut policy, 0.01, 0);
            policy.back_off(8);
            assert_eq!(settle(&mut policy, 0.01, 0), 4);
        }
    }
}
