//! A whole rebalance: finish what an earlier run began, then plan and carry out, within windows, until nothing is left.

use super::{Clock, Event, Executor, Limits, Opening, Outcome, Summary, warm::saved_settings};
use crate::{
    aim::Aim,
    facts::Asking,
    journal::{Journal, JournalError},
    plan::{self, PlanError, Planned, Sight},
    shell::Shell,
    snapshot::id_of,
    window::{self, Moment, Window},
};
use jiff::Zoned;
use std::{path::Path, time::Duration};
use stead_incus::{Client, Error, Scope, requests::instances::Detail};
use stead_model::{
    Failure, FailureKind,
    format::{FormatError, NewerFormat},
    instance::IDENTITY,
};
use stead_placement::{Plan, Policy, plan::Move, snapshot::InstanceId};
use tokio::sync::watch;

/// How often the clock is read while a window is waited for: it may be set, or the host may have slept.
const LOOK: Duration = Duration::from_secs(30);

/// How often instances are planned anew because a member would not take them.
const DETOURS: usize = 3;

/// What is done while no window is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outside {
    /// Wait for the next one.
    Wait,
    /// Begin nothing, and end.
    End,
}

/// A rebalance.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The cluster.
    pub client: &'a Client,
    /// What is wanted of placement.
    pub policy: &'a Policy,
    /// What the moves are for.
    pub aim: &'a Aim,
    /// When moves may begin; none: at any time.
    pub windows: &'a [Window],
    /// What is done outside them.
    pub outside: Outside,
    /// How moves are carried out.
    pub limits: &'a Limits,
    /// The directory of journals, and of the memory of members.
    pub journals: &'a Path,
    /// A way to run programs on members.
    pub shell: &'a dyn Shell,
}

impl std::fmt::Debug for Request<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Request")
            .field("limits", self.limits)
            .field("windows", &self.windows)
            .finish_non_exhaustive()
    }
}

/// What a rebalance came to.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// The last plan.
    pub plan: Plan,
    /// Each move and how it ended, resumed ones first.
    pub summary: Summary,
}

/// Why there was no rebalance, or no further one.
#[derive(Debug, thiserror::Error)]
pub enum RebalanceError {
    /// The server cannot be asked which cluster it is of.
    #[error("cannot ask the server for its cluster")]
    Server(#[source] Box<Error>),
    /// There is no plan.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The journal cannot be read or written.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// A newer release began a move that this one cannot finish.
    #[error("cannot read {IDENTITY} of {instance}")]
    Record {
        /// The instance.
        instance: InstanceId,
        /// The version that was found.
        #[source]
        source: NewerFormat,
    },
    /// The rate cannot be kept: nobody knows how much the moves copy.
    #[error(
        "the sizes of {} are unknown, so a rate of {mib_per_s} MiB/s cannot be kept",
        instances.join(", ")
    )]
    UnknownSizes {
        /// Instances that would be moved.
        instances: Vec<String>,
        /// The rate.
        mib_per_s: u64,
    },
    /// No longer returned: an unfinished move is reported in [`Summary::owed`], and other moves continue.
    #[error("moves that an earlier run began cannot be finished yet, so no other is begun: {}", .0.join(", "))]
    Unfinished(Vec<String>),
}

impl Failure for RebalanceError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Server(source) => source.failure_kind(),
            Self::Plan(source) => source.failure_kind(),
            Self::Journal(source) => source.failure_kind(),
            Self::UnknownSizes { .. } => FailureKind::BadInput,
            Self::Unfinished(_) | Self::Record { .. } => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Server(source) => source.hint(),
            Self::Plan(source) => source.hint(),
            Self::Journal(source) => source.hint(),
            Self::UnknownSizes { .. } => Some(
                "give a way to measure them (--cluster, or --shell 'ssh root@{member}'), set the size of their root \
                 disks, or leave --bandwidth out"
                    .into(),
            ),
            Self::Record { .. } => None,
            Self::Unfinished(_) => Some("run the same command again when all members answer".into()),
        }
    }
}

