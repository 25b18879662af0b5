//! A tabu search for a placement that keeps a set of members within given limits at a low cost. It finds solutions
//! that need more moves than [`super::branch_and_bound`] can enumerate.
//!
//! Each step makes the best move or swap, even if it exceeds a limit. Exceeding a limit has a penalty, which rises
//! while the limit is exceeded and falls while all limits are met. The search therefore oscillates around the limits,
//! and keeps the cheapest placement that meets them. It is deterministic.

use crate::{
    model::state::State,
    planner::item::{Item, Items, Parts},
    policy::GroupMode,
};
use std::collections::BTreeMap;

/// The factor by which a limit's penalty rises in each step that exceeds it.
const PENALTY_RISE: f32 = 1.15;
/// The factor by which the penalty of a met limit falls in each step, and by which all fall if every limit is met.
const PENALTY_FALL: [f32; 2] = [0.99, 0.6];
/// The range of penalties, in average moves per average demand over the limit.
const PENALTY_RANGE: (f32, f32) = (0.5, 1e5);
/// The range of the number of steps for which an item may not return to a member that it left.
const TENURE: std::ops::Range<u32> = 3..12;
/// The number of steps between two calls of [`TabuSearch::shake`].
const SHAKE_INTERVAL: u32 = 200;

/// A movable item.
#[derive(Debug)]
struct Unit {
    item: Item,
    /// A bit mask of the members that the item may be on.
    allowed: u64,
    home: Option<usize>,
    /// The cost of leaving the initial member, and the same cost relative to the average item.
    price: (u64, f32),
    /// The index of the item's spread group in [`TabuSearch::groups`].
    group: Option<usize>,
}

/// The distribution of a spread group.
#[derive(Debug)]
struct Spread {
    strict: bool,
    strict_domains: bool,
    /// The number of instances per member, and per failure domain.
    on_member: Vec<u32>,
    in_domain: Vec<u32>,
}

/// Moves `unit` to the member `to`. In a swap, `other` moves in the opposite direction.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    unit: usize,
    to: usize,
    other: Option<usize>,
}

/// The state of one search. Members are renumbered from 0.
#[derive(Debug)]
pub struct TabuSearch {
    width: usize,
    members: Vec<u32>,
    /// Each member's failure domain, identified by the first member in it.
    domain: Vec<usize>,
    units: Vec<Unit>,
    groups: Vec<Spread>,
    /// Each unit's current member. `on` lists the units on each member.
    at: Vec<usize>,
    on: Vec<Vec<usize>>,
    /// The limit and the committed amount per member and resource, and the demand per unit and resource.
    caps: Vec<u64>,
    used: Vec<u64>,
    demand: Vec<u64>,
    /// The average demand per resource. `over` (`used - caps`) and `size` (`demand`) are multiples of it.
    average: Vec<f32>,
    over: Vec<f32>,
    size: Vec<f32>,
    penalty: Vec<f32>,
    /// The step until which each unit may not move to each member.
    tabu: Vec<u32>,
    step: u32,
    /// The number of candidates evaluated so far.
    effort: u64,
    cost: u64,
    random: u64,
}

impl TabuSearch {
    /// Prepares a search over at most 64 `members`, where `limit` gives each member's maximum excess.
    pub fn new(state: &State<'_>, items: &Items, members: &[u32], limit: impl Fn(u32) -> f64) -> Self {
        let (p, width) = (state.p, state.p.width());
        let index = |m: u32| members.iter().position(|other| *other == m);
        let domain_of = |m: &u32| p.domain[*m as usize];
        let first_in_domain = |m| members.iter().take_while(|other| domain_of(other) != domain_of(m)).count();
        let (mut units, mut groups, mut group_index) = (Vec::new(), Vec::new(), BTreeMap::new());
        let (mut at, mut on, mut demand) = (Vec::new(), vec![Vec::new(); members.len()], Vec::new());
        let open = members.iter().enumerate().filter(|(_, m)| !state.is_overcommitted(**m));
        let open: Vec<(usize, &u32)> = open.collect();
        for (n, m) in members.iter().enumerate() {
            for item in items.on(state, *m, usize::MAX) {
                let parts = items.parts(p, item);
                let group = match parts {
                    Parts::Group(_) => None,
                    Parts::One(i) => match state.group_of(i) {
                        Some((_, group)) if group.mode == GroupMode::Compact => continue,
                        group => group,
                    },
                };
                let group = group.map(|(g, group)| {
                    *group_index.entry(g).or_insert_with(|| {
                        groups.push(Spread {
                            strict: group.strictly_spread(),
                            strict_domains: group.strictly_across_domains(),
                            on_member: members.iter().map(|m| state.count_on_member(g, *m)).collect(),
                            in_domain: members
                                .iter()
                                .map(|m| state.count_in_domain(g, domain_of(m)))
                                .collect(),
                        });
                        groups.len() - 1
                    })
                });
                let eligible = open.iter().filter(|(_, to)| parts.is_eligible(p, **to));
                on[n].push(units.len());
                at.push(n);
                demand.extend(items.demand(p, item));
                units.push(Unit {
                    item,
                    allowed: eligible.fold(1 << n, |mask, (to, _)| mask | 1 << to),
                    home: items.home(p, item).and_then(index),
                    price: (items.cost(p, item) + 1, 0.0),
                    group,
                });
            }
        }
        let count = units.len().max(1) as f32;
        let average_price = units.iter().map(|unit| unit.price.0 as f32).sum::<f32>() / count;
        units.iter_mut().for_each(|unit| unit.price.1 = unit.price.0 as f32 / average_price);
        let column_sum = |r| demand.iter().skip(r).step_by(width).map(|d: &u64| *d as f32).sum::<f32>();
        let average: Vec<f32> = (0..width).map(|r| (column_sum(r) / count).max(1.0)).collect();
        let mut search = Self {
            width,
            domain: members.iter().map(first_in_domain).collect(),
            caps: members.iter().flat_map(|m| state.caps_within(*m, limit(*m))).collect(),
            used: members.iter().flat_map(|m| state.used_of(*m as usize)).copied().collect(),
            size: demand.iter().zip(average.iter().cycle()).map(|(d, average)| *d as f32 / average).collect(),
            over: vec![0.0; members.len() * width],
            penalty: vec![1.0; members.len() * width],
            tabu: vec![0; units.len() * members.len()],
            cost: units.iter().zip(&at).filter(|(u, at)| u.home != Some(**at)).map(|(u, _)| u.price.0).sum(),
            members: members.to_vec(),
            step: 0,
            effort: 0,
            random: 1,
            units,
            groups,
            at,
            on,
            demand,
            average,
        };
        (0..members.len()).for_each(|m| search.update_over(m));
        search
    }

