//! Evacuates a member and restores it afterwards.
//!
//! Instances are moved by an ordinary rebalance, so placement rules, preflight checks and the journal all apply. The
//! engine then marks the member as evacuated, which keeps its scheduler from using it. The instances to bring back are
//! stored in the cluster ([`record`]). Every step is idempotent, so an interrupted command resumes when it is run
//! again.

mod failback;
pub mod failover;
mod online;
mod planning;
mod promotions;
mod remaining;
mod restoration;
mod stuck;
pub(super) mod successor;

pub use planning::plan_evacuation;
pub(crate) use planning::{plan_each, plan_unless_offline};
pub use restoration::restore;

use crate::{
    hold,
    instance::{operations::is_busy, own},
    maintenance::{record, record::EvacuationRecord},
    plan::{ClusterPlan, PlanError, goal::Goal},
    rebalance,
    rebalance::{
        Clock, Event, Outcome, RebalanceError, Request, Summary,
        journal::{Journal, JournalError},
    },
    request::{RequestError, request_failed},
};
use remaining::Shutdown;
use serde::Serialize;
use std::{collections::BTreeSet, fmt};
use stead_core::{Failure, FailureKind, format::FormatError};
use stead_incus::{
    Client, Error,
    mobility::MoveBlocker,
    requests::cluster::MemberAction,
    types::{Member, MemberPut},
};
use stead_instance::{service::Serving, unit::UnitError};
use stead_placement::{
    plan::{Move, Violation},
    snapshot::{Evacuation as Wish, Instance, InstanceId, MemberName},
};
use tokio::sync::watch;

/// Maximum number of rounds of moves. Another round is needed if instances are created on the member during a drain, or
/// if the member goes offline during a restore.
const MAX_ROUNDS: usize = 3;

/// What happens to an instance that remains on an evacuated member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Disposition {
    /// The instance is already stopped.
    Idle,
    /// The instance's `cluster.evacuate` setting requests a stop until the member is restored.
    #[serde(rename = "stops-as-asked")]
    StopsByPolicy,
    /// The instance is running and cannot be moved.
    #[serde(rename = "stuck")]
    Unmovable,
    /// The instance is running and cannot be moved, and stopping it would delete it.
    #[serde(rename = "lost")]
    Ephemeral,
    /// The instance is running, and stopping it would kill this process.
    Own,
    /// The instance is a running OpenNebula VM. After a stop, only OpenNebula could mount its disks and start it again.
    #[serde(rename = "opennebula")]
    OpenNebula,
}

/// An instance that remains on an evacuated member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RemainingInstance {
    pub instance: InstanceId,
    #[serde(rename = "fate")]
    pub disposition: Disposition,
    /// The reason why the instance is not moved.
    #[serde(rename = "why")]
    pub reason: String,
}

impl fmt::Display for RemainingInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { instance, reason, .. } = self;
        match self.disposition {
            Disposition::Idle => write!(f, "{instance} is already stopped and will not be moved: {reason}"),
            Disposition::StopsByPolicy => {
                write!(
                    f,
                    "{instance} is stopped until the member is restored, as set by its cluster.evacuate"
                )
            }
            Disposition::Own => {
                write!(f, "{instance} cannot be stopped: {}; run the command from another host", own::REASON)
            }
            Disposition::OpenNebula => write!(f, "{instance} is running: {}", MoveBlocker::OpenNebula),
            Disposition::Ephemeral if !reason.contains("ephemeral") => {
                write!(
                    f,
                    "{instance} is running and cannot be moved: {reason}; it is ephemeral, so stopping it would delete it"
                )
            }
            Disposition::Unmovable | Disposition::Ephemeral => {
                write!(f, "{instance} is running and cannot be moved: {reason}")
            }
        }
    }
}

/// The plan for evacuating a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Evacuation {
    pub member: MemberName,
    pub moves: Vec<Move>,
    #[serde(rename = "staying")]
    pub remaining: Vec<RemainingInstance>,
    /// The spread groups that have an instance on the member.
    #[serde(skip)]
    pub groups: Vec<Serving>,
}

