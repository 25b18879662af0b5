//! Starts the instances of a dead member on other members.
//!
//! No data can be copied, so an instance needs shared storage or a replica. Two hosts that write to one disk destroy
//! its filesystem, and the status `Offline` does not prove that a member's instances have stopped. Nothing is therefore
//! changed until the operator's fence command has succeeded and the host shows no sign of life.
//!
//! The instances are listed in the member's evacuation record, so an interrupted failover can be resumed, and `restore`
//! moves them back when the member returns.

pub use super::promotions::Replacement;

use super::{EvacuationError, follow_renames, get_member, promotions::Replicas, update_member};
use crate::{
    hold,
    instance::{id_of, own, power, start_and_observe},
    liveness,
    liveness::{Evidence, HostFacts, Suspect},
    maintenance::{record, record::EvacuationRecord},
    observe,
    observe::{Facts, GatherOptions, offline, snapshot::snapshot},
    plan,
    plan::{
        PlanError,
        bridges::Neighbours,
        unfit::{Examiner, UnfitMembers},
        vetoes::Vetoes,
    },
    query::{Connection, QueryError},
    rebalance::{
        Request,
        journal::{Entry, Journal, JournalError},
        now_s,
    },
    request::request_failed,
    scriptlet::installed::Installed,
    settings::{HEALING, is_enabled},
    shell::{MEMBER, ShellError, WRONG_HOST_HINT, check_substitution, run_user_command_locally},
    volumes::Volumes,
};
use jiff::ZonedDateTime;
use serde::Serialize;
use std::{collections::BTreeSet, time::Duration};
use stead_core::{
    Failure, FailureKind,
    instance::{CLUSTER_GROUP, is_true},
};
use stead_incus::{
    Client, Dialect,
    mobility::{MoveBlocker, is_dependent},
    requests::instances,
    should_run::ShouldRun,
    types::{Config, Devices, Instance},
};
use stead_instance::{
    protection::StorageCache,
    service,
    unit::{UnitError, names::is_auxiliary, promotion, replica::damage},
};
use stead_os::chain;
use stead_placement::{
    Plan,
    plan::Violation,
    snapshot::{InstanceId, MemberName},
};
use tokio::sync::watch;

/// A move copies no data, but may mount the disk and replay its journal.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);

/// An instance that moves to another member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Relocation {
    pub instance: InstanceId,
    pub to: MemberName,
    /// Whether the instance was running, and is started on its new member.
    pub start: bool,
    /// False if an interrupted failover has already moved the instance.
    #[serde(skip)]
    needs_move: bool,
    /// LXD forgets an instance's cluster group in a move to a named member, so it is set again afterwards.
    #[serde(skip)]
    cluster_group: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Failover {
    pub member: MemberName,
    /// Includes the instances that an interrupted failover moved but did not start.
    pub relocations: Vec<Relocation>,
    /// Includes the promotions that an interrupted failover has begun.
    pub replacements: Vec<Replacement>,
    /// The instances that stay on the dead member, each with the reason.
    pub remaining: Vec<(InstanceId, String)>,
}

impl Failover {
    pub fn is_empty(&self) -> bool {
        self.relocations.is_empty() && self.replacements.is_empty()
    }
}

/// Proof that [`power_off`] has succeeded.
#[derive(Debug)]
pub struct Fenced(Evidence);

impl Fenced {
    /// Returns what Stead itself found out about the host after the fence command.
    pub fn evidence(&self) -> &Evidence {
        &self.0
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FailoverError {
    #[error("member {member} is not offline: its status is {status}")]
    NotOffline { member: MemberName, status: String },
    #[error("the fence command for {member} failed, so nothing was changed")]
    Fence {
        member: MemberName,
        #[source]
        source: ShellError,
    },
    #[error("{member} is still up after the fence command, so nothing was changed: {}", signs.join("; "))]
    StillRunning { member: MemberName, signs: Vec<String> },
    #[error(
        "a failover needs shell access to a working member, because the API hides an offline member's instances"
    )]
    NoShell,
    #[error("{HEALING} is set, so the engine would move and start the same instances at the same time")]
    Healing,
    #[error("cannot read the instances' settings from the database on {member}")]
    Query {
        member: String,
        #[source]
        source: QueryError,
    },
    #[error(transparent)]
    Evacuation(#[from] EvacuationError),
}

impl Failure for FailoverError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Evacuation(source) => source.failure_kind(),
            Self::NoShell => FailureKind::BadInput,
            Self::Query { source: QueryError::Shell(error), .. } if error.is_wrong_host() => {
                FailureKind::BadInput
            }
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotOffline { status, .. } if status != "Online" => None,
            Self::NotOffline { .. } => Some(
                "a failed member is marked offline after cluster.offline_threshold, by default 20 s; to empty a \
                 working member, use `stead fleet evacuate`"
                    .into(),
            ),
            Self::Fence { .. } | Self::StillRunning { .. } => {
                Some("the fence command must power the member off, and exit with 0 only when it is off".into())
            }
            Self::NoShell => Some("pass --shell, for example --shell 'ssh root@{member}'".into()),
            Self::Healing => Some(format!("power the member off and let the engine move them, or unset {HEALING}")),
            Self::Query { source: QueryError::Shell(error), .. } if error.is_wrong_host() => Some(WRONG_HOST_HINT.into()),
            Self::Query { .. } => None,
            Self::Evacuation(source) => source.hint(),
        }
    }
}

