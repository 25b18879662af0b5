//! Removes and shortens faults while a failure recurs.

use crate::{experiment::end_us, schedule::Schedule};
use stead_cluster_file::FaultRule;
use stead_spec::faults::Time;

/// How many of the faults near the failure are tried alone, before the schedule is searched.
const MAX_SUSPECTS: usize = 3;
const SHORTEST_US: u64 = 1_000_000;
/// A shortened duration is a multiple of this, so that it is easy to read.
const ROUNDING_US: u64 = 100_000;
/// The longest time without a fault in a smaller schedule.
const MAX_IDLE_US: u64 = 5_000_000;

/// A candidate that has failed once must also fail in this many further runs.
const REPETITIONS: usize = 2;

/// Runs schedules.
pub(crate) trait Trials {
    /// How many schedules can run at the same time.
    fn at_once(&self) -> usize;

    /// Returns whether the failure recurred in each schedule. `None` ends the search.
    fn run(&mut self, schedules: &[&Schedule]) -> Option<Vec<bool>>;
}

struct Search<'t, T> {
    trials: &'t mut T,
    best: Schedule,
    /// The earlier values of `best`.
    larger: Vec<Schedule>,
}

/// Returns ever smaller schedules that failed reliably, beginning with `original`.
///
/// `suspects` has indexes of faults, the most likely cause first.
pub(crate) fn shrink(original: Schedule, suspects: &[usize], trials: &mut impl Trials) -> Vec<Schedule> {
    let mut search = Search { trials, best: original, larger: Vec::new() };
    search.try_alone(suspects);
    search.remove_faults();
    search.weaken_faults(with_fewer_nodes);
    search.weaken_faults(shorter);
    search.larger.push(search.best);
    search.larger
}

/// Returns the steps of [`shrink`] that are worth confirming, the smallest first. A few lucky trials can have made the
/// last steps, so the one before them and the original are the fallbacks.
pub(crate) fn finalists(mut steps: Vec<Schedule>) -> Vec<Schedule> {
    if steps.len() > 3 {
        steps.drain(1..steps.len() - 2);
    }
    steps.reverse();
    steps
}

impl<T: Trials> Search<'_, T> {
    fn try_alone(&mut self, suspects: &[usize]) {
        if self.best.faults.len() > 2 {
            let rules = suspects.iter().take(MAX_SUSPECTS).filter_map(|index| self.best.faults.get(*index));
            let candidates = rules.map(|rule| vec![rule.clone()]).collect();
            self.improve(candidates);
        }
    }

    /// Removes halves of the schedule, then quarters, and so on.
    fn remove_faults(&mut self) {
        let mut chunk = self.best.faults.len().div_ceil(2);
        while chunk > 0 {
            let faults = &self.best.faults;
            let starts = (0..faults.len()).step_by(chunk).rev();
            let candidates = starts.map(|start| without_chunk(faults, start, chunk)).collect();
            if self.improve(candidates) {
                chunk = chunk.min(self.best.faults.len().div_ceil(2));
            } else {
                chunk /= 2;
            }
        }
    }

    fn weaken_faults(&mut self, weaken: fn(&FaultRule) -> Vec<FaultRule>) {
        for index in 0..self.best.faults.len() {
            loop {
                let faults = &self.best.faults;
                let weaker = weaken(&faults[index]);
                let candidates = weaker.into_iter().map(|rule| with_replaced(faults, index, rule)).collect();
                if !self.improve(candidates) {
                    break;
                }
            }
        }
    }

    /// Accepts the first candidate that fails reliably, and returns whether there was one.
    fn improve(&mut self, candidates: Vec<Vec<FaultRule>>) -> bool {
        let candidates: Vec<Schedule> =
            candidates.into_iter().map(|faults| compact(faults, self.best.duration)).collect();
        let Some(accepted) = self.first_reliable(&candidates) else { return false };
        self.larger.push(std::mem::replace(&mut self.best, accepted.clone()));
        true
    }

    fn first_reliable<'c>(&mut self, candidates: &'c [Schedule]) -> Option<&'c Schedule> {
        // With enough jobs, the repetitions need not wait for the first results.
        let runs = 1 + REPETITIONS;
        if !candidates.is_empty() && candidates.len() * runs <= self.trials.at_once() {
            let all: Vec<&Schedule> =
                candidates.iter().flat_map(|candidate| std::iter::repeat_n(candidate, runs)).collect();
            let results = self.trials.run(&all)?;
            let index = results.chunks(runs).position(all_failed)?;
            return candidates.get(index);
        }
        for batch in candidates.chunks(self.trials.at_once()) {
            let results = self.trials.run(&batch.iter().collect::<Vec<_>>())?;
            for (candidate, has_failed) in batch.iter().zip(results) {
                if has_failed && all_failed(&self.trials.run(&[candidate; REPETITIONS])?) {
                    return Some(candidate);
                }
            }
        }
        None
    }
}