impl Evacuation {
    /// Derives the evacuation from a plan that drains `member`.
    pub fn from_plan(member: &MemberName, planned: &ClusterPlan) -> Self {
        let plan = &planned.plan;
        let leaves: BTreeSet<&InstanceId> =
            plan.moves.iter().filter(|m| m.from == *member).map(|m| &m.instance).collect();
        let here = planned.snapshot.instances.iter().filter(|i| i.member == *member);
        let mut remaining: Vec<RemainingInstance> = here
            .filter(|i| !leaves.contains(&i.workload.id))
            .map(|i| {
                let about = |v: &Violation| matches!(v, Violation::Misplaced { instance, .. } if *instance == i.workload.id);
                let refusal = plan.report.refusals.iter().find(|r| about(&r.violation));
                let reason = refusal.map_or_else(|| "no member has enough capacity for it".to_owned(), |r| r.why.clone());
                let disposition = disposition_of(i, planned);
                RemainingInstance { instance: i.workload.id.clone(), disposition, reason }
            })
            .collect();
        remaining.sort_by(|a, b| a.instance.cmp(&b.instance));
        Self { member: member.clone(), moves: plan.moves.clone(), remaining, groups: Vec::new() }
    }

    /// Returns an evacuation without moves in which the given instances remain.
    #[cfg(test)]
    pub(crate) fn example(member: &str, remaining: &[(&str, Disposition)]) -> Self {
        let remaining = remaining.iter().map(|(name, disposition)| RemainingInstance {
            instance: InstanceId { project: "default".into(), name: (*name).into() },
            disposition: *disposition,
            reason: "it is pinned to its member".into(),
        });
        Self { member: member.into(), moves: Vec::new(), remaining: remaining.collect(), groups: Vec::new() }
    }

    /// Returns the running instances that the evacuation stops until the member is restored.
    pub fn stops(&self, stop_unmovable: bool) -> Vec<InstanceId> {
        let is_stopped = |remaining: &&RemainingInstance| match remaining.disposition {
            Disposition::StopsByPolicy => true,
            Disposition::Unmovable => stop_unmovable,
            Disposition::Idle | Disposition::Ephemeral | Disposition::Own | Disposition::OpenNebula => false,
        };
        self.remaining.iter().filter(is_stopped).map(|remaining| remaining.instance.clone()).collect()
    }

    /// Returns the running instances that their moves restart.
    pub fn restarts(&self) -> Vec<InstanceId> {
        self.moves
            .iter()
            .filter(|planned| planned.downtime.interrupts())
            .map(|planned| planned.instance.clone())
            .collect()
    }

    /// Describes each group that the evacuation would leave without a serving instance. Moves restart one instance of a
    /// group at a time, and the stops come afterwards.
    pub fn outages(&self, stop_unmovable: bool) -> Vec<String> {
        let (stops, restarts) = (self.stops(stop_unmovable), self.restarts());
        let is_down = |group: &&Serving| {
            group
                .instances
                .iter()
                .all(|id| stops.contains(id) || group.instances.len() == 1 && restarts.contains(id))
        };
        self.groups.iter().filter(is_down).map(Serving::refusal).collect()
    }

    /// Returns the instances that block the evacuation. If `stop_unmovable` is set, only instances that must not be
    /// stopped block it.
    pub fn blockers(&self, stop_unmovable: bool) -> Vec<&RemainingInstance> {
        self.remaining
            .iter()
            .filter(|s| {
                matches!(s.disposition, Disposition::Ephemeral | Disposition::Own | Disposition::OpenNebula)
                    || s.disposition == Disposition::Unmovable && !stop_unmovable
            })
            .collect()
    }
}

fn disposition_of(instance: &Instance, planned: &ClusterPlan) -> Disposition {
    let id = &instance.workload.id;
    match instance.evacuation {
        _ if planned.own.contains(id) => Disposition::Own,
        _ if planned.opennebula.contains(id) => Disposition::OpenNebula,
        _ if !instance.running => Disposition::Idle,
        _ if instance.ephemeral => Disposition::Ephemeral,
        Wish::Stop => Disposition::StopsByPolicy,
        _ => Disposition::Unmovable,
    }
}

