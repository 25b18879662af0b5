//! Runs a complete rebalance: finishes interrupted moves, then plans and executes moves within the maintenance windows
//! until none are left.

use super::{Clock, Event, Executor, Limits, Outcome, StartWindow, Summary, peers::Peers};
use crate::{
    instance::id_of,
    observe::GatherOptions,
    plan,
    plan::{ClusterPlan, ObserveOptions, PlanError, goal::Goal},
    rebalance::{
        journal::{Journal, JournalError},
        window,
        window::{Window, WindowState},
    },
    scriptlet::installed::Installed,
    shell::Shell,
};
use jiff::ZonedDateTime;
use std::{path::Path, time::Duration};
use stead_core::{
    Failure, FailureKind,
    format::{FormatError, NewerFormat},
    instance::IDENTITY,
};
use stead_incus::{Client, Error, Scope, requests::instances::Detail};
use stead_instance::{mover::saved_settings, service::Outages};
use stead_placement::{Plan, Policy, plan::Move, policy::GroupMode, snapshot::InstanceId};
use tokio::sync::watch;

/// Interval for rereading the clock while waiting for a window. A single long sleep would be wrong if the clock were
/// adjusted or the host were suspended.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of times to replan because a target rejected an instance.
const MAX_REPLANS: usize = 3;

/// What to do when no maintenance window is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutsideWindow {
    /// Wait for the next window.
    Wait,
    /// Return without starting any move.
    Exit,
}

/// The parameters of a rebalance.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub client: &'a Client,
    pub policy: &'a Policy,
    pub goal: &'a Goal,
    /// The windows in which moves may start. If empty, moves may start at any time.
    pub windows: &'a [Window],
    pub outside_window: OutsideWindow,
    pub limits: &'a Limits,
    /// The directory that holds journals and cached member lists.
    pub journals: &'a Path,
    pub shell: &'a dyn Shell,
}

impl Request<'_> {
    pub(crate) fn outages(&self) -> Outages {
        let is_compact_by_default = self.policy.group.mode == GroupMode::Compact;
        Outages { allowed: self.limits.allowed_outages.clone(), is_compact_by_default }
    }
}

impl std::fmt::Debug for Request<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Request")
            .field("limits", self.limits)
            .field("windows", &self.windows)
            .finish_non_exhaustive()
    }
}

/// The result of a rebalance.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// The last plan that was computed.
    pub plan: Plan,
    /// The outcome of each move, starting with resumed moves.
    pub summary: Summary,
}

#[derive(Debug, thiserror::Error)]
pub enum RebalanceError {
    #[error("cannot get the server's information")]
    Server(#[source] Box<Error>),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// A newer release started a move that this release cannot finish.
    #[error("cannot read {IDENTITY} of {instance}")]
    Record {
        instance: InstanceId,
        #[source]
        source: NewerFormat,
    },
    /// The bandwidth limit cannot be enforced because some instances' sizes are unknown.
    #[error(
        "cannot enforce a limit of {mib_per_s} MiB/s: no size is known for {}",
        instances.join(", ")
    )]
    UnknownSizes { instances: Vec<String>, mib_per_s: u64 },
}

impl Failure for RebalanceError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Server(source) => source.failure_kind(),
            Self::Plan(source) => source.failure_kind(),
            Self::Journal(source) => source.failure_kind(),
            Self::UnknownSizes { .. } => FailureKind::BadInput,
            Self::Record { .. } => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Server(source) => source.hint(),
            Self::Plan(source) => source.hint(),
            Self::Journal(source) => source.hint(),
            Self::UnknownSizes { .. } => Some(
                "allow measuring them with --cluster or --shell 'ssh root@{member}', set a size on their \
                 root disks, or omit --bandwidth"
                    .into(),
            ),
            Self::Record { .. } => None,
        }
    }
}

