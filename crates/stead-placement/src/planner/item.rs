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

/// Identifies an item. For a single instance, this is the instance index. For a group, it is the group index plus the
/// number of instances.
pub type Item = u32;

/// Records which groups move as a unit, and their total demand.
#[derive(Debug)]
pub struct Items {
    instances: u32,
    whole: Vec<bool>,
    demand: Vec<u64>,
    width: usize,
}

impl Items {
    /// Finds the compact groups that are on a single member and have only movable instances.
    pub fn new(state: &State<'_>) -> Self {
        let p = state.p;
        let width = p.width();
        let mut demand = vec![0; p.groups.len() * width];
        let whole = p
            .groups
            .iter()
            .enumerate()
            .map(|(g, group)| {
                let whole = group.mode == GroupMode::Compact
                    && group.instances.len() > 1
                    && state.spread_of(g as u32).len() == 1
                    && group.instances.iter().all(|i| p.fixed[*i as usize].is_none());
                if whole {
                    for i in &group.instances {
                        for (r, d) in p.demand_of(*i as usize).iter().enumerate() {
                            demand[g * width + r] += d;
                        }
                    }
                }
                whole
            })
            .collect();
        Self { instances: p.instances.len() as u32, whole, demand, width }
    }

    /// Returns an item's demand per resource.
    pub fn demand<'a>(&'a self, p: &'a Problem<'_>, item: Item) -> &'a [u64] {
        match item.checked_sub(self.instances) {
            None => p.demand_of(item as usize),
            Some(g) => &self.demand[g as usize * self.width..][..self.width],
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

    pub fn move_to(&self, state: &mut State<'_>, item: Item, to: u32) {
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
        let grouped = p.group[first as usize].is_some();
        if let (Some(d), false) = (set, grouped) {
            let near = state.by_excess[d as usize].iter().take(NEAREST).filter_map(|(_, m)| score(*m)).min();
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
    fn first(&self) -> Option<u32> {
        match self {
            Self::One(i) => Some(*i),
            Self::Group(instances) => instances.first().copied(),
        }
    }
}