#[derive(Debug, thiserror::Error)]
pub enum EvacuationError {
    #[error("member {0} not found in the cluster")]
    NoMember(MemberName),
    #[error("member {0} is offline")]
    Offline(MemberName),
    /// Some running instances can be neither moved nor stopped.
    #[error("cannot evacuate {member}: {}", obstacles.join("; "))]
    Blocked {
        member: MemberName,
        /// A description of each blocking instance.
        obstacles: Vec<String>,
        /// Whether `--stop` would unblock the evacuation.
        stop_helps: bool,
    },
    #[error("cannot evacuate {member}: {}", outages.join("; "))]
    Outage { member: MemberName, outages: Vec<String> },
    #[error("cannot {action} {member}: that would stop {instance}, and {}", own::REASON)]
    StopsOwnInstance { action: &'static str, member: MemberName, instance: InstanceId },
    #[error("cannot evacuate {member}: only OpenNebula may move or stop its VMs: {}", instances.join(", "))]
    OpenNebula { member: MemberName, instances: Vec<String> },
    /// The engine's evacuation would move instances that must remain.
    #[error("cannot evacuate {member}: the server does not support evacuation modes and cannot safely leave these \
     instances in place: {}", instances.join(", "))]
    NoEvacuationMode { member: MemberName, instances: Vec<String> },
    /// A member's evacuation record is invalid or was written by a newer release.
    #[error("cannot read {} of {member}", record::KEY)]
    Record {
        member: MemberName,
        #[source]
        source: FormatError,
    },
    #[error("cannot stop {instance} as its cluster.evacuate specifies")]
    Stop {
        member: MemberName,
        instance: InstanceId,
        #[source]
        source: Box<Error>,
    },
    /// The engine's evacuation failed. It may already have stopped some of the remaining instances.
    #[error("the server failed to mark {member} as evacuated")]
    Mark {
        member: MemberName,
        #[source]
        source: Box<Error>,
    },
    #[error("{0} is being restored by another command")]
    BeingRestored(MemberName),
    /// The engine has no request that ends this status. `command` resets it in the database.
    #[error("{member} is stuck in the status Restoring, and resetting that failed")]
    Stuck {
        member: MemberName,
        command: String,
        #[source]
        source: crate::shell::ShellError,
    },
    #[error(transparent)]
    Unit(#[from] UnitError),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Rebalance(#[from] RebalanceError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Failure for EvacuationError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NoMember(_) => FailureKind::BadInput,
            Self::Unit(source) => source.failure_kind(),
            Self::Plan(source) => source.failure_kind(),
            Self::Rebalance(source) => source.failure_kind(),
            Self::Journal(source) => source.failure_kind(),
            Self::Request(e) => e.source.failure_kind(),
            Self::Offline(_)
            | Self::Blocked { .. }
            | Self::Outage { .. }
            | Self::StopsOwnInstance { .. }
            | Self::OpenNebula { .. }
            | Self::NoEvacuationMode { .. }
            | Self::Stop { .. }
            | Self::Record { .. }
            | Self::Mark { .. }
            | Self::BeingRestored(_)
            | Self::Stuck { .. } => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Offline(member) => Some(format!(
                "start or repair {member} first; `stead fleet health` shows what is wrong, and `stead fleet \
                     failover {member}` starts its instances from replicas or shared storage"
            )),
            Self::Blocked { stop_helps: true, .. } => Some(
                "fix the causes above, or pass --stop to stop these instances until the member is restored"
                    .into(),
            ),
            Self::Blocked { .. } => Some(
                "stopping an ephemeral instance deletes it; wait until it exits, or set `ephemeral: false` \
                 with `incus config edit` or `lxc config edit`"
                    .into(),
            ),
            Self::StopsOwnInstance { instance, .. } => {
                Some(format!("rerun the command on a host, outside {instance}"))
            }
            Self::OpenNebula { .. } => Some(
                "on OpenNebula's frontend, migrate these VMs with `onehost flush HOST` or stop them with `onevm \
                 poweroff ID`, and then rerun the command"
                    .into(),
            ),
            Self::BeingRestored(_) => Some("rerun the command when that has finished".into()),
            Self::Stuck { command, .. } => {
                Some(format!("pass --shell, or run this on a member and then rerun the command: {command}"))
            }
            Self::NoEvacuationMode { .. } => {
                Some("set cluster.evacuate=stop on these instances and rerun the command".into())
            }
            Self::Stop { member, .. } | Self::Mark { member, .. } => Some(format!(
                "fix the cause and rerun the command, or run `stead fleet restore {member}` to start the instances \
                 that were stopped"
            )),
            Self::Unit(source) => source.hint(),
            Self::Plan(source) => source.hint(),
            Self::Rebalance(source) => source.hint(),
            Self::Journal(source) => source.hint(),
            Self::Request(e) => e.source.hint(),
            Self::NoMember(_) | Self::Record { .. } | Self::Outage { .. } => None,
        }
    }
}

