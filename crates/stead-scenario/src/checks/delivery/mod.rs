//! `delivery`: the consumers of a log, watch or queue get the messages that were sent.

mod completeness;
mod log;
mod queue;

use super::{
    Check, Subject, counted,
    evidence::{self, Evidence, Survival, missing},
    finding::Judgement,
};
use crate::{
    file::{Checks, Delivery},
    history::{History, Operation, Outcome, shown},
};
use foldhash::{HashMap, HashSet};
use ijson::IValue;

struct DeliveryCheck {
    guarantee: Delivery,
}

/// The operations on one key.
struct Topic<'a> {
    history: &'a History,
    /// Sorted by their start, as `polls` are.
    sends: Vec<&'a Operation>,
    polls: Vec<Poll<'a>>,
    send_of: HashMap<&'a IValue, &'a Operation>,
}

struct Poll<'a> {
    operation: &'a Operation,
    /// Empty unless the poll has succeeded.
    messages: Vec<Message<'a>>,
}

#[derive(Clone, Copy)]
struct Message<'a> {
    value: &'a IValue,
    /// Only a log has offsets.
    offset: Option<i64>,
}

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    Some(Box::new(DeliveryCheck { guarantee: checks.delivery? }))
}

impl Check for DeliveryCheck {
    fn name(&self) -> &'static str {
        "delivery"
    }

    fn topic(&self) -> super::Topic {
        super::Topic::Data
    }

    fn violation(&self, subject: &Subject<'_>) -> Option<Judgement> {
        let mut objection = None;
        for topic in self.topics(subject) {
            let topic = match topic {
                Ok(topic) => topic,
                Err(reason) => {
                    objection.get_or_insert(reason);
                    continue;
                }
            };
            let violation = topic.phantom().or_else(|| match self.guarantee {
                Delivery::Ordered => log::violation(&topic),
                Delivery::ExactlyOnce => queue::repetition(&topic).or_else(|| queue::loss(&topic)),
                Delivery::AtLeastOnce => queue::loss(&topic),
            });
            if violation.is_some() {
                return violation;
            }
        }
        objection.map(Judgement::inconclusive)
    }

    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        let topics: Vec<Topic<'_>> = self.topics(subject).flatten().collect();
        let acknowledged: usize = topics.iter().map(|topic| topic.acknowledged().count()).sum();
        if acknowledged == 0 {
            return missing("no `send` was acknowledged", "make the workload send messages");
        }
        topics.iter().try_for_each(completeness::require_deliveries)?;
        let total = counted(acknowledged, "acknowledged message");
        let survivals: Vec<Survival> = topics.iter().flat_map(Topic::survivals).collect();
        if self.guarantee != Delivery::Ordered {
            evidence::require_data(
                subject,
                &survivals,
                "poll less often, so that messages wait in the queue",
            )?;
            return Ok(format!("polls returned all of {total}"));
        }
        topics.iter().try_for_each(completeness::require_final_polls)?;
        topics.iter().try_for_each(completeness::require_finished_consumers)?;
        evidence::require_data(subject, &survivals, "poll with `from: 0` after SIGTERM")?;
        Ok(format!("polls returned all of {total} in one order, and each consumer reached the end"))
    }
}

impl DeliveryCheck {
    fn topics<'a>(&self, subject: &Subject<'a>) -> impl Iterator<Item = Result<Topic<'a>, String>> {
        let (history, guarantee) = (subject.history, self.guarantee);
        operations_by_key(subject)
            .into_iter()
            .map(move |operations| Topic::new(history, &operations, guarantee))
    }
}

/// Returns all operations of each key on which the judged workloads send or poll.
fn operations_by_key<'a>(
    Subject { scenario, history, workloads, .. }: &Subject<'a>,
) -> Vec<Vec<&'a Operation>> {
    let mut by_key: HashMap<&IValue, Vec<&Operation>> = HashMap::default();
    for operation in history.operations.iter().filter(|operation| !scenario.is_probe(operation.workload)) {
        by_key.entry(&operation.key).or_default().push(operation);
    }
    let mut keys: Vec<Vec<&Operation>> = by_key.into_values().collect();
    keys.retain(|operations| {
        operations
            .iter()
            .any(|operation| workloads.contains(&operation.workload) && is_send_or_poll(operation))
    });
    // A hash map has no fixed order, and the same history must always give the same report.
    keys.sort_by_key(|operations| (operations[0].start_us, operations[0].process));
    keys
}

fn is_send_or_poll(operation: &Operation) -> bool {
    matches!(operation.f.as_str(), "send" | "poll")
}

/// Returns `None` for an offset that is too large to have a successor.
fn whole(value: &IValue) -> Option<i64> {
    value.to_i64().filter(|number| *number < i64::MAX)
}

fn number(operation: &Operation, key: &str) -> Option<i64> {
    whole(operation.extra.get(key)?)
}

