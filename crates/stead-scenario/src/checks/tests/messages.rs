//! Compares `delivery` and `assertions` with their definitions in docs/reference/checks.md, on random histories.

use super::{
    comparison::Random,
    notation::{parse, scenario},
};
use crate::{
    checks::{Verdict, assertions::unsatisfied, judge},
    history::{History, Operation, Outcome},
};
use ijson::{IValue, ijson};
use std::collections::BTreeMap;

const HISTORIES: u64 = 6000;
const STOP: u64 = 30;

fn is_ok(operation: &Operation) -> bool {
    operation.outcome == Outcome::Ok
}

fn precedes(one: &Operation, other: &Operation) -> bool {
    one.end_us.is_some_and(|end| end < other.start_us)
}

fn number(operation: &Operation, key: &str) -> Option<i64> {
    operation.extra.get(key)?.to_i64()
}

struct Key<'a> {
    is_log: bool,
    sends: Vec<&'a Operation>,
    polls: Vec<&'a Operation>,
}

impl<'a> Key<'a> {
    /// Each message that a poll returned, with the poll and the offset.
    fn delivered(&self) -> Vec<(&'a Operation, i64, &'a IValue)> {
        let entries = self
            .polls
            .iter()
            .filter(|poll| is_ok(poll))
            .flat_map(|poll| poll.value.as_array().unwrap().iter().map(move |entry| (*poll, entry)));
        entries
            .map(
                |(poll, entry)| {
                    if self.is_log { (poll, entry[0].to_i64().unwrap(), &entry[1]) } else { (poll, 0, entry) }
                },
            )
            .collect()
    }

    fn placed(&self) -> Vec<(&'a Operation, i64, &'a IValue)> {
        let sent = self
            .sends
            .iter()
            .filter(|send| is_ok(send))
            .filter_map(|send| Some((*send, number(send, "offset")?, &send.value)));
        sent.chain(self.delivered()).collect()
    }

    fn final_polls(&self) -> impl Iterator<Item = &&'a Operation> {
        self.polls.iter().filter(|poll| is_ok(poll) && !poll.may_lag && poll.start_us >= STOP * 1_000_000)
    }

    fn undelivered(&self) -> impl Iterator<Item = &&'a Operation> {
        self.sends
            .iter()
            .filter(|send| is_ok(send) && self.delivered().iter().all(|(.., value)| **value != send.value))
    }

    fn has_phantom(&self) -> bool {
        self.delivered().iter().any(|(poll, _, value)| {
            !self
                .sends
                .iter()
                .any(|send| send.value == **value && send.outcome != Outcome::Fail && !precedes(poll, send))
        })
    }

    /// Returns the position of the consumer before the message with this index of `delivered`.
    fn position(&self, index: usize) -> Option<i64> {
        let delivered = self.delivered();
        let poll = delivered[index].0;
        let earlier = self
            .polls
            .iter()
            .rev()
            .filter(|own| own.process == poll.process && own.start_us <= poll.start_us);
        for own in earlier {
            if let Some((_, offset, _)) = delivered[..index].iter().rfind(|(other, ..)| other == own) {
                return Some(offset + 1);
            }
            if own.outcome == Outcome::Info || number(own, "from").is_some() {
                return number(own, "from").filter(|_| is_ok(own));
            }
        }
        None
    }

    fn log_is_broken(&self) -> bool {
        let placed = self.placed();
        let offset_of = |send: &Operation| {
            placed.iter().find(|(.., value)| **value == send.value).map(|(_, offset, _)| *offset)
        };
        let conflicts =
            placed.iter().any(|one| placed.iter().any(|other| (one.1 == other.1) != (one.2 == other.2)));
        let jumps = self.delivered().iter().enumerate().any(|(index, (_, offset, _))| {
            self.position(index).is_some_and(|next| {
                *offset < next || placed.iter().any(|(_, other, _)| (next..*offset).contains(other))
            })
        });
        let overtakes = self.sends.iter().any(|one| {
            self.sends.iter().any(|other| {
                is_ok(one)
                    && precedes(one, other)
                    && offset_of(one).zip(offset_of(other)).is_some_and(|(a, b)| a > b)
            })
        });
        let loses = self.final_polls().any(|poll| {
            self.sends.iter().any(|send| {
                let has = |own: &dyn Fn(&Operation) -> bool| {
                    self.delivered().iter().any(|(other, _, value)| own(other) && **value == send.value)
                };
                let is_known = is_ok(send) && precedes(send, poll) || has(&|other| precedes(other, poll));
                let is_in_range =
                    number(poll, "from").is_some_and(|from| offset_of(send).unwrap_or(0) >= from);
                is_known && is_in_range && !has(&|other| other == *poll)
            })
        });
        conflicts || jumps || overtakes || loses
    }

    fn queue_has_lost(&self) -> bool {
        self.final_polls()
            .filter(|poll| poll.value == ijson!([]))
            .max_by_key(|poll| poll.start_us)
            .is_some_and(|empty| {
                let unknown =
                    self.polls.iter().filter(|poll| poll.outcome == Outcome::Info && !precedes(empty, poll));
                let sizes = self
                    .polls
                    .iter()
                    .filter(|poll| is_ok(poll))
                    .map(|poll| poll.value.as_array().unwrap().len());
                self.undelivered().filter(|send| precedes(send, empty)).count()
                    > unknown.count() * sizes.fold(1, usize::max)
            })
    }

    fn has_unfinished_consumer(&self) -> bool {
        let delivered = self.delivered();
        let is_of_run = |value: &IValue| {
            self.sends
                .iter()
                .any(|send| send.value == *value && is_ok(send) && send.end_us < Some(STOP * 1_000_000))
        };
        let has_passed = |process: u64, offset: i64| {
            delivered.iter().any(|(poll, other, _)| poll.process == process && *other >= offset)
                || self
                    .final_polls()
                    .any(|poll| poll.process == process && number(poll, "from") > Some(offset))
        };
        let mut of_run = delivered.iter().filter(|(.., value)| is_of_run(value));
        of_run.any(|(_, offset, _)| self.polls.iter().any(|poll| !has_passed(poll.process, *offset)))
    }
}