/// Rebalances. `stop`: true when no further move is to begin; moves that run are ended. `tell`: is called with what
/// happens.
///
/// # Errors
/// [`RebalanceError`]. A move that fails is no error: the others go on, and the report says so.
pub async fn rebalance(
    request: Request<'_>,
    clock: Clock<'_>,
    mut stop: watch::Receiver<bool>,
    tell: impl Fn(Event),
) -> Result<Report, RebalanceError> {
    let Request { client, policy, aim, limits, shell, .. } = request;
    let server = client.server_info().await.map_err(|e| RebalanceError::Server(Box::new(e)))?;
    check_records(client).await?;
    let (journal, past) = Journal::open(request.journals, &server.environment.certificate_fingerprint)?;
    let executor =
        Executor::new(client, journal, &past, limits.clone(), clock, stop.clone(), &tell).with_shell(shell);
    let mut summary = Box::pin(executor.resume(past.unfinished)).await?;
    // These are reported as instances to start.
    summary.moves.retain(|(_, outcome)| !matches!(outcome, Outcome::Unfinished(_)));
    // The first plan knows the members that refused an instance just now.
    executor.obstructed();
    Box::pin(executor.pay()).await?;
    Box::pin(executor.tidy()).await?;
    let waits = |who| tell(Event::Waits(who));
    let mut detours = 0;
    loop {
        let opening = opening(&request, clock, &mut stop, &tell).await;
        // Time has passed, and what an earlier run left on its way has changed the cluster: the plan is made now.
        let learned = executor.learned();
        let asking = Asking { memory: Some(request.journals), tell: &waits };
        let sight = Sight { asking, shell, learned: &learned };
        let Planned { fingerprint, plan, .. } =
            Box::pin(plan::of_cluster(client, policy, aim, sight)).await?;
        is_measured(&plan, limits)?;
        let Summary { mut moves, .. } = executor.run(&fingerprint, &plan, opening).await?;
        let closed = executor.is_closed(opening);
        let stopped = *stop.borrow();
        let left = moves.iter().any(|(_, o)| *o == Outcome::Left);
        let unfinished = moves.iter().any(|(_, o)| matches!(o, Outcome::Unfinished(_)));
        let waits = request.outside == Outside::Wait;
        // What is planned again has no outcome yet.
        let obstructed = executor.obstructed();
        let has_ended = |(m, o): &(Move, Outcome)| *o != Outcome::Left && !obstructed.contains(&m.instance);
        if closed && left && waits && !stopped && !unfinished {
            moves.retain(has_ended);
            summary.moves.extend(moves);
            continue;
        }
        if !obstructed.is_empty() && detours < DETOURS && !closed && !stopped && !unfinished {
            // Another member may take what this one would not.
            detours += 1;
            tell(Event::GoesRound);
            moves.retain(has_ended);
            summary.moves.extend(moves);
            continue;
        }
        if closed && left && !waits && !stopped && opening != Opening::NotNow {
            tell(Event::WindowClosed);
        }
        executor.catch_late_stops().await?;
        summary.moves.extend(moves);
        summary.forget_retried();
        summary.owed = executor.owed();
        return Ok(Report { plan, summary });
    }
}

/// Fails if an instance carries the record of a move that a newer release began.
pub(crate) async fn check_records(client: &Client) -> Result<(), RebalanceError> {
    // Planning explains why a cluster does not answer, and each move reads its own record again.
    let all = client.list_instances(Scope::AllProjects, Detail::Settings, None).await.unwrap_or_default();
    all.iter().try_for_each(|instance| match saved_settings(&instance.config) {
        Err(FormatError::Newer(source)) => Err(RebalanceError::Record { instance: id_of(instance), source }),
        _ => Ok(()),
    })
}

/// A limit on the rate needs the sizes of all that is moved.
fn is_measured(plan: &Plan, limits: &Limits) -> Result<(), RebalanceError> {
    let Some(rate) = limits.mib_per_s else { return Ok(()) };
    let unknown = plan.moves.iter().filter(|m| m.size_mib.is_none());
    let instances: Vec<String> = unknown.map(|m| m.instance.to_string()).collect();
    match instances.is_empty() {
        true => Ok(()),
        false => Err(RebalanceError::UnknownSizes { instances, mib_per_s: rate.get() }),
    }
}

/// Waits for a window if that was asked for.
pub(crate) async fn opening(
    request: &Request<'_>,
    clock: Clock<'_>,
    stop: &mut watch::Receiver<bool>,
    tell: &impl Fn(Event),
) -> Opening {
    let mut told: Option<Zoned> = None;
    loop {
        let now = clock();
        let opens = match window::at(request.windows, &now) {
            None => return Opening::Always,
            Some(Moment::Open { until }) => return Opening::Until(until.timestamp()),
            Some(Moment::Shut { until }) => until,
        };
        let waits = request.outside == Outside::Wait;
        if told.as_ref() != Some(&opens) {
            tell(Event::OutsideWindows { opens: opens.clone(), waits });
            told = Some(opens.clone());
        }
        if !waits {
            return Opening::NotNow;
        }
        let left = Duration::try_from(now.duration_until(&opens)).unwrap_or_default();
        tokio::select! {
            () = tokio::time::sleep(left.min(LOOK)) => {}
            stopped = stop.wait_for(|stop| *stop) => {
                if stopped.is_ok() {
                    return Opening::NotNow;
                }
            }
        }
    }
}
