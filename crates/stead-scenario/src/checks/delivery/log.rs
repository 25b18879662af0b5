//! Finds the ways in which the views of a log contradict each other.

use super::{Topic, failure, number};
use crate::{
    checks::{counted, finding::Judgement},
    history::{Operation, Outcome, shown},
};
use foldhash::{HashMap, HashSet};
use ijson::IValue;
use std::collections::BTreeMap;

/// An operation's claim that a message has an offset.
#[derive(Clone, Copy)]
struct Claim<'a> {
    offset: i64,
    value: &'a IValue,
    witness: &'a Operation,
}

/// The one order on which all operations agree, with the earliest claim of each message.
#[derive(Default)]
struct Log<'a> {
    by_offset: BTreeMap<i64, Claim<'a>>,
    by_value: HashMap<&'a IValue, Claim<'a>>,
}

pub(super) fn violation(topic: &Topic<'_>) -> Option<Judgement> {
    let mut log = Log::default();
    claims(topic)
        .into_iter()
        .find_map(|claim| log.add(claim))
        .or_else(|| broken_sequence(topic, &log))
        .or_else(|| overtaking_send(topic, &log))
        .or_else(|| loss_at_end(topic, &log))
}

/// Sorted by the time at which they were made.
fn claims<'a>(topic: &Topic<'a>) -> Vec<Claim<'a>> {
    let of_sends = topic.acknowledged().filter_map(|send| {
        Some(Claim { offset: number(send, "offset")?, value: &send.value, witness: send })
    });
    let of_polls = topic.deliveries().filter_map(|(poll, message)| {
        Some(Claim { offset: message.offset?, value: message.value, witness: poll })
    });
    let mut claims: Vec<Claim<'a>> = of_sends.chain(of_polls).collect();
    claims.sort_by_key(|claim| claim.witness.end_us);
    claims
}

impl<'a> Log<'a> {
    /// Returns the failure if the claim contradicts an earlier one.
    fn add(&mut self, claim: Claim<'a>) -> Option<Judgement> {
        let Claim { offset, value, witness } = claim;
        let at_offset = *self.by_offset.entry(offset).or_insert(claim);
        if at_offset.value != value {
            let summary = format!(
                "disagreement: offset {offset} has both {} and {}",
                shown(at_offset.value),
                shown(value)
            );
            return Some(failure(summary, witness, [at_offset.witness]));
        }
        let of_value = *self.by_value.entry(value).or_insert(claim);
        if of_value.offset != offset {
            let summary =
                format!("duplicate: {} is at both offset {} and {offset}", shown(value), of_value.offset);
            return Some(failure(summary, witness, [of_value.witness]));
        }
        None
    }
}

/// Where a consumer is in the log.
struct Position<'a> {
    /// The least offset that it may get next.
    next: i64,
    /// The poll that has moved it there.
    poll: &'a Operation,
}

/// Finds a consumer that goes back, or passes over a message.
fn broken_sequence(topic: &Topic<'_>, log: &Log<'_>) -> Option<Judgement> {
    let mut positions: HashMap<u64, Position<'_>> = HashMap::default();
    for poll in &topic.polls {
        let operation = poll.operation;
        match (operation.outcome, number(operation, "from")) {
            (Outcome::Ok, Some(from)) => {
                positions.insert(operation.process, Position { next: from, poll: operation });
            }
            // The consumer may or may not have moved, so its position is unknown.
            (Outcome::Info, _) | (Outcome::Fail, Some(_)) => {
                positions.remove(&operation.process);
            }
            (Outcome::Ok | Outcome::Fail, None) => {}
        }
        for offset in poll.messages.iter().filter_map(|message| message.offset) {
            let after = Position { next: offset.saturating_add(1), poll: operation };
            let Some(Position { next, poll: previous }) = positions.insert(operation.process, after) else {
                continue;
            };
            if offset < next {
                let summary = format!("reordered: a consumer that was at offset {next} got offset {offset}");
                return Some(failure(summary, operation, [previous]));
            }
            if let Some((skipped, claim)) = log.by_offset.range(next..offset).next() {
                let summary = format!(
                    "lost: a consumer got offset {offset}, but not {} at offset {skipped}",
                    shown(claim.value)
                );
                return Some(failure(summary, operation, [previous, claim.witness]));
            }
        }
    }
    None
}

/// Finds a message whose offset is lower than that of one which was acknowledged before its send started.
fn overtaking_send(topic: &Topic<'_>, log: &Log<'_>) -> Option<Judgement> {
    // Of the sends with higher offsets, the one that was acknowledged first.
    let mut earliest: Option<(i64, &Operation)> = None;
    for (offset, claim) in log.by_offset.iter().rev() {
        let send = *topic.send_of.get(claim.value)?;
        if let Some((higher, earlier)) = earliest.filter(|(_, earlier)| earlier.end_us < Some(send.start_us))
        {
            let summary = format!(
                "reordered: {} got offset {offset} after offset {higher} was acknowledged",
                shown(claim.value)
            );
            return Some(failure(summary, send, [earlier]));
        }
        if send.outcome == Outcome::Ok && earliest.is_none_or(|(_, earlier)| send.end_us < earlier.end_us) {
            earliest = Some((*offset, send));
        }
    }
    None
}

/// Finds a final poll with `from` that lacks a message which was acknowledged or delivered before it.
fn loss_at_end(topic: &Topic<'_>, log: &Log<'_>) -> Option<Judgement> {
    for poll in topic.polls.iter().filter(|poll| topic.is_final(poll.operation)) {
        let Some(from) = number(poll.operation, "from") else { continue };
        let returned: HashSet<&IValue> = poll.messages.iter().map(|message| message.value).collect();
        let mut lost = topic.sends.clone();
        lost.retain(|send| must_return(log, poll.operation, from, send) && !returned.contains(&send.value));
        let Some(&first) = lost.first() else { continue };
        let summary = format!(
            "lost: a final poll lacks {}, such as {}",
            counted(lost.len(), "message"),
            shown(&first.value)
        );
        return Some(failure(summary, poll.operation, [first]));
    }
    None
}

/// Returns whether a poll that reads from offset `from` to the end must return the message of `send`.
fn must_return(log: &Log<'_>, poll: &Operation, from: i64, send: &Operation) -> bool {
    match log.by_value.get(&send.value) {
        Some(claim) => {
            claim.offset >= from && (succeeded_before(send, poll) || succeeded_before(claim.witness, poll))
        }
        // Its offset is unknown, so only a poll of the whole log must have it.
        None => from <= 0 && succeeded_before(send, poll),
    }
}

fn succeeded_before(operation: &Operation, later: &Operation) -> bool {
    operation.outcome == Outcome::Ok && operation.end_us < Some(later.start_us)
}
