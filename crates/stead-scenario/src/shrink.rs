//! Removes and shortens faults while a failure recurs.

use crate::schedule::{Schedule, end_us};
use stead_model::{cluster::FaultRule, faults::Time};

/// How many of the faults near the failure are tried alone, before the schedule is searched.
const MAX_SUSPECTS: usize = 3;
const SHORTEST_US: u64 = 1_000_000;
/// The longest time without a fault in a smaller schedule.
const MAX_IDLE_US: u64 = 5_000_000;

/// Returns the smallest schedule that was seen to fail.
///
/// `suspects` has indexes of faults, the most likely cause first. `first_failing` runs candidates in order, and returns
/// the index of the first one that fails. It ends the search by returning `None` from then on.
pub(crate) fn shrink(
    mut best: Schedule,
    suspects: &[usize],
    mut first_failing: impl FnMut(&[Schedule]) -> Option<usize>,
) -> Schedule {
    let mut improve = |best: &mut Schedule, candidates: Vec<Vec<FaultRule>>| {
        let mut candidates =
            Vec::from_iter(candidates.into_iter().map(|faults| compact(faults, best.duration)));
        let found = if candidates.is_empty() { None } else { first_failing(&candidates) };
        found.map(|at| *best = candidates.swap_remove(at)).is_some()
    };
    if best.faults.len() > 2 {
        let alone =
            suspects.iter().take(MAX_SUSPECTS).filter_map(|at| Some(vec![best.faults.get(*at)?.clone()]));
        let alone = alone.collect();
        improve(&mut best, alone);
    }
    let mut chunk = best.faults.len().div_ceil(2);
    while chunk > 0 && !best.faults.is_empty() {
        let without = |start: usize| {
            [&best.faults[..start], best.faults.get(start + chunk..).unwrap_or_default()].concat()
        };
        let candidates = (0..best.faults.len()).step_by(chunk).rev().map(without).collect();
        chunk =
            if improve(&mut best, candidates) { chunk.min(best.faults.len().div_ceil(2)) } else { chunk / 2 };
    }
    for weaken in [with_fewer_nodes, shorter] {
        for at in 0..best.faults.len() {
            loop {
                let replace = |rule| [&best.faults[..at], &[rule], &best.faults[at + 1..]].concat();
                let candidates = weaken(&best.faults[at]).into_iter().map(replace).collect();
                if !improve(&mut best, candidates) {
                    break;
                }
            }
        }
    }
    best
}

fn with_fewer_nodes(rule: &FaultRule) -> Vec<FaultRule> {
    let count = match rule.partition.as_deref() {
        Some([group]) => group.len(),
        _ => rule.node.len(),
    };
    let without = |at: usize| {
        let mut rule = rule.clone();
        match rule.partition.as_deref_mut() {
            Some([group]) => drop(group.remove(at)),
            _ => drop(rule.node.remove(at)),
        }
        rule
    };
    (0..count).filter(|_| count > 1).map(without).collect()
}

fn shorter(rule: &FaultRule) -> Vec<FaultRule> {
    let half = rule
        .lasts
        .filter(|lasts| lasts.0 > SHORTEST_US)
        .map(|lasts| (lasts.0 / 200_000 * 100_000).max(SHORTEST_US));
    Vec::from_iter(half.map(|half| FaultRule { lasts: Some(Time(half)), ..rule.clone() }))
}

/// Moves faults forward into the time that removed ones have left. Their order and overlaps stay.
fn compact(mut faults: Vec<FaultRule>, longest: Time) -> Schedule {
    let (mut busy_until, mut saved) = (0, 0);
    for rule in &mut faults {
        saved += (rule.at.0 - saved).saturating_sub(busy_until + MAX_IDLE_US);
        rule.at.0 -= saved;
        // A single kill has no duration, but must be before the end.
        busy_until =
            busy_until.max(if rule.lasts.is_some() { end_us(rule) } else { rule.at.0 + SHORTEST_US });
    }
    Schedule {
        duration: Time(if faults.is_empty() { MAX_IDLE_US } else { busy_until }.min(longest.0)),
        faults,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Experiment, Scenario, fixtures::experiment};
    use proptest::prelude::*;

    proptest! {
        /// The system fails if node1 loses its power for two seconds, and any partition follows.
        #[test]
        fn only_the_cause_remains(seed: u64) {
            let found = experiment("duration: 3min\nrandom: {kinds: [power-cut, partition, pause], keep: none}");
            let fails = |schedule: &Schedule| {
                let is_cut = |r: &FaultRule| r.power_cut && r.node.contains(&"node1".into()) && r.lasts >= Some(Time(2_000_000));
                schedule.faults.iter().skip_while(|rule| !is_cut(rule)).any(|rule| rule.partition.is_some())
            };
            let schedule = Schedule::new(&found, seed);
            prop_assume!(fails(&schedule));
            let smallest = shrink(schedule, &[0, 1], |candidates| candidates.iter().position(fails));
            prop_assert!(fails(&smallest) && smallest.faults.len() == 2);
            prop_assert_eq!(&smallest.faults[0].node, &["node1"]);
            prop_assert!(smallest.faults[0].lasts < Some(Time(4_000_000)) && smallest.duration.0 < 16_000_000);
            // The result is a valid scenario with the same schedule.
            let scenario = Scenario { random: None, duration: Some(smallest.duration), faults: smallest.faults.clone(), ..found.scenario };
            let again = Experiment::new(scenario, found.cluster, found.directory).unwrap();
            prop_assert_eq!(Schedule::new(&again, 0), smallest);
        }
    }

    #[test]
    fn a_failure_that_never_recurs_stays_and_one_without_a_cause_loses_all_faults() {
        let schedule = Schedule::new(&experiment("random: {kinds: [pause]}"), 1);
        assert_eq!(shrink(schedule.clone(), &[0], |_| None), schedule);
        assert_eq!(shrink(schedule, &[0], |_| Some(0)).faults, []);
    }
}