/// Plans the failover of `member` without changing anything.
pub async fn plan(
    request: Request<'_>,
    member: &MemberName,
    on_wait: &dyn Fn(String),
) -> Result<Failover, FailoverError> {
    check_offline(request.client, member).await?;
    let server = request.client.server().await.map_err(request_failed("read the server's configuration"));
    if is_enabled(&server.map_err(EvacuationError::Request)?.value.config, HEALING) {
        return Err(FailoverError::Healing);
    }
    let options = GatherOptions { cache_dir: Some(request.journals), on_wait };
    let unobserved = |e| EvacuationError::Plan(PlanError::from(e));
    let mut facts = Box::pin(observe::gather(request.client, options)).await.map_err(unobserved)?;
    let via = facts.responding().into_iter().find(|name| request.shell.reaches(name));
    let via = via.ok_or(FailoverError::NoShell)?.to_owned();
    let database = Connection { shell: request.shell, member: &via, dialect: request.client.dialect() };
    let completed = offline::complete(database, &member.0, &mut facts.instances).await;
    completed.map_err(|source| FailoverError::Query { member: via, source })?;
    // Only the member's daemon may be dead, and the fence command would then power off this process.
    let here: Vec<&Instance> = facts.instances.iter().filter(|i| i.location == member.0).collect();
    if let Some(instance) = own::find(request.client, here).await.pop_first() {
        return Err(EvacuationError::StopsOwnInstance {
            action: "fail over",
            member: member.clone(),
            instance,
        }
        .into());
    }
    Box::pin(facts.gather_dependencies(request.client)).await.map_err(unobserved)?;
    plan_with(request, facts, member).await
}

/// Like [`plan`], but a member that is not offline is treated as if it had just died. That plan cannot be applied.
pub async fn preview(
    request: Request<'_>,
    member: &MemberName,
    on_wait: &dyn Fn(String),
) -> Result<Failover, FailoverError> {
    if get_member(request.client, member).await?.status == "Offline" {
        return Box::pin(plan(request, member, on_wait)).await;
    }
    let options = GatherOptions { cache_dir: Some(request.journals), on_wait };
    let facts = Box::pin(observe::gather(request.client, options)).await;
    plan_with(request, facts.map_err(|e| EvacuationError::Plan(e.into()))?, member).await
}

async fn plan_with(
    request: Request<'_>,
    mut facts: Facts,
    member: &MemberName,
) -> Result<Failover, FailoverError> {
    apply_power_records(&mut facts, request.client.dialect());
    present_as_evacuated(&mut facts, member);
    let plan = Box::pin(place(request, &facts, member)).await;
    let mut failover =
        from_plan(&facts, member, &plan.map_err(EvacuationError::Plan)?).map_err(EvacuationError::Unit)?;
    let mut storages = StorageCache::default();
    for replacement in std::mem::take(&mut failover.replacements) {
        let look = async {
            let storage = storages.get(request.client, &replacement.instance.project).await?;
            damage(request.client, storage, &replacement.replica).await
        };
        match look.await.map_err(EvacuationError::Unit)? {
            Some(reason) => failover.remaining.push((replacement.instance, reason)),
            None => failover.replacements.push(replacement),
        }
    }
    Ok(failover)
}

