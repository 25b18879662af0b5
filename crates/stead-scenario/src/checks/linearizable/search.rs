//! Searches for an order of the operations of one register.
//!
//! This is Wing and Gong's depth-first search with Lowe's memoisation ("Testing for linearizability", 2017). Three rules
//! keep it small when many operations have timed out:
//!
//! - A read that is possible now is taken at once. It changes nothing, so delaying it cannot help.
//! - A change with an unknown outcome is tried last, and only if it leads to a value that a waiting operation needs.
//! - A position is not tried again with more of those changes used up.

use super::{
    problem::{NULL, Problem, State, Step},
    visited::{Fingerprint, Full, Visited},
};
use std::time::Instant;

/// The clock is read after this many steps.
const STEPS_PER_CLOCK_READ: u64 = 1 << 14;

#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    pub steps: u64,
    pub deadline: Instant,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SearchResult {
    Linearizable,
    /// No order gets beyond the required operation with this index.
    Stuck(usize),
    OutOfBudget,
    OutOfMemory,
}

/// A move that the search has made, with what it needs to undo it.
#[derive(Debug, Clone, Copy)]
struct Move {
    choice: Choice,
    state_before: State,
}

#[derive(Debug, Clone, Copy)]
enum Choice {
    /// A required operation that only observes. It has no alternative.
    Forced(usize),
    Required(usize),
    /// The entry with this position in [`Search::useful_optional`].
    Optional(usize),
}

/// The states in which a blocked candidate would be possible.
enum Wanted {
    /// A refused `cas` needs any state but the current one.
    AnyOther,
    States(Vec<State>),
}

struct Useful {
    /// Indexes of [`Problem::optional`].
    entries: Vec<u32>,
    /// The number of comparisons that finding them took, which counts against the budget.
    effort: usize,
}

/// The required operations that have not taken effect, as a linked list in the order of their start.
struct Waiting {
    next: Vec<usize>,
    previous: Vec<usize>,
}

struct Search<'p> {
    problem: &'p Problem<'p>,
    state: State,
    waiting: Waiting,
    is_done: Vec<bool>,
    done: Fingerprint,
    /// The waiting operation that ends first. Only operations that start before its end can be next.
    due: usize,
    /// The highest value that `due` has had.
    deepest: usize,
    moves: Vec<Move>,
    visited: Visited,
    steps: u64,
}

pub(super) fn search(problem: &Problem<'_>, budget: Budget) -> SearchResult {
    let mut search = Search {
        problem,
        state: NULL,
        waiting: Waiting::new(problem),
        is_done: vec![false; problem.required.len()],
        done: Fingerprint::default(),
        due: 0,
        deepest: 0,
        moves: Vec::new(),
        visited: Visited::new(problem.optional.len()),
        steps: 0,
    };
    search.run(budget).unwrap_or(SearchResult::OutOfMemory)
}