/// Rebalances a cluster and reports progress to `emit`. Once `stop` is true, the moves in progress finish and no new
/// moves start.
///
/// A failed move is listed in the report and is not an error; the other moves continue.
pub async fn rebalance(
    request: Request<'_>,
    clock: Clock<'_>,
    mut stop: watch::Receiver<bool>,
    emit: impl Fn(Event),
) -> Result<Report, RebalanceError> {
    let Request { client, policy, goal: aim, limits, shell, .. } = request;
    let server = client.server_info().await.map_err(|e| RebalanceError::Server(Box::new(e)))?;
    check_records(client).await?;
    let (journal, state) = Journal::open(request.journals, &server.environment.certificate_fingerprint)?;
    let executor = Executor::new(client, journal, &state, limits.clone(), clock, stop.clone(), &emit)
        .with_shell(shell)
        .with_outages(request.outages());
    let mut summary = Box::pin(executor.resume(state.unfinished)).await?;
    // Unfinished moves are reported as pending restarts instead.
    summary.moves.retain(|(_, outcome)| !matches!(outcome, Outcome::Unfinished(_)));
    // Clear the flag that triggers replanning. The first plan already accounts for any instance that a target has
    // rejected so far.
    executor.take_rejected();
    Box::pin(executor.restart_pending()).await?;
    Box::pin(executor.clean_up()).await?;
    let waits = |message| emit(Event::Waiting(message));
    let checked_plan = async || {
        let rejections = executor.rejections();
        let gather = GatherOptions { cache_dir: Some(request.journals), on_wait: &waits };
        let options = ObserveOptions { gather, shell, rejections: &rejections };
        let planned = Box::pin(plan::for_cluster(client, policy, aim, options)).await?;
        check_sizes_known(&planned.plan, limits).map(|()| planned)
    };
    if limits.mib_per_s.is_some()
        && matches!(window::state_at(request.windows, &clock()), Some(WindowState::Closed { .. }))
    {
        // Report an unenforceable limit now, not hours later when the window opens.
        checked_plan().await?;
    }
    if Installed::fetch(client).await.is_ok_and(|found| found.is_some_and(|s| s.is_bypassed())) {
        emit(Event::ScriptletBypassed);
    }
    let mut replans = 0;
    loop {
        let opening = wait_for_window(&request, clock, &mut stop, &emit).await;
        // Plan only now, because the wait and the resumed moves may have changed the cluster.
        let ClusterPlan { fingerprint, plan, snapshot, .. } = checked_plan().await?;
        let peers = Peers::of(&snapshot, policy);
        let Summary { mut moves, .. } = Box::pin(executor.run(&fingerprint, &plan, &peers, opening)).await?;
        let closed = executor.is_closed(opening);
        let stopped = *stop.borrow();
        let left = moves.iter().any(|(_, o)| *o == Outcome::Skipped);
        let unfinished = moves.iter().any(|(_, o)| matches!(o, Outcome::Unfinished(_)));
        let waits = request.outside_window == OutsideWindow::Wait;
        // Moves that will be replanned have no final outcome yet.
        let obstructed = executor.take_rejected();
        // A refused move is reported as failed unless a later one succeeds.
        let is_replanned = |m: &Move| obstructed.contains(&m.instance) && !executor.has_refused(&m.to);
        let has_ended = |(m, o): &(Move, Outcome)| *o != Outcome::Skipped && !is_replanned(m);
        if closed && left && waits && !stopped && !unfinished {
            moves.retain(has_ended);
            summary.moves.extend(moves);
            continue;
        }
        if !obstructed.is_empty() && replans < MAX_REPLANS && !closed && !stopped && !unfinished {
            // Another member may accept the instance that this target rejected.
            replans += 1;
            emit(Event::Replanning);
            moves.retain(has_ended);
            summary.moves.extend(moves);
            continue;
        }
        if closed && left && !waits && !stopped && opening != StartWindow::Closed {
            emit(Event::WindowClosed);
        }
        Box::pin(executor.restart_late_stops()).await?;
        summary.moves.extend(moves);
        summary.forget_retried();
        summary.pending_restarts = executor.pending_restarts();
        return Ok(Report { plan, summary });
    }
}

/// Fails if an instance has a move record that was written by a newer release of Stead.
pub(crate) async fn check_records(client: &Client) -> Result<(), RebalanceError> {
    // Ignore a failure here: planning reports it with more detail, and each move rereads its own record.
    let all = client.list_instances(Scope::AllProjects, Detail::Settings, None).await.unwrap_or_default();
    all.iter().try_for_each(|instance| match saved_settings(&instance.config) {
        Err(FormatError::Newer(source)) => Err(RebalanceError::Record { instance: id_of(instance), source }),
        _ => Ok(()),
    })
}

/// Fails if a bandwidth limit is set and the size of a moved instance is unknown.
fn check_sizes_known(plan: &Plan, limits: &Limits) -> Result<(), RebalanceError> {
    let Some(rate) = limits.mib_per_s else { return Ok(()) };
    let unknown = plan.moves.iter().filter(|m| m.size_mib.is_none());
    let instances: Vec<String> = unknown.map(|m| m.instance.to_string()).collect();
    match instances.is_empty() {
        true => Ok(()),
        false => Err(RebalanceError::UnknownSizes { instances, mib_per_s: rate.get() }),
    }
}

/// Returns the period in which moves may start, waiting for the next window if the request allows it.
pub(crate) async fn wait_for_window(
    request: &Request<'_>,
    clock: Clock<'_>,
    stop: &mut watch::Receiver<bool>,
    emit: &impl Fn(Event),
) -> StartWindow {
    let mut told: Option<ZonedDateTime> = None;
    loop {
        let now = clock();
        let opens = match window::state_at(request.windows, &now) {
            None => return StartWindow::Always,
            Some(WindowState::Open { until }) => return StartWindow::Until(until.timestamp()),
            Some(WindowState::Closed { until }) => until,
        };
        let waits = request.outside_window == OutsideWindow::Wait;
        if told.as_ref() != Some(&opens) {
            emit(Event::OutsideWindows { opens: opens.clone(), waits });
            told = Some(opens.clone());
        }
        if !waits {
            return StartWindow::Closed;
        }
        let left = Duration::try_from(now.duration_until(&opens)).unwrap_or_default();
        tokio::select! {
            () = tokio::time::sleep(left.min(POLL_INTERVAL)) => {}
            stopped = stop.wait_for(|stop| *stop) => {
                if stopped.is_ok() {
                    return StartWindow::Closed;
                }
            }
        }
    }
}
