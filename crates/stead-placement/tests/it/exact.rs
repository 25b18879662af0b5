//! Compares plans with an exact solver on thousands of small, seeded clusters. The tests measure how far each plan's
//! peak imbalance is from the optimum. They also measure how many more moves the plan uses than are needed to reach
//! that peak.

use crate::common::{Random, instance, member};
use stead_placement::{
    Policy, Snapshot, check, plan,
    snapshot::{MemberName, PoolName},
};

const CLUSTERS: u64 = 3_000;

/// Generates a cluster with typical sizes. In every third cluster, some instances need a pool that only two members
/// have.
fn cluster(seed: u64) -> Snapshot {
    let random = &mut Random(seed);
    let members = 3 + random.below(2);
    let alike = random.below(2) == 0;
    let mut s = Snapshot {
        members: (0..members)
            .map(|n| {
                let gib = if alike { 32 } else { random.choose(&[24, 32, 48]) };
                member(n, gib << 10, gib * 250)
            })
            .collect(),
        instances: Vec::new(),
    };
    let fast = PoolName::from("fast");
    for m in s.members.iter_mut().take(2) {
        m.pools_mib.insert(fast.clone(), None);
    }
    let on = 1 + random.below(members);
    for n in 0..5 + random.below(6) {
        let (mib, milli) =
            random.choose(&[(512, 500), (1024, 500), (1024, 1000), (2048, 1000), (4096, 2000), (6144, 1000)]);
        let mut i = instance(n, random.below(on), mib, milli);
        i.workload.disk_mib.clear();
        if seed.is_multiple_of(3) && n > 0 && random.below(2) == 0 {
            i.workload.disk_mib.insert(fast.clone(), 0);
            i.member = MemberName(format!("n{}", random.below(2)));
        }
        s.instances.push(i);
    }
    s
}

/// An exact solver that considers only memory and CPU.
struct Exact {
    usable: Vec<[f64; 2]>,
    demand: Vec<[f64; 2]>,
    may: Vec<Vec<bool>>,
    start: Vec<usize>,
    even: [f64; 2],
    order: Vec<usize>,
}

impl Exact {
    fn new(s: &Snapshot, p: &Policy) -> Self {
        let over =
            [f64::from(p.overcommit_percent.memory) / 100.0, f64::from(p.overcommit_percent.cpu) / 100.0];
        let usable: Vec<[f64; 2]> =
            s.members.iter().map(|m| [m.memory_mib as f64 * over[0], m.cpu_milli as f64 * over[1]]).collect();
        let demand: Vec<[f64; 2]> = s
            .instances
            .iter()
            .map(|i| i.workload.limits)
            .map(|l| [l.memory_mib.unwrap() as f64, l.cpu_milli.unwrap() as f64])
            .collect();
        let sum = |all: &[[f64; 2]], r: usize| all.iter().map(|x| x[r]).sum::<f64>();
        let even = [0, 1].map(|r| sum(&demand, r) / sum(&usable, r));
        let may = s.instances.iter().map(|i| {
            s.members
                .iter()
                .map(|m| i.workload.disk_mib.keys().all(|p| m.pools_mib.contains_key(p)))
                .collect()
        });
        let start =
            s.instances.iter().map(|i| s.members.iter().position(|m| m.name == i.member).unwrap()).collect();
        let mut order: Vec<usize> = (0..demand.len()).collect();
        order.sort_by(|a, b| demand[*b][0].total_cmp(&demand[*a][0]));
        Self { may: may.collect(), usable, demand, start, even, order }
    }

    /// Returns the imbalance of member `m` with the load `used`, or infinity if the load does not fit.
    fn level(&self, m: usize, used: [f64; 2]) -> f64 {
        let scale = self.even[0].max(self.even[1]);
        let of = |r: usize| match used[r] > self.usable[m][r] {
            true => f64::INFINITY,
            false => 1.0 + (used[r] / self.usable[m][r] - self.even[r]).max(0.0) / scale,
        };
        of(0).max(of(1))
    }

