//! Computes each member's fair share, the imbalance, and a lower bound on the imbalance of any placement.
//!
//! The definitions are in docs/concepts/placement.md. All arithmetic uses integers, so that the checker can reproduce the
//! results exactly.

use crate::{
    model::problem::{Problem, UNTRACKED},
    objective::Objective,
};

/// Utilisation is expressed in parts per million of a member's capacity.
pub const PPM: u128 = 1_000_000;
/// How many of the largest instances the lower bound considers. The bound is valid for any number, and a higher number
/// rarely improves it.
const LARGEST: usize = 16;
/// The pigeonhole bound considers up to this many instances per member.
const MAX_PER_MEMBER: usize = 8;
/// Maximum number of instance classes that `class_bound` considers. A class is a set of instances with identical
/// requirements.
const CLASSES: usize = 64;

/// A set of members that can exchange load with each other, but not with any member outside the set.
#[derive(Debug)]
pub struct BalancingSet {
    /// The indices of the members in the set.
    pub members: Vec<u32>,
    /// The weighted mean utilisation of the most used resource, in parts per million. It is 0 if there is no load.
    pub scale_ppm: u64,
}

/// The fair shares of all members.
#[derive(Debug)]
pub struct FairShares {
    /// The balancing sets, ordered by their first member.
    pub sets: Vec<BalancingSet>,
    /// Each member's balancing set, or `None` if the member does not receive instances.
    pub set_of: Vec<Option<u32>>,
    /// Each member's fair share of each resource, in parts per million.
    pub share_ppm: Vec<u64>,
    /// The load that every possible plan leaves or puts on a member, per member and resource.
    fixed: Vec<u64>,
    /// The part of `fixed` that is already on the member and cannot be moved.
    pub immovable: Vec<u64>,
    /// For each instance that can end up on only one member, that member.
    home: Vec<Option<u32>>,
    /// The weight of each resource, in percent.
    weight: Vec<u64>,
}

impl FairShares {
    /// Computes the fair shares. They do not change while the moves of a plan are applied.
    pub fn new(p: &Problem<'_>) -> Self {
        let (n, width) = (p.members.len(), p.width());
        let home: Vec<Option<u32>> = (0..p.instances.len()).map(|i| home(p, i)).collect();
        let mut parent: Vec<u32> = (0..n as u32).collect();
        let mut joined = vec![false; p.classes.len()];
        for (i, home) in home.iter().enumerate() {
            let class = p.class[i] as usize;
            if home.is_none() && !std::mem::replace(&mut joined[class], true) {
                let mut members = p.classes[class].eligible.iter();
                if let Some(first) = members.next() {
                    members.for_each(|m| union(&mut parent, first as u32, m as u32));
                }
            }
        }
        let mut sets: Vec<BalancingSet> = Vec::new();
        let mut set_of = vec![None; n];
        let mut of_root = vec![None; n];
        for m in (0..n).filter(|m| p.receives[*m]) {
            let root = find(&mut parent, m as u32) as usize;
            let d = *of_root[root].get_or_insert_with(|| {
                sets.push(BalancingSet { members: Vec::new(), scale_ppm: 0 });
                sets.len() as u32 - 1
            });
            sets[d as usize].members.push(m as u32);
            set_of[m] = Some(d);
        }
        let (mut fixed, mut immovable) = (vec![0u64; n * width], vec![0u64; n * width]);
        let mut total = vec![0u128; sets.len() * width];
        for (i, home) in home.iter().enumerate() {
            let at = home
                .map_or_else(|| p.classes[p.class[i] as usize].eligible.iter().next(), |m| Some(m as usize));
            let Some(at) = at else { continue };
            for (r, d) in p.demand_of(i).iter().enumerate() {
                if home.is_some() {
                    fixed[at * width + r] += d;
                    immovable[at * width + r] += if p.fixed[i].is_some() { *d } else { 0 };
                }
                if let Some(set) = set_of[at] {
                    total[set as usize * width + r] += u128::from(*d);
                }
            }
        }
        let weight: Vec<u64> = p.resources.iter().map(|r| p.policy.weight_percent.of(r).into()).collect();
        let mut shares = Self { sets, set_of, share_ppm: vec![0; n * width], fixed, immovable, home, weight };
        shares.fill(p, &total);
        shares
    }

