//! Repairs violations with greedy heuristics: first strict groups, then misplaced instances, then overloaded members.
//! Also applies group preferences.
//!
//! If no target has enough capacity, other instances are moved away to free some. Balancing is left to
//! [`super::balance`].

use crate::{
    model::{problem::Pairs, state::State},
    planner::item::{Item, Items, LARGE_SET},
    policy::{GroupMode, GroupStrength},
};
use std::cmp::Reverse;

/// The maximum recursion depth when moving other instances to free capacity.
const DEPTH: u32 = 3;
/// How many members or instances are tried at each recursion level.
const WIDTH: usize = 8;
/// Maximum number of passes over the violations. Several passes help because one repair can free capacity for another.
const PASSES: usize = 4;

/// Repairs as many violations as the heuristics can.
pub fn repair(state: &mut State<'_>) {
    for _ in 0..PASSES {
        let before = state.journal.len();
        strict_groups(state);
        misplaced(state);
        overloads(state);
        if state.journal.len() == before {
            break;
        }
    }
}

/// Returns true if instance `i` is still on a member that it must leave.
pub fn is_misplaced(state: &State<'_>, i: usize) -> bool {
    state.p.must_leave[i] && state.at[i] == state.p.start[i]
}

fn misplaced(state: &mut State<'_>) {
    let p = state.p;
    let mut leaving: Vec<u32> = (0..p.instances.len() as u32)
        .filter(|i| is_misplaced(state, *i as usize) && p.fixed[*i as usize].is_none())
        .collect();
    let largest = |r| (0..p.members.len()).map(|m| p.usable_of(m)[r]).max().unwrap_or(0);
    let largest: Vec<u64> = (0..p.width()).map(largest).collect();
    leaving.sort_by_cached_key(|i| (Reverse(size(p.demand_of(*i as usize), &largest)), *i));
    for i in leaving {
        // The instance may already have moved along with its group.
        if !is_misplaced(state, i as usize) {
            continue;
        }
        let items = Items::new(state);
        match state.group_of(i).filter(|(_, g)| g.strictly_compact()) {
            Some((g, _)) => drop(gather(state, g)),
            None => drop(relocate(state, &items, i, None, DEPTH)),
        }
    }
}

/// Returns an instance's demand relative to the capacity of the largest member, in parts per million. Large instances
/// are the hardest to fit, so they are placed first.
fn size(demand: &[u64], largest: &[u64]) -> u64 {
    let sizes = demand.iter().zip(largest).map(|(d, l)| crate::model::fair_share::utilisation_ppm(*d, *l));
    sizes.max().unwrap_or(0)
}

/// Moves an item to any member except `not`, freeing capacity on the target if necessary. Returns true on success.
fn relocate(state: &mut State<'_>, items: &Items, item: Item, not: Option<u32>, depth: u32) -> bool {
    if let Some(to) = items.best_target(state, item, not) {
        items.move_to(state, item, to);
        return true;
    }
    if depth == 0 || state.fuel == 0 {
        return false;
    }
    state.fuel -= 1;
    let from = items.at(state, item);
    let mut places: Vec<(u64, u32)> = (0..state.p.members.len() as u32)
        .filter(|m| *m != from && Some(*m) != not && could_fit(state, items, item, *m))
        .map(|m| (shortfall(state, m, items.demand(state.p, item)), m))
        .collect();
    places.sort_unstable();
    places.truncate(WIDTH);
    for (_, to) in places {
        let mark = state.journal.len();
        // Check again, because freeing capacity may have moved this item or other instances in its group.
        if free_capacity(state, items, item, to, depth - 1)
            && items.at(state, item) == from
            && !items.splits_group(state, item, to)
        {
            items.move_to(state, item, to);
            return true;
        }
        state.roll_back_to(mark);
    }
    false
}

/// Returns true if the item would fit on member `to` once all movable instances had been moved off that member.
fn could_fit(state: &State<'_>, items: &Items, item: Item, to: u32) -> bool {
    let p = state.p;
    let base = to as usize * p.width();
    items.parts(p, item).is_eligible(p, to)
        && !items.splits_group(state, item, to)
        && items.demand(p, item).iter().enumerate().all(|(r, d)| {
            *d == 0 || state.shares.immovable[base + r].saturating_add(*d) <= p.usable[base + r]
        })
}

