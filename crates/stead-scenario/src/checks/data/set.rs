//! Finds the reads of a set that lack an element or have one too many.

use super::{Key, Loss};
use crate::history::Operation;
use foldhash::HashMap;
use ijson::IValue;
use std::ops::Range;

/// Returns the elements that a read of a set returned. Null is the empty set.
pub(in crate::checks) fn elements(read: &Operation) -> &[IValue] {
    read.value.as_array().map_or(&[], |list| list.as_slice())
}

/// Returns an element that `read` has more often than it was added.
pub(super) fn surplus(read: &Operation, times_added: impl Fn(&IValue) -> usize) -> Option<&IValue> {
    let mut counts: HashMap<&IValue, usize> = HashMap::default();
    elements(read).iter().find(|element| {
        let count = counts.entry(element).or_default();
        *count += 1;
        *count > times_added(element)
    })
}

/// `reads` must be sorted by their start.
pub(super) fn losses<'a>(key: &Key<'a>, reads: &[&'a Operation]) -> Vec<Loss<'a>> {
    // For each element, the ascending ranges of the indexes of the reads that have it. No two of them touch.
    let mut readers: HashMap<&IValue, Vec<Range<usize>>> = HashMap::default();
    for (index, read) in reads.iter().enumerate() {
        for element in elements(read) {
            let ranges = readers.entry(element).or_default();
            match ranges.last_mut().filter(|last| last.end >= index) {
                Some(last) => last.end = index + 1,
                None => ranges.push(index..index + 1),
            }
        }
    }
    let mut losses = Vec::new();
    for change in key.acknowledged() {
        let first_later = reads.partition_point(|read| Some(read.start_us) <= change.end_us);
        let ranges = readers.get(&change.value).map_or(&[][..], Vec::as_slice);
        if let Some(read) = reads.get(first_missing(ranges, first_later)) {
            losses.push(Loss { change, read });
        }
    }
    losses
}

/// Returns the least number from `start` on that is in none of the `ranges`.
fn first_missing(ranges: &[Range<usize>], start: usize) -> usize {
    let next = ranges.get(ranges.partition_point(|range| range.end <= start));
    next.filter(|range| range.contains(&start)).map_or(start, |range| range.end)
}
