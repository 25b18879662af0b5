//! Brings the nodes in line with the list of faults. Commands and the network's supervisor take turns at this.

use super::{
    perform::{self, Performed},
    plan::{self, Action, Step},
    store,
};
use crate::{
    ClusterError, Layout,
    error::{FaultProblem, chain},
    state::faults::{Applied, Boot, Entry, FaultList, Seen, Stage, now_us},
};
use futures_util::future::join_all;
use std::{collections::BTreeMap, time::Duration};
use stead_core::NodeName;
use stead_files::Lock;
use stead_os::poll::Poller;
use stead_spec::faults::Fault;

/// How long to wait for another process that is changing faults. Its requests to nodes have shorter timeouts.
const LOCK_TIMEOUT: Duration = Duration::from_secs(90);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An error that leaves the other faults unaffected.
pub struct Failure {
    /// The faults that it concerns. Without any, it may concern all.
    pub ids: Vec<u64>,
    pub error: ClusterError,
}

/// The right to inject and undo the faults of a cluster's nodes.
pub struct Controller {
    pub layout: Layout,
    _lock: Lock,
}

/// What the list must learn about a step.
struct Outcome {
    id: u64,
    action: Action,
    /// The boots that have the target, or the error's text.
    result: Result<BTreeMap<NodeName, Boot>, String>,
}

/// The order of steps that are due together. The agent of a paused node cannot respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    Resume,
    Other,
    Pause,
}

impl Failure {
    pub fn all(failures: Vec<Self>) -> Result<(), ClusterError> {
        ClusterError::all(Self::errors_of(Ok(failures)))
    }

    pub fn errors_of(result: Result<Vec<Self>, ClusterError>) -> Vec<ClusterError> {
        match result {
            Ok(failures) => failures.into_iter().map(|failure| failure.error).collect(),
            Err(error) => vec![error],
        }
    }
}

impl Turn {
    fn of(step: &Step) -> Self {
        match step.entry.fault {
            Fault::Pause { .. } if step.injects() => Self::Pause,
            Fault::Pause { .. } => Self::Resume,
            _ => Self::Other,
        }
    }
}

impl Controller {
    pub async fn open(layout: &Layout) -> Result<Self, ClusterError> {
        let path = layout.faults().with_extension("busy.lock");
        let poller = Poller::new(LOCK_TIMEOUT, LOCK_POLL_INTERVAL);
        loop {
            match Lock::take(&path, Duration::ZERO).map_err(ClusterError::file("lock", &path))? {
                Some(_lock) => return Ok(Self { layout: layout.clone(), _lock }),
                None if poller.wait().await => {}
                None => return Err(FaultProblem::Busy.into()),
            }
        }
    }

    /// Performs the selected steps that are due, except those that change a node's power.
    pub async fn perform_due(
        &self,
        is_selected: impl Fn(&Step) -> bool + Send + 'static,
    ) -> Result<Vec<Failure>, ClusterError> {
        let steps = self.begin(move |step| !step.entry.fault.is_outage() && is_selected(step)).await?;
        let mut failures = Vec::new();
        for turn in [Turn::Resume, Turn::Other, Turn::Pause] {
            let due: Vec<&Step> = steps.iter().filter(|step| Turn::of(step) == turn).collect();
            let results = join_all(due.iter().map(|step| perform::perform(&self.layout, step, None))).await;
            failures.extend(self.record(&due, results).await?);
        }
        Ok(failures)
    }

    /// Returns the selected steps that are due, after recording that they have begun.
    pub async fn begin(
        &self,
        is_selected: impl Fn(&Step) -> bool + Send + 'static,
    ) -> Result<Vec<Step>, ClusterError> {
        self.begin_at(0, is_selected).await
    }

    /// Like [`Self::begin`] for the steps that are due at `time_us`, or now if that has passed.
    pub(crate) async fn begin_at(
        &self,
        time_us: u64,
        is_selected: impl Fn(&Step) -> bool + Send + 'static,
    ) -> Result<Vec<Step>, ClusterError> {
        let layout = self.layout.clone();
        store::update(&self.layout, move |list| {
            let mut steps = plan::plan(list, time_us.max(now_us()), |node| Seen::read(&layout, node));
            steps.retain(is_selected);
            for step in &steps {
                if step.injects() {
                    super::pods::record_recipients(&layout, list, &step.entry.fault);
                }
                if let Some(entry) = list.get_mut(step.entry.id) {
                    record_intent(&layout, entry, step.action);
                }
            }
            steps
        })
        .await
    }

