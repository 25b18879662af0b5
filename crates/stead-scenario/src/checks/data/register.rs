//! Finds the reads of a register that return a value which had been overwritten, or never stored.

use super::{Key, Loss, Phantom, Sources, Survival};
use crate::history::Operation;
use foldhash::HashMap;
use ijson::IValue;

/// The time by which a value had been stored for the last time. `None` is the initial null, which precedes everything.
type StoredBy = Option<u64>;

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

pub(super) fn phantom<'a>(key: &Key<'a>) -> Option<Phantom<'a>> {
    let sources = key.sources();
    let phantoms = key.observations().filter_map(|read| {
        let value = read.observed().filter(|value| !value.is_null())?;
        let is_stored = sources.get(value).is_some_and(|changes| Some(changes[0].start_us) <= read.end_us);
        (!is_stored).then_some(Phantom { read, value })
    });
    phantoms.min_by_key(|phantom| phantom.read.end_us)
}

pub(super) fn survivals(key: &Key<'_>) -> Vec<Survival> {
    let sources: HashMap<&IValue, Sources> =
        key.sources().into_iter().map(|(value, changes)| (value, Sources::of(&changes))).collect();
    let survival = |read: &Operation| {
        // An empty store also returns null.
        let value = read.observed().filter(|value| !value.is_null())?;
        Some(Survival { written_us: sources.get(value)?.stored_us(read)?, read_us: read.start_us })
    };
    key.observations().filter_map(survival).collect()
}

pub(super) fn losses<'a>(key: &Key<'a>) -> Vec<Loss<'a>> {
    let reads: Vec<&Operation> = key.observations().filter(|read| !read.lags()).collect();
    let sources = sources(key, &reads);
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

fn stored_by(sources: &HashMap<&IValue, Sources>, read: &Operation) -> StoredBy {
    sources.get(read.observed()?)?.stored_us(read)
}

/// Like [`Key::sources`], but also uses the evidence of `reads`.
fn sources<'a>(key: &Key<'a>, reads: &[&'a Operation]) -> HashMap<&'a IValue, Sources> {
    let mut first_seen_us: HashMap<&IValue, u64> = HashMap::default();
    for read in reads {
        let Some(value) = read.observed() else { continue };
        let end_us = read.end_us.unwrap_or(u64::MAX);
        first_seen_us.entry(value).and_modify(|time| *time = end_us.min(*time)).or_insert(end_us);
    }
    let mut all = HashMap::default();
    for (value, changes) in key.sources() {
        let mut sources = Sources::of(&changes);
        // A read of a value that only one change stores shows that this change has taken effect.
        if let [only] = sources.0.as_mut_slice()
            && !value.is_null()
            && let Some(seen_us) = first_seen_us.get(value)
        {
            only.stored_us = only.stored_us.min(*seen_us);
        }
        all.insert(value, sources);
    }
    all
}