/// Returns how much capacity member `m` lacks for `demand`, in parts per million, summed over all resources.
fn shortfall(state: &State<'_>, m: u32, demand: &[u64]) -> u64 {
    let p = state.p;
    let usable = p.usable_of(m as usize);
    demand
        .iter()
        .enumerate()
        .filter(|(_, d)| **d > 0)
        .map(|(r, d)| {
            let used = state.used[m as usize * p.width() + r] + d;
            crate::model::fair_share::utilisation_ppm(used.saturating_sub(usable[r]), usable[r])
        })
        .fold(0, u64::saturating_add)
}

/// Moves other items off member `to` until `item` fits there. Returns true on success.
fn free_capacity(state: &mut State<'_>, items: &Items, item: Item, to: u32, depth: u32) -> bool {
    let p = state.p;
    for _ in 0..WIDTH {
        if items.can_move(state, item, to) {
            return true;
        }
        // First move the instances that conflict with the group rules of `item`. If there are none, move whichever
        // other item reduces the shortfall most. Ties go to the cheapest move.
        let demand = items.demand(p, item);
        let now = shortfall(state, to, demand);
        let mut others: Vec<(u64, u64, Item)> =
            conflicting_instances(state, items, item, to).map(|o| (0, items.cost(p, o), o)).collect();
        if others.is_empty() {
            let leaves_less = |o: Item| {
                let away = items.demand(p, o);
                let helps = demand.iter().enumerate().any(|(r, d)| {
                    let at = to as usize * p.width() + r;
                    *d > 0 && away[r] > 0 && state.used[at] + d > p.usable[at]
                });
                let rest = demand
                    .iter()
                    .enumerate()
                    .filter(|(_, d)| **d > 0)
                    .map(|(r, d)| {
                        let at = to as usize * p.width() + r;
                        let used = state.used[at].saturating_sub(away[r]) + d;
                        crate::model::fair_share::utilisation_ppm(
                            used.saturating_sub(p.usable[at]),
                            p.usable[at],
                        )
                    })
                    .fold(0, u64::saturating_add);
                (helps && rest < now).then(|| (rest, items.cost(p, o), o))
            };
            others = items.on(state, to, usize::MAX).into_iter().filter_map(leaves_less).collect();
        }
        others.sort_unstable();
        others.truncate(WIDTH);
        let gone = others.into_iter().any(|(_, _, o)| relocate(state, items, o, Some(to), depth));
        if !gone {
            return false;
        }
    }
    items.can_move(state, item, to)
}

/// Returns the movable instances whose group rules prevent the item from being placed on member `to`.
fn conflicting_instances<'a>(
    state: &'a State<'_>,
    items: &Items,
    item: Item,
    to: u32,
) -> impl Iterator<Item = Item> + use<'a> {
    let p = state.p;
    let group = match items.parts(p, item) {
        crate::planner::item::Parts::One(i) => state.group_of(i).map(|(_, group)| group),
        crate::planner::item::Parts::Group(_) => None,
    };
    group.into_iter().flat_map(move |group| {
        group.instances.iter().copied().filter(move |mate| {
            let at = state.at[*mate as usize];
            let near = p.domain[at as usize] == p.domain[to as usize];
            *mate != item
                && p.fixed[*mate as usize].is_none()
                && (group.strictly_spread() && at == to || group.strictly_across_domains() && near)
        })
    })
}

