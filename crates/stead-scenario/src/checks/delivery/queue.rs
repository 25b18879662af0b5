//! Finds the messages that a queue has repeated or lost. A poll takes its messages out of the queue.

use super::{Topic, failure};
use crate::{
    checks::{
        counted,
        finding::{Judgement, MAX_EVIDENCE},
    },
    history::{Outcome, shown},
};
use std::collections::HashMap;

pub(super) fn repetition(topic: &Topic<'_>) -> Option<Judgement> {
    let mut first_polls = HashMap::new();
    topic.deliveries().find_map(|(poll, message)| {
        let first = first_polls.insert(message.value, poll)?;
        Some(failure(format!("duplicate: {} was delivered twice", shown(message.value)), poll, [first]))
    })
}

/// A message is lost if the queue was empty after it, and no poll can have taken it.
pub(super) fn loss(topic: &Topic<'_>) -> Option<Judgement> {
    let empty =
        topic.polls.iter().rfind(|poll| topic.is_final(poll.operation) && poll.messages.is_empty())?;
    let empty = empty.operation;
    // A poll with an unknown outcome may have taken any message.
    let mut polls = topic.polls.iter().map(|poll| poll.operation);
    if polls.any(|poll| poll.outcome == Outcome::Info && Some(poll.start_us) <= empty.end_us) {
        return None;
    }
    let mut lost = topic.undelivered(|_| true);
    lost.retain(|send| send.end_us < Some(empty.start_us));
    let first = shown(&lost.first()?.value);
    let summary = format!(
        "lost: the queue is empty, but never delivered {}, such as {first}",
        counted(lost.len(), "acknowledged message")
    );
    Some(failure(summary, empty, lost.into_iter().take(MAX_EVIDENCE / 2)))
}
