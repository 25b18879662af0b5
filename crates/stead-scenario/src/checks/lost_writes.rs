//! `no_lost_writes`: every read sees the changes that were acknowledged before it, or later ones.

use super::{
    Check, Subject, Topic, counted,
    data::{Disappearance, Key, Keys, Loss, Shape, is_final},
    evidence::{Evidence, missing},
    finding::{Judgement, MAX_EVIDENCE},
};
use crate::{
    file::Checks,
    history::{History, Operation, Outcome, shown},
};
use foldhash::HashSet;
use ijson::IValue;

struct NoLostWrites;

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    checks.no_lost_writes.then(|| Box::new(NoLostWrites) as _)
}

impl Check for NoLostWrites {
    fn name(&self) -> &'static str {
        "no_lost_writes"
    }

    fn topic(&self) -> Topic {
        Topic::Data
    }

    fn is_irreversible(&self) -> bool {
        true
    }

    fn violation(&self, subject: &Subject<'_>) -> Option<Judgement> {
        let history = subject.history;
        let keys = subject.keys();
        keys.phantom(history)
            .or_else(|| {
                let mut losses: Vec<Loss<'_>> = keys.judged.iter().flat_map(Key::losses).collect();
                losses.sort_by_key(|loss| loss.change.start_us);
                report(history, &losses, acknowledged(keys))
            })
            .or_else(|| keys.judged.iter().find_map(|key| inconsistency(history, key)))
            .or_else(|| keys.objection())
    }

    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        let history = subject.history;
        let keys = subject.keys();
        let total = acknowledged(keys);
        if total == 0 {
            return missing("no `add` or `write` was acknowledged", "make the workload change data");
        }
        let unread: usize = keys.judged.iter().map(|key| unread(history, key)).sum();
        if unread > 0 {
            return missing(
                format!("{unread} of {total} acknowledged writes were not read at the end"),
                "read every key after SIGTERM, without `may_lag`",
            );
        }
        if let Some(node) = keys.judged.iter().find_map(|key| unread_node(history, key)) {
            return missing(
                format!("every read of {} at the end failed, so its data is not known", shown(&node.into())),
                "retry them, or omit `node` if any node's answer is enough",
            );
        }
        keys.require_evidence(subject)?;
        let overwritten: usize = keys.judged.iter().map(overwritten_unread).sum();
        Ok(match overwritten {
            0 if total == 1 => "the acknowledged write was found".to_owned(),
            0 => format!("all {total} acknowledged writes were found"),
            _ => format!(
                "no acknowledged write is lost: {} found, and {overwritten} overwritten before a read",
                total - overwritten
            ),
        })
    }
}

fn acknowledged(keys: &Keys<'_>) -> usize {
    keys.judged.iter().map(|key| key.acknowledged().count()).sum()
}

/// Finds reads that contradict each other, although no acknowledged change is missing from them.
fn inconsistency(history: &History, key: &Key<'_>) -> Option<Judgement> {
    match key.shape {
        Shape::Register => disagreement(history, key),
        Shape::Set => vanished_element(key),
    }
}

/// Finds two final reads of a register that differ, although no change can have taken effect between them.
fn disagreement(history: &History, key: &Key<'_>) -> Option<Judgement> {
    let settled_us = key.acknowledged().filter_map(|change| change.end_us).max();
    let in_doubt: HashSet<&IValue> = key
        .changes()
        .filter(|change| change.outcome == Outcome::Info)
        .filter_map(Operation::written)
        .collect();
    let final_reads = key.reads().filter(|read| is_final(history, read));
    // A change with an unknown outcome may take effect between any two reads.
    let mut reads =
        final_reads.filter(|read| Some(read.start_us) > settled_us && !in_doubt.contains(&read.value));
    let first = reads.next()?;
    let other = reads.find(|read| read.value != first.value)?;
    let summary = format!("the final reads disagree: {} and {}", first.call(), other.call());
    let writes = key.acknowledged().rev().take(MAX_EVIDENCE / 2);
    Some(Judgement::failed(summary, other.start_us).blaming(other, [first].into_iter().chain(writes)))
}

fn vanished_element(key: &Key<'_>) -> Option<Judgement> {
    let Disappearance { element, found_by, read } = key.disappearance()?;
    let summary = format!("a read lacks the element {}, which an earlier read has found", shown(element));
    Some(Judgement::failed(summary, read.start_us).blaming(read, [found_by]))
}

fn report(history: &History, losses: &[Loss<'_>], total: usize) -> Option<Judgement> {
    let first = losses.first()?;
    let last = losses.last()?;
    let verb = if losses.len() == 1 { "is" } else { "are" };
    let mut summary = format!(
        "{} of {} {verb} lost, written from {:.1} s to {:.1} s",
        losses.len(),
        counted(total, "acknowledged write"),
        history.seconds(first.change.start_us),
        history.seconds(last.change.start_us)
    );
    if losses.iter().all(|loss| loss.read.is_read() && !is_final(history, loss.read)) {
        summary += "; if reads may lag during the run, give them `\"may_lag\": true`";
    }
    let changes = losses.iter().map(|loss| loss.change).filter(|change| change.key == first.change.key);
    Some(
        Judgement::failed(summary, first.change.start_us).blaming(first.read, changes.take(MAX_EVIDENCE / 2)),
    )
}

/// Counts the acknowledged changes that no final read follows.
fn unread(history: &History, key: &Key<'_>) -> usize {
    let last_read = key.reads().rfind(|read| is_final(history, read));
    let read_us = last_read.map(|read| read.start_us);
    key.acknowledged().filter(|change| change.end_us >= read_us).count()
}

/// Finds a node that was asked for the key after the end of the run, and has no final read of it, even if its read only hangs.
fn unread_node<'a>(history: &History, key: &Key<'a>) -> Option<&'a str> {
    let final_reads = key.reads().filter(|read| is_final(history, read));
    let answered: HashSet<&str> = final_reads.filter_map(|read| read.node.as_deref()).collect();
    let attempts = key.operations.iter().filter(|read| is_final(history, read));
    let attempts = attempts.filter(|read| !history.is_refused(read));
    attempts.filter_map(|read| read.node.as_deref()).find(|node| !answered.contains(node))
}

/// Counts the acknowledged changes of a register whose value no read returned.
fn overwritten_unread(key: &Key<'_>) -> usize {
    if key.shape == Shape::Set {
        return 0;
    }
    let seen: HashSet<&IValue> = key.reads().map(|read| &read.value).collect();
    key.acknowledged().filter_map(Operation::written).filter(|value| !seen.contains(value)).count()
}