/// Moves load off overcommitted members.
fn overloads(state: &mut State<'_>) {
    let p = state.p;
    for m in 0..p.members.len() as u32 {
        let mut stuck = vec![false; p.width()];
        let mut leaving: (Option<usize>, Vec<Item>) = (None, Vec::new());
        let mut items = Items::new(state);
        while let Some(r) = overloaded(state, m).into_iter().find(|r| !stuck[*r]) {
            let demand_of = |o: &Item| items.demand(p, *o)[r];
            if leaving.0 != Some(r) {
                let mut all = items.on(state, m, usize::MAX);
                all.retain(|o| demand_of(o) > 0);
                all.sort_unstable_by_key(|o| (demand_of(o), Reverse(items.cost(p, *o)), *o));
                leaving = (Some(r), all);
            }
            let at = m as usize * p.width() + r;
            let excess = state.used[at] - p.usable[at];
            // Prefer the smallest item that removes the overload on its own. If no item does, prefer the largest.
            let enough = leaving.1.partition_point(|o| demand_of(o) < excess);
            let order: Vec<usize> =
                (enough..leaving.1.len()).take(WIDTH).chain((0..enough).rev().take(2 * WIDTH)).collect();
            let direct = order.iter().copied().find(|n| {
                let to = items.best_target(state, leaving.1[*n], Some(m));
                to.inspect(|to| items.move_to(state, leaving.1[*n], *to)).is_some()
            });
            if let Some(n) = direct {
                leaving.1.remove(n);
                continue;
            }
            // No direct move exists. Try to free capacity on another member and, as a last resort, split a compact
            // group.
            let moved = order.into_iter().any(|n| relocate(state, &items, leaving.1[n], Some(m), DEPTH))
                || split_compact_group(state, &items, m, r);
            stuck[r] = !moved;
            if moved {
                items = Items::new(state);
                leaving.0 = None;
            }
        }
    }
}

/// Splits a compact group by moving one of its instances off overloaded member `m`.
fn split_compact_group(state: &mut State<'_>, items: &Items, m: u32, r: usize) -> bool {
    let p = state.p;
    let mut parts: Vec<u32> = state.on[m as usize]
        .iter()
        .copied()
        .filter(|i| p.fixed[*i as usize].is_none() && p.demand_of(*i as usize)[r] > 0)
        .filter(|i| state.group_of(*i).is_some_and(|(_, g)| g.mode == GroupMode::Compact))
        .collect();
    parts.sort_unstable();
    parts.into_iter().any(|i| relocate(state, items, i, Some(m), 0))
}

/// Returns the resources on which member `m` is overcommitted.
fn overloaded(state: &State<'_>, m: u32) -> Vec<usize> {
    let p = state.p;
    let base = m as usize * p.width();
    (0..p.width()).filter(|r| state.used[base + r] > p.usable[base + r]).collect()
}

fn strict_groups(state: &mut State<'_>) {
    for g in 0..state.p.groups.len() as u32 {
        let group = &state.p.groups[g as usize];
        let pairs = state.violating_pairs(g);
        let across = group.strictly_across_domains() && pairs.domain > 0;
        if !across && (group.strength != GroupStrength::Strict || pairs.member == 0) {
            continue;
        }
        match group.mode {
            GroupMode::Compact => drop(gather(state, g)),
            GroupMode::Spread => {
                let mut cheapest = group.instances.clone();
                cheapest.sort_by_key(|i| (state.p.cost[*i as usize], *i));
                let items = Items::new(state);
                for i in cheapest {
                    let at = state.at[i as usize];
                    let near = || state.count_in_domain(g, state.p.domain[at as usize]) > 1;
                    if state.p.fixed[i as usize].is_none()
                        && (state.count_on_member(g, at) > 1 || across && near())
                    {
                        relocate(state, &items, i, None, DEPTH);
                    }
                }
            }
        }
    }
}

/// Moves all of a group's instances to one member. On failure, returns false and leaves the placement unchanged.
fn gather(state: &mut State<'_>, g: u32) -> bool {
    let count = state.p.members.len();
    if count > LARGE_SET {
        // Try the group's own members and the least loaded ones before scanning all members.
        let mut near: Vec<u32> = state.spread_of(g).iter().map(|(m, _)| *m).collect();
        let set = near.iter().find_map(|m| state.shares.set_of[*m as usize]);
        near.extend(set.iter().flat_map(|d| &state.by_excess[*d as usize]).take(WIDTH).map(|(_, m)| *m));
        if gather_on(state, g, near.into_iter()) {
            return true;
        }
    }
    gather_on(state, g, 0..count as u32)
}