/// The result of an evacuation or a restore.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Report {
    pub summary: Summary,
    /// The instances that were not moved, each with an explanation.
    pub remaining: Vec<(InstanceId, String)>,
    /// For an evacuation, whether the member is now evacuated. For a restore, whether the member is restored and has
    /// all its instances back.
    pub is_done: bool,
}

/// Moves all instances off a member and marks it as evacuated. The goal in `request` is ignored.
///
/// With `stop_unmovable`, running instances that cannot be moved are stopped until the member is restored. Blocking
/// instances are detected before anything is stopped. Failed moves are listed in the report and are not errors.
pub async fn evacuate(
    request: Request<'_>,
    member: &MemberName,
    stop_unmovable: bool,
    clock: Clock<'_>,
    stop: watch::Receiver<bool>,
    emit: &dyn Fn(Event),
) -> Result<Report, EvacuationError> {
    let client = request.client;
    let goal = Goal::Drain(member.clone());
    let on_wait = |who| emit(Event::Waiting(who));
    let mut report = Report::default();
    let mut evacuation = Box::pin(plan_evacuation(request, member, clock, &on_wait)).await?;
    for _ in 0..MAX_ROUNDS {
        Box::pin(check_evacuation(client, &evacuation, stop_unmovable)).await?;
        let here: BTreeSet<InstanceId> =
            evacuation.moves.iter().filter(|m| m.from == *member).map(|m| m.instance.clone()).collect();
        let members = client.members().await.map_err(request_failed("list the cluster's members"))?;
        members.iter().try_for_each(check_record)?;
        update_member(client, member, |now| record::begin(now, &here, &members)).await?;
        hold::at("evacuation-recorded").await;
        let moved =
            Box::pin(rebalance::rebalance(Request { goal: &goal, ..request }, clock, stop.clone(), emit))
                .await?;
        hold::at("evacuation-moved").await;
        Box::pin(follow_renames(client, member)).await?;
        let is_moved = |o: &Outcome| matches!(o, Outcome::Moved { .. } | Outcome::AlreadyThere);
        let mut failed = moved.summary.moves.clone();
        failed.retain(|(planned, outcome)| planned.from == *member && !is_moved(outcome));
        report.summary.moves.extend(moved.summary.moves);
        report.summary.pending_restarts = moved.summary.pending_restarts;
        if !failed.is_empty() && !stop_unmovable {
            return Ok(report);
        }
        // Plan again, because instances may have been created on the member with an explicit target.
        evacuation = Box::pin(plan_evacuation(request, member, clock, &on_wait)).await?;
        if !failed.is_empty() {
            Box::pin(keep_failed(request, &mut evacuation, &failed)).await?;
            break;
        }
        if evacuation.moves.is_empty() {
            break;
        }
    }
    if *stop.borrow() || evacuation.moves.iter().any(|m| m.from == *member) {
        return Ok(report);
    }
    if let Some(shutdown) = Box::pin(check_evacuation(client, &evacuation, stop_unmovable)).await? {
        for left in evacuation.remaining.iter().filter(|left| left.disposition != Disposition::Idle) {
            emit(Event::Stopping { instance: left.instance.clone(), reason: left.reason.clone() });
        }
        Box::pin(shutdown.apply(client, member)).await?;
        Box::pin(follow_renames(client, member)).await?;
    }
    let outcome = |s: &RemainingInstance| match s.disposition {
        Disposition::Unmovable => {
            format!("{} is stopped until the member is restored: {}", s.instance, s.reason)
        }
        _ => s.to_string(),
    };
    report.remaining = evacuation.remaining.iter().map(|s| (s.instance.clone(), outcome(s))).collect();
    report.is_done = true;
    Ok(report)
}

