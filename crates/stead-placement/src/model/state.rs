//! The mutable placement that the planner works on.
//!
//! It keeps per-member totals up to date, checks whether a single move is valid, and journals moves so that they can be
//! undone. Callers choose the moves.

use crate::{
    model::{
        fair_share::FairShares,
        problem::{Group, Pairs, Problem, UNTRACKED},
    },
    policy::GroupMode,
};
use std::collections::BTreeSet;

/// How a move changes the number of instance pairs that violate their group's rule, as `(failure domain, member)`.
/// Negative values are improvements. Values are compared in the same way as [`Pairs`].
pub type PairsChange = (i64, i64);

/// A move, as `(instance, source, target)` indices.
pub type Step = (u32, u32, u32);

/// A placement with incrementally maintained totals.
#[derive(Debug)]
pub struct State<'p> {
    pub p: &'p Problem<'p>,
    pub shares: &'p FairShares,
    /// Each instance's current member.
    pub at: Vec<u32>,
    /// The instances on each member. Each list is kept sorted, so that decisions depend only on the current placement
    /// and not on the order of earlier moves.
    pub on: Vec<Vec<u32>>,
    /// The committed amount per member and resource.
    pub used: Vec<u64>,
    /// For each group, the members that host its instances and the count on each.
    group_counts: Vec<Vec<(u32, u32)>>,
    /// Whether each group is compact, has several instances, and has only movable instances.
    movable_as_unit: Vec<bool>,
    /// Whether each group is movable as a unit and is on one member.
    pub whole: Vec<bool>,
    /// The number of instance pairs, over all groups, that are placed against their group's mode.
    pairs: Pairs,
    /// Each member's excess over its fair share, relative to the mean utilisation of its balancing set. Negative if the
    /// member is below its share.
    pub excess: Vec<f64>,
    /// The members of each balancing set, sorted by excess in parts per billion.
    pub by_excess: Vec<BTreeSet<(i64, u32)>>,
    /// The excess per member and resource is `used * slope - share`.
    slope: Vec<f64>,
    share: Vec<f64>,
    /// The moves made so far.
    pub journal: Vec<Step>,
    /// The number of instances that are not on their initial member.
    pub displaced: usize,
    /// How many more times the planner may try to free capacity by moving other instances.
    pub fuel: u32,
}

/// How many times per round the planner may try to free capacity. With 1,000 members, using up this budget takes about
/// a second if no instance fits anywhere.
const FUEL: u32 = 20_000;

impl<'p> State<'p> {
    /// Creates a state with each instance on the member given in `at`.
    pub fn new(p: &'p Problem<'p>, shares: &'p FairShares, at: &[u32]) -> Self {
        let (n, width) = (p.members.len(), p.width());
        let (mut slope, mut share) = (vec![0.0; n * width], vec![f64::INFINITY; n * width]);
        for m in 0..n {
            let Some(d) = shares.set_of[m] else { continue };
            let scale = shares.sets[d as usize].scale_ppm as f64;
            for r in 0..width {
                let at = m * width + r;
                let (usable, weight) = (p.usable[at], shares.weight(r));
                if usable != 0 && usable != UNTRACKED && weight > 0.0 && scale > 0.0 {
                    slope[at] = weight * 1e6 / usable as f64 / scale;
                    share[at] = weight * shares.share_ppm[at] as f64 / scale;
                }
            }
        }
        let is_movable_as_unit = |group: &Group| {
            group.mode == GroupMode::Compact
                && group.instances.len() > 1
                && group.instances.iter().all(|i| p.fixed[*i as usize].is_none())
        };
        let mut state = Self {
            p,
            shares,
            at: at.to_vec(),
            on: vec![Vec::new(); n],
            used: vec![0; n * width],
            group_counts: vec![Vec::new(); p.groups.len()],
            movable_as_unit: p.groups.iter().map(is_movable_as_unit).collect(),
            whole: vec![false; p.groups.len()],
            pairs: Pairs::default(),
            excess: vec![f64::NEG_INFINITY; n],
            by_excess: vec![BTreeSet::new(); shares.sets.len()],
            slope,
            share,
            journal: Vec::new(),
            displaced: at.iter().zip(&p.start).filter(|(a, b)| a != b).count(),
            fuel: FUEL,
        };
        for (i, m) in at.iter().enumerate() {
            let m = *m as usize;
            state.on[m].push(i as u32);
            for (r, d) in p.demand_of(i).iter().enumerate() {
                state.used[m * width + r] += d;
            }
            if let Some(g) = p.group[i] {
                state.update_group_count(g, m as u32, 1);
            }
        }
        state.pairs = (0..p.groups.len() as u32).map(|g| state.violating_pairs(g)).sum();
        for m in 0..n {
            state.excess[m] = state.excess_with(m, None, None);
            if let Some(d) = shares.set_of[m] {
                state.by_excess[d as usize].insert((sort_key(state.excess[m]), m as u32));
            }
        }
        state
    }