/// Chooses new members for the instances of `member` that can move. No other instance moves.
async fn place(request: Request<'_>, facts: &Facts, member: &MemberName) -> Result<Plan, PlanError> {
    let Request { client, policy, shell, .. } = request;
    let can_move = |i: &&Instance| i.location == member.0 && obstacle(facts, i).is_none();
    let movable: BTreeSet<InstanceId> = facts.instances.iter().filter(can_move).map(id_of).collect();
    let mut policy = policy.clone();
    policy.drain.insert(member.clone());
    let scriptlet = Installed::fetch(client).await.map_err(request_failed("get the placement scriptlet"))?;
    let mut vetoes = Vetoes::new(client, scriptlet.as_ref(), facts);
    let examiner = Examiner::new(client, shell, facts);
    let mut unfit = UnfitMembers::new(&examiner);
    loop {
        let mut snapshot = snapshot(facts);
        for i in &mut snapshot.instances {
            i.pinned |= !movable.contains(&i.workload.id);
            vetoes.apply(&mut i.workload);
            unfit.apply(&mut i.workload, Some(&i.member));
        }
        for (number, set) in Neighbours::find(facts, &snapshot, &policy).iter().enumerate() {
            // An instance that cannot leave the dead member must not hold back the others.
            let instances = set.instances.intersection(&movable).cloned().collect();
            Neighbours { instances, ..set.clone() }.bind(&mut snapshot, number);
        }
        let plan = plan::for_snapshot(&snapshot, &policy, stead_placement::Objective::default())?;
        if !unfit.check_moves(&plan).await && !vetoes.check_moves(facts, &plan).await {
            return Ok(plan);
        }
    }
}

fn from_plan(facts: &Facts, member: &MemberName, plan: &Plan) -> Result<Failover, UnitError> {
    let is_here = |i: &&Instance| i.location == member.0;
    let replicas = Replicas::new(facts, member)?;
    let replacements = replicas.unfinished();
    let mut failover =
        Failover { member: member.clone(), relocations: Vec::new(), replacements, remaining: Vec::new() };
    for i in facts.instances.iter().filter(|i| is_here(i) && !is_auxiliary(&i.name)) {
        let instance = id_of(i);
        if failover.replacements.iter().any(|begun| begun.instance == instance) {
            continue;
        }
        if let Some(replacement) = replicas.replace(i) {
            match replacement {
                Ok(replacement) => failover.replacements.push(replacement),
                Err(reason) => failover.remaining.push((instance, reason)),
            }
            continue;
        }
        if let Some(last) = plan.moves.iter().rfind(|m| m.instance == instance) {
            failover.relocations.push(Relocation {
                instance,
                to: last.to.clone(),
                start: i.was_running(),
                needs_move: true,
                cluster_group: i.config.get(CLUSTER_GROUP).cloned(),
            });
            continue;
        }
        let is_about =
            |v: &Violation| matches!(v, Violation::Misplaced { instance: id, .. } if *id == instance);
        let refusal = plan.report.refusals.iter().find(|r| is_about(&r.violation)).map(|r| r.why.clone());
        let reason = obstacle(facts, i).or(refusal).unwrap_or_else(|| "no member can take it".to_owned());
        failover.remaining.push((instance, reason));
    }
    let unstarted = facts.member(&member.0).and_then(EvacuationRecord::of).unwrap_or_default().stopped;
    for i in facts.instances.iter().filter(|i| !is_here(i) && unstarted.contains(&id_of(i))) {
        failover.relocations.push(Relocation {
            instance: id_of(i),
            to: i.location.as_str().into(),
            start: true,
            needs_move: false,
            cluster_group: None,
        });
    }
    Ok(failover)
}

/// Returns why an instance cannot run on any other member.
fn obstacle(facts: &Facts, instance: &Instance) -> Option<String> {
    let is_local = |pool: &str| !facts.resources.is_shared(pool);
    let Some(root) = instance.root_pool() else { return Some("it has no root disk".to_owned()) };
    // An ordinary move would copy such a volume.
    let mut dependent =
        instance.expanded_devices.values().filter(|d| is_dependent(d)).filter_map(|d| d.get("pool"));
    if instance.is_opennebula_vm() {
        Some(MoveBlocker::OpenNebula.to_string())
    } else if is_local(root) {
        Some(format!("its root disk is in the local pool {root}, and it has no replica"))
    } else if let Some(pool) = dependent.find(|pool| is_local(pool)) {
        Some(format!("it has a dependent volume in the local pool {pool}"))
    } else if instance.was_running() && is_true(instance.setting("security.protection.start")) {
        Some(MoveBlocker::StartProtected.to_string())
    } else {
        facts.resources.rules.blocker(instance).map(|blocker| blocker.to_string())
    }
}

