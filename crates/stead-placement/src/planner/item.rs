//! Defines items, the units that the planner moves. An item is either one instance or a compact group whose instances
//! are all on one member.
//!
//! This module also picks the best target for a single item. Callers decide which items to move.

use crate::{
    model::{
        problem::Problem,
        state::{PairsChange, State, sort_key},
    },
    policy::GroupMode,
};

/// How many of the least loaded members to try before scanning all members.
const NEAREST: usize = 12;
/// In balancing sets above this size, grouped instances also try the least loaded members first.
pub const LARGE_SET: usize = 64;

/// Identifies an item. For a single instance, this is the instance index. For a group, it is the group index plus the
/// number of instances.
pub type Item = u32;

/// Records which groups move as a unit.
#[derive(Debug)]
pub struct Items {
    instances: u32,
    whole: Vec<bool>,
}

impl Items {
    /// Records the compact groups that are now on a single member and have only movable instances.
    pub fn new(state: &State<'_>) -> Self {
        Self { instances: state.p.instances.len() as u32, whole: state.whole.clone() }
    }

    /// Returns an item's demand per resource.
    pub fn demand<'a>(&'a self, p: &'a Problem<'_>, item: Item) -> &'a [u64] {
        match item.checked_sub(self.instances) {
            None => p.demand_of(item as usize),
            Some(g) => &p.groups[g as usize].demand,
        }
    }

    /// Returns the instances that make up an item.
    pub fn parts<'a>(&self, p: &'a Problem<'_>, item: Item) -> Parts<'a> {
        match item.checked_sub(self.instances) {
            None => Parts::One(item),
            Some(g) => Parts::Group(&p.groups[g as usize].instances),
        }
    }

    /// Returns the cost of moving an item: the MiB to copy, plus a downtime penalty in MiB.
    pub fn cost(&self, p: &Problem<'_>, item: Item) -> u64 {
        match self.parts(p, item) {
            Parts::One(i) => p.cost[i as usize],
            Parts::Group(instances) => instances.iter().map(|i| p.cost[*i as usize]).sum(),
        }
    }

    /// Returns up to `limit` movable items on member `m`, highest index first.
    pub fn on(&self, state: &State<'_>, m: u32, limit: usize) -> Vec<Item> {
        let p = state.p;
        state.on[m as usize]
            .iter()
            .rev()
            .filter(|i| p.fixed[**i as usize].is_none())
            .filter_map(|i| match p.group[*i as usize].filter(|g| self.whole[*g as usize]) {
                None => Some(*i),
                Some(g) => (p.groups[g as usize].instances[0] == *i).then_some(self.instances + g),
            })
            .take(limit)
            .collect()
    }

    /// Returns true if the rules allow the item on member `to`, ignoring capacity.
    pub fn is_allowed(&self, state: &State<'_>, item: Item, to: u32) -> bool {
        match self.parts(state.p, item) {
            Parts::One(i) => state.is_allowed(i, to),
            Parts::Group(instances) => instances.iter().all(|i| state.is_allowed(*i, to)),
        }
    }

    /// Returns true if the item is allowed on member `to` and fits there now.
    pub fn can_move(&self, state: &State<'_>, item: Item, to: u32) -> bool {
        self.is_allowed(state, item, to) && state.has_capacity(to as usize, None, self.demand(state.p, item))
    }

    /// Returns how a move would change the number of instance pairs that violate their group's mode. The change is zero
    /// if the item is a whole group.
    pub fn pairs_change(&self, state: &State<'_>, item: Item, to: u32) -> PairsChange {
        match self.parts(state.p, item) {
            Parts::One(i) => state.pairs_change(i, to),
            Parts::Group(_) => (0, 0),
        }
    }

    /// Moves items to their targets in an order in which each move is valid. If there is no such order, returns false
    /// and leaves the placement unchanged.
    pub fn move_in_order(&self, state: &mut State<'_>, mut moves: Vec<(Item, u32)>) -> bool {
        let mark = state.journal.len();
        moves.retain(|(item, to)| self.at(state, *item) != *to);
        while !moves.is_empty() {
            let before = moves.len();
            moves.retain(|(item, to)| {
                let can = self.can_move(state, *item, *to);
                if can {
                    self.move_to(state, *item, *to);
                }
                !can
            });
            if moves.len() == before {
                state.roll_back_to(mark);
                return false;
            }
        }
        true
    }

    /// Moves an item, unless it is already on member `to`.
    pub fn move_to(&self, state: &mut State<'_>, item: Item, to: u32) {
        if self.at(state, item) == to {
            return;
        }
        match self.parts(state.p, item) {
            Parts::One(i) => state.move_to(i, to),
            Parts::Group(instances) => instances.iter().for_each(|i| state.move_to(*i, to)),
        }
    }

    /// Returns the item's current member.
    pub fn at(&self, state: &State<'_>, item: Item) -> u32 {
        match self.parts(state.p, item) {
            Parts::One(i) => state.at[i as usize],
            Parts::Group(instances) => state.at[instances[0] as usize],
        }
    }

    /// Returns the item's initial member, or `None` for a group that started on several members.
    pub fn home(&self, p: &Problem<'_>, item: Item) -> Option<u32> {
        match self.parts(p, item) {
            Parts::One(i) => Some(p.start[i as usize]),
            Parts::Group(instances) => {
                let home = p.start[instances[0] as usize];
                instances.iter().all(|i| p.start[*i as usize] == home).then_some(home)
            }
        }
    }

    /// Returns the best target member for an item, excluding the member `not`. Members are ranked by group preference
    /// and then by load. The result never splits a strictly compact group.
    pub fn best_target(&self, state: &State<'_>, item: Item, not: Option<u32>) -> Option<u32> {
        let p = state.p;
        let first = self.parts(p, item).first()?;
        let eligible = &p.classes[p.class[first as usize] as usize].eligible;
        let score = |m: u32| {
            (Some(m) != not && self.can_move(state, item, m) && !self.splits_group(state, item, m)).then(
                || {
                    let over = state.excess_with(m as usize, None, Some(self.demand(p, item)));
                    (self.pairs_change(state, item, m), sort_key(over), m)
                },
            )
        };
        let set = eligible.iter().find_map(|m| state.shares.set_of[m]);
        if let Some(members) = set.map(|d| &state.by_excess[d as usize]) {
            let coldest = members.iter().map(|(_, m)| *m);
            let near = match state.group_of(first) {
                None => coldest.take(NEAREST).filter_map(score).min(),
                Some(_) if members.len() <= LARGE_SET => None,
                Some((g, group)) if group.mode == GroupMode::Compact => {
                    let hosts = state.spread_of(g).iter().map(|(m, _)| *m);
                    hosts.chain(coldest.take(NEAREST)).filter_map(score).min()
                }
                // No member suits a spread group better than one in an unused failure domain.
                Some((g, _)) => {
                    let unused = coldest.filter(|m| state.count_in_domain(g, p.domain[*m as usize]) == 0);
                    unused.take(NEAREST).filter_map(score).min()
                }
            };
            if let Some((_, _, m)) = near {
                return Some(m);
            }
        }
        eligible.iter().filter_map(|m| score(m as u32)).min().map(|(_, _, m)| m)
    }

    /// Returns true if the move would separate an instance from its strictly compact group.
    pub fn splits_group(&self, state: &State<'_>, item: Item, to: u32) -> bool {
        match self.parts(state.p, item) {
            Parts::One(i) => {
                state.group_of(i).is_some_and(|(_, g)| g.strictly_compact())
                    && state.pairs_change(i, to) > (0, 0)
            }
            Parts::Group(_) => false,
        }
    }
}

/// The instances that make up an item.
#[derive(Debug, Clone, Copy)]
pub enum Parts<'a> {
    One(u32),
    Group(&'a [u32]),
}

impl Parts<'_> {
    /// Returns true if member `m` is eligible for all of the instances, ignoring capacity and group rules.
    pub fn is_eligible(&self, p: &Problem<'_>, m: u32) -> bool {
        match self {
            Self::One(i) => p.is_eligible(*i as usize, m as usize),
            Self::Group(instances) => instances.iter().all(|i| p.is_eligible(*i as usize, m as usize)),
        }
    }

    fn first(&self) -> Option<u32> {
        match self {
            Self::One(i) => Some(*i),
            Self::Group(instances) => instances.first().copied(),
        }
    }
}