    /// Returns a member's committed amount per resource.
    pub fn used_of(&self, m: usize) -> &[u64] {
        &self.used[m * self.p.width()..][..self.p.width()]
    }

    /// Returns the excess that member `m` would have if the demand `less` were removed from it and the demand `more`
    /// added.
    pub fn excess_with(&self, m: usize, less: Option<&[u64]>, more: Option<&[u64]>) -> f64 {
        let width = self.p.width();
        let base = m * width;
        let mut most = f64::NEG_INFINITY;
        for r in 0..width {
            let mut used = self.used[base + r];
            if let Some(less) = less {
                used = used.saturating_sub(less[r]);
            }
            if let Some(more) = more {
                used += more[r];
            }
            most = most.max(used as f64 * self.slope[base + r] - self.share[base + r]);
        }
        most
    }

    /// Returns two values for each resource of member `m`: how much the excess grows per committed unit, and the
    /// current excess.
    pub fn slopes(&self, m: u32) -> impl Iterator<Item = (f64, f64)> {
        let base = m as usize * self.p.width();
        (base..base + self.p.width())
            .map(|at| (self.slope[at], self.used[at] as f64 * self.slope[at] - self.share[at]))
    }

    /// Returns member `m`'s excess for resource `r`.
    pub fn excess_in(&self, m: u32, r: usize) -> f64 {
        let at = m as usize * self.p.width() + r;
        self.used[at] as f64 * self.slope[at] - self.share[at]
    }

    /// Returns the largest amount of each resource that member `m` can have committed without its excess going above
    /// `over`. No amount is above both the capacity and the current commitment.
    pub fn caps_within(&self, m: u32, over: f64) -> impl Iterator<Item = u64> {
        let base = m as usize * self.p.width();
        (base..base + self.p.width()).map(move |at| {
            let capacity = self.used[at].max(self.p.usable[at]);
            match self.slope[at] > 0.0 {
                // Add a margin that covers rounding error but is far below one unit.
                true => capacity.min(((over + self.share[at]) / self.slope[at] + 1e-3) as u64),
                false => capacity,
            }
        })
    }

    /// Returns true if member `m` has more of some resource committed than its capacity.
    pub fn is_overcommitted(&self, m: u32) -> bool {
        self.used_of(m as usize).iter().zip(self.p.usable_of(m as usize)).any(|(used, usable)| used > usable)
    }

    /// Returns true if the demand `more` fits on member `m` once the demand `less` has been removed. Resources with
    /// zero demand are not checked.
    pub fn has_capacity(&self, m: usize, less: Option<&[u64]>, more: &[u64]) -> bool {
        let base = m * self.p.width();
        more.iter().enumerate().all(|(r, more)| {
            *more == 0 || {
                let less = less.map_or(0, |l| l[r]);
                self.used[base + r].saturating_sub(less).saturating_add(*more) <= self.p.usable[base + r]
            }
        })
    }

    /// Counts group `g`'s instances on member `m`.
    pub fn count_on_member(&self, g: u32, m: u32) -> u32 {
        self.group_counts[g as usize].iter().find(|(at, _)| *at == m).map_or(0, |(_, n)| *n)
    }

    /// Counts group `g`'s instances in a failure domain.
    pub fn count_in_domain(&self, g: u32, domain: u32) -> u32 {
        let within =
            self.group_counts[g as usize].iter().filter(|(m, _)| self.p.domain[*m as usize] == domain);
        within.map(|(_, n)| n).sum()
    }

    /// Returns the members that host group `g`'s instances, with the count on each.
    pub fn spread_of(&self, g: u32) -> &[(u32, u32)] {
        &self.group_counts[g as usize]
    }

    /// Counts the instance pairs in group `g` that are placed against its spread or compact mode.
    pub fn violating_pairs(&self, g: u32) -> Pairs {
        let counts =
            self.group_counts[g as usize].iter().map(|(m, n)| (self.p.domain[*m as usize], u64::from(*n)));
        self.p.groups[g as usize].violating_pairs(counts)
    }

    /// Counts the instance pairs, over all groups, that are placed against their group's mode.
    pub fn all_violating_pairs(&self) -> Pairs {
        self.pairs
    }

    /// Returns the index and definition of instance `i`'s group, if it has one.
    pub fn group_of(&self, i: u32) -> Option<(u32, &'p Group)> {
        self.p.group[i as usize].map(|g| (g, &self.p.groups[g as usize]))
    }

