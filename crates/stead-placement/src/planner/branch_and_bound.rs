//! A branch-and-bound search for a combination of moves that brings a small set of members within given limits. It
//! finds solutions that single moves and swaps miss.
//!
//! Each step picks the member that is furthest over its limit, and tries each item that could leave that member with
//! each target for the item. Once an item has been tried, later branches keep it in place, so no placement is visited
//! twice. The search uses its own compact tables. The caller supplies the limits and the maximum number of steps.

use crate::{
    model::state::{State, sort_key},
    planner::item::{Item, Items, Parts},
};
use std::collections::HashSet;

/// Maximum number of members in one search, because member sets are stored as `u64` bit masks.
pub const MAX_MEMBERS: usize = 64;
/// How many of the best targets are tried for each item.
const TARGETS: usize = 8;

/// A movable item in the search.
#[derive(Debug)]
struct Unit {
    item: Item,
    /// A bit mask of the members that the item may move to.
    allowed: u64,
    home: Option<usize>,
    /// The cost of moving the item off its initial member. The cost is at least 1, so that a solution with fewer moves
    /// wins even if the moves copy no data.
    price: u64,
    /// Units with the same key, cost and demand are interchangeable. `None` if the unit is unique.
    symmetry_key: Option<(u32, u32)>,
    /// True if the current branch has already moved this item or decided to keep it in place.
    decided: bool,
}

/// The state of one search. Members are renumbered from 0.
#[derive(Debug)]
pub struct Search {
    width: usize,
    members: Vec<u32>,
    /// The limit per member and resource. `used` holds the committed amounts.
    caps: Vec<u64>,
    used: Vec<u64>,
    /// A bit mask of the overcommitted members, which accept no items.
    closed: u64,
    units: Vec<Unit>,
    demand: Vec<u64>,
    /// Each unit's current member. `on` lists the units on each member.
    at: Vec<usize>,
    on: Vec<Vec<usize>>,
    cost: u64,
    /// The cost bound. Only solutions that cost less than this are accepted.
    cost_bound: u64,
    found: Option<Vec<usize>>,
    steps: u32,
}

impl Search {
    /// Prepares a search over `members`, where `limit` gives each member's maximum excess. The search may move at most
    /// one instance of each spread group, so the result cannot make a group less well spread.
    pub fn new(state: &State<'_>, items: &Items, members: &[u32], limit: impl Fn(u32) -> f64) -> Self {
        let (p, width) = (state.p, state.p.width());
        let mut search = Self {
            width,
            members: members.to_vec(),
            caps: Vec::with_capacity(members.len() * width),
            used: Vec::with_capacity(members.len() * width),
            closed: 0,
            units: Vec::new(),
            demand: Vec::new(),
            at: Vec::new(),
            on: vec![Vec::new(); members.len()],
            cost: 0,
            cost_bound: 0,
            found: None,
            steps: 0,
        };
        let mut groups = HashSet::new();
        for (n, m) in members.iter().enumerate() {
            search.closed |= u64::from(state.is_overcommitted(*m)) << n;
            search.caps.extend(state.caps_within(*m, limit(*m)));
            search.used.extend(state.used_of(*m as usize));
            for item in items.on(state, *m, usize::MAX) {
                let (first, ungrouped) = match items.parts(p, item) {
                    Parts::One(i) => (i, p.group[i as usize].is_none()),
                    Parts::Group(instances) => (instances[0], false),
                };
                if let Some(g) = p.group[first as usize].filter(|_| !ungrouped)
                    && !groups.insert(g)
                {
                    continue;
                }
                let may = |to: &u32| match ungrouped {
                    true => p.is_eligible(first as usize, *to as usize),
                    false => {
                        items.is_allowed(state, item, *to)
                            && !items.splits_group(state, item, *to)
                            && items.pairs_change(state, item, *to) <= (0, 0)
                    }
                };
                let may = members.iter().enumerate().map(|(to, m)| u64::from(to != n && may(m)) << to).sum();
                let home = items.home(p, item);
                search.on[n].push(search.units.len());
                search.at.push(n);
                search.demand.extend(items.demand(p, item));
                search.units.push(Unit {
                    item,
                    allowed: may,
                    home: home.and_then(|home| members.iter().position(|m| *m == home)),
                    price: items.cost(p, item) + 1,
                    symmetry_key: home.filter(|_| ungrouped).map(|home| (p.class[first as usize], home)),
                    decided: false,
                });
            }
        }
        search
    }