    fn fill(&mut self, p: &Problem<'_>, total: &[u128]) {
        let width = p.width();
        for d in 0..self.sets.len() {
            let members = std::mem::take(&mut self.sets[d].members);
            let (mut scale, mut levels) = (0, vec![0; width]);
            for r in 0..width {
                // Skip members on which this resource is not tracked.
                let counted: Vec<(u64, u64)> = members
                    .iter()
                    .map(|m| *m as usize * width + r)
                    .filter(|at| counts(p.usable[*at]))
                    .map(|at| (p.usable[at], self.fixed[at]))
                    .collect();
                let total = total[d * width + r];
                let capacity: u128 = counted.iter().map(|(usable, _)| u128::from(*usable)).sum();
                if capacity == 0 {
                    continue;
                }
                levels[r] = water_level_ppm(&counted, total);
                scale = scale.max(u128::from(self.weight[r]) * (total * PPM / capacity) / 100);
            }
            let weighted = levels.iter().zip(&self.weight).map(|(l, w)| u128::from(*l) * u128::from(*w));
            let highest = weighted.max().unwrap_or(0);
            for (r, mut level) in levels.into_iter().enumerate() {
                if p.objective == Objective::Peak && self.weight[r] > 0 {
                    level = u64::try_from(highest / u128::from(self.weight[r])).unwrap_or(u64::MAX);
                }
                for m in &members {
                    let at = *m as usize * width + r;
                    if counts(p.usable[at]) {
                        self.share_ppm[at] = level.max(utilisation_ppm(self.fixed[at], p.usable[at]));
                    }
                }
            }
            self.sets[d].members = members;
            self.sets[d].scale_ppm = u64::try_from(scale).unwrap_or(u64::MAX);
        }
    }

    /// Returns how far a member's utilisation exceeds its fair share if the amounts in `used` are committed, in parts
    /// per million. The excess of each resource is multiplied by that resource's weight, and the largest result is
    /// returned. It is never negative.
    pub fn excess_ppm(&self, p: &Problem<'_>, m: usize, used: &[u64]) -> u64 {
        let width = p.width();
        (0..width)
            .filter(|r| counts(p.usable[m * width + r]))
            .map(|r| {
                self.over(r, utilisation_ppm(used[r], p.usable[m * width + r]), self.share_ppm[m * width + r])
            })
            .max()
            .unwrap_or(0)
    }

    /// Returns a member's imbalance if the amounts in `used` are committed. A member that is in no balancing set gets
    /// [`PPM`], which means perfectly balanced.
    pub fn imbalance_ppm(&self, p: &Problem<'_>, m: usize, used: &[u64]) -> u64 {
        self.set_of[m].map_or(PPM as u64, |d| self.in_scale(d as usize, self.excess_ppm(p, m, used)))
    }

    /// Returns a resource's weight as a factor, where 1.0 is 100%.
    pub fn weight(&self, r: usize) -> f64 {
        self.weight[r] as f64 / 100.0
    }

    fn over(&self, r: usize, level_ppm: u64, share_ppm: u64) -> u64 {
        let over = u128::from(self.weight[r]) * u128::from(level_ppm.saturating_sub(share_ppm)) / 100;
        u64::try_from(over).unwrap_or(u64::MAX)
    }

    fn in_scale(&self, d: usize, excess_ppm: u64) -> u64 {
        match self.sets[d].scale_ppm {
            0 => PPM as u64,
            scale => {
                u64::try_from(PPM + u128::from(excess_ppm) * PPM / u128::from(scale)).unwrap_or(u64::MAX)
            }
        }
    }