    /// Returns how moving instance `i` to member `to` would change the number of instance pairs that violate their
    /// group's mode. Negative values are improvements.
    pub fn pairs_change(&self, i: u32, to: u32) -> PairsChange {
        let Some((g, group)) = self.group_of(i) else { return (0, 0) };
        let from = self.at[i as usize];
        let change = i64::from(self.count_on_member(g, to)) - (i64::from(self.count_on_member(g, from)) - 1);
        match group.mode {
            GroupMode::Spread => {
                let (here, there) = (self.p.domain[from as usize], self.p.domain[to as usize]);
                let within = |domain| i64::from(self.count_in_domain(g, domain));
                (if here == there { 0 } else { within(there) - (within(here) - 1) }, change)
            }
            GroupMode::Compact => (0, -change),
        }
    }

    /// Returns true if the strict rules of instance `i`'s group allow it on member `to`.
    fn group_allows(&self, i: u32, to: u32) -> bool {
        let Some((g, group)) = self.group_of(i) else { return true };
        let domain = self.p.domain[to as usize];
        let itself = u32::from(self.p.domain[self.at[i as usize] as usize] == domain);
        (!group.strictly_spread() || self.count_on_member(g, to) == 0)
            && (!group.strictly_across_domains() || self.count_in_domain(g, domain) == itself)
    }

    /// Returns true if the rules allow moving instance `i` to member `to`, ignoring capacity.
    pub fn is_allowed(&self, i: u32, to: u32) -> bool {
        self.p.fixed[i as usize].is_none()
            && self.at[i as usize] != to
            && self.p.is_eligible(i as usize, to as usize)
            && self.group_allows(i, to)
    }

    /// Returns true if the move is allowed and the instance fits on member `to` now.
    pub fn can_move(&self, i: u32, to: u32) -> bool {
        self.is_allowed(i, to) && self.has_capacity(to as usize, None, self.p.demand_of(i as usize))
    }

    /// Moves an instance and records the move in the journal.
    pub fn move_to(&mut self, i: u32, to: u32) {
        let from = self.at[i as usize];
        self.journal.push((i, from, to));
        self.put(i, to);
    }

    /// Undoes moves until the journal has `length` entries.
    pub fn roll_back_to(&mut self, length: usize) {
        while self.journal.len() > length {
            if let Some((i, from, _)) = self.journal.pop() {
                self.put(i, from);
            }
        }
    }

    /// Moves an instance without recording it in the journal.
    pub fn put(&mut self, i: u32, to: u32) {
        if self.at[i as usize] == to {
            return;
        }
        let (domain, member) = self.pairs_change(i, to);
        self.pairs.domain = self.pairs.domain.saturating_add_signed(domain);
        self.pairs.member = self.pairs.member.saturating_add_signed(member);
        let (i, from) = (i as usize, self.at[i as usize]);
        let (a, b, width) = (from as usize, to as usize, self.p.width());
        let start = self.p.start[i];
        self.displaced = self.displaced + usize::from(from == start) - usize::from(to == start);
        self.at[i] = to;
        if let Ok(slot) = self.on[a].binary_search(&(i as u32)) {
            self.on[a].remove(slot);
        }
        if let Err(slot) = self.on[b].binary_search(&(i as u32)) {
            self.on[b].insert(slot, i as u32);
        }
        for r in 0..width {
            let d = self.p.demand[i * width + r];
            self.used[a * width + r] -= d;
            self.used[b * width + r] += d;
        }
        if let Some(g) = self.p.group[i] {
            self.update_group_count(g, from, -1);
            self.update_group_count(g, to, 1);
        }
        for m in [a, b] {
            let over = self.excess_with(m, None, None);
            if let Some(d) = self.shares.set_of[m] {
                let members = &mut self.by_excess[d as usize];
                members.remove(&(sort_key(self.excess[m]), m as u32));
                members.insert((sort_key(over), m as u32));
            }
            self.excess[m] = over;
        }
    }

    fn update_group_count(&mut self, g: u32, m: u32, change: i32) {
        let mates = &mut self.group_counts[g as usize];
        match mates.iter().position(|(at, _)| *at == m) {
            Some(n) => {
                mates[n].1 = mates[n].1.saturating_add_signed(change);
                if mates[n].1 == 0 {
                    mates.swap_remove(n);
                }
            }
            None => mates.push((m, change.unsigned_abs())),
        }
        self.whole[g as usize] = self.movable_as_unit[g as usize] && mates.len() == 1;
    }
}

/// Converts an excess to an integer sort key in parts per billion, which is finer than any meaningful difference.
pub fn sort_key(over: f64) -> i64 {
    (over * 1e9) as i64
}