impl Search<'_> {
    fn run(&mut self, budget: Budget) -> Result<SearchResult, Full> {
        let mut next_clock_read = 0;
        while self.due < self.problem.required.len() {
            if self.steps >= next_clock_read {
                if self.steps > budget.steps || Instant::now() >= budget.deadline {
                    return Ok(SearchResult::OutOfBudget);
                }
                next_clock_read = self.steps + STEPS_PER_CLOCK_READ;
            }
            if let Some(index) = self.possible_read() {
                self.make(Choice::Forced(index))?;
                continue;
            }
            let is_new = self.visited.is_new(self.done, self.state, &mut self.steps)?;
            let first = if is_new { self.choice_after(None) } else { None };
            match first.or_else(|| self.backtrack()) {
                Some(choice) => self.make(choice)?,
                None => return Ok(SearchResult::Stuck(self.deepest)),
            }
        }
        Ok(SearchResult::Linearizable)
    }

    /// Returns the waiting operations that can be next, beginning after the operation `after`.
    fn candidates(&self, after: Option<usize>) -> impl Iterator<Item = (usize, Step)> {
        let required = &self.problem.required;
        let due_us = required[self.due].end_us;
        let started = self.waiting.after(after).take_while(move |index| required[*index].start_us <= due_us);
        started.map(|index| (index, required[index].step))
    }

    fn possible_read(&self) -> Option<usize> {
        let mut reads = self.candidates(None).filter(|(_, step)| step.only_observes());
        let (index, _) = reads.find(|(_, step)| step.apply(self.state).is_some())?;
        Some(index)
    }

    /// Returns the next choice at the current position: first the required operations, and then the optional ones.
    fn choice_after(&mut self, last: Option<Choice>) -> Option<Choice> {
        let (after, position) = match last {
            None => (None, 0),
            Some(Choice::Required(index)) => (Some(index), 0),
            Some(Choice::Optional(position)) => (None, position + 1),
            Some(Choice::Forced(_)) => return None,
        };
        if position == 0 {
            let required = self.candidates(after).find(|(_, step)| step.apply(self.state).is_some());
            if let Some((index, _)) = required {
                return Some(Choice::Required(index));
            }
        }
        (position < self.useful_optional().len()).then_some(Choice::Optional(position))
    }

    /// Returns the optional entries that are possible now, and that lead to a state in which a blocked candidate is
    /// possible, directly or through other optional changes.
    fn useful_optional(&mut self) -> Vec<u32> {
        let Useful { entries, effort } = match self.wanted() {
            Wanted::AnyOther => self.leading_elsewhere(),
            Wanted::States(states) => self.leading_to(states),
        };
        // Examining an entry costs much less than a move.
        self.steps += effort as u64 / 8;
        entries
    }

    fn wanted(&self) -> Wanted {
        let mut states = Vec::new();
        for (_, step) in self.candidates(None) {
            match step {
                Step::Read(value) | Step::Cas { old: value, .. } => {
                    if value != self.state && !states.contains(&value) {
                        states.push(value);
                    }
                }
                Step::ReadOther(_) => return Wanted::AnyOther,
                Step::Write(_) => {}
            }
        }
        Wanted::States(states)
    }

    fn leading_elsewhere(&self) -> Useful {
        let count = self.problem.optional.len();
        let entries =
            (0..count as u32).filter(|entry| self.is_available(*entry) && self.changes_state(*entry));
        Useful { entries: entries.collect(), effort: count }
    }

    /// Searches backwards from the wanted states. A `cas` that is not possible now makes its old value wanted too.
    fn leading_to(&self, mut wanted: Vec<State>) -> Useful {
        let mut useful = Useful { entries: Vec::new(), effort: 0 };
        let mut next = 0;
        while let Some(&state) = wanted.get(next) {
            next += 1;
            for &entry in &self.problem.leading_to[state as usize] {
                if !self.is_available(entry) {
                    continue;
                }
                useful.effort += wanted.len();
                match self.problem.optional[entry as usize].step {
                    Step::Cas { old, .. } if old != self.state => {
                        if !wanted.contains(&old) {
                            wanted.push(old);
                        }
                    }
                    _ => useful.entries.push(entry),
                }
            }
        }
        useful
    }

    /// Returns whether an optional entry has an unused change that starts early enough to be next.
    fn is_available(&self, entry: u32) -> bool {
        let due_us = self.problem.required[self.due].end_us;
        let starts_us = &self.problem.optional[entry as usize].starts_us;
        starts_us.get(self.visited.in_use(entry)).is_some_and(|start_us| *start_us <= due_us)
    }

    fn changes_state(&self, entry: u32) -> bool {
        let step = self.problem.optional[entry as usize].step;
        step.apply(self.state).is_some_and(|new| new != self.state)
    }

    fn make(&mut self, choice: Choice) -> Result<(), Full> {
        self.steps += 1;
        let step = match choice {
            Choice::Forced(index) | Choice::Required(index) => {
                self.waiting.remove(index);
                self.is_done[index] = true;
                self.done.toggle(index);
                while self.is_done.get(self.due) == Some(&true) {
                    self.due += 1;
                }
                self.deepest = self.deepest.max(self.due);
                self.problem.required[index].step
            }
            Choice::Optional(position) => {
                let entry = self.useful_optional()[position];
                self.visited.begin_use(entry)?;
                self.problem.optional[entry as usize].step
            }
        };
        self.moves.try_reserve(1).map_err(|_| Full)?;
        self.moves.push(Move { choice, state_before: self.state });
        self.state = step.apply(self.state).unwrap_or(self.state);
        Ok(())
    }

    /// Undoes moves until one has an alternative, and returns that.
    fn backtrack(&mut self) -> Option<Choice> {
        loop {
            let Move { choice, state_before } = self.moves.pop()?;
            self.state = state_before;
            match choice {
                Choice::Forced(index) | Choice::Required(index) => {
                    self.waiting.restore(index);
                    self.is_done[index] = false;
                    self.done.toggle(index);
                    self.due = self.due.min(index);
                }
                Choice::Optional(_) => self.visited.end_use(),
            }
            if let Some(alternative) = self.choice_after(Some(choice)) {
                return Some(alternative);
            }
        }
    }
}

impl Waiting {
    /// The list is a ring, in which one more entry than there are operations marks the beginning.
    fn new(problem: &Problem<'_>) -> Self {
        let head = problem.required.len();
        let mut order: Vec<usize> = (0..head).collect();
        order.sort_by_key(|index| problem.required[*index].start_us);
        let mut list = Self { next: vec![head; head + 1], previous: vec![head; head + 1] };
        let mut last = head;
        for index in order.into_iter().chain([head]) {
            list.next[last] = index;
            list.previous[index] = last;
            last = index;
        }
        list
    }

    fn after(&self, index: Option<usize>) -> impl Iterator<Item = usize> {
        let head = self.next.len() - 1;
        let first = self.next[index.unwrap_or(head)];
        std::iter::successors(Some(first), |index| Some(self.next[*index]))
            .take_while(move |index| *index != head)
    }

    /// The entry keeps its own links, so that [`Self::restore`] can undo removals in reverse order.
    fn remove(&mut self, index: usize) {
        self.next[self.previous[index]] = self.next[index];
        self.previous[self.next[index]] = self.previous[index];
    }

    fn restore(&mut self, index: usize) {
        self.next[self.previous[index]] = index;
        self.previous[self.next[index]] = index;
    }
}
