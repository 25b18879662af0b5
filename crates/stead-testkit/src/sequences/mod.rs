//! Runs random sequences of commands, mixed with kills and faults, and shrinks a sequence that does harm.
//!
//! The data under test is in *stores*: files that a running workload holds, to which a record is added and synced after
//! every step. A [`System`] is a real cluster or a simulated one. The rules that it must keep are in `rules`.

mod rules;
mod step;

pub use rules::{Harm, Violation};
pub use step::{Command, Disturbance, Step};

use crate::random::Random;
use std::collections::{BTreeMap, BTreeSet};

pub type StoreId = u32;
pub type Records = BTreeSet<u64>;

/// The nodes of a new cluster. `scale` adds at most one.
pub const NODES: u32 = 3;
/// The variable that replaces the random sequences with one sequence, as JSON.
const REPLAY: &str = "STEAD_TEST_SEQUENCE";

/// How a command ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Refused,
    /// It failed or was killed, and may have done a part of its work.
    Unfinished,
}

/// A cluster with at most one snapshot.
pub trait System {
    /// Returns whether random sequences should have this command.
    fn supports(&self, command: Command) -> bool;
    /// Deletes the cluster and the snapshot.
    fn clear(&mut self);
    fn run(&mut self, command: Command, disturbance: Option<Disturbance>) -> Outcome;
    /// Heals all faults and follows Stead's advice until the cluster is ready. Creates the cluster if it is missing.
    fn recover(&mut self) -> Result<(), String>;
    /// Starts some workloads with empty stores, unless there are enough, and returns those stores.
    fn populate(&mut self) -> Vec<StoreId>;
    /// Returns the store of each running workload. Waits for a while if one of `awaited` is missing.
    fn read(&mut self, awaited: &[StoreId]) -> Vec<(StoreId, Records)>;
    /// Adds a record to each store whose workload runs, and returns the stores that have synced it.
    fn write(&mut self, record: u64) -> Vec<StoreId>;
    /// Returns the stores that the documentation allows `scale` to delete, with this number of nodes.
    fn deleted_by_scale(&self, nodes: u32) -> Vec<StoreId>;
    fn has_snapshot(&self) -> bool;
    /// Describes everything that later commands depend on, by the name of each part.
    fn stored_state(&self) -> BTreeMap<String, String>;
}

/// How much to try.
#[derive(Debug, Clone, Copy)]
pub struct Effort {
    pub sequences: u32,
    pub steps: usize,
    /// How many shorter sequences may run after a violation.
    pub shrink_runs: u32,
}

/// Runs the `known` sequences, which have done harm before, and then random ones.
///
/// # Panics
/// Panics at the first violation, with the shortest sequence that repeated it.
pub fn explore(system: &mut impl System, known: &[&[Step]], random: &mut Random, effort: Effort) {
    let replayed = std::env::var(REPLAY).ok().map(|json| serde_json::from_str(&json).expect(REPLAY));
    let sequences: Vec<Vec<Step>> = match replayed {
        Some(steps) => vec![steps],
        None => {
            let generate = |_| step::generate(random, effort.steps, |command| system.supports(command));
            known.iter().map(|steps| steps.to_vec()).chain((0..effort.sequences).map(generate)).collect()
        }
    };
    let replay = |steps: &[Step]| format!("{REPLAY}='{}'", serde_json::json!(steps));
    for steps in sequences {
        let Err(first) = rules::check(system, &steps) else { continue };
        // The test's timeout may end the search.
        println!("{first}\n{}", replay(&steps));
        let (steps, violation) =
            shrink(steps, first, effort.shrink_runs, |steps| rules::check(system, steps).err());
        panic!("{violation}\n{}", replay(&steps));
    }
    system.clear();
}

