//! Executes plans without making any choices.
//!
//! A step starts once its dependencies have succeeded, and never if one of them failed. Steps that change the
//! membership run one at a time. If the cluster no longer matches the plan, no further step starts, and [`converge`]
//! observes and replans a bounded number of times. A crash loop on a node that the plan will not restart ends the plan.

use super::verify::verified;
use crate::{
    ClusterError, Events, Plan, plan,
    plan::{Action, Deletion, Step, StepId, desired::Desired, observed::Observed},
};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::{collections::BTreeSet, future::pending};
use stead_core::NodeName;

/// How many times one command may replan. The member that a plan chose for a step rarely fails, so four failed plans in
/// a row suggest a different cause.
const MAX_REPLANS: usize = 3;

/// Why a step did not succeed.
#[derive(Debug)]
pub(crate) enum StepError {
    /// The cluster no longer matches the plan. Contains a description of the difference.
    Stale(String),
    Failed(ClusterError),
}

impl From<ClusterError> for StepError {
    fn from(error: ClusterError) -> Self {
        Self::Failed(error)
    }
}

/// The cluster that plans are applied to: a real one on this host, or a simulated one in tests.
pub(crate) trait Target: Perform {
    /// Observes the current state of the cluster.
    async fn observe(&mut self) -> Result<Observed, ClusterError>;
    /// Records the plan's intent before anything is changed.
    async fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError>;
}

/// Executes the steps of a plan.
pub(crate) trait Perform {
    async fn perform(&self, action: &Action) -> Result<(), StepError>;
    /// Resolves once a component keeps crashing on a node that is not in `except`.
    async fn crash_loop(&self, _except: &BTreeSet<&NodeName>) -> ClusterError {
        pending().await
    }
}

/// Observes, plans and verifies. Changes nothing.
pub(crate) async fn dry_run(target: &mut impl Target, desired: &Desired) -> Result<Plan, ClusterError> {
    let observed = target.observe().await?;
    verified(plan::plan(desired, &observed), desired, &observed).await
}

/// Plans, verifies and executes until the cluster matches the desired state. Returns the first plan and any replans.
///
/// # Errors
/// Returns the errors of all nodes that failed. Returns [`ClusterError::InvalidPlan`] without changing anything if
/// verification fails, and [`ClusterError::Unsettled`] if the cluster keeps changing.
pub(crate) async fn converge(
    target: &mut impl Target,
    desired: &Desired,
    events: &Events,
) -> Result<(Plan, Vec<Plan>), ClusterError> {
    let mut plan = dry_run(target, desired).await?;
    let mut later = Vec::new();
    let first = plan.clone();
    loop {
        target.begin(&plan).await?;
        Deletion::by_node(&plan.deletes).for_each(|line| events.warning(format!("this plan deletes {line}")));
        for w in &plan.warnings {
            events.warning(w);
        }
        let Outcome { failed, stale: moved } = execute(&plan, target).await;
        ClusterError::all(failed)?;
        if moved.is_empty() {
            return Ok((first, later));
        }
        let reason = moved.join("; ");
        if later.len() == MAX_REPLANS {
            let cluster = desired.network.cluster.clone();
            return Err(ClusterError::Unsettled { cluster, plans: later.len() + 1, reason });
        }
        let observed = target.observe().await?;
        plan = plan::plan(desired, &observed);
        if plan.initialisers().any(|node| !first.is_in_new_cluster(node)) {
            let cluster = desired.network.cluster.clone();
            return Err(ClusterError::StateLost { cluster, reason });
        }
        plan = verified(plan, desired, &observed).await?;
        events.warning(format!("replanning: {reason}"));
        later.push(plan.clone());
    }
}

/// The result of executing a plan.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) failed: Vec<ClusterError>,
    /// Differences found between the cluster and the plan.
    pub(crate) stale: Vec<String>,
}

/// Returns whether a step only waits for a node. A node finishes or cleans up its own bootstrap and join.
fn only_waits_for_node(action: &Action) -> bool {
    action.only_waits()
        || matches!(action, Action::Initialise { .. } | Action::Join { .. } | Action::Readmit { .. })
}