    /// Returns the number of movable items.
    pub fn len(&self) -> usize {
        self.units.len()
    }

    /// Evaluates up to `effort` candidates, and returns the moves to the first placement that meets the limits.
    pub fn find_any(mut self, effort: u64) -> Option<Vec<(Item, u32)>> {
        while !self.meets_limits() {
            if self.effort >= effort {
                return None;
            }
            self.advance();
        }
        Some(self.targets(&self.at))
    }

    /// Returns the moves to the cheapest placement found that meets the limits, if it is cheaper than the current one.
    /// The search ends after `effort` candidates without an improvement.
    pub fn find_cheaper(mut self, effort: u64) -> Option<Vec<(Item, u32)>> {
        let (mut best, mut best_cost, mut end) = (None, self.cost, effort);
        while self.effort < end && best_cost > 0 {
            self.advance();
            if self.step.is_multiple_of(SHAKE_INTERVAL) {
                self.shake();
            }
            if self.cost < best_cost && self.meets_limits() {
                (best, best_cost, end) = (Some(self.at.clone()), self.cost, self.effort + effort);
            }
        }
        best.map(|at| self.targets(&at))
    }

    /// Returns a random half of the moved items to their initial members and resets the penalties, so that the search
    /// continues in another region.
    fn shake(&mut self) {
        for u in 0..self.units.len() {
            let Some(home) = self.units[u].home.filter(|home| *home != self.at[u]) else { continue };
            if self.below(2) == 0 && self.units[u].allowed >> home & 1 == 1 && self.keeps_spread(u, home) {
                self.put(u, home);
            }
        }
        for at in 0..self.penalty.len() {
            self.penalty[at] = PENALTY_RANGE.0 * (1 + self.below(4)) as f32;
        }
    }

    fn targets(&self, at: &[usize]) -> Vec<(Item, u32)> {
        self.units.iter().zip(at).map(|(unit, m)| (unit.item, self.members[*m])).collect()
    }

    fn meets_limits(&self) -> bool {
        self.over.iter().all(|over| *over <= 0.0)
    }

    /// Returns a pseudo-random number below `n`, from a linear congruential generator.
    fn below(&mut self, n: usize) -> usize {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % n
    }

    /// Makes one step, and adjusts the penalties.
    fn advance(&mut self) {
        self.step += 1;
        self.effort += self.over.len() as u64;
        let exceeded: Vec<usize> = (0..self.over.len()).filter(|at| self.over[*at] > 0.0).collect();
        let sources: Vec<usize> = match exceeded.len() {
            0 => (0..self.units.len()).filter(|u| self.units[*u].home != Some(self.at[*u])).collect(),
            count => {
                let chosen = self.below(count);
                self.on[exceeded[chosen] / self.width].clone()
            }
        };
        if let Some(Candidate { unit, to, other }) = self.best_candidate(&sources) {
            let from = self.at[unit];
            self.put(unit, to);
            other.into_iter().for_each(|other| self.put(other, from));
        }
        let fall = PENALTY_FALL[usize::from(self.meets_limits())];
        for (penalty, over) in self.penalty.iter_mut().zip(&self.over) {
            let factor = if *over > 0.0 { PENALTY_RISE } else { fall };
            *penalty = (*penalty * factor).clamp(PENALTY_RANGE.0, PENALTY_RANGE.1);
        }
    }