    /// Returns a lower bound on the imbalance. No sequence of moves can achieve a lower value.
    pub fn bound_ppm(&self, p: &Problem<'_>) -> u64 {
        let movable: Vec<usize> = (0..p.instances.len())
            .filter(|i| {
                self.home[*i].is_none() && self.set_of[p.start[*i] as usize].is_some() && !p.must_leave[*i]
            })
            .collect();
        (0..self.sets.len())
            .map(|d| {
                let inside: Vec<usize> = movable
                    .iter()
                    .copied()
                    .filter(|i| self.set_of[p.start[*i] as usize] == Some(d as u32))
                    .collect();
                let over = self
                    .large_instance_bound(p, &inside)
                    .max(self.pigeonhole_bound(p, d, &inside))
                    .max(self.class_bound(p, &inside));
                self.in_scale(d, over)
            })
            .max()
            .unwrap_or(PPM as u64)
    }

    /// Computes a lower bound from the largest instances. Each must run somewhere, so it causes at least the excess
    /// that it would cause on its most favourable member.
    fn large_instance_bound(&self, p: &Problem<'_>, inside: &[usize]) -> u64 {
        let width = p.width();
        let mut most = 0;
        for r in 0..width {
            let mut by_size: Vec<usize> = inside.to_vec();
            let keep = LARGEST.min(by_size.len());
            if keep == 0 {
                continue;
            }
            by_size.select_nth_unstable_by_key(keep - 1, |i| {
                std::cmp::Reverse((p.demand_of(*i)[r], usize::MAX - i))
            });
            for i in &by_size[..keep] {
                let least = p.classes[p.class[*i] as usize]
                    .eligible
                    .iter()
                    .chain([p.start[*i] as usize])
                    .map(|m| {
                        let used: Vec<u64> =
                            (0..width).map(|r| self.immovable[m * width + r] + p.demand_of(*i)[r]).collect();
                        self.excess_ppm(p, m, &used)
                    })
                    .min();
                most = most.max(least.unwrap_or(0));
            }
        }
        most
    }

    /// Computes a lower bound from the pigeonhole principle: if there are more instances than members, some instances
    /// must share a member.
    fn pigeonhole_bound(&self, p: &Problem<'_>, d: usize, inside: &[usize]) -> u64 {
        let (width, members) = (p.width(), &self.sets[d].members);
        let mut most = 0;
        for r in 0..width {
            let at = |m: &u32| *m as usize * width + r;
            if members.iter().any(|m| p.is_shared(*m as usize, r)) {
                continue;
            }
            let holes: Vec<&u32> = members.iter().filter(|m| counts(p.usable[at(m)])).collect();
            let largest = holes.iter().map(|m| p.usable[at(m)]).max().unwrap_or(0);
            let even = holes.iter().map(|m| self.share_ppm[at(m)]).max().unwrap_or(0);
            let mut sizes: Vec<u64> = inside.iter().map(|i| p.demand_of(*i)[r]).filter(|s| *s > 0).collect();
            sizes.sort_unstable_by(|a, b| b.cmp(a));
            for each in 1..=MAX_PER_MEMBER {
                // With `count` instances, at least one member must hold `each + 1` of them.
                let count = each * holes.len() + 1;
                if holes.is_empty() || sizes.len() < count {
                    break;
                }
                let together: u64 = sizes[count - 1 - each..count].iter().sum();
                most = most.max(self.over(r, utilisation_ppm(together, largest), even));
            }
        }
        most
    }

