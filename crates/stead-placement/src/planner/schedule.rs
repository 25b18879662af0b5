//! Orders the moves that lead to a goal placement, so that each move is valid once the earlier moves have finished.
//!
//! If two members are too full to swap instances directly, one instance takes a detour through a third member. This
//! module also shortens an existing sequence of moves and computes the dependencies between moves.

use crate::{
    model::state::{State, Step},
    planner::repair::is_misplaced,
};
use std::collections::BinaryHeap;

/// A move's priority. Misplaced instances go first, then instances on overloaded members, then instances on the most
/// loaded members. Ties go to the lowest index.
type Priority = (bool, bool, i64, std::cmp::Reverse<u32>);

/// Returns a valid sequence of moves from the initial placement in `state` to `goal`, or `None` if none was found.
pub fn schedule(state: &mut State<'_>, goal: &[u32]) -> Option<Vec<Step>> {
    let p = state.p;
    let pending: Vec<u32> =
        (0..goal.len() as u32).filter(|i| state.at[*i as usize] != goal[*i as usize]).collect();
    let mut left = pending.len();
    let urgency = |state: &State<'_>, i: u32| -> Priority {
        let from = state.at[i as usize] as usize;
        let base = from * p.width();
        let overloaded = (0..p.width()).any(|r| state.used[base + r] > p.usable[base + r]);
        let fullness = crate::model::state::sort_key(state.excess[from].max(-1.0));
        (is_misplaced(state, i as usize), overloaded, fullness, std::cmp::Reverse(i))
    };
    let mut ready: BinaryHeap<(Priority, u32)> = pending.iter().map(|i| (urgency(state, *i), *i)).collect();
    // The instances that are waiting for capacity on each member.
    let mut waiting: Vec<Vec<u32>> = vec![Vec::new(); p.members.len()];
    let mut detours = pending.len();
    while left > 0 {
        let mover = match ready.pop() {
            Some((_, i)) if state.can_move(i, goal[i as usize]) => Some((i, goal[i as usize])),
            Some((_, i)) => {
                waiting[goal[i as usize] as usize].push(i);
                None
            }
            None if detours == 0 => return None,
            None => {
                detours -= 1;
                Some(detour(state, goal, waiting.iter().flatten().copied())?)
            }
        };
        if let Some((i, to)) = mover {
            let from = state.at[i as usize];
            state.move_to(i, to);
            left -= usize::from(to == goal[i as usize]);
            for w in std::mem::take(&mut waiting[from as usize]) {
                ready.push((urgency(state, w), w));
            }
        }
    }
    Some(std::mem::take(&mut state.journal))
}

/// Breaks a deadlock between moves. Of the waiting instances that block another instance, returns the one that is
/// cheapest to move, together with a third member that can hold it temporarily.
fn detour(state: &State<'_>, goal: &[u32], waiting: impl Iterator<Item = u32>) -> Option<(u32, u32)> {
    let p = state.p;
    let mut cheapest: Vec<u32> = waiting.collect();
    cheapest.sort_by_key(|i| (p.cost[*i as usize], *i));
    let targets: std::collections::BTreeSet<u32> = cheapest.iter().map(|i| goal[*i as usize]).collect();
    cheapest.into_iter().filter(|i| targets.contains(&state.at[*i as usize])).find_map(|i| {
        let class = &p.classes[p.class[i as usize] as usize];
        let third = class
            .eligible
            .iter()
            .map(|m| m as u32)
            // Prefer a member that no other instance is waiting for.
            .filter(|m| *m != goal[i as usize] && state.can_move(i, *m))
            .min_by_key(|m| {
                (targets.contains(m), crate::model::state::sort_key(state.excess[*m as usize]), *m)
            })?;
        Some((i, third))
    })
}

/// Maximum number of moves to simulate while shortening a plan. Simulating this many takes a few tens of milliseconds.
const MAX_SIMULATED_MOVES: usize = 300_000;

/// Shortens a sequence of moves. Where possible, an instance that moves several times is sent directly to its final
/// member instead. `state` must hold the initial placement and is left unchanged.
pub fn shorten(state: &mut State<'_>, mut steps: Vec<Step>) -> Vec<Step> {
    let mut tried = 0;
    loop {
        let mut count = std::collections::BTreeMap::<u32, usize>::new();
        steps.iter().for_each(|(i, ..)| *count.entry(*i).or_default() += 1);
        let mut often: Vec<u32> = count.into_iter().filter(|(_, n)| *n > 1).map(|(i, _)| i).collect();
        often.sort_by_key(|i| (std::cmp::Reverse(state.p.cost[*i as usize]), *i));
        let shorter = often.into_iter().flat_map(|i| [(i, true), (i, false)]).find_map(|(i, late)| {
            tried += steps.len();
            let candidate = merge_moves(&steps, i, late);
            (tried <= MAX_SIMULATED_MOVES && is_possible(state, &candidate)).then_some(candidate)
        });
        match shorter {
            Some(shorter) => steps = shorter,
            None => return steps,
        }
    }
}

/// Merges all moves of instance `i` into a single move. The merged move takes the position of the instance's last move
/// if `late` is set, and of its first move otherwise.
fn merge_moves(steps: &[Step], i: u32, late: bool) -> Vec<Step> {
    let of_it = || steps.iter().enumerate().filter(|(_, (j, ..))| *j == i);
    let (Some((first, (_, from, _))), Some((last, (_, _, to)))) = (of_it().next(), of_it().next_back())
    else {
        return steps.to_vec();
    };
    let stays = if late { last } else { first };
    let one = |(n, step): (usize, &Step)| match step.0 == i {
        false => Some(*step),
        true => (n == stays && from != to).then_some((i, *from, *to)),
    };
    steps.iter().enumerate().filter_map(one).collect()
}

fn is_possible(state: &mut State<'_>, steps: &[Step]) -> bool {
    let begin = state.journal.len();
    let possible = steps.iter().all(|(i, _, to)| {
        let can = state.can_move(*i, *to);
        if can {
            state.move_to(*i, *to);
        }
        can
    });
    state.roll_back_to(begin);
    possible
}

/// Returns, for each move, the earlier moves that it must wait for. These are the moves that free capacity on its
/// target member, and the previous move of the same instance.
pub fn dependencies(steps: &[Step]) -> Vec<Vec<usize>> {
    let mut out_of: std::collections::HashMap<u32, Vec<usize>> = std::collections::HashMap::new();
    let mut last: std::collections::HashMap<u32, usize> = std::collections::HashMap::new();
    steps
        .iter()
        .enumerate()
        .map(|(n, (i, from, to))| {
            let mut after = out_of.get(to).cloned().unwrap_or_default();
            if let Some(before) = last.insert(*i, n)
                && !after.contains(&before)
            {
                after.push(before);
                after.sort_unstable();
            }
            out_of.entry(*from).or_default().push(n);
            after
        })
        .collect()
}
