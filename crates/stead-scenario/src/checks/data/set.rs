//! Finds the reads of a set that lack an element or have one too many.

use super::{Key, Loss};
use crate::history::Operation;
use serde_json::Value;
use std::collections::HashMap;

/// Returns the elements that a read of a set returned. Null is the empty set.
pub(in crate::checks) fn elements(read: &Operation) -> &[Value] {
    read.value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns an element that `read` has more often than it was added.
pub(super) fn surplus(read: &Operation, times_added: impl Fn(&Value) -> usize) -> Option<&Value> {
    let mut counts: HashMap<&Value, usize> = HashMap::new();
    elements(read).iter().find(|element| {
        let count = counts.entry(element).or_default();
        *count += 1;
        *count > times_added(element)
    })
}

/// `reads` must be sorted by their start.
pub(super) fn losses<'a>(key: &Key<'a>, reads: &[&'a Operation]) -> Vec<Loss<'a>> {
    // The indexes of the reads that have each element, in ascending order.
    let mut readers: HashMap<&Value, Vec<usize>> = HashMap::new();
    for (index, read) in reads.iter().enumerate() {
        for element in elements(read) {
            let indexes = readers.entry(element).or_default();
            if indexes.last() != Some(&index) {
                indexes.push(index);
            }
        }
    }
    let mut losses = Vec::new();
    for change in key.acknowledged() {
        let first_later = reads.partition_point(|read| Some(read.start_us) <= change.end_us);
        let indexes = readers.get(&change.value).map_or(&[][..], Vec::as_slice);
        if let Some(read) = reads.get(first_missing(indexes, first_later)) {
            losses.push(Loss { change, read });
        }
    }
    losses
}

/// Returns the least number from `start` on that the ascending `indexes` lack.
fn first_missing(indexes: &[usize], start: usize) -> usize {
    let later = &indexes[indexes.partition_point(|index| *index < start)..];
    let consecutive = (start..).zip(later).take_while(|(expected, index)| expected == *index);
    start + consecutive.count()
}