    /// Computes a lower bound from the instances that can run on only some of the members. Those members must hold all
    /// of that load.
    fn class_bound(&self, p: &Problem<'_>, inside: &[usize]) -> u64 {
        let width = p.width();
        let mut seen: Vec<usize> = inside.iter().map(|i| p.class[*i] as usize).collect();
        seen.sort_unstable();
        seen.dedup();
        if seen.len() < 2 {
            return 0;
        }
        let mut most = 0;
        for class in seen.iter().take(CLASSES) {
            let members = &p.classes[*class].eligible;
            let within: Vec<bool> = p.classes.iter().map(|c| c.eligible.is_subset(members)).collect();
            for r in 0..width {
                if members.iter().any(|m| p.is_shared(m, r)) {
                    continue;
                }
                let slots: Vec<usize> =
                    members.iter().map(|m| m * width + r).filter(|at| counts(p.usable[*at])).collect();
                let capacity: u128 = slots.iter().map(|at| u128::from(p.usable[*at])).sum();
                let total: u128 = slots.iter().map(|at| u128::from(self.immovable[*at])).sum::<u128>()
                    + inside
                        .iter()
                        .filter(|i| within[p.class[**i] as usize] && members.contains(p.start[**i] as usize))
                        .map(|i| u128::from(p.demand_of(*i)[r]))
                        .sum::<u128>();
                let even: u128 =
                    slots.iter().map(|at| u128::from(p.usable[*at]) * u128::from(self.share_ppm[*at])).sum();
                if capacity == 0 {
                    continue;
                }
                // The highest excess is at least the mean excess. Subtract one because utilisation is rounded down.
                let mean = ((total * PPM).saturating_sub(even) / capacity).saturating_sub(1);
                most = most.max(self.over(r, u64::try_from(mean).unwrap_or(u64::MAX), 0));
            }
        }
        most
    }
}

/// Returns true if a resource with this capacity takes part in balancing.
fn counts(usable: u64) -> bool {
    usable != 0 && usable != UNTRACKED
}

/// Returns utilisation in parts per million, rounded down.
pub fn utilisation_ppm(used: u64, usable: u64) -> u64 {
    match usable {
        0 | UNTRACKED => 0,
        usable => u64::try_from(u128::from(used) * PPM / u128::from(usable)).unwrap_or(u64::MAX),
    }
}

/// Returns the only member on which an instance can end up, if there is just one. That is the current member if the
/// instance cannot move, or the only possible target if the instance must leave.
fn home(p: &Problem<'_>, i: usize) -> Option<u32> {
    if p.fixed[i].is_some() {
        return Some(p.start[i]);
    }
    let mut eligible = p.classes[p.class[i] as usize].eligible.iter();
    match (eligible.next(), eligible.next()) {
        (Some(only), None) if p.must_leave[i] => Some(only as u32),
        _ => None,
    }
}

/// Computes the water-filling level: the lowest utilisation, in parts per million, at which the members together hold
/// the load `total`. Each member is given as `(capacity, fixed load)`, and cannot hold less than its fixed load.
fn water_level_ppm(members: &[(u64, u64)], total: u128) -> u64 {
    let holds = |level: u64| {
        members
            .iter()
            .map(|(u, f)| (u128::from(level) * u128::from(*u)).max(u128::from(*f) * PPM))
            .sum::<u128>()
            >= total * PPM
    };
    // Double the level until the members can hold the load, then bisect. This takes about 40 steps in total.
    let (mut low, mut high) = (0u64, 1u64);
    while !holds(high) {
        low = high;
        high = match high.checked_mul(2) {
            Some(double) => double,
            None => return u64::MAX,
        };
    }
    if holds(low) {
        return low;
    }
    while high - low > 1 {
        let middle = low + (high - low) / 2;
        if holds(middle) { high = middle } else { low = middle }
    }
    high
}

fn find(parent: &mut [u32], mut m: u32) -> u32 {
    while parent[m as usize] != m {
        parent[m as usize] = parent[parent[m as usize] as usize];
        m = parent[m as usize];
    }
    m
}

fn union(parent: &mut [u32], a: u32, b: u32) {
    let (a, b) = (find(parent, a), find(parent, b));
    parent[a.max(b) as usize] = a.min(b);
}
