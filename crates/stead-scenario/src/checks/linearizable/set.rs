//! Decides whether a set that only grows is linearizable. This needs no search, because the reads' sizes give their order.

use crate::{
    checks::data::{Key, elements},
    history::Operation,
};
use foldhash::HashSet;
use ijson::IValue;

/// Returns a read that no order explains. The key must have neither phantoms nor losses.
///
/// Each operation takes effect as early as it can: the reads of one size, then an `add` for each element that the next
/// larger reads have too, and so on. An earlier time never rules out an order that a later one allows.
pub(super) fn impossible_read<'a>(key: &Key<'a>) -> Option<&'a Operation> {
    let current = key.reads().filter(|read| !read.may_lag);
    let mut reads: Vec<(usize, &Operation)> = current.map(|read| (distinct(read).len(), read)).collect();
    reads.sort_by_key(|(size, _)| *size);
    let adds = key.sources();

    let mut present: HashSet<&IValue> = HashSet::default();
    // When the reads of smaller sets can have taken effect.
    let mut smaller_by_us = 0;
    let mut acknowledged: Vec<&Operation> = key.acknowledged().collect();
    acknowledged.sort_by_key(|add| add.end_us);
    let mut acknowledged = acknowledged.into_iter().peekable();
    for group in reads.chunk_by(|(size, _), (next_size, _)| size == next_size) {
        let (_, first) = group[0];
        let now_present = distinct(first);
        if !present.is_subset(&now_present) {
            return Some(first);
        }
        let first_adds = now_present.difference(&present).filter_map(|element| adds.get(element)?.first());
        let complete_us = first_adds.map(|add| add.start_us).fold(smaller_by_us, u64::max);
        present = now_present;
        for &(_, read) in group {
            let has_other_elements = !elements(read).iter().all(|element| present.contains(element));
            if has_other_elements || read.end_us < Some(complete_us) {
                return Some(read);
            }
            let read_us = complete_us.max(read.start_us);
            while let Some(add) = acknowledged.next_if(|add| add.end_us < Some(read_us)) {
                if !present.contains(&add.value) {
                    return Some(read);
                }
            }
            smaller_by_us = smaller_by_us.max(read_us);
        }
    }
    None
}

fn distinct(read: &Operation) -> HashSet<&IValue> {
    elements(read).iter().collect()
}