    /// Records the result of each step, and returns the failures.
    pub async fn record(
        &self,
        steps: &[&Step],
        results: Vec<Performed>,
    ) -> Result<Vec<Failure>, ClusterError> {
        let mut outcomes = Vec::new();
        let mut failures = Vec::new();
        for (step, result) in steps.iter().zip(results) {
            outcomes.push(self.outcome(step, result.as_deref()));
            if let Err(error) = result {
                failures.push(Failure { ids: vec![step.entry.id], error });
            }
        }
        self.save(outcomes).await?;
        Ok(failures)
    }

    /// Like [`Self::record`], for steps that were performed in one operation.
    pub async fn record_together(
        &self,
        steps: &[Step],
        result: Result<(), ClusterError>,
    ) -> Result<Vec<Failure>, ClusterError> {
        let no_nodes: &[NodeName] = &[];
        self.save(steps.iter().map(|step| self.outcome(step, result.as_ref().map(|()| no_nodes))).collect())
            .await?;
        let ids = steps.iter().map(|step| step.entry.id).collect();
        Ok(Vec::from_iter(result.err().map(|error| Failure { ids, error })))
    }

    fn outcome(&self, step: &Step, result: Result<&[NodeName], &ClusterError>) -> Outcome {
        let result = match result {
            Ok(nodes) => Ok(boots(&self.layout, nodes)),
            Err(error) => Err(chain(error)),
        };
        Outcome { id: step.entry.id, action: step.action, result }
    }

    async fn save(&self, outcomes: Vec<Outcome>) -> Result<(), ClusterError> {
        if outcomes.is_empty() {
            return Ok(());
        }
        store::update(&self.layout, move |list| {
            let mut ended_pauses = Vec::new();
            for outcome in outcomes {
                let Some(entry) = list.get_mut(outcome.id) else { continue };
                ended_pauses.extend(pause_ended_by(entry, &outcome));
                record_outcome(entry, outcome);
            }
            end_faults(list, &ended_pauses);
        })
        .await
    }
}

fn boots<'a>(layout: &Layout, nodes: impl IntoIterator<Item = &'a NodeName>) -> BTreeMap<NodeName, Boot> {
    nodes.into_iter().filter_map(|node| Some((node.clone(), Seen::read(layout, node)?.boot))).collect()
}

fn record_intent(layout: &Layout, entry: &mut Entry, action: Action) {
    match action {
        Action::Inject { start_us } => {
            // The last error stays visible while the injection is retried.
            let error = entry.applied.take().and_then(|applied| applied.error);
            let boots = boots(layout, entry.fault.node());
            entry.applied = Some(Applied { start_us, boots, stage: Stage::Injecting, error });
        }
        Action::Undo => {
            if let Some(applied) = &mut entry.applied {
                applied.stage = Stage::Undoing;
            }
        }
    }
}

fn record_outcome(entry: &mut Entry, Outcome { action, result, .. }: Outcome) {
    let is_momentary = entry.is_momentary();
    let Some(applied) = &mut entry.applied else { return };
    applied.error = result.as_ref().err().cloned();
    match (action, result) {
        // It is never repeated, because it may have happened in spite of an error.
        (Action::Inject { .. }, _) if is_momentary => applied.stage = Stage::Over,
        (Action::Inject { .. }, Ok(boots)) => {
            applied.stage = Stage::InEffect;
            // The boot that was recorded before the step counts, because the node may have rebooted since.
            if applied.boots.is_empty() {
                applied.boots = boots;
            }
        }
        (Action::Undo, Ok(_)) => entry.applied = None,
        (_, Err(_)) => {}
    }
}

/// A pause ends with its process.
fn pause_ended_by(entry: &Entry, outcome: &Outcome) -> Option<Fault> {
    let Fault::KillProcess { node, process } = entry.fault.clone() else { return None };
    let has_killed = outcome.action != Action::Undo && outcome.result.is_ok();
    has_killed.then_some(Fault::PauseProcess { node, process })
}

fn end_faults(list: &mut FaultList, faults: &[Fault]) {
    let ending = list.entries.iter().filter(|entry| entry.applied.is_some() && faults.contains(&entry.fault));
    let ids: Vec<u64> = ending.map(|entry| entry.id).collect();
    list.end_occurrences(&ids, now_us());
}