    /// Searches for a set of moves that is cheaper than the moves made so far, starting with the moved items back on
    /// their initial members. If it finds such a set within `steps` steps, it applies the set and returns true.
    pub fn find_cheaper(mut self, state: &mut State<'_>, items: &Items, steps: u32) -> bool {
        for u in 0..self.units.len() {
            if let Some(home) = self.units[u].home.filter(|home| self.units[u].allowed >> home & 1 == 1) {
                // Keeping the unit on its current member must remain an option.
                self.units[u].allowed |= 1 << self.at[u];
                self.cost_bound += self.units[u].price;
                self.put(u, home);
            }
        }
        self.cost_bound > 0 && self.run(state, items, steps, false)
    }

    /// Searches for up to `steps` steps and applies the first solution found. The moves are ordered so that each one
    /// fits on its target. Returns true on success.
    pub fn find_any(mut self, state: &mut State<'_>, items: &Items, steps: u32) -> bool {
        self.cost_bound = u64::MAX;
        self.run(state, items, steps, true)
    }

    fn run(&mut self, state: &mut State<'_>, items: &Items, steps: u32, any: bool) -> bool {
        self.steps = steps;
        self.descend(any);
        let Some(found) = self.found.take() else { return false };
        let moves = self.units.iter().zip(found).map(|(unit, to)| (unit.item, self.members[to]));
        match any {
            true => items.move_in_order(state, moves.collect()),
            false => {
                moves.for_each(|(item, to)| items.move_to(state, item, to));
                true
            }
        }
    }

    fn put(&mut self, u: usize, to: usize) {
        let from = std::mem::replace(&mut self.at[u], to);
        self.on[from].retain(|other| *other != u);
        self.on[to].push(u);
        for r in 0..self.width {
            let demand = self.demand[u * self.width + r];
            self.used[from * self.width + r] -= demand;
            self.used[to * self.width + r] += demand;
        }
    }

    fn descend(&mut self, any: bool) {
        if self.steps == 0 {
            return;
        }
        self.steps -= 1;
        let (m, r, excess) = match self.fullest() {
            Fullest::None => {
                self.cost_bound = self.cost;
                self.found = Some(self.at.clone());
                if any {
                    self.steps = 0;
                }
                return;
            }
            Fullest::Infeasible => return,
            Fullest::Member(m, r, excess) => (m, r, excess),
        };
        if self.least_cost().is_none_or(|more| self.cost + more >= self.cost_bound) {
            return;
        }
        let demand_of = |u: usize| self.demand[u * self.width + r];
        let free = self.on[m].iter().copied().filter(|u| !self.units[*u].decided && demand_of(*u) > 0);
        // First try the items that are large enough to remove the excess on their own, smallest first. Then try the
        // remaining items, largest first.
        let mut leaving: Vec<(bool, u64, u64, usize)> = free
            .map(|u| match demand_of(u) {
                enough if enough >= excess => (false, enough, self.price(u), u),
                less => (true, u64::MAX - less, self.price(u), u),
            })
            .collect();
        leaving.sort_unstable();
        let mut rest: u64 = leaving.iter().map(|(_, _, _, u)| demand_of(*u)).sum();
        let mut decided = Vec::with_capacity(leaving.len());
        for (_, _, _, u) in leaving {
            if rest < excess || self.steps == 0 {
                break;
            }
            rest -= self.demand[u * self.width + r];
            let tried = decided.iter().any(|other| self.interchangeable(*other, u));
            self.units[u].decided = true;
            decided.push(u);
            if tried {
                continue;
            }
            let price = self.price(u);
            for to in self.targets(u) {
                if self.cost + price >= self.cost_bound || self.steps == 0 {
                    break;
                }
                self.put(u, to);
                self.cost += price;
                self.descend(any);
                self.cost -= price;
                self.put(u, m);
            }
        }
        decided.into_iter().for_each(|u| self.units[u].decided = false);
    }

