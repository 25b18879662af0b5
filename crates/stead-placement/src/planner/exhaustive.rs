//! Exhaustive search for small clusters. It visits every reachable placement, so it can prove that a violation cannot
//! be repaired.
//!
//! It runs only if the heuristics in [`super::repair`] leave a violation.

use crate::{
    model::state::{State, Step},
    planner::violations::{ViolationId, find_violations},
};
use std::collections::{HashMap, HashSet, VecDeque};

/// Maximum number of placements to search. Searching this many takes about half a second.
const MAX_PLACEMENTS: usize = 100_000;
/// A placement is encoded in a `u64` with four bits per instance, which limits both instances and members to 16.
const MAX_INSTANCES: usize = 16;
const MAX_MEMBERS: usize = 16;

#[derive(Debug)]
pub struct ExhaustiveResult {
    /// The shortest sequence of moves to the best placement.
    pub path: Vec<Step>,
    /// The violations that remain in the best placement.
    pub left: Vec<ViolationId>,
    /// The initial violations that at least one reachable placement repairs.
    pub repairable: HashSet<ViolationId>,
}

/// Visits every reachable placement in breadth-first order. Returns `None` if the estimated number of placements is too
/// large.
///
/// The estimate does not depend on where the instances currently are. Otherwise the search could be skipped for one
/// plan but run for the next, and find a repair that the first plan missed.
pub fn search(state: &mut State<'_>) -> Option<ExhaustiveResult> {
    let p = state.p;
    let movable: Vec<u32> =
        (0..p.instances.len() as u32).filter(|i| p.fixed[*i as usize].is_none()).collect();
    let places = |i: &u32| match p.classes[p.class[*i as usize] as usize].eligible.len() {
        1 => 1,
        n => n + 1,
    };
    let most = movable.iter().try_fold(1usize, |most, i| most.checked_mul(places(i)))?;
    if most > MAX_PLACEMENTS || movable.len() > MAX_INSTANCES || p.members.len() > MAX_MEMBERS {
        return None;
    }
    let begin = find_violations(state);
    let before: HashMap<ViolationId, u64> = begin.iter().map(|v| (*v, v.amount(state))).collect();
    let code = |state: &State<'_>| {
        movable.iter().enumerate().map(|(n, i)| u64::from(state.at[*i as usize]) << (4 * n)).sum::<u64>()
    };
    let origin = code(state);
    let mut came: HashMap<u64, Option<(u64, Step)>> = HashMap::from([(origin, None)]);
    let mut queue = VecDeque::from([origin]);
    let mut repairable = HashSet::new();
    let mut best = (severity(state, &begin), origin, begin.clone());
    while let Some(now) = queue.pop_front() {
        arrange(state, &movable, now);
        let left = find_violations(state);
        repairable.extend(begin.iter().filter(|v| !left.contains(v)).cloned());
        // In breadth-first order, the first placement found with a given severity is the one that needs the fewest
        // moves. A placement is accepted only if it neither adds nor worsens a violation.
        let no_worse = |v: &ViolationId| before.get(v).is_some_and(|amount| v.amount(state) <= *amount);
        if left.iter().all(no_worse) && severity(state, &left) < best.0 {
            best = (severity(state, &left), now, left);
        }
        for (n, i) in movable.iter().enumerate() {
            for to in p.classes[p.class[*i as usize] as usize].eligible.iter() {
                if state.can_move(*i, to as u32) {
                    let next = now & !(15 << (4 * n)) | (to as u64) << (4 * n);
                    came.entry(next).or_insert_with(|| {
                        queue.push_back(next);
                        Some((now, (*i, state.at[*i as usize], to as u32)))
                    });
                }
            }
        }
    }
    arrange(state, &movable, origin);
    let mut path = Vec::new();
    let mut at = best.1;
    while let Some(Some((before, step))) = came.get(&at) {
        path.push(*step);
        at = *before;
    }
    path.reverse();
    Some(ExhaustiveResult { path, left: best.2, repairable })
}

/// Ranks a set of violations by count, then by total amount.
fn severity(state: &State<'_>, violations: &[ViolationId]) -> (usize, u64) {
    (violations.len(), violations.iter().map(|a| a.amount(state)).sum())
}

/// Applies the placement that `code` encodes.
fn arrange(state: &mut State<'_>, movable: &[u32], code: u64) {
    for (n, i) in movable.iter().enumerate() {
        let to = (code >> (4 * n) & 15) as u32;
        if state.at[*i as usize] != to {
            state.put(*i, to);
        }
    }
}