fn definition(history: &History, guarantee: &str) -> Verdict {
    let with =
        |f: &str| Vec::from_iter(history.operations.iter().filter(|operation| operation.f.as_str() == f));
    let key = Key { is_log: guarantee == "ordered", sends: with("send"), polls: with("poll") };
    let delivered = key.delivered();
    let repeats = (0..delivered.len())
        .any(|index| delivered[..index].iter().any(|other| other.2 == delivered[index].2));
    let is_broken = match guarantee {
        "ordered" => key.log_is_broken(),
        "exactly-once" => repeats || key.queue_has_lost(),
        _ => key.queue_has_lost(),
    };
    if is_broken || key.has_phantom() {
        Verdict::Failed
    } else if key.undelivered().next().is_some()
        || !key.sends.iter().any(|send| is_ok(send))
        || key.is_log && key.has_unfinished_consumer()
    {
        Verdict::Inconclusive
    } else {
        Verdict::Passed
    }
}

/// Simulates a broker that now and then drops, repeats or moves a message, or forgets a consumer's position.
fn history(random: &mut Random, is_log: bool) -> History {
    let mut lines = vec![format!("stop {STOP}")];
    let mut stored: Vec<(u64, u64)> = Vec::new();
    let mut positions = [0; 2];
    let count = 3 + random.below(6);
    for number in 0..count + 2 {
        let start = if number < count { 3 * number + 2 } else { STOP + 3 * (number - count) };
        let outcome = ["ok", "ok", "ok", "ok", "ok", "ok", "fail", "info"][random.below(8) as usize];
        if random.one_in(25) && !stored.is_empty() {
            let index = random.below(stored.len() as u64) as usize;
            match random.below(3) {
                0 => drop(stored.remove(index)),
                1 => stored.push((stored[stored.len() - 1].0 + 1, stored[index].1)),
                _ => stored[index].0 = stored[index].0.saturating_sub(1 + random.below(3)),
            }
        }
        if number < count && random.one_in(2) {
            let offset = stored.last().map_or(0, |last| last.0) + 1 + random.below(2);
            stored.extend((outcome == "ok" || random.one_in(3)).then_some((offset, number)));
            let claim = if random.one_in(2) { format!("offset={offset}") } else { String::new() };
            lines.push(format!(
                "{}-{} {} send t {number} {outcome} {claim}",
                start - random.below(3),
                start + random.below(5),
                10 + number
            ));
            continue;
        }
        let process = random.below(2) as usize;
        let from = (is_log && random.one_in(if number < count { 5 } else { 2 }))
            .then(|| random.below(2) * random.below(5));
        let position = &mut positions[if is_log { process } else { 0 }];
        *position = from.unwrap_or(if random.one_in(20) { random.below(5) } else { *position });
        let messages = Vec::from_iter(stored.iter().filter(|(offset, _)| offset >= position));
        if let Some((offset, _)) = messages.last().filter(|_| outcome != "fail") {
            *position = offset + 1;
        }
        let value = IValue::from_iter(
            messages
                .iter()
                .map(|(offset, value)| if is_log { ijson!([offset, value]) } else { ijson!(value) }),
        );
        let flags = from.map(|from| format!("from={from}")).unwrap_or_default()
            + if random.one_in(8) { " lag" } else { "" };
        lines.push(format!(
            "{start}-{} {process} poll t {} {outcome} {flags}",
            start + 1,
            serde_json::json!(value)
        ));
    }
    parse(lines.iter().map(String::as_str)).history
}