    /// Returns the cost of moving item `u` off its current member. The cost is 0 if the item has already left its
    /// initial member.
    fn price(&self, u: usize) -> u64 {
        let unit = &self.units[u];
        if unit.home == Some(self.at[u]) { unit.price } else { 0 }
    }

    /// Returns true if moving item `a` and moving item `b` lead to equivalent placements.
    fn interchangeable(&self, a: usize, b: usize) -> bool {
        let (x, y) = (&self.units[a], &self.units[b]);
        let demand = |u: usize| &self.demand[u * self.width..][..self.width];
        x.symmetry_key.is_some()
            && x.symmetry_key == y.symmetry_key
            && x.price == y.price
            && demand(a) == demand(b)
    }

    /// Finds the member and resource that are furthest over their limit, in relative terms.
    fn fullest(&self) -> Fullest {
        let (mut most, mut found) = (0.0, Fullest::None);
        for r in 0..self.width {
            let (mut excess, mut spare) = (0u64, 0u64);
            for n in 0..self.members.len() {
                let (used, cap) = (self.used[n * self.width + r], self.caps[n * self.width + r]);
                if used > cap {
                    excess += used - cap;
                    let part = (used - cap) as f64 / (cap + 1) as f64;
                    if part > most {
                        (most, found) = (part, Fullest::Member(n, r, used - cap));
                    }
                } else if self.closed >> n & 1 == 0 {
                    spare = spare.saturating_add(cap - used);
                }
            }
            if excess > spare {
                return Fullest::Infeasible;
            }
        }
        found
    }

    /// Returns a lower bound on the cost of the remaining moves, or `None` if no set of moves can satisfy the limits.
    fn least_cost(&self) -> Option<u64> {
        let mut all = 0;
        for n in 0..self.members.len() {
            let mut most = 0;
            for r in 0..self.width {
                let excess = self.used[n * self.width + r].saturating_sub(self.caps[n * self.width + r]);
                if excess == 0 {
                    continue;
                }
                let (mut largest, mut sum, mut cheapest) = (0, 0u64, u64::MAX);
                for u in self.on[n].iter().copied().filter(|u| !self.units[*u].decided) {
                    let demand = self.demand[u * self.width + r];
                    if demand > 0 {
                        (largest, sum, cheapest) =
                            (demand.max(largest), sum + demand, cheapest.min(self.price(u)));
                    }
                }
                if sum < excess {
                    return None;
                }
                most = most.max(excess.div_ceil(largest) * cheapest);
            }
            all += most;
        }
        Some(all)
    }

    /// Returns the best target members for item `u`. Members that would stay within their limits come first, ordered
    /// from least to most loaded.
    fn targets(&self, u: usize) -> Vec<usize> {
        let demand = &self.demand[u * self.width..][..self.width];
        let may = self.units[u].allowed & !self.closed;
        let mut targets: Vec<(i64, i64, usize)> = (0..self.members.len())
            .filter(|to| may >> to & 1 == 1 && *to != self.at[u])
            .map(|to| {
                let (mut above, mut most) = (0.0, 0.0f64);
                for (r, demand) in demand.iter().enumerate().filter(|(_, demand)| **demand > 0) {
                    let cap = (self.caps[to * self.width + r].saturating_add(1)) as f64;
                    let full = (self.used[to * self.width + r] + demand) as f64 / cap;
                    above += (full - 1.0).max(0.0);
                    most = most.max(full);
                }
                (sort_key(above), sort_key(most), to)
            })
            .collect();
        targets.sort_unstable();
        targets.truncate(TARGETS);
        targets.into_iter().map(|(_, _, to)| to).collect()
    }
}

/// The result of looking for the most overloaded member.
enum Fullest {
    /// Every member is within its limits.
    None,
    /// The members do not have enough spare capacity in total.
    Infeasible,
    /// The member, the resource, and the amount by which it exceeds its limit.
    Member(usize, usize, u64),
}
