//! Improves a placement by searching for combinations of moves. The search can lower the highest excess where single
//! moves and swaps cannot, and finds cheaper ways to reach an equally good result.
//!
//! This module chooses the neighbourhoods (small sets of members that are searched together) and the step budgets. The
//! searches themselves are in [`super::branch_and_bound`] and [`super::tabu_search`].

use crate::{
    model::state::State,
    planner::{
        branch_and_bound::{MAX_MEMBERS, Search},
        item::{Item, Items},
        score::acceptable_excess,
        tabu_search::TabuSearch,
    },
};

/// The step budget for searching an entire balancing set. It is divided by the number of members in the set. Such a
/// search takes a few tens of milliseconds.
const FULL_SEARCH_BUDGET: u32 = 200_000;
/// The step budgets for searching one neighbourhood: the first for a small balancing set, the second for a large one.
const NEIGHBOURHOOD_STEPS: [u32; 2] = [1_000, 100];
/// The number of members in a neighbourhood.
const NEIGHBOURHOOD_SIZE: usize = 4;
/// In balancing sets up to this size, every combination of three members is also searched.
const MAX_MEMBERS_FOR_TRIPLES: usize = 12;
/// Maximum number of neighbourhood searches per balancing set.
const MAX_NEIGHBOURHOODS: usize = 2_000;
/// How many times the search bisects the range between the current highest excess and the tolerance.
const PEAK_BISECTIONS: usize = 6;
/// How many candidates the tabu search evaluates per pair of items: to lower the peak, and to lower the cost.
const TABU_EFFORT: [u64; 2] = [100, 800];
/// The number of items above which the effort of the tabu search no longer grows.
const TABU_ITEMS: usize = 150;

fn tabu_effort(search: &TabuSearch, per_pair: u64) -> u64 {
    per_pair * (search.len().min(TABU_ITEMS) as u64).pow(2)
}

/// Lowers the highest excess in each balancing set that is small enough to search in full.
pub fn lower_peaks(state: &mut State<'_>) {
    let items = Items::new(state);
    let goal = f64::from(state.p.policy.tolerance_percent) / 100.0;
    let gain = (f64::from(state.p.policy.least_gain_percent) / 100.0).max(1e-3);
    for d in 0..state.by_excess.len() {
        let region = state.shares.sets[d].members.clone();
        if state.shares.sets[d].scale_ppm == 0 || !(2..=MAX_MEMBERS).contains(&region.len()) {
            continue;
        }
        let peak = |state: &State<'_>| region.iter().map(|m| state.excess[*m as usize]).fold(goal, f64::max);
        let (mut low, mut next) = (goal, goal);
        for _ in 0..PEAK_BISECTIONS {
            let high = peak(state);
            if next > high - gain && next > goal || high <= goal {
                break;
            }
            let steps = FULL_SEARCH_BUDGET / region.len() as u32;
            if !Search::new(state, &items, &region, |_| next).find_any(state, &items, steps) {
                let search = TabuSearch::new(state, &items, &region, |_| next);
                let effort = tabu_effort(&search, TABU_EFFORT[0]);
                if !search.find_any(effort).is_some_and(|moves| items.move_in_order(state, moves)) {
                    low = next;
                }
            }
            next = (low + peak(state)) / 2.0;
        }
    }
}

/// Replaces the moves made so far with cheaper ones, keeping each member within its [`limits`].
pub fn reduce_cost(state: &mut State<'_>) {
    let items = Items::new(state);
    let limits = limits(state);
    for d in 0..state.by_excess.len() {
        let members = state.shares.sets[d].members.clone();
        if members.len() < 2 {
            continue;
        }
        let save_in = |state: &mut State<'_>, members: &[u32], steps| {
            let search = Search::new(state, &items, members, |m| limits[m as usize]);
            search.find_cheaper(state, &items, steps)
        };
        if members.len() <= MAX_MEMBERS {
            let search = TabuSearch::new(state, &items, &members, |m| limits[m as usize]);
            let effort = tabu_effort(&search, TABU_EFFORT[1]);
            for (item, to) in search.find_cheaper(effort).unwrap_or_default() {
                items.move_to(state, item, to);
            }
            save_in(state, &members, FULL_SEARCH_BUDGET / members.len() as u32);
        }
        let steps = NEIGHBOURHOOD_STEPS[usize::from(members.len() > MAX_MEMBERS_FOR_TRIPLES)];
        let mut left = MAX_NEIGHBOURHOODS;
        while members.len() > NEIGHBOURHOOD_SIZE && left > 0 {
            let mut saved = false;
            for region in neighbourhoods(state, &items, &members) {
                saved |= left > 0 && save_in(state, &region, steps);
                left = left.saturating_sub(1);
            }
            if !saved {
                break;
            }
        }
    }
}

/// Returns the excess that each member must stay within. A member may rise to the acceptable excess, or keep its
/// current excess if that is higher. It may never exceed the highest excess in its balancing set.
fn limits(state: &State<'_>) -> Vec<f64> {
    let policy = state.p.policy;
    let goal = f64::from(policy.tolerance_percent) / 100.0;
    let acceptable = acceptable_excess(state.p);
    let peak = |d: u32| {
        let last = state.by_excess[d as usize].last();
        last.map_or(goal, |(_, m)| state.excess[*m as usize].max(goal))
    };
    let peaks: Vec<f64> = (0..state.by_excess.len() as u32).map(peak).collect();
    let of = |(m, set): (usize, &Option<u32>)| match set {
        None => f64::INFINITY,
        Some(d) => peaks[*d as usize].min(acceptable.max(state.excess[m])),
    };
    state.shares.set_of.iter().enumerate().map(of).collect()
}

/// Returns the neighbourhoods to search. Each consists of a member that instances were moved off, and the members that
/// received most of those instances.
fn neighbourhoods(state: &State<'_>, items: &Items, members: &[u32]) -> Vec<Vec<u32>> {
    let mut went: std::collections::BTreeMap<u32, Vec<u32>> = std::collections::BTreeMap::new();
    for (item, home) in members.iter().flat_map(|m| displaced(state, items, *m)) {
        went.entry(home).or_default().push(items.at(state, item));
    }
    let mut all: Vec<Vec<u32>> = went
        .into_iter()
        .map(|(home, mut hosts)| {
            hosts.sort_unstable();
            let mut counted: Vec<(usize, u32)> =
                hosts.chunk_by(|a, b| a == b).map(|same| (same.len(), same[0])).collect();
            counted.sort_unstable_by(|a, b| b.cmp(a));
            std::iter::once(home)
                .chain(counted.into_iter().take(NEIGHBOURHOOD_SIZE - 1).map(|(_, m)| m))
                .collect()
        })
        .collect();
    all.retain(|region| region.len() > 1);
    if members.len() <= MAX_MEMBERS_FOR_TRIPLES {
        for (n, a) in members.iter().enumerate() {
            for (n, b) in members.iter().enumerate().skip(n + 1) {
                all.extend(members[n + 1..].iter().map(|c| vec![*a, *b, *c]));
            }
        }
    }
    all
}

/// Returns the items that have moved to member `m`, each with its initial member.
fn displaced(state: &State<'_>, items: &Items, m: u32) -> Vec<(Item, u32)> {
    let home = |item| items.home(state.p, item).filter(|home| *home != m);
    items.on(state, m, usize::MAX).into_iter().filter_map(|item| Some((item, home(item)?))).collect()
}