fn has_invalid_offset(operation: &Operation) -> bool {
    let mut offsets = ["offset", "from"].into_iter().filter_map(|name| operation.extra.get(name));
    offsets.any(|offset| !offset.is_null() && whole(offset).is_none())
}

impl<'a> Topic<'a> {
    /// Returns the reason if the operations cannot be judged.
    fn new(history: &'a History, operations: &[&'a Operation], guarantee: Delivery) -> Result<Self, String> {
        let mut topic = Self { history, sends: Vec::new(), polls: Vec::new(), send_of: HashMap::default() };
        for &operation in operations {
            if operation.workload != operations[0].workload {
                return Err(format!(
                    "two workloads use the key {}; use the threads of one program",
                    shown(&operation.key)
                ));
            }
            if has_invalid_offset(operation) {
                return Err(format!("`offset` and `from` must be whole numbers: {operation}"));
            }
            match operation.f.as_str() {
                "send" if topic.send_of.insert(&operation.value, operation).is_some() => {
                    return Err(format!("a message is sent twice: {operation}"));
                }
                "send" => topic.sends.push(operation),
                "poll" => topic.polls.push(Poll::new(operation, guarantee)?),
                other => {
                    return Err(format!("key {} has both messages and `{other}`", shown(&operation.key)));
                }
            }
        }
        Ok(topic)
    }

    fn acknowledged(&self) -> impl Iterator<Item = &'a Operation> {
        self.sends.iter().copied().filter(|send| send.outcome == Outcome::Ok)
    }

    /// Returns each message that a poll has returned, with that poll.
    fn deliveries(&self) -> impl Iterator<Item = (&'a Operation, Message<'a>)> {
        self.polls.iter().flat_map(|poll| poll.messages.iter().map(|message| (poll.operation, *message)))
    }

    /// Returns the acknowledged sends whose messages none of the selected polls has returned.
    fn undelivered(&self, is_selected: impl Fn(&Operation) -> bool) -> Vec<&'a Operation> {
        let delivered: HashSet<&IValue> = self
            .deliveries()
            .filter(|(poll, _)| is_selected(poll))
            .map(|(_, message)| message.value)
            .collect();
        self.acknowledged().filter(|send| !delivered.contains(&send.value)).collect()
    }

    fn survivals(&self) -> impl Iterator<Item = Survival> {
        self.polls.iter().filter_map(|poll| {
            let sends = poll.messages.iter().filter_map(|message| self.send_of.get(message.value));
            let written_us = sends.filter_map(|send| send.acknowledged_us()).min()?;
            Some(Survival { written_us, read_us: poll.operation.start_us })
        })
    }

    fn is_final(&self, poll: &Operation) -> bool {
        poll.outcome == Outcome::Ok && !poll.may_lag && poll.start_us >= self.history.stopped_us
    }

    fn phantom(&self) -> Option<Judgement> {
        self.deliveries().find_map(|(poll, message)| {
            let send = self.send_of.get(message.value).copied();
            let cause = match send {
                None => "which nothing had sent",
                Some(send) if Some(send.start_us) > poll.end_us => "before its send had started",
                Some(send) if send.outcome == Outcome::Fail => "whose send had failed",
                Some(_) => return None,
            };
            Some(failure(format!("phantom: a poll returned {}, {cause}", shown(message.value)), poll, send))
        })
    }
}

impl<'a> Poll<'a> {
    fn new(operation: &'a Operation, guarantee: Delivery) -> Result<Self, String> {
        if operation.outcome != Outcome::Ok || operation.value.is_null() {
            return Ok(Self { operation, messages: Vec::new() });
        }
        let entries = operation.value.as_array();
        let messages = entries
            .and_then(|entries| entries.iter().map(|entry| Message::parse(entry, guarantee)).collect());
        let Some(messages) = messages else {
            let expected =
                if guarantee == Delivery::Ordered { "[OFFSET, MESSAGE] pairs" } else { "messages" };
            return Err(format!("a `poll` must return a list of {expected}: {operation}"));
        };
        Ok(Self { operation, messages })
    }
}

impl<'a> Message<'a> {
    fn parse(entry: &'a IValue, guarantee: Delivery) -> Option<Self> {
        match guarantee {
            Delivery::Ordered => {
                let [offset, value] = entry.as_array()?.as_slice() else { return None };
                Some(Self { value, offset: Some(whole(offset)?) })
            }
            Delivery::ExactlyOnce | Delivery::AtLeastOnce => Some(Self { value: entry, offset: None }),
        }
    }
}

fn failure<'a>(
    summary: String,
    culprit: &'a Operation,
    others: impl IntoIterator<Item = &'a Operation>,
) -> Judgement {
    Judgement::failed(summary, culprit.end_us.unwrap_or(culprit.start_us)).blaming(culprit, others)
}
