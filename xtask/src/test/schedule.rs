//! Schedules tests. The next test to start is the first one for which enough CPUs, memory, resources and time are left.

use super::demand::Demand;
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
            Tier::Host | Tier::Engine => self.cpus.max(2),
            // An emulated machine keeps one or two CPUs busy.
            Tier::Vm => self.cpus.div_ceil(2),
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
    demands: Vec<Demand>,
    waiting: Vec<usize>,
    running: BTreeSet<usize>,
    limits: Limits,
}

impl Queue {
    /// Takes the tests in the order in which they should start.
    pub fn new(demands: Vec<Demand>, limits: Limits) -> Self {
        Self { waiting: (0..demands.len()).collect(), demands, running: BTreeSet::new(), limits }
    }

    /// Removes and returns the next test for which enough resources are free. Drops the tests that are expected to take
    /// longer than `seconds_left`.
    pub fn next(&mut self, seconds_left: f64) -> Option<usize> {
        self.waiting.retain(|n| self.demands[*n].expected_s <= seconds_left);
        // Later tests would keep the machine busy for ever, so they wait for a test that needs all of it.
        let is_draining = self.demands[*self.waiting.first()?].is_alone && !self.running.is_empty();
        let at = self.waiting.iter().position(|n| !is_draining && self.fits(&self.demands[*n]))?;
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

    fn fits(&self, demand: &Demand) -> bool {
        let running = || self.running.iter().map(|n| &self.demands[*n]);
        if self.running.is_empty() {
            return true;
        }
        let same_tier = running().filter(|r| r.tier == demand.tier).count();
        let memory: u64 = running().map(|r| r.memory_mib).sum();
        self.running.len() < self.limits.all()
            && !demand.is_alone
            && running().all(|r| !r.is_alone)
            && same_tier < self.limits.of(demand.tier)
            && (demand.memory_mib == 0 || memory + demand.memory_mib <= self.limits.memory_mib)
            && demand.resources.iter().all(|resource| {
                running().filter(|r| r.resources.contains(resource)).count()
                    < resource.capacity(self.limits.cpus)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::{
        needs::{Needs, Run},
        resource::Resource,
    };

    const LIMITS: Limits = Limits { cpus: 2, memory_mib: 4096 };

    fn demand(needs: Needs, memory_mib: u64) -> Demand {
        Demand { memory_mib, ..Demand::new(&needs, Run::Standard) }
    }

    /// Starts every test that can start now.
    fn started(queue: &mut Queue) -> Vec<usize> {
        std::iter::from_fn(|| queue.next(f64::INFINITY)).collect()
    }

    #[test]
    fn the_first_that_fits_is_next() {
        let tiers = [Tier::Vm, Tier::Vm, Tier::Unit, Tier::Unit, Tier::Unit];
        let mut queue = Queue::new(tiers.map(|tier| demand(Needs::new(tier), 0)).into(), LIMITS);
        assert_eq!(started(&mut queue), [0, 2, 3]);
        queue.ended(2);
        assert_eq!(started(&mut queue), [4]);
        queue.ended(0);
        assert_eq!(started(&mut queue), [1]);
    }

    #[test]
    fn resources_are_counted() {
        for (cpus, resource, at_once) in
            [(2, Resource::Kubernetes, 1), (6, Resource::Kubernetes, 3), (6, Resource::DevCluster, 1)]
        {
            let demands = vec![demand(Needs::engine().uses(&[resource]), 0); 9];
            assert_eq!(started(&mut Queue::new(demands, Limits { cpus, ..LIMITS })).len(), at_once);
        }
    }

    #[test]
    fn a_test_that_needs_more_memory_than_is_free_waits_and_runs_alone() {
        let mut queue =
            Queue::new([3000, 30_000, 1000].map(|mib| demand(Needs::engine(), mib)).into(), LIMITS);
        assert_eq!(started(&mut queue), [0, 2]);
        queue.ended(0);
        queue.ended(2);
        assert_eq!(started(&mut queue), [1]);
    }

    #[test]
    fn a_test_can_have_the_machine_to_itself_in_its_turn() {
        let needs = [Needs::engine(), Needs::engine().alone(), Needs::files()];
        let mut queue = Queue::new(needs.map(|needs| demand(needs, 0)).into(), LIMITS);
        for n in 0..3 {
            assert_eq!(started(&mut queue), [n]);
            queue.ended(n);
        }
    }

    #[test]
    fn a_test_that_would_end_too_late_does_not_start() {
        let demands = [100.0, 10.0].map(|expected_s| Demand { expected_s, ..demand(Needs::engine(), 0) });
        let mut queue = Queue::new(demands.into(), LIMITS);
        assert_eq!([queue.next(50.0), queue.next(50.0)], [Some(1), None]);
    }
}
