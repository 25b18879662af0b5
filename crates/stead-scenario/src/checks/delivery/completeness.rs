//! Requires that the consumers have read enough to show a lost message.

use super::{Topic, number};
use crate::{
    checks::{
        counted,
        evidence::{Missing, missing},
    },
    history::{Operation, Outcome, shown},
};
use foldhash::HashMap;
use ijson::IValue;
use std::collections::BTreeMap;

pub(super) fn require_deliveries(topic: &Topic<'_>) -> Result<(), Missing> {
    let undelivered = topic.undelivered(|_| true).len();
    if undelivered == 0 {
        return Ok(());
    }
    let total = counted(topic.acknowledged().count(), "acknowledged message");
    let has_final_poll = topic.polls.iter().any(|poll| topic.is_final(poll.operation));
    let has_timeout = topic.polls.iter().any(|poll| poll.operation.outcome == Outcome::Info);
    missing(
        format!("no poll returned {undelivered} of {total}, and none shows that they are lost"),
        match has_final_poll && has_timeout {
            true => {
                "a poll with an unknown result may have taken them, so acknowledge messages only after printing them"
            }
            false => "poll to the end after SIGTERM",
        },
    )
}

/// A log can lose a message after its consumers have had it. A final poll shows that, for the offsets from its `from` on.
pub(super) fn require_final_polls(topic: &Topic<'_>) -> Result<(), Missing> {
    if topic.history.faults.is_empty() {
        return Ok(());
    }
    let offsets = offsets(topic);
    let final_polls = topic.polls.iter().map(|poll| poll.operation).filter(|poll| topic.is_final(poll));
    let from = final_polls.filter_map(|poll| number(poll, "from")).min();
    let mut unread = topic.undelivered(|poll| topic.is_final(poll));
    unread.retain(|send| is_of_run(topic, send) && offsets.get(&send.value).copied() >= from);
    match unread.len() {
        0 => Ok(()),
        count => missing(
            format!(
                "{} of {} were not read again at the end",
                counted(count, "message"),
                shown(&unread[0].key)
            ),
            "poll with `from: 0` after SIGTERM",
        ),
    }
}

/// A consumer that gets no more messages has no error to show for it.
pub(super) fn require_finished_consumers(topic: &Topic<'_>) -> Result<(), Missing> {
    let offsets = offsets(topic);
    let sent = topic.acknowledged().filter(|send| is_of_run(topic, send));
    let end = sent.filter_map(|send| offsets.get(&send.value).copied()).max();
    // The highest offset that each consumer has got, or has asked to skip.
    let mut positions: BTreeMap<u64, Option<i64>> = BTreeMap::new();
    for poll in topic.polls.iter().filter(|poll| !topic.history.is_refused(poll.operation)) {
        let skipped = number(poll.operation, "from").filter(|_| topic.is_final(poll.operation));
        let passed = poll.messages.iter().filter_map(|message| message.offset);
        let position = positions.entry(poll.operation.process).or_default();
        *position = passed.chain(skipped.map(|from| from.saturating_sub(1))).max().max(*position);
    }
    match positions.into_iter().find(|(_, position)| *position < end) {
        Some((process, _)) => missing(
            format!("the consumer with the process {process} did not reach the end of the log"),
            "after SIGTERM, poll with each consumer until it has all messages",
        ),
        None => Ok(()),
    }
}

/// Returns whether a send was acknowledged before the end of the run.
fn is_of_run(topic: &Topic<'_>, send: &Operation) -> bool {
    send.end_us < Some(topic.history.stopped_us)
}

fn offsets<'a>(topic: &Topic<'a>) -> HashMap<&'a IValue, i64> {
    topic.deliveries().filter_map(|(_, message)| Some((message.value, message.offset?))).collect()
}