/// Reclassifies instances whose moves failed as remaining on the member. Skips an instance if stopping it would
/// interrupt an operation or a slow shutdown that is still in progress.
async fn keep_failed(
    request: Request<'_>,
    evacuation: &mut Evacuation,
    failed: &[(Move, Outcome)],
) -> Result<(), EvacuationError> {
    let client = request.client;
    let server = client.server_info().await.map_err(request_failed("get the server's information"))?;
    let past = Journal::peek(request.journals, &server.environment.certificate_fingerprint)?;
    for (Move { instance, .. }, outcome) in failed {
        let Outcome::Failed(reason) = outcome else { continue };
        let InstanceId { project, name } = instance;
        if !evacuation.moves.iter().any(|m| m.instance == *instance)
            || past.pending_restarts.iter().any(|debt| debt.instance == *instance)
            || is_busy(client, project, name).await.map_err(request_failed("list the running operations"))?
        {
            continue;
        }
        let now = client.instance(project, name).await.map_err(request_failed("get an instance"))?.value;
        let disposition = match (crate::instance::power::may_run(&now), now.ephemeral) {
            (false, _) => Disposition::Idle,
            _ if own::is_own(client, &now).await => Disposition::Own,
            (true, true) => Disposition::Ephemeral,
            (true, false) => Disposition::Unmovable,
        };
        evacuation.moves.retain(|m| m.instance != *instance);
        evacuation.remaining.push(RemainingInstance {
            instance: instance.clone(),
            disposition,
            reason: reason.clone(),
        });
    }
    Ok(())
}

/// Fails if an instance blocks the evacuation. Otherwise returns the final shutdown step, or `None` if the member is
/// already evacuated.
async fn check_evacuation(
    client: &Client,
    evacuation: &Evacuation,
    stop_unmovable: bool,
) -> Result<Option<Shutdown>, EvacuationError> {
    let member = evacuation.member.clone();
    let obstacles = evacuation.blockers(stop_unmovable);
    if let Some(own) = obstacles.iter().find(|s| s.disposition == Disposition::Own) {
        return Err(EvacuationError::StopsOwnInstance {
            action: "evacuate",
            member,
            instance: own.instance.clone(),
        });
    }
    let vms = obstacles.iter().filter(|s| s.disposition == Disposition::OpenNebula);
    let instances: Vec<String> = vms.map(|s| s.instance.to_string()).collect();
    if !instances.is_empty() {
        return Err(EvacuationError::OpenNebula { member, instances });
    }
    if !obstacles.is_empty() {
        return Err(EvacuationError::Blocked {
            member,
            stop_helps: obstacles.iter().all(|s| s.disposition == Disposition::Unmovable),
            obstacles: obstacles.iter().map(ToString::to_string).collect(),
        });
    }
    let outages = evacuation.outages(stop_unmovable);
    if !outages.is_empty() {
        return Err(EvacuationError::Outage { member, outages });
    }
    if get_member(client, &member).await?.status == "Evacuated" {
        return Ok(None);
    }
    Shutdown::plan(client, evacuation).await.map(Some)
}

/// Asks the engine to evacuate or restore a member. A request from an interrupted run may complete before this one, so
/// errors such as "Cluster member is already restored" count as success.
async fn mark(client: &Client, member: &MemberName, action: MemberAction) -> Result<(), Error> {
    match client.set_member_state(&member.0, action).await {
        Err(e) if e.is_already_in_state() => Ok(()),
        marked => marked,
    }
}

pub(super) async fn get_member(client: &Client, member: &MemberName) -> Result<Member, EvacuationError> {
    match client.member(&member.0).await {
        Ok(member) => check_record(&member.value).map(|()| member.value),
        Err(e) if e.is_not_found() => Err(EvacuationError::NoMember(member.clone())),
        Err(e) => Err(request_failed("get the member")(e).into()),
    }
}

