//! Finds the reads of a register that return a value which had been overwritten.

use super::{Key, Loss};
use crate::history::Operation;
use foldhash::HashMap;
use ijson::IValue;

/// The time by which a value had been stored for the last time. `None` is the initial null, which precedes everything.
type StoredBy = Option<u64>;

/// A change that may have stored a value.
struct Source {
    start_us: u64,
    /// The latest end of this change and of those with the same value that started before it.
    stored_by_us: u64,
}

/// A read, and the age of the value that it returned.
#[derive(Clone, Copy)]
struct DatedRead<'a> {
    read: &'a Operation,
    stored_by: StoredBy,
}

impl DatedRead<'_> {
    /// Returns whether the value is certainly older than a change.
    fn predates(self, change: &Operation) -> bool {
        self.stored_by < Some(change.start_us)
    }
}

/// `reads` must be sorted by their start.
pub(super) fn losses<'a>(key: &Key<'a>, reads: &[&'a Operation]) -> Vec<Loss<'a>> {
    let sources = sources(key, reads);
    let dated: Vec<DatedRead<'a>> =
        reads.iter().map(|read| DatedRead { read, stored_by: stored_by(&sources, read) }).collect();

    // For each read, the one with the oldest value among it and all later ones.
    let mut oldest = dated.clone();
    for index in (1..oldest.len()).rev() {
        if oldest[index].stored_by < oldest[index - 1].stored_by {
            oldest[index - 1] = oldest[index];
        }
    }

    let mut losses = Vec::new();
    for change in key.acknowledged() {
        let first_later = reads.partition_point(|read| Some(read.start_us) <= change.end_us);
        let Some(mut wrong) = oldest.get(first_later).filter(|oldest| oldest.predates(change)) else {
            continue;
        };
        // A report shows the first loss, and its first wrong read is closest to the cause.
        if losses.is_empty() {
            wrong = dated[first_later..].iter().find(|read| read.predates(change)).unwrap_or(wrong);
        }
        losses.push(Loss { change, read: wrong.read });
    }
    losses
}

fn stored_by(sources: &HashMap<&IValue, Vec<Source>>, read: &Operation) -> StoredBy {
    let changes = sources.get(read.observed()?)?;
    let started = changes.partition_point(|source| Some(source.start_us) <= read.end_us);
    changes[..started].last().map(|source| source.stored_by_us)
}

fn sources<'a>(key: &Key<'a>, reads: &[&'a Operation]) -> HashMap<&'a IValue, Vec<Source>> {
    let mut first_seen_us: HashMap<&IValue, u64> = HashMap::default();
    for read in reads {
        let Some(value) = read.observed() else { continue };
        let end_us = read.end_us.unwrap_or(u64::MAX);
        first_seen_us.entry(value).and_modify(|time| *time = end_us.min(*time)).or_insert(end_us);
    }
    let mut all = HashMap::default();
    for (value, changes) in key.sources() {
        // A read of a value that only one change stores shows that this change has taken effect.
        let is_unique = changes.len() == 1 && !value.is_null();
        let seen_us = match first_seen_us.get(value) {
            Some(seen_us) if is_unique => *seen_us,
            _ => u64::MAX,
        };
        let mut stored_by_us = 0;
        let mut sources = Vec::with_capacity(changes.len());
        for change in changes {
            let end_us = change.acknowledged_us().unwrap_or(u64::MAX).min(seen_us);
            stored_by_us = stored_by_us.max(end_us);
            sources.push(Source { start_us: change.start_us, stored_by_us });
        }
        all.insert(value, sources);
    }
    all
}