/// Presents the instances that Stead has stopped for a move as previously running.
fn apply_power_records(facts: &mut Facts, dialect: Dialect) {
    let records: Vec<ShouldRun> =
        facts.members.iter().flat_map(|m| ShouldRun::of_member(&m.member)).collect();
    for instance in &mut facts.instances {
        if records.iter().any(|record| record.is_about(instance, dialect)) {
            instance.config.insert(Instance::LAST_POWER.to_owned(), "RUNNING".to_owned());
        }
    }
}

/// The planner ignores an offline member. This presents the member as evacuated instead, with the instances that were
/// running as stopped by the evacuation. If its size is unknown, limits in percent refer to the largest member.
fn present_as_evacuated(facts: &mut Facts, member: &MemberName) {
    let largest = facts.members.iter().filter_map(|m| m.resources.clone()).max_by_key(|r| r.memory.total);
    for dead in facts.members.iter_mut().filter(|m| m.member.server_name == member.0) {
        dead.member.status = "Evacuated".into();
        dead.resources = dead.resources.take().or_else(|| largest.clone());
    }
    for instance in facts.instances.iter_mut().filter(|i| i.location == member.0) {
        instance.status = "Stopped".into();
    }
}

/// Moves and starts the instances of a fenced member.
///
/// Calls `on_result` with each instance and its new member, and with the error if it failed. A failure does not stop the others.
pub async fn apply(
    request: Request<'_>,
    failover: &Failover,
    _fenced: Fenced,
    stop: watch::Receiver<bool>,
    on_result: &mut dyn FnMut(&InstanceId, &MemberName, Option<String>),
) -> Result<(), FailoverError> {
    let (client, member) = (request.client, &failover.member);
    if failover.is_empty() {
        return Ok(());
    }
    check_offline(client, member).await?;
    hold::at("failover-fenced").await;
    let ids = |only_started: bool| -> BTreeSet<InstanceId> {
        failover.relocations.iter().filter(|r| r.start || !only_started).map(|r| r.instance.clone()).collect()
    };
    let members = client.members().await.map_err(request_failed("list the cluster's members"));
    let members = members.map_err(EvacuationError::Request)?;
    update_member(client, member, |now| record::begin(now, &ids(false), &members)).await?;
    update_member(client, member, |now| record::with_stopped(now, |all| all.extend(ids(true)))).await?;
    let server = client.server_info().await.map_err(request_failed("get the server's information"));
    let cluster = &server.map_err(EvacuationError::Request)?.environment.certificate_fingerprint;
    let replaced = failover.replacements.iter().map(|replacement| replacement.instance.clone());
    end_interrupted_moves(request, cluster, &ids(false).into_iter().chain(replaced).collect())
        .map_err(EvacuationError::Journal)?;
    hold::at("failover-recorded").await;
    for relocation in failover.relocations.iter().take_while(|_| !*stop.borrow()) {
        let done = relocate(Volumes { client, shell: request.shell }, relocation).await;
        if done.is_ok() && relocation.start {
            hold::at("failover-started").await;
            // If this fails, the next rebalance finds the instance running and removes the record.
            let _ = client.forget_should_run(&relocation.instance.project, &relocation.instance.name).await;
            let forget = |all: &mut BTreeSet<InstanceId>| all.retain(|id| *id != relocation.instance);
            update_member(client, member, |now| record::with_stopped(now, forget)).await?;
        }
        on_result(&relocation.instance, &relocation.to, done.err().map(|e| chain(&e)));
    }
    for Replacement { instance, to, replica, promotion, .. } in
        failover.replacements.iter().take_while(|_| !*stop.borrow())
    {
        let volumes = Volumes { client, shell: request.shell };
        let done = Box::pin(promotion::promote(volumes, replica.clone(), promotion.clone())).await;
        if done.is_ok() {
            let _ = client.forget_should_run(&instance.project, &instance.name).await;
        }
        on_result(instance, to, done.err().map(|e| chain(&e)));
    }
    Ok(Box::pin(follow_renames(client, member)).await?)
}

/// Waits for the checks of the instances that a failover has started. Returns those that fail, each with the reason.
pub async fn failing_checks(
    client: &Client,
    started: &[InstanceId],
    on_wait: &dyn Fn(String),
) -> Vec<(InstanceId, String)> {
    let check = async |id: &InstanceId| {
        let instance = client.instance(&id.project, &id.name).await.ok()?.value;
        let report = |timeout: Duration| {
            on_wait(format!("waiting up to {} s for the check of {id}", timeout.as_secs()))
        };
        Some((id.clone(), service::wait(client, &instance, report).await.err()?))
    };
    futures_util::future::join_all(started.iter().map(check)).await.into_iter().flatten().collect()
}

