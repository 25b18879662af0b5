//! Remembers what the schedules of earlier seeds have, so that a seed can prefer something else.

use crate::file::Kind;
use std::{cell::RefCell, collections::BTreeSet};
use stead_spec::faults::CrashPoint;

#[derive(Default)]
pub(super) struct Tried {
    points: RefCell<BTreeSet<(Kind, CrashPoint)>>,
    /// The kinds that one seed has had together. A kind also forms a pair with itself.
    pairs: RefCell<BTreeSet<[Kind; 2]>>,
}

impl Tried {
    pub fn has_point(&self, kind: Kind, point: &CrashPoint) -> bool {
        self.points.borrow().contains(&(kind, point.clone()))
    }

    pub fn add_point(&self, kind: Kind, point: &CrashPoint) {
        self.points.borrow_mut().insert((kind, point.clone()));
    }

    pub fn new_pairs(&self, kinds: &[Kind]) -> usize {
        pairs(kinds).difference(&self.pairs.borrow()).count()
    }

    pub fn add_pairs(&self, kinds: &[Kind]) {
        self.pairs.borrow_mut().extend(pairs(kinds));
    }
}

fn pairs(kinds: &[Kind]) -> BTreeSet<[Kind; 2]> {
    kinds
        .iter()
        .flat_map(|one| kinds.iter().filter(move |other| one <= *other).map(|other| [*one, *other]))
        .collect()
}