/// Executes as many steps of a plan as possible.
pub(crate) async fn execute(plan: &Plan, target: &impl Perform) -> Outcome {
    let mut outcome = Outcome::default();
    let mut done: BTreeSet<StepId> = BTreeSet::new();
    let mut waiting: Vec<&Step> = plan.steps.iter().collect();
    let mut exclusive: Option<StepId> = None;
    let mut running = FuturesUnordered::new();
    // The running steps that must not be abandoned halfway.
    let mut changing: BTreeSet<StepId> = BTreeSet::new();
    loop {
        if outcome.stale.is_empty() {
            waiting.retain(|step| {
                let ready = step.after.iter().all(|s| done.contains(s));
                let may_start = !step.action.is_exclusive() || exclusive.is_none();
                if !(ready && may_start) {
                    return true;
                }
                if step.action.is_exclusive() {
                    exclusive = Some(step.id);
                }
                if !only_waits_for_node(&step.action) {
                    changing.insert(step.id);
                }
                running.push(async { (step.id, target.perform(&step.action).await) });
                false
            });
        }
        // A restart may be the cure for a crash loop, and a node that is being removed does not matter.
        let stops =
            plan.steps.iter().filter(|s| matches!(s.action, Action::Stop { .. }) && !done.contains(&s.id));
        let restarting = stops.filter_map(|step| step.action.node()).collect();
        let next = tokio::select! {
            biased;
            next = running.next() => next,
            error = target.crash_loop(&restarting), if changing.is_empty() => {
                outcome.failed.push(error);
                None
            }
        };
        let Some((id, result)) = next else { return outcome };
        changing.remove(&id);
        if exclusive == Some(id) {
            exclusive = None;
        }
        match result {
            Ok(()) => drop(done.insert(id)),
            Err(StepError::Stale(reason)) => outcome.stale.push(reason),
            Err(StepError::Failed(e)) => outcome.failed.push(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{desired_state, name};
    use std::cell::RefCell;
    use stead_core::EngineKind;

    /// A target that logs when steps begin and end. Each step yields a few times so that others can interleave.
    #[derive(Default)]
    struct Recorder {
        log: RefCell<Vec<String>>,
        in_progress: RefCell<Vec<Action>>,
        fails: Option<Action>,
        goes_stale: Option<Action>,
        crashes: Option<NodeName>,
    }

    impl Target for Recorder {
        async fn observe(&mut self) -> Result<Observed, ClusterError> {
            Ok(Observed::default())
        }
        async fn begin(&mut self, _: &Plan) -> Result<(), ClusterError> {
            Ok(())
        }
    }

    impl Perform for Recorder {
        async fn crash_loop(&self, except: &BTreeSet<&NodeName>) -> ClusterError {
            match self.crashes.clone().filter(|node| !except.contains(node)) {
                Some(node) => ClusterError::Program { node, reason: "keeps crashing".into() },
                None => pending().await,
            }
        }
        async fn perform(&self, action: &Action) -> Result<(), StepError> {
            let text = plan::text(action, EngineKind::Incus);
            self.log.borrow_mut().push(format!("begin {text}"));
            self.in_progress.borrow_mut().push(action.clone());
            let changing = self.in_progress.borrow().iter().filter(|a| a.is_exclusive()).count();
            assert!(changing <= 1, "{:?}", self.in_progress.borrow());
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
            self.in_progress.borrow_mut().retain(|a| a != action);
            self.log.borrow_mut().push(format!("end {text}"));
            match action {
                a if Some(a) == self.fails.as_ref() => {
                    let (node, reason) = (name("node2"), "broken".to_owned());
                    Err(StepError::Failed(ClusterError::Program { node, reason }))
                }
                a if Some(a) == self.goes_stale.as_ref() => Err(StepError::Stale("elsewhere".into())),
                _ => Ok(()),
            }
        }
    }

    /// Executes the first `up` of four nodes.
    fn run_first_up(target: &Recorder) -> (Plan, Outcome, Vec<String>) {
        let plan = plan::plan(&desired_state("nodes: 4", 1, EngineKind::Incus), &Observed::default());
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let outcome = runtime.block_on(execute(&plan, target));
        (plan, outcome, target.log.take())
    }

    fn at(log: &[String], line: &str) -> usize {
        log.iter().position(|l| l == line).unwrap_or_else(|| panic!("{line} is not in {log:#?}"))
    }

    #[test]
    fn steps_wait_only_for_their_dependencies() {
        let (plan, outcome, log) = run_first_up(&Recorder::default());
        assert!(outcome.failed.is_empty() && outcome.stale.is_empty());
        assert_eq!(log.len(), plan.steps.len() * 2);
        let text = |id: &StepId| plan::text(&plan.steps[id.0 as usize - 1].action, plan.engine);
        for step in &plan.steps {
            for on in &step.after {
                let (first, then) = (format!("end {}", text(on)), format!("begin {}", text(&step.id)));
                assert!(at(&log, &first) < at(&log, &then), "{first}, {then}");
            }
        }
        // All machines start before the first one has finished starting.
        assert!(at(&log, "begin node4: start") < at(&log, "end node1: start as the first incus member"));
    }

    #[test]
    fn independent_steps_continue_after_a_failure() {
        let fails = Some(Action::AwaitAgent { node: name("node2") });
        let (_, outcome, log) = run_first_up(&Recorder { fails, ..Recorder::default() });
        assert_eq!(outcome.failed.len(), 1);
        at(&log, "end node3: join incus through node1");
        at(&log, "end node4: join incus through node1");
        assert!(!log.iter().any(|l| l.contains("node2: join") || l.contains("all members")), "{log:#?}");
    }

    #[test]
    fn no_step_starts_once_the_plan_is_stale() {
        let moves = Some(Action::Start { node: name("node4"), initialises: false });
        let (_, outcome, log) = run_first_up(&Recorder { goes_stale: moves, ..Recorder::default() });
        assert_eq!(outcome.stale, ["elsewhere"]);
        let moved = at(&log, "end node4: start");
        assert!(!log[moved..].iter().any(|l| l.starts_with("begin")), "{log:#?}");
        // The executor waits for steps that are already running.
        at(&log, "end node1: start as the first incus member");
    }

    #[test]
    fn a_crash_loop_ends_the_waits_but_not_the_changes() {
        let (_, outcome, log) =
            run_first_up(&Recorder { crashes: Some(name("node1")), ..Recorder::default() });
        assert_eq!(outcome.failed.len(), 1);
        at(&log, "end node4: start");
        assert!(!log.iter().any(|l| l.contains("join")), "{log:#?}");
    }

    #[test]
    fn replanning_is_bounded() {
        let moves = Some(Action::Network { change: plan::NetworkChange::Create, reasons: Vec::new() });
        let mut target = Recorder { goes_stale: moves, ..Recorder::default() };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let desired = desired_state("nodes: 1", 1, EngineKind::Incus);
        let error = runtime.block_on(converge(&mut target, &desired, &Events::none())).unwrap_err();
        assert!(matches!(error, ClusterError::Unsettled { plans: 4, .. }), "{error}");
    }
}