    /// Returns the move or swap of one of the `sources` that lowers the sum of cost and penalties most.
    fn best_candidate(&mut self, sources: &[usize]) -> Option<Candidate> {
        let (width, count) = (self.width, self.members.len());
        let nothing = vec![0.0; width];
        let current: Vec<f32> = (0..count).map(|m| self.penalty_after(m, &nothing, &nothing)).collect();
        let (mut best, mut best_change, mut effort) = (None, f32::INFINITY, 0);
        // Start at a random member, so that ties do not always favour the same one.
        let first = self.below(count);
        let size = |u: usize| &self.size[u * width..][..width];
        let cost_change = |u: usize, from: usize, to: usize| {
            let Unit { home, price: (_, price), .. } = self.units[u];
            (f32::from(home == Some(from)) - f32::from(home == Some(to))) * price
        };
        for &unit in sources {
            let (from, out) = (self.at[unit], size(unit));
            let left = self.penalty_after(from, out, &nothing);
            for to in (first..count).chain(0..first).filter(|to| *to != from && self.is_open(unit, *to)) {
                let base = cost_change(unit, from, to) - current[from] - current[to];
                let is_spread = self.keeps_spread(unit, to);
                let change = base + left + self.penalty_after(to, &nothing, out);
                if change < best_change && is_spread {
                    (best, best_change) = (Some(Candidate { unit, to, other: None }), change);
                }
                effort += 1 + self.on[to].len() as u64;
                for &other in &self.on[to] {
                    let base = base + cost_change(other, to, from);
                    if base + left >= best_change {
                        continue;
                    }
                    let back = size(other);
                    let change =
                        base + self.penalty_after(from, out, back) + self.penalty_after(to, back, out);
                    if change >= best_change || !self.is_open(other, from) {
                        continue;
                    }
                    let (group, price) = (self.units[unit].group, self.units[unit].price.0);
                    let same_group = group.is_some() && group == self.units[other].group;
                    let no_effect = out == back && price == self.units[other].price.0 && change == 0.0;
                    if !no_effect && (same_group || is_spread && self.keeps_spread(other, from)) {
                        (best, best_change) = (Some(Candidate { unit, to, other: Some(other) }), change);
                    }
                }
            }
        }
        self.effort += effort;
        best
    }

    /// Returns the penalty of member `m` once the size `out` has left it and the size `back` has arrived.
    fn penalty_after(&self, m: usize, out: &[f32], back: &[f32]) -> f32 {
        let row = m * self.width..(m + 1) * self.width;
        let limits = self.over[row.clone()].iter().zip(&self.penalty[row]);
        let sizes = out.iter().zip(back);
        limits.zip(sizes).map(|((over, penalty), (out, back))| penalty * (over + (back - out)).max(0.0)).sum()
    }

    /// Returns true if member `to` is allowed for unit `u`, and the move is not tabu.
    fn is_open(&self, u: usize, to: usize) -> bool {
        self.units[u].allowed >> to & 1 == 1 && self.tabu[u * self.members.len() + to] < self.step
    }

    /// Returns true if the move leaves the unit's group at least as well spread.
    fn keeps_spread(&self, u: usize, to: usize) -> bool {
        let Some(group) = self.units[u].group.map(|g| &self.groups[g]) else { return true };
        let from = self.at[u];
        let (here, there) = (self.domain[from], self.domain[to]);
        let allows = |strict: bool, others_here: u32, others_there: u32| match strict {
            true => others_there == 0,
            false => others_there <= others_here,
        };
        allows(group.strict, group.on_member[from] - 1, group.on_member[to])
            && allows(
                group.strict_domains,
                group.in_domain[here] - 1,
                group.in_domain[there] - u32::from(here == there),
            )
    }

    fn put(&mut self, u: usize, to: usize) {
        let from = std::mem::replace(&mut self.at[u], to);
        self.on[from].retain(|other| *other != u);
        self.on[to].push(u);
        let tenure = TENURE.start + self.below(TENURE.len()) as u32;
        self.tabu[u * self.members.len() + from] = self.step + tenure;
        let Unit { home, price: (price, _), group, .. } = self.units[u];
        self.cost = self.cost + u64::from(home == Some(from)) * price - u64::from(home == Some(to)) * price;
        if let Some(group) = group.map(|g| &mut self.groups[g]) {
            group.on_member[from] -= 1;
            group.on_member[to] += 1;
            group.in_domain[self.domain[from]] -= 1;
            group.in_domain[self.domain[to]] += 1;
        }
        for (r, demand) in self.demand[u * self.width..][..self.width].iter().enumerate() {
            self.used[from * self.width + r] -= demand;
            self.used[to * self.width + r] += demand;
        }
        self.update_over(from);
        self.update_over(to);
    }

    fn update_over(&mut self, m: usize) {
        for (at, average) in (m * self.width..).zip(&self.average) {
            self.over[at] = (i128::from(self.used[at]) - i128::from(self.caps[at])) as f32 / average;
        }
    }
}