/// Like [`gather`], but considers only the given members.
fn gather_on(state: &mut State<'_>, g: u32, members: impl Iterator<Item = u32>) -> bool {
    let p = state.p;
    let group = &p.groups[g as usize];
    let stays = |i: &u32| p.fixed[*i as usize].is_some();
    let held: Vec<u32> = group.instances.iter().filter(|i| stays(i)).map(|i| state.at[*i as usize]).collect();
    let mut places: Vec<(u64, u64, i64, u32)> = members
        .filter(|m| held.iter().all(|h| h == m))
        .filter(|m| {
            group.instances.iter().all(|i| {
                stays(i)
                    || (state.at[*i as usize] == *m && !is_misplaced(state, *i as usize))
                    || p.is_eligible(*i as usize, *m as usize)
            })
        })
        .map(|m| {
            let coming = || group.instances.iter().filter(|i| state.at[**i as usize] != m);
            let mut demand = vec![0; p.width()];
            for i in coming() {
                demand.iter_mut().zip(p.demand_of(*i as usize)).for_each(|(sum, d)| *sum += d);
            }
            (
                shortfall(state, m, &demand),
                coming().map(|i| p.cost[*i as usize]).sum(),
                crate::model::state::sort_key(state.excess[m as usize]),
                m,
            )
        })
        .collect();
    places.sort_unstable();
    places.truncate(2 * WIDTH);
    for (_, _, _, to) in places {
        let mark = state.journal.len();
        let items = Items::new(state);
        let together = group.instances.iter().all(|i| {
            state.at[*i as usize] == to
                || (free_capacity(state, &items, *i, to, DEPTH - 1) && state.can_move(*i, to) && {
                    state.move_to(*i, to);
                    true
                })
        });
        if together && group.instances.iter().all(|i| state.at[*i as usize] == to) {
            return true;
        }
        state.roll_back_to(mark);
    }
    false
}

/// Applies the preferred (non-strict) group rules where capacity allows.
pub fn apply_preferences(state: &mut State<'_>) {
    let p = state.p;
    loop {
        let before = state.journal.len();
        for g in 0..p.groups.len() as u32 {
            let group = &p.groups[g as usize];
            let is_preferred = group.strength == GroupStrength::Preferred
                || (group.mode == GroupMode::Spread && group.domains == GroupStrength::Preferred);
            if !is_preferred || state.violating_pairs(g) == Pairs::default() {
                continue;
            }
            if group.mode == GroupMode::Compact && gather_if_better(state, g) {
                continue;
            }
            let mut cheapest = group.instances.clone();
            cheapest.sort_by_key(|i| (p.cost[*i as usize], *i));
            let items = Items::new(state);
            for i in cheapest {
                if let Some(to) =
                    items.best_target(state, i, None).filter(|to| state.pairs_change(i, *to) < (0, 0))
                {
                    state.move_to(i, to);
                } else if group.mode == GroupMode::Spread && state.fuel > 0 {
                    state.fuel -= 1;
                    swap(state, &items, i);
                }
            }
        }
        if state.journal.len() == before {
            return;
        }
    }
}

/// Moves instance `i` to a member that suits its group better but is too full. To make room, an item from that member
/// moves in the opposite direction.
fn swap(state: &mut State<'_>, items: &Items, i: u32) {
    let (p, from) = (state.p, state.at[i as usize]);
    let out = p.demand_of(i as usize);
    let better = |to: &usize| state.is_allowed(i, *to as u32) && state.pairs_change(i, *to as u32) < (0, 0);
    let mut places: Vec<(u64, u32)> = p.classes[p.class[i as usize] as usize]
        .eligible
        .iter()
        .filter(better)
        .map(|to| (shortfall(state, to as u32, out), to as u32))
        .collect();
    places.sort_unstable();
    places.truncate(2 * WIDTH);
    let fits = |to: u32, other: Item| {
        let back = items.demand(p, other);
        p.group.get(other as usize).is_none_or(|g| *g != p.group[i as usize])
            && items.can_move(state, other, from)
            && !items.splits_group(state, other, from)
            && items.pairs_change(state, other, from) <= (0, 0)
            && state.has_capacity(to as usize, Some(back), out)
    };
    let found = places.into_iter().find_map(|(_, to)| {
        let others = items.on(state, to, usize::MAX).into_iter().filter(|other| fits(to, *other));
        others.min_by_key(|other| (items.cost(p, *other), *other)).map(|other| (to, other))
    });
    if let Some((to, other)) = found {
        items.move_to(state, other, from);
        state.move_to(i, to);
    }
}

/// Moves a group to one member, but only if that reduces the total number of instance pairs that violate their group's
/// mode.
fn gather_if_better(state: &mut State<'_>, g: u32) -> bool {
    let (mark, before) = (state.journal.len(), state.all_violating_pairs());
    if gather(state, g) && state.all_violating_pairs() < before {
        return true;
    }
    state.roll_back_to(mark);
    false
}