/// Marks the interrupted moves of `instances` as failed, so that no later run resumes them. The cluster's records say
/// which of these instances should run.
fn end_interrupted_moves(
    request: Request<'_>,
    cluster: &str,
    instances: &BTreeSet<InstanceId>,
) -> Result<(), JournalError> {
    // A damaged journal must not delay a failover.
    let Ok((mut journal, past)) = Journal::open(request.journals, cluster) else { return Ok(()) };
    for unfinished in past.unfinished.iter().filter(|m| instances.contains(&m.planned.instance)) {
        let reason = "a failover has moved it".to_owned();
        journal.write(&Entry::Failed {
            number: unfinished.number,
            reason,
            at_s: now_s(&ZonedDateTime::now),
        })?;
    }
    Ok(())
}

async fn check_offline(client: &Client, member: &MemberName) -> Result<(), FailoverError> {
    match get_member(client, member).await?.status {
        status if status == "Offline" => Ok(()),
        status => Err(FailoverError::NotOffline { member: member.clone(), status }),
    }
}

/// Runs `fence`, a shell command for this host in which `{member}` stands for the member's name. Then checks that the
/// host no longer answers: a member whose daemon has crashed is offline, but its instances keep running. `facts` is
/// called after the fence command.
///
/// Call this before taking the cluster lock, which cannot be written while the member's daemon hangs.
pub async fn power_off(
    request: Request<'_>,
    member: &MemberName,
    fence: &str,
    facts: impl AsyncFnOnce() -> HostFacts,
) -> Result<Fenced, FailoverError> {
    check_offline(request.client, member).await?;
    Box::pin(fence_host(request, member, fence, facts)).await
}

/// Like [`power_off`], for a member in any state. An evacuated member is never listed as offline.
pub async fn fence_host(
    request: Request<'_>,
    member: &MemberName,
    fence: &str,
    facts: impl AsyncFnOnce() -> HostFacts,
) -> Result<Fenced, FailoverError> {
    let name = member.0.as_str();
    let fenced = async {
        check_substitution(fence, name)?;
        run_user_command_locally(&fence.replace(MEMBER, name)).await
    };
    fenced.await.map_err(|source| FailoverError::Fence { member: member.clone(), source })?;
    let members = request.client.members().await.map_err(request_failed("list the cluster's members"));
    let members = members.map_err(EvacuationError::Request)?;
    let address = members.iter().find(|m| m.server_name == name).map_or("", |m| m.url.as_str());
    let mut witnesses: Vec<_> =
        members.iter().filter(|m| m.server_name != name && m.status != "Offline").collect();
    // An evacuated member may be powered off.
    witnesses.sort_by_key(|m| m.status != "Online");
    let witnesses: Vec<&str> = witnesses.iter().map(|m| m.server_name.as_str()).collect();
    let facts = facts().await;
    let evidence =
        liveness::probe(request.shell, Suspect { member: name, address, facts: &facts }, &witnesses).await;
    match evidence.signs_of_life.is_empty() {
        true => Ok(Fenced(evidence)),
        false => Err(FailoverError::StillRunning { member: member.clone(), signs: evidence.signs_of_life }),
    }
}

async fn relocate(volumes: Volumes<'_>, relocation: &Relocation) -> Result<(), stead_incus::Error> {
    let client = volumes.client;
    let InstanceId { project, name } = &relocation.instance;
    if relocation.needs_move {
        // `Client::move_instance` first fetches the instance, which only its own member can serve.
        let to = instances::Move { target: Some(relocation.to.0.clone()), ..instances::Move::default() };
        client.run(&instances::relocate(project, name, &to), MOVE_TIMEOUT).await?;
    }
    hold::at("failover-relocated").await;
    let moved = client.instance(project, name).await?.value;
    // If the link is missing and this fails, the start reports it.
    let _ = volumes.link_block_volume(&moved).await;
    let is_wanted = relocation.start && !power::is_running(&moved);
    let started = if is_wanted { start_and_observe(client, project, name, false).await } else { Ok(()) };
    if let Some(group) =
        relocation.cluster_group.as_ref().filter(|_| !moved.config.contains_key(CLUSTER_GROUP))
    {
        let config = Config::from([(CLUSTER_GROUP.to_owned(), group.clone())]);
        client.patch_instance(project, name, &config, &Devices::new()).await?;
    }
    started
}