    /// Returns the lowest peak imbalance of any placement.
    fn peak(&self) -> f64 {
        let mut best = f64::INFINITY;
        self.lower(0, &mut vec![[0.0; 2]; self.usable.len()], 1.0, &mut best);
        best
    }

    fn lower(&self, n: usize, used: &mut Vec<[f64; 2]>, peak: f64, best: &mut f64) {
        if peak >= *best - 1e-9 {
            return;
        }
        let Some(i) = self.order.get(n) else { return *best = peak };
        for m in (0..used.len()).filter(|m| self.may[*i][*m]) {
            let before = used[m];
            used[m] = [0, 1].map(|r| before[r] + self.demand[*i][r]);
            self.lower(n + 1, used, peak.max(self.level(m, used[m])), best);
            used[m] = before;
        }
    }

    /// Returns the minimum number of moves to a placement whose peak is at most `peak`.
    fn fewest(&self, peak: f64) -> usize {
        let mut best = usize::MAX;
        self.fewer(0, &mut vec![[0.0; 2]; self.usable.len()], peak + 1e-4, 0, &mut best);
        best
    }

    fn fewer(&self, n: usize, used: &mut Vec<[f64; 2]>, peak: f64, moves: usize, best: &mut usize) {
        if moves >= *best {
            return;
        }
        let Some(i) = self.order.get(n) else { return *best = moves };
        let others = (0..used.len()).filter(|m| *m != self.start[*i] && self.may[*i][*m]);
        for m in std::iter::once(self.start[*i]).chain(others) {
            let before = used[m];
            used[m] = [0, 1].map(|r| before[r] + self.demand[*i][r]);
            if self.level(m, used[m]) <= peak {
                self.fewer(n + 1, used, peak, moves + usize::from(m != self.start[*i]), best);
            }
            used[m] = before;
        }
    }
}

/// Returns the given percentile of the values.
fn percentile(percent: usize, all: &mut [f64]) -> f64 {
    all.sort_by(f64::total_cmp);
    all[(all.len() - 1) * percent / 100]
}

#[test]
fn plans_are_close_to_optimal() {
    let p = Policy { tolerance_percent: 0, least_gain_percent: 0, ..Policy::default() };
    let (mut peaks, mut moves, mut sums) = (Vec::new(), Vec::new(), (0, 0));
    for seed in 0..CLUSTERS {
        let s = cluster(seed);
        let result = plan(&s, &p).expect("the snapshot is valid");
        check(&s, &p, &result).expect("the plan passes the checker");
        let exact = Exact::new(&s, &p);
        let peak = result.report.imbalance.after_ppm as f64 / 1e6;
        peaks.push(peak / exact.peak());
        let fewest = exact.fewest(peak);
        assert!(
            result.moves.len() >= fewest,
            "seed {seed}: the plan uses fewer moves than the solver's minimum"
        );
        moves.push(result.moves.len() as f64 / fewest.max(1) as f64);
        sums = (sums.0 + result.moves.len(), sums.1 + fewest);
    }
    let of = |all: &mut [f64]| [50, 90, 95, 99, 100].map(|percent| percentile(percent, all));
    let (peaks, moves) = (of(&mut peaks), of(&mut moves));
    println!(
        "percentiles 50, 90, 95, 99, 100: peak ratio {peaks:.3?}, move ratio {moves:.2?}; {} moves in total, optimum {}",
        sums.0, sums.1
    );
    assert!(peaks[4] <= 1.02, "the worst peak is {} times the optimum", peaks[4]);
    assert!(sums.0 * 100 <= sums.1 * 115, "the plans use {} moves, but {} would be enough", sums.0, sums.1);
    assert!(moves[1] <= 1.15, "the 90th percentile plan uses {} times the minimum number of moves", moves[1]);
}