fn check_record(member: &Member) -> Result<(), EvacuationError> {
    let unreadable = |source| EvacuationError::Record { member: member.server_name.as_str().into(), source };
    EvacuationRecord::read(member).map(drop).map_err(unreadable)
}

/// Updates the instances' names in the member's record. See [`record::with_current_names`].
async fn follow_renames(client: &Client, member: &MemberName) -> Result<(), EvacuationError> {
    let all = remaining::instances(client).await?;
    update_member(client, member, |now| record::with_current_names(now, &all)).await
}

async fn update_member(
    client: &Client,
    member: &MemberName,
    changed: impl Fn(&Member) -> MemberPut,
) -> Result<(), EvacuationError> {
    let done = client.change_member(&member.0, changed).await;
    Ok(done.map_err(request_failed("save the evacuation record in the member's configuration"))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_placement::{Policy, Snapshot};

    /// Plans the drain of a member that has one instance of each kind, in a cluster whose other member is empty.
    fn planned() -> ClusterPlan {
        let member = |name| {
            serde_json::json!({ "name": name, "architectures": ["x86_64"], "state": "online", "schedulable": "all",
                "memory_mib": 8192, "cpu_milli": 64_000 })
        };
        let instance = |name: &str, more: serde_json::Value| {
            let mut i = serde_json::json!({ "workload": { "id": { "project": "default", "name": name }, "kind": "container",
                "architecture": "x86_64", "limits": { "memory_mib": 512 } },
                "member": "a", "running": true, "migration": "stopped", "size_mib": 100 });
            i.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            i
        };
        let all = serde_json::json!({ "members": [member("a"), member("b")], "instances": [
            instance("free", serde_json::json!({})),
            instance("device", serde_json::json!({ "pinned": true })),
            instance("off", serde_json::json!({ "pinned": true, "running": false })),
            instance("job", serde_json::json!({ "ephemeral": true })),
            instance("cache", serde_json::json!({ "evacuation": "stop" })),
        ]});
        let snapshot = Snapshot::from_json("s.json", &all.to_string()).unwrap();
        let aimed = Goal::Drain("a".into()).plan(&snapshot, &Policy::default()).unwrap();
        ClusterPlan {
            fingerprint: "f00".into(),
            snapshot: aimed.snapshot,
            plan: aimed.plan,
            own: BTreeSet::new(),
            opennebula: BTreeSet::new(),
        }
    }

    #[test]
    fn opennebula_vm_blocks_even_if_it_asks_to_be_stopped() {
        let cache = InstanceId { project: "default".into(), name: "cache".into() };
        let planned = ClusterPlan { opennebula: [cache].into(), ..planned() };
        assert_eq!(
            Evacuation::from_plan(&"a".into(), &planned).blockers(true)[0].to_string(),
            "cache is running: it is an OpenNebula VM, which only OpenNebula may move or stop"
        );
    }

    #[test]
    fn own_instance_blocks_even_if_it_asks_to_be_stopped() {
        let cache = InstanceId { project: "default".into(), name: "cache".into() };
        let evacuation =
            Evacuation::from_plan(&"a".into(), &ClusterPlan { own: [cache].into(), ..planned() });
        assert_eq!(
            evacuation.blockers(true)[0].to_string(),
            "cache cannot be stopped: this command is running inside it; run the command from another host"
        );
    }

    #[test]
    fn remaining_instances_are_classified() {
        let evacuation = Evacuation::from_plan(&"a".into(), &planned());
        let lines: Vec<String> = evacuation.remaining.iter().map(ToString::to_string).collect();
        insta::assert_snapshot!(lines.join("\n"), @r"
            cache is stopped until the member is restored, as set by its cluster.evacuate
            device is running and cannot be moved: the instance is tied to its member
            job is running and cannot be moved: the instance is ephemeral, so stopping it for a move would delete it
            off is already stopped and will not be moved: the instance is tied to its member
            ");
        let names =
            |stop| evacuation.blockers(stop).iter().map(|s| s.instance.to_string()).collect::<Vec<_>>();
        assert_eq!(
            (names(false), names(true)),
            (vec!["device".into(), "job".into()], vec!["job".to_owned()])
        );
        assert_eq!(evacuation.moves.len(), 1);
    }
}
