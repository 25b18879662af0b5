//! Measures outages and the time to recover, for each workload.

use super::{Finding, Verdict};
use crate::history::{History, Operation};
use std::ops::Range;
use stead_model::faults::Time;

/// How long a workload must succeed without an error to count as recovered.
pub const STEADY_US: u64 = 3_000_000;

/// Returns the operations of a workload that ended within `times`, with their ends, in that order.
fn ended(history: &History, workload: usize, times: Range<u64>) -> Vec<(u64, &Operation)> {
    let own = history.operations.iter().filter(|one| one.workload == workload);
    let mut ended =
        Vec::from_iter(own.filter_map(|one| Some((one.end_us.filter(|end| times.contains(end))?, one))));
    ended.sort_by_key(|(end, _)| *end);
    ended
}

/// Returns the longest time without an answer between the start of the schedule and the workload's stop.
pub fn longest_outage(history: &History, workload: usize) -> Range<u64> {
    let start_us = history.start_us.unwrap_or_default();
    let all = ended(history, workload, start_us..history.stopped_us);
    let answers = all.iter().filter(|(_, one)| one.is_answered()).map(|(end, _)| *end);
    let times =
        Vec::from_iter([start_us].into_iter().chain(answers).chain([history.stopped_us.max(start_us)]));
    times.windows(2).map(|pair| pair[0]..pair[1]).max_by_key(|gap| gap.end - gap.start).unwrap_or_default()
}

/// Returns the time from the end of the schedule to the first answer that only answers follow for [`STEADY_US`].
pub fn recovery_us(history: &History, workload: usize, until_us: u64) -> Option<u64> {
    let mut since = None;
    for (end, operation) in ended(history, workload, history.healed_us..until_us) {
        since = operation.is_answered().then(|| since.unwrap_or(end));
        if let Some(since) = since.filter(|since| end - since >= STEADY_US) {
            return Some(since - history.healed_us);
        }
    }
    None
}

fn errors(
    history: &History,
    workload: usize,
    times: Range<u64>,
) -> impl DoubleEndedIterator<Item = &Operation> {
    ended(history, workload, times).into_iter().map(|(_, one)| one).filter(|one| !one.is_answered())
}

pub(crate) fn seconds(us: u64) -> String {
    format!("{:.1} s", us as f64 / 1e6)
}

pub(super) fn check_outage(history: &History, limit: Time) -> Finding {
    const NAME: &str = "longest_outage";
    let all = (0..history.workloads.len()).map(|workload| (workload, longest_outage(history, workload)));
    let (workload, outage) = all.max_by_key(|(_, outage)| outage.end - outage.start).unwrap_or_default();
    let length = outage.end - outage.start;
    if length <= limit.0 {
        return Finding::new(NAME, Verdict::Passed, format!("the longest outage took {}", seconds(length)));
    }
    let (name, from) = (&history.workloads[workload], history.seconds(outage.start));
    let summary =
        format!("{name} had no success for {}, from {from:.1} s; the limit is {limit}", seconds(length));
    Finding::failure(NAME, summary, outage.start, errors(history, workload, outage))
}

pub(super) fn check_recovery(history: &History, limit: Time) -> Finding {
    const NAME: &str = "recovers_within";
    let all = (0..history.workloads.len()).map(|at| (at, recovery_us(history, at, history.stopped_us)));
    let (workload, recovery) = all.max_by_key(|(_, time)| time.unwrap_or(u64::MAX)).unwrap_or_default();
    let (name, observed) =
        (&history.workloads[workload], history.stopped_us.saturating_sub(history.healed_us));
    let summary = match recovery {
        Some(time) if time <= limit.0 => {
            return Finding::new(NAME, Verdict::Passed, format!("recovered after {}", seconds(time)));
        }
        Some(time) => format!("{name} recovered after {}; the limit is {limit}", seconds(time)),
        None if observed < limit.0 + STEADY_US => {
            let summary =
                format!("{name} was stopped {} after the faults, before it recovered", seconds(observed));
            return Finding::new(NAME, Verdict::Inconclusive, summary);
        }
        None => {
            format!("{name} had not recovered {} after the faults; the limit is {limit}", seconds(observed))
        }
    };
    let latest =
        errors(history, workload, history.healed_us..history.stopped_us).rev().take(super::MAX_EVIDENCE / 2);
    Finding::failure(NAME, summary, history.healed_us + limit.0, Vec::from_iter(latest).into_iter().rev())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::history;
    use Verdict::{Failed, Inconclusive, Passed};

    /// One operation ends every two seconds.
    fn probes(outcomes: &str) -> History {
        let events =
            outcomes.chars().map(|c| format!("0 invoke get; 0 {}", if c == '+' { "ok" } else { "fail" }));
        let history = history(&Vec::from_iter(events).join(";"));
        History { stopped_us: history.stopped_us + 1, ..history }
    }

    #[test]
    fn an_outage_lasts_from_one_success_to_the_next() {
        assert_eq!(longest_outage(&probes("+--+-+"), 0), 2_000_000..8_000_000);
        assert_eq!(longest_outage(&probes("+-+---"), 0), 6_000_000..12_000_001);
        let verdicts = [6, 5].map(|limit| check_outage(&probes("+--+"), Time(limit * 1_000_000)).verdict);
        assert_eq!(verdicts, [Passed, Failed]);
    }

    #[test]
    fn a_single_success_is_no_recovery() {
        let verdict =
            |outcomes, limit: u64| check_recovery(&probes(outcomes), Time(limit * 1_000_000)).verdict;
        assert_eq!(recovery_us(&probes("-+-+++"), 0, u64::MAX), Some(8_000_000));
        assert_eq!([verdict("-+-+++", 8), verdict("-+-+++", 7)], [Passed, Failed]);
        assert_eq!([verdict("+-+-+-", 5), verdict("+-+-+-", 60)], [Failed, Inconclusive]);
    }
}