fn all_failed(results: &[bool]) -> bool {
    results.iter().all(|has_failed| *has_failed)
}

fn without_chunk(faults: &[FaultRule], start: usize, length: usize) -> Vec<FaultRule> {
    let end = faults.len().min(start + length);
    [&faults[..start], &faults[end..]].concat()
}

fn with_replaced(faults: &[FaultRule], index: usize, rule: FaultRule) -> Vec<FaultRule> {
    let mut faults = faults.to_vec();
    faults[index] = rule;
    faults
}

/// Returns the rule without each of its nodes in turn. Of partitions, only one that isolates a single group is reduced.
fn with_fewer_nodes(rule: &FaultRule) -> Vec<FaultRule> {
    let count = match rule.partition.as_deref() {
        Some([group]) => group.len(),
        _ => rule.node.len(),
    };
    if count <= 1 {
        return Vec::new();
    }
    (0..count).map(|index| without_node(rule, index)).collect()
}

fn without_node(rule: &FaultRule, index: usize) -> FaultRule {
    let mut rule = rule.clone();
    if let Some([group]) = rule.partition.as_deref_mut() {
        group.remove(index);
    } else {
        rule.node.remove(index);
    }
    rule
}

/// Returns the rule with half its duration, unless it is short already.
fn shorter(rule: &FaultRule) -> Vec<FaultRule> {
    let Some(lasts) = rule.lasts.filter(|lasts| lasts.0 > SHORTEST_US) else { return Vec::new() };
    let half_us = lasts.0 / 2 / ROUNDING_US * ROUNDING_US;
    vec![FaultRule { lasts: Some(Time(half_us.max(SHORTEST_US))), ..rule.clone() }]
}

/// Moves faults forward into the time that removed ones have left. Their order and overlaps stay.
fn compact(mut faults: Vec<FaultRule>, longest: Time) -> Schedule {
    let mut busy_until_us = 0;
    let mut saved_us = 0;
    for rule in &mut faults {
        let latest_start_us = busy_until_us + MAX_IDLE_US;
        saved_us += (rule.at.0 - saved_us).saturating_sub(latest_start_us);
        rule.at.0 -= saved_us;
        // A single event has no duration, but must be before the end.
        let rule_end_us = if rule.lasts.is_some() { end_us(rule) } else { rule.at.0 + SHORTEST_US };
        busy_until_us = busy_until_us.max(rule_end_us);
    }
    let duration_us = if faults.is_empty() { MAX_IDLE_US } else { busy_until_us };
    Schedule { duration: Time(duration_us.min(longest.0)), faults }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Experiment, Scenario, fixtures::experiment};
    use proptest::prelude::*;

    impl<F: FnMut(&Schedule) -> bool> Trials for F {
        fn at_once(&self) -> usize {
            2
        }

        fn run(&mut self, schedules: &[&Schedule]) -> Option<Vec<bool>> {
            Some(schedules.iter().map(|schedule| self(schedule)).collect())
        }
    }

    fn smallest(schedule: Schedule, mut fails: impl FnMut(&Schedule) -> bool) -> Schedule {
        finalists(shrink(schedule, &[0, 1], &mut fails)).remove(0)
    }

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
            let smallest = smallest(schedule, fails);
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
        assert_eq!(smallest(schedule.clone(), |_| false), schedule);
        assert_eq!(smallest(schedule, |_| true).faults, []);
    }

    #[test]
    fn a_schedule_that_fails_only_sometimes_is_not_accepted() {
        let schedule = Schedule::new(&experiment("random: {kinds: [pause]}"), 1);
        let mut runs_without_faults = 0;
        let found = smallest(schedule, |candidate| {
            runs_without_faults += usize::from(candidate.faults.is_empty());
            !candidate.faults.is_empty() || runs_without_faults % 2 == 1
        });
        assert_eq!(found.faults.len(), 1);
        assert!(runs_without_faults > 0);
    }
}
