//! Reduces the operations of one register to numbers for the search.

use crate::{
    checks::data::Key,
    history::{Action, Operation, Outcome},
};
use foldhash::HashMap;
use ijson::IValue;

/// The number of a value.
pub(super) type State = u32;

pub(super) const NULL: State = 0;
/// Stands for all values that no operation reads or compares, because they all behave alike.
const UNOBSERVED: State = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Step {
    Read(State),
    /// A `cas` that did not find this value.
    ReadOther(State),
    Write(State),
    Cas {
        old: State,
        new: State,
    },
}

impl Step {
    /// Returns the state after the step, or `None` if the step is impossible in `state`.
    pub fn apply(self, state: State) -> Option<State> {
        match self {
            Self::Read(value) => (state == value).then_some(state),
            Self::ReadOther(value) => (state != value).then_some(state),
            Self::Write(value) => Some(value),
            Self::Cas { old, new } => (state == old).then_some(new),
        }
    }

    pub fn only_observes(self) -> bool {
        matches!(self, Self::Read(_) | Self::ReadOther(_))
    }
}

/// An operation that was answered, and must take effect between its start and its end.
pub(super) struct Required<'a> {
    pub step: Step,
    pub start_us: u64,
    pub end_us: u64,
    pub operation: &'a Operation,
}

/// The changes with an unknown outcome and the same step. Each may take effect at any time after its start, or never.
pub(super) struct Optional {
    pub step: Step,
    /// In ascending order. The search uses the earliest first, because it can replace any later one.
    pub starts_us: Vec<u64>,
}

pub(super) struct Problem<'a> {
    /// Sorted by their end.
    pub required: Vec<Required<'a>>,
    pub optional: Vec<Optional>,
    /// For each state, the indexes of the entries of `optional` that lead to it.
    pub leading_to: Vec<Vec<u32>>,
}

impl<'a> Problem<'a> {
    pub fn of(key: &Key<'a>) -> Self {
        let operations = key.operations.iter().copied().filter(|operation| match operation.action() {
            Action::Read(_) => operation.outcome == Outcome::Ok && !operation.may_lag,
            _ => operation.outcome != Outcome::Fail || operation.is_refused_cas(),
        });
        let mut states: HashMap<&IValue, State> = HashMap::from_iter([(&crate::history::NULL, NULL)]);
        for operation in operations.clone() {
            if let Action::Read(value) | Action::Cas { old: value, .. } = operation.action() {
                let next = states.len() as State + UNOBSERVED;
                states.entry(value).or_insert(next);
            }
        }
        let state = |value: &IValue| states.get(value).copied().unwrap_or(UNOBSERVED);

        let mut problem = Self {
            required: Vec::new(),
            optional: Vec::new(),
            leading_to: vec![Vec::new(); states.len() + 1],
        };
        let mut indexes: HashMap<Step, usize> = HashMap::default();
        for operation in operations {
            let step = match operation.action() {
                Action::Read(value) => Step::Read(state(value)),
                Action::Write(value) => Step::Write(state(value)),
                Action::Cas { old, .. } if operation.is_refused_cas() => Step::ReadOther(state(old)),
                Action::Cas { old, new } => Step::Cas { old: state(old), new: state(new) },
                Action::Add(_) | Action::MalformedCas | Action::Other => continue,
            };
            let start_us = operation.start_us;
            if let Some(end_us) = operation.answered_us() {
                problem.required.push(Required { step, start_us, end_us, operation });
            } else if let Step::Write(new) | Step::Cas { new, .. } = step {
                let index = *indexes.entry(step).or_insert_with(|| problem.add_optional(step, new));
                problem.optional[index].starts_us.push(start_us);
            }
        }
        problem.required.sort_by_key(|required| required.end_us);
        problem
    }

    fn add_optional(&mut self, step: Step, new: State) -> usize {
        let index = self.optional.len();
        self.optional.push(Optional { step, starts_us: Vec::new() });
        self.leading_to[new as usize].push(index as u32);
        index
    }
}
