//! Finds the messages that a queue has repeated or lost. A poll takes its messages out of the queue.

use super::{Topic, failure};
use crate::{
    checks::{
        counted,
        finding::{Judgement, MAX_EVIDENCE},
    },
    history::{Outcome, shown},
};
use foldhash::HashMap;

pub(super) fn repetition(topic: &Topic<'_>) -> Option<Judgement> {
    let mut first_polls = HashMap::default();
    topic.deliveries().find_map(|(poll, message)| {
        let first = first_polls.insert(message.value, poll)?;
        Some(failure(format!("duplicate: {} was delivered twice", shown(message.value)), poll, [first]))
    })
}

/// Messages are lost if the queue was empty after them, and they are more than the polls with an unknown outcome can have
/// taken. Each of those takes at most as many as the largest successful poll.
pub(super) fn loss(topic: &Topic<'_>) -> Option<Judgement> {
    let empty =
        topic.polls.iter().rfind(|poll| topic.is_final(poll.operation) && poll.messages.is_empty())?;
    let empty = empty.operation;
    let polls = topic.polls.iter().map(|poll| poll.operation);
    let unknown =
        polls.filter(|poll| poll.outcome == Outcome::Info && Some(poll.start_us) <= empty.end_us).count();
    let batch = topic.polls.iter().map(|poll| poll.messages.len()).fold(1, usize::max);
    let mut lost = topic.undelivered(|_| true);
    lost.retain(|send| send.end_us < Some(empty.start_us));
    if lost.len() <= unknown * batch {
        return None;
    }
    let first = shown(&lost.first()?.value);
    let mut summary = format!(
        "lost: the queue is empty, but never delivered {}, such as {first}",
        counted(lost.len(), "acknowledged message")
    );
    if unknown > 0 {
        summary += &format!(
            "; {} with an unknown result can have taken only {}",
            counted(unknown, "poll"),
            unknown * batch
        );
    }
    Some(failure(summary, empty, lost.into_iter().take(MAX_EVIDENCE / 2)))
}
