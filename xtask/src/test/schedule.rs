//! Schedules tests. The next test to start is the longest one for which enough CPUs and memory are free.

use super::budget::Budget;
use std::collections::BTreeSet;
use stead_testkit::needs::Tier;

/// The machine's resources.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The number of CPUs. At most this many CPU-bound tests run at once.
    pub cpus: usize,
    /// Memory that the tests' engines and machines may use together, in MiB.
    pub memory_mib: u64,
}

impl Limits {
    /// Returns this host's limits. Tests get half of the available memory, because builds and mounts need the rest.
    pub fn here() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let free_kib = memory
            .lines()
            .find_map(|l| l.strip_prefix("MemAvailable:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        Self { cpus, memory_mib: free_kib.unwrap_or(4 << 20) / 1024 / 2 }
    }

    /// Returns the maximum number of concurrent tests in a tier.
    fn of(self, tier: Tier) -> usize {
        match tier {
            Tier::Unit | Tier::Files => self.cpus,
            // These tests mostly wait for the kernel and other processes.
            Tier::Host | Tier::Engine => 2,
            // An emulated machine keeps one or two CPUs busy.
            Tier::Vm => 1,
        }
    }

    /// Returns the maximum number of concurrent tests. It exceeds the CPU count because many tests mostly wait.
    fn all(self) -> usize {
        self.cpus + 1
    }
}

/// The waiting and the running tests.
#[derive(Debug)]
pub struct Queue {
    budgets: Vec<Budget>,
    /// Sorted with the longest test last.
    waiting: Vec<usize>,
    running: BTreeSet<usize>,
    limits: Limits,
}

impl Queue {
    pub fn new(budgets: Vec<Budget>, limits: Limits) -> Self {
        let mut waiting: Vec<usize> = (0..budgets.len()).collect();
        // VM tests run one at a time, so they must start first or they would delay the end of the run.
        let key = |n: &usize| (budgets[*n].tier == Tier::Vm, budgets[*n].expected_s);
        waiting.sort_by(|a, b| key(a).0.cmp(&key(b).0).then(key(a).1.total_cmp(&key(b).1)).then(b.cmp(a)));
        Self { budgets, waiting, running: BTreeSet::new(), limits }
    }

    /// Removes and returns the next test for which enough resources are free.
    pub fn next(&mut self) -> Option<usize> {
        let at = self.waiting.iter().rposition(|n| self.fits(&self.budgets[*n]))?;
        let n = self.waiting.remove(at);
        self.running.insert(n);
        Some(n)
    }

    /// Frees the resources of a finished test.
    pub fn ended(&mut self, n: usize) {
        self.running.remove(&n);
    }

    pub fn running(&self) -> impl Iterator<Item = usize> {
        self.running.iter().copied()
    }

    fn fits(&self, budget: &Budget) -> bool {
        let running = || self.running.iter().map(|n| &self.budgets[*n]);
        if self.running.is_empty() {
            return true;
        }
        let same_tier = running().filter(|r| r.tier == budget.tier).count();
        let memory: u64 = running().map(|r| r.memory_mib).sum();
        self.running.len() < self.limits.all()
            && !budget.is_alone
            && running().all(|r| !r.is_alone)
            && same_tier < self.limits.of(budget.tier)
            && (budget.memory_mib == 0 || memory + budget.memory_mib <= self.limits.memory_mib)
            && running().all(|r| r.exclusive.iter().all(|resource| !budget.exclusive.contains(resource)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::needs::{Needs, Run};

    const LIMITS: Limits = Limits { cpus: 2, memory_mib: 4096 };

    fn budget(tier: Tier, expected_s: f64, memory_mib: u64, exclusive: Option<&str>) -> Budget {
        let needs = Needs::new(tier).exclusive(exclusive.as_slice());
        Budget { expected_s, memory_mib, ..Budget::new(&needs, Run::Standard) }
    }

    #[test]
    fn the_longest_that_fits_is_next() {
        let mut q = Queue::new(
            vec![
                budget(Tier::Unit, 1.0, 0, None),
                budget(Tier::Vm, 5.0, 1024, None),
                budget(Tier::Unit, 9.0, 0, None),
                budget(Tier::Vm, 50.0, 1024, None),
                budget(Tier::Unit, 3.0, 0, None),
            ],
            LIMITS,
        );
        assert_eq!([q.next(), q.next(), q.next(), q.next()], [Some(3), Some(2), Some(4), None]);
        q.ended(2);
        assert_eq!([q.next(), q.next()], [Some(0), None]);
        q.ended(3);
        assert_eq!([q.next(), q.next()], [Some(1), None]);
    }

    #[test]
    fn memory_and_exclusive_resources_are_respected() {
        let mut q = Queue::new(
            vec![
                budget(Tier::Engine, 9.0, 3000, Some("loops")),
                budget(Tier::Host, 8.0, 0, Some("loops")),
                budget(Tier::Engine, 7.0, 2000, None),
            ],
            LIMITS,
        );
        assert_eq!([q.next(), q.next()], [Some(0), None]);
        q.ended(0);
        assert_eq!([q.next(), q.next()], [Some(1), Some(2)]);
    }

    #[test]
    fn a_test_can_have_the_machine_to_itself() {
        let alone = |expected_s| Budget { is_alone: true, ..budget(Tier::Engine, expected_s, 0, None) };
        let mut q = Queue::new(vec![alone(9.0), budget(Tier::Unit, 5.0, 0, None), alone(1.0)], LIMITS);
        for n in 0..3 {
            assert_eq!([q.next(), q.next()], [Some(n), None]);
            q.ended(n);
        }
    }

    #[test]
    fn a_test_that_needs_more_than_the_machine_has_runs_alone() {
        let mut q = Queue::new(
            vec![budget(Tier::Engine, 9.0, 30_000, None), budget(Tier::Engine, 1.0, 30_000, None)],
            LIMITS,
        );
        assert_eq!([q.next(), q.next()], [Some(0), None]);
        q.ended(0);
        assert_eq!(q.next(), Some(1));
    }
}
