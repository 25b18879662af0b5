//! Runs one sequence, tracks which records must exist, and checks the system after each step.

use super::{Command, Disturbance, Outcome, Records, Step, StoreId, System};
use std::{
    collections::BTreeMap,
    fmt,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Harm {
    /// A synced record is missing, although no command was asked to delete it.
    LostData,
    /// A record that is newer than the snapshot exists after a restore.
    NotRestored,
    RunsTwice,
    /// A workload does not run after a recovery. Its store may be lost.
    NotRunning,
    /// Following Stead's advice does not make the cluster ready.
    NoRecovery,
    RefusalChangedState,
    /// An assertion of the system has failed, such as the check for leftovers.
    Panic,
}

#[derive(Debug, Clone)]
pub struct Violation {
    pub harm: Harm,
    pub evidence: String,
    pub steps_run: usize,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} after {} steps: {}", self.harm, self.steps_run, self.evidence)
    }
}

type Stores = BTreeMap<StoreId, Records>;
type Checked = Result<(), (Harm, String)>;

/// The records that must exist.
#[derive(Default)]
struct Expected {
    cluster: Stores,
    snapshot: Option<Stores>,
    /// The number of the current step, and of the record that is written after it.
    step: u64,
    snapshot_step: u64,
    /// The records that the last restore has discarded.
    discarded: Range<u64>,
    /// Whether only refused commands have run since the last recovery. Other commands can have delayed effects.
    is_settled: bool,
}

pub(super) fn check(system: &mut impl System, steps: &[Step]) -> Result<(), Violation> {
    system.clear();
    let mut expected = Expected::default();
    for (at, step) in [&[Step::Recover], steps, &[Step::Recover]].concat().into_iter().enumerate() {
        let record = at as u64;
        expected.step = record;
        let checked = catch_unwind(AssertUnwindSafe(|| match step {
            Step::Run(command, disturbance) => expected.run(system, command, disturbance),
            Step::Recover => expected.recover(system),
        }));
        let checked = checked.unwrap_or_else(|_| Err((Harm::Panic, "see the message above".to_owned())));
        checked.map_err(|(harm, evidence)| Violation { harm, evidence, steps_run: at.min(steps.len()) })?;
        for store in system.write(record) {
            expected.cluster.entry(store).and_modify(|records| _ = records.insert(record));
        }
    }
    Ok(())
}

impl Expected {
    fn run(
        &mut self,
        system: &mut impl System,
        command: Command,
        disturbance: Option<Disturbance>,
    ) -> Checked {
        let before = system.stored_state();
        let outcome = system.run(command, disturbance);
        let is_cut = matches!(disturbance, Some(Disturbance::PowerCut { .. }));
        if outcome != Outcome::Refused {
            self.follow(system, command, outcome);
        } else if !is_cut {
            let after = system.stored_state();
            if let Some(part) = before.keys().chain(after.keys()).find(|p| before.get(*p) != after.get(*p)) {
                let [before, after] =
                    [&before, &after].map(|state| state.get(part).map_or("", String::as_str));
                let evidence = format!("{command:?} changed {part} from\n{before}\ninto\n{after}");
                return Err((Harm::RefusalChangedState, evidence));
            }
        }
        self.is_settled &= outcome == Outcome::Refused && !is_cut;
        let running = system.read(&[]);
        match self.stopped(&running).filter(|_| self.is_settled) {
            Some(store) => Err((Harm::RefusalChangedState, format!("{command:?} stopped store {store}"))),
            None => self.compare(&running),
        }
    }

    /// Returns a store that must exist, and whose workload does not run.
    fn stopped(&self, running: &[(StoreId, Records)]) -> Option<StoreId> {
        self.cluster.keys().copied().find(|store| running.iter().all(|(id, _)| id != store))
    }

    /// Accounts for a command that was not refused.
    fn follow(&mut self, system: &impl System, command: Command, outcome: Outcome) {
        match (command, &self.snapshot) {
            (Command::Down, _) => self.cluster.clear(),
            (Command::Scale(nodes), _) => {
                let deleted = system.deleted_by_scale(nodes);
                self.cluster.retain(|store, _| !deleted.contains(store));
            }
            (Command::CreateSnapshot, None) if system.has_snapshot() => {
                self.snapshot = Some(self.cluster.clone());
                self.snapshot_step = self.step;
            }
            (Command::DeleteSnapshot, _) if !system.has_snapshot() => self.snapshot = None,
            (Command::RestoreSnapshot, Some(saved)) if outcome == Outcome::Done => {
                self.cluster = saved.clone();
                self.discarded = self.snapshot_step..self.step;
            }
            // The cluster has either its old or its restored data.
            (Command::RestoreSnapshot, Some(saved)) => {
                let both =
                    |(store, records): (&StoreId, &Records)| Some((*store, records & saved.get(store)?));
                self.cluster = self.cluster.iter().filter_map(both).collect();
            }
            _ => {}
        }
    }

    fn recover(&mut self, system: &mut impl System) -> Checked {
        system.recover().map_err(|evidence| (Harm::NoRecovery, evidence))?;
        if self.snapshot.is_some() && !system.has_snapshot() {
            return Err((Harm::LostData, "the snapshot is missing".to_owned()));
        }
        let awaited = Vec::from_iter(self.cluster.keys().copied());
        let running = system.read(&awaited);
        self.compare(&running)?;
        if let Some(store) = self.stopped(&running) {
            return Err((Harm::NotRunning, format!("store {store}")));
        }
        // A store may have survived a command that was asked to delete it, and was killed.
        for store in running.into_iter().map(|(store, _)| store).chain(system.populate()) {
            self.cluster.entry(store).or_default();
        }
        self.is_settled = true;
        Ok(())
    }

    fn compare(&self, running: &[(StoreId, Records)]) -> Checked {
        for (at, (store, records)) in running.iter().enumerate() {
            if running[..at].iter().any(|(other, _)| other == store) {
                return Err((Harm::RunsTwice, format!("store {store}")));
            }
            if let Some(record) = records.range(self.discarded.clone()).next() {
                return Err((Harm::NotRestored, format!("store {store} has the record of step {record}")));
            }
            let missing = self.cluster.get(store).map(|expected| expected - records).unwrap_or_default();
            if !missing.is_empty() {
                return Err((
                    Harm::LostData,
                    format!("store {store} lacks the records of steps {missing:?}"),
                ));
            }
        }
        Ok(())
    }
}