#[test]
fn delivery_agrees_with_its_definition() {
    let mut counts: BTreeMap<(&str, Verdict), u64> = BTreeMap::new();
    for guarantee in ["ordered", "exactly-once", "at-least-once"] {
        let scenario = scenario(&format!("{{delivery: {guarantee}}}"), "[{run: client}]");
        for seed in 0..HISTORIES {
            let history = history(&mut Random::new(seed), guarantee == "ordered");
            let finding =
                judge(&scenario, &history).into_iter().find(|finding| finding.check == "delivery").unwrap();
            assert_eq!(
                finding.verdict,
                definition(&history, guarantee),
                "seed {seed}, {guarantee}: {}\n{}",
                finding.summary,
                crate::fixtures::stored(&history)
            );
            *counts.entry((guarantee, finding.verdict)).or_default() += 1;
        }
    }
    assert!(counts.len() == 9 && counts.values().all(|count| *count > HISTORIES / 25), "{counts:#?}");
}

#[test]
fn assertions_agree_with_their_definition() {
    let scenario = scenario("{assertions: all}", "[{run: client}]");
    for seed in 0..HISTORIES / 4 {
        let random = &mut Random::new(seed);
        let mut report = || {
            let kind = ["always", "sometimes", "reachable", "unreachable"][random.below(4) as usize];
            (kind, ["declared", "declared", "true", "false"][random.below(4) as usize])
        };
        let runs = [[report(), report(), report()], [report(), report(), report()]];
        let mut recorded = Vec::new();
        for run in runs {
            let lines = run.map(|(kind, state)| format!("assert {kind} {state} | {kind}"));
            let history = parse(lines.iter().map(String::as_str)).history;
            let is_violated = run
                .iter()
                .any(|report| matches!(report, ("always", "false") | ("unreachable", "true" | "false")));
            let finding =
                judge(&scenario, &history).into_iter().find(|finding| finding.check == "assertions").unwrap();
            let is_reached = |report: &_| matches!(report, (_, "true") | ("reachable", "false"));
            let expected = match () {
                () if is_violated => Verdict::Failed,
                () if run.iter().any(|(kind, _)| *kind == "always") && !run.iter().any(is_reached) => {
                    Verdict::Inconclusive
                }
                () => Verdict::Passed,
            };
            assert_eq!(finding.verdict, expected, "{run:?}");
            recorded.extend(history.services.unwrap().assertions.unwrap().assertions);
        }
        let all = runs.concat();
        let is_met = |kind: &str| {
            all.iter().any(|(own, state)| {
                *own == kind && (*state == "true" || *state == "false" && kind != "sometimes")
            })
        };
        let lacks_one = all.iter().any(|(kind, _)| *kind != "unreachable" && !is_met(kind));
        assert_eq!(unsatisfied(&recorded).is_some(), lacks_one, "{runs:?}");
    }
}