/// Removes steps and disturbances as long as the same harm recurs.
fn shrink(
    mut best: Vec<Step>,
    mut violation: Violation,
    mut runs: u32,
    mut run: impl FnMut(&[Step]) -> Option<Violation>,
) -> (Vec<Step>, Violation) {
    best.truncate(violation.steps_run);
    let mut attempt = |best: &mut Vec<Step>, candidate: Vec<Step>| {
        let Some(left) = runs.checked_sub(1).filter(|_| candidate != *best) else { return };
        runs = left;
        if let Some(again) = run(&candidate).filter(|again| again.harm == violation.harm) {
            *best = candidate;
            best.truncate(again.steps_run);
            violation = again;
        }
    };
    let mut chunk = best.len();
    while chunk > 1 {
        chunk = chunk.div_ceil(2);
        for start in (0..best.len()).step_by(chunk).rev() {
            let kept = best.iter().enumerate().filter(|(at, _)| !(start..start + chunk).contains(at));
            let candidate = kept.map(|(_, step)| *step).collect();
            attempt(&mut best, candidate);
        }
    }
    for at in 0..best.len() {
        let mut candidate = best.clone();
        if let Some(Step::Run(_, disturbance)) = candidate.get_mut(at) {
            *disturbance = None;
        }
        attempt(&mut best, candidate);
    }
    (best, violation)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One store, and one bug that takes a sequence to show.
    #[derive(Default)]
    struct Toy {
        bug: Option<Harm>,
        stores: BTreeMap<StoreId, Records>,
        is_stopped: bool,
        is_hit: bool,
    }

    impl Toy {
        fn shows(&self, harm: Harm) -> bool {
            self.is_hit && self.bug == Some(harm)
        }
    }

    impl System for Toy {
        fn supports(&self, _: Command) -> bool {
            true
        }
        fn clear(&mut self) {
            *self = Self { bug: self.bug, ..Self::default() };
        }
        fn run(&mut self, command: Command, _: Option<Disturbance>) -> Outcome {
            self.is_stopped |= matches!(command, Command::Stop(_));
            self.is_hit |= self.is_stopped && matches!(command, Command::Scale(_));
            if matches!(command, Command::Stop(_)) { Outcome::Done } else { Outcome::Refused }
        }
        fn recover(&mut self) -> Result<(), String> {
            self.is_stopped = false;
            if self.shows(Harm::NoRecovery) { Err("stuck".to_owned()) } else { Ok(()) }
        }
        fn populate(&mut self) -> Vec<StoreId> {
            Vec::new()
        }
        fn read(&mut self, _: &[StoreId]) -> Vec<(StoreId, Records)> {
            let copies =
                usize::from(!self.shows(Harm::NotRunning)) + usize::from(self.shows(Harm::RunsTwice));
            let records =
                self.stores.get(&1).filter(|_| !self.shows(Harm::LostData)).cloned().unwrap_or_default();
            vec![(1, records); copies]
        }
        fn write(&mut self, record: u64) -> Vec<StoreId> {
            self.stores.entry(1).or_default().insert(record);
            vec![1]
        }
        fn deleted_by_scale(&self, _: u32) -> Vec<StoreId> {
            Vec::new()
        }
        fn has_snapshot(&self) -> bool {
            false
        }
        fn stored_state(&self) -> BTreeMap<String, String> {
            BTreeMap::from([("record".to_owned(), self.shows(Harm::RefusalChangedState).to_string())])
        }
    }

    #[test]
    fn each_harm_is_found_and_shrunk_to_its_cause() {
        use Harm::{LostData, NoRecovery, NotRunning, RefusalChangedState, RunsTwice};
        let effort = Effort { sequences: 200, steps: 15, shrink_runs: 100 };
        explore(&mut Toy::default(), &[], &mut Random::seeded(1), effort);
        for harm in [LostData, RunsTwice, NotRunning, NoRecovery, RefusalChangedState] {
            let mut toy = Toy { bug: Some(harm), ..Toy::default() };
            let mut random = Random::seeded(1);
            let mut sequences =
                (0..effort.sequences).map(|_| step::generate(&mut random, effort.steps, |_| true));
            let (steps, first) = sequences
                .find_map(|steps| Some((steps.clone(), rules::check(&mut toy, &steps).err()?)))
                .unwrap();
            let (steps, last) = shrink(steps, first, 100, |steps| rules::check(&mut toy, steps).err());
            assert_eq!(last.harm, harm);
            let is_cause =
                matches!(steps[..], [Step::Run(Command::Stop(_), None), Step::Run(Command::Scale(_), None)]);
            assert!(is_cause, "{harm:?}: {steps:?}");
        }
    }
}
