//! Compares the reads of a set with its additions and with each other.
//!
//! Each read repeats the whole set, so the reads are most of a history. One pass over them answers every question.

use super::{Key, Loss, Phantom, Sources, Survival};
use crate::history::Operation;
use foldhash::{HashMap, HashSet};
use ijson::IValue;
use std::ops::Range;

/// What the reads of one set show.
pub(super) struct Review<'a> {
    /// The read that ended first of those with a phantom.
    pub phantom: Option<Phantom<'a>>,
    pub survivals: Vec<Survival>,
    /// The successful reads that may not lag, sorted by their start.
    current: Vec<&'a Operation>,
    elements: HashMap<&'a IValue, Element>,
}

/// An element that a read lacks, although an earlier read has found it.
pub(in crate::checks) struct Disappearance<'a> {
    pub element: &'a IValue,
    pub found_by: &'a Operation,
    pub read: &'a Operation,
}

#[derive(Default)]
struct Element {
    sources: Sources,
    /// The index of the last read that has it among all reads, and how often that read has it.
    last_read: usize,
    repetitions: usize,
    /// The indexes in [`Review::current`] of the reads that have it, in ascending order. No two ranges touch.
    readers: Vec<Range<usize>>,
    /// The end and the index of the one of them that ended first.
    first_sighting: Option<(Option<u64>, usize)>,
}

/// Returns the elements that a read of a set returned. Null is the empty set.
pub(in crate::checks) fn elements(read: &Operation) -> &[IValue] {
    read.value.as_array().map_or(&[], |list| list.as_slice())
}

impl<'a> Review<'a> {
    pub fn of(key: &Key<'a>) -> Self {
        let added = key
            .sources()
            .into_iter()
            .map(|(value, adds)| (value, Element { sources: Sources::of(&adds), ..Element::default() }));
        let mut review =
            Self { phantom: None, survivals: Vec::new(), current: Vec::new(), elements: added.collect() };
        for (index, read) in key.reads().enumerate() {
            review.add_read(index, read);
        }
        review
    }

    fn add_read(&mut self, index: usize, read: &'a Operation) {
        let mut oldest_us = None;
        for value in elements(read) {
            let element = self.elements.entry(value).or_default();
            let is_surplus = element.count_in(index) > element.sources.count_before(read);
            if is_surplus && self.phantom.is_none_or(|known| read.end_us < known.read.end_us) {
                self.phantom = Some(Phantom { read, value });
            }
            if let Some(stored_us) = element.sources.stored_us(read) {
                oldest_us = Some(stored_us.min(oldest_us.unwrap_or(u64::MAX)));
            }
            if !read.may_lag {
                element.add_reader(self.current.len(), read);
            }
        }
        self.survivals.extend(oldest_us.map(|written_us| Survival { written_us, read_us: read.start_us }));
        if !read.may_lag {
            self.current.push(read);
        }
    }

    pub fn losses(&self, key: &Key<'a>) -> Vec<Loss<'a>> {
        let loss = |change: &'a Operation| {
            let index = self.first_without(self.elements.get(&change.value)?, change.end_us)?;
            Some(Loss { change, read: self.current[index] })
        };
        key.acknowledged().filter_map(loss).collect()
    }

    /// Returns the first read that lacks an element of an earlier one, whether or not its `add` was acknowledged.
    pub fn disappearance(&self) -> Option<Disappearance<'a>> {
        let gaps = self.elements.values().filter_map(|element| {
            let (end_us, finder) = element.first_sighting?;
            Some((self.first_without(element, end_us)?, end_us, finder))
        });
        let (index, _, finder) = gaps.min()?;
        let read = self.current[index];
        let found_by = self.current[finder];
        let present: HashSet<&IValue> = elements(read).iter().collect();
        let element = elements(found_by).iter().find(|element| !present.contains(element))?;
        Some(Disappearance { element, found_by, read })
    }

    /// Returns the index of the first current read that started after `time_us` and lacks the element.
    fn first_without(&self, element: &Element, time_us: Option<u64>) -> Option<usize> {
        let start = self.current.partition_point(|read| Some(read.start_us) <= time_us);
        let next = element.readers.get(element.readers.partition_point(|range| range.end <= start));
        let index = next.filter(|range| range.contains(&start)).map_or(start, |range| range.end);
        (index < self.current.len()).then_some(index)
    }
}

impl Element {
    /// Counts one more occurrence in a read, and returns their number so far.
    fn count_in(&mut self, read: usize) -> usize {
        self.repetitions = if self.last_read == read { self.repetitions + 1 } else { 1 };
        self.last_read = read;
        self.repetitions
    }

    fn add_reader(&mut self, index: usize, read: &Operation) {
        match self.readers.last_mut() {
            Some(last) if last.end >= index => last.end = index + 1,
            _ => self.readers.push(index..index + 1),
        }
        if self.first_sighting.is_none_or(|(end_us, _)| read.end_us < end_us) {
            self.first_sighting = Some((read.end_us, index));
        }
    }
}
