//! Decides which replicas to create, refresh and delete. Nothing here changes the cluster.

use super::{ReplicationError, Request};
use crate::{
    instance::{id_of, project_of, temporary::is_temporary},
    observe::{self, GatherOptions, snapshot},
    plan::copies::{Places, domain_of},
    request::request_failed,
    volumes::Volumes,
};
use jiff::Timestamp;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::instance::REPLICA;
use stead_incus::{
    Scope,
    requests::instances::Detail,
    types::{Instance, Member},
};
use stead_instance::{
    protection::StorageCache,
    unit::{
        Unit, UnitError,
        names::{Role, is_auxiliary},
        point,
        record::Replica,
        replica,
        schedule::Schedule,
    },
};
use stead_os::chain;
use stead_placement::snapshot::{Constraint, InstanceId, MemberName};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Copy everything to a new replica. The previous one stays until the new one is durable.
    Create,
    /// Send the changes since the last recovery point.
    Refresh,
    /// The instance no longer asks for a replica.
    Delete,
}

/// How long a recovery point pauses the instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Pause {
    None,
    Snapshots,
    FullCopy,
}

impl Pause {
    pub(crate) fn of(unit: &Unit) -> Self {
        match () {
            () if !point::needs_pause(unit) || unit.instance.status == "Stopped" => Self::None,
            () if point::copies_everything(unit) => Self::FullCopy,
            () => Self::Snapshots,
        }
    }
}

#[derive(Debug, Clone, Serialize)]
pub struct Step {
    pub instance: InstanceId,
    pub action: Action,
    pub replica: String,
    /// The replica's member.
    pub member: MemberName,
    pub pause: Pause,
    #[serde(skip)]
    pub(super) unit: Unit,
    /// The replica to refresh.
    #[serde(skip)]
    pub(super) current: Option<Replica>,
    /// The instance's other replicas, which are deleted.
    #[serde(skip)]
    pub(super) obsolete: Vec<Replica>,
}

#[derive(Debug, Clone, Default)]
pub struct Plan {
    pub steps: Vec<Step>,
    /// The instances that get no replica, each with the reason.
    pub refused: Vec<(InstanceId, String)>,
}

async fn list(
    request: Request<'_>,
    names: &[String],
) -> Result<(Vec<Instance>, Vec<Member>), ReplicationError> {
    let client = request.client;
    let listed =
        tokio::try_join!(client.list_instances(Scope::AllProjects, Detail::Settings, None), client.members());
    let (all, members) = listed.map_err(request_failed("list the instances"))?;
    match names.iter().find(|name| !all.iter().any(|i| is_own(i) && id_of(i).is_named(name))) {
        Some(unknown) => Err(ReplicationError::NoInstance(unknown.clone())),
        None => Ok((all, members)),
    }
}

fn is_own(instance: &Instance) -> bool {
    !is_auxiliary(&instance.name) && !is_temporary(instance)
}

/// Returns whether a replication would change anything. A timer then takes the cluster lock only when it must.
pub async fn has_work(request: Request<'_>, names: &[String]) -> Result<bool, ReplicationError> {
    let (all, members) = list(request, names).await?;
    let planner = Planner { request, replicas: Replica::list(&all)?, all: &all, members: &members };
    let is_due =
        |instance: &Instance| point::is_paused(instance) || is_own(instance) && planner.is_due(instance);
    Ok(!names.is_empty() || all.iter().any(is_due))
}

/// Plans the replication of the instances `names`, or of all that are due.
pub async fn plan(request: Request<'_>, names: &[String]) -> Result<Plan, ReplicationError> {
    let (all, members) = list(request, names).await?;
    let planner = Planner { request, replicas: Replica::list(&all)?, all: &all, members: &members };
    let mut plan = Plan::default();
    let mut storages = StorageCache::default();
    for instance in all.iter().filter(|instance| is_own(instance)) {
        let is_named = names.iter().any(|name| id_of(instance).is_named(name));
        if is_named
            || names.is_empty() && (planner.is_due(instance) || Schedule::of_replica(instance).is_err())
        {
            match Box::pin(planner.step(instance, &mut storages)).await {
                Ok(step) => plan.steps.push(step),
                Err(error) => plan.refused.push((id_of(instance), chain(&error))),
            }
        }
    }
    if plan.steps.iter().any(|step| step.action == Action::Create) {
        Box::pin(planner.choose_members(&mut plan)).await?;
    }
    Ok(plan)
}

struct Planner<'a> {
    request: Request<'a>,
    all: &'a [Instance],
    members: &'a [Member],
    replicas: Vec<Replica>,
}

impl Planner<'_> {
    fn is_due(&self, instance: &Instance) -> bool {
        let own = self.replicas.iter().filter(|replica| replica.is_of(instance)).count();
        let usable =
            Replica::newest(&self.replicas, instance).filter(|(replica, _)| self.is_apart(instance, replica));
        match Schedule::of_replica(instance) {
            // An interrupted run can leave a second replica.
            Ok(Some(schedule)) => {
                own > 1 || schedule.is_due(usable.map(|(_, point)| point.taken), Timestamp::now())
            }
            Ok(None) => own > 0,
            Err(_) => false,
        }
    }

    /// A new replica has no member yet.
    async fn step(&self, instance: &Instance, storages: &mut StorageCache) -> Result<Step, UnitError> {
        let Request { client, shell, .. } = self.request;
        let refused = |reason: String| Err(UnitError::Refused(reason));
        let own = Vec::from_iter(self.replicas.iter().filter(|replica| replica.is_of(instance)).cloned());
        let schedule = Schedule::of_replica(instance).map_err(UnitError::Refused)?;
        let usable = Replica::newest(&own, instance).filter(|(replica, _)| self.is_apart(instance, replica));
        if schedule.is_none() && own.is_empty() {
            return refused(match instance.status.as_str() {
                "Error" => format!("its member {} does not respond", instance.location),
                _ => format!("it lacks a setting such as {REPLICA}=5m"),
            });
        }
        if let Some(used) = own.iter().find(|replica| replica::is_in_use(replica)) {
            return refused(format!(
                "its replica {} runs, or its failover is unfinished",
                used.instance.name
            ));
        }
        let project = project_of(instance);
        let storage = storages.get(client, project).await?;
        let unit = Unit::fetch(client, storage, instance).await?;
        let obstacle = replica::obstacle(&unit).or_else(|| storage.restriction(instance));
        if let Some(reason) = obstacle.filter(|_| schedule.is_some()) {
            return refused(reason);
        }
        let (action, current) = match usable {
            _ if schedule.is_none() => (Action::Delete, None),
            Some((replica, _))
                if replica::can_refresh(Volumes { client, shell }, storage, &unit, replica).await? =>
            {
                (Action::Refresh, Some(replica.clone()))
            }
            _ => (Action::Create, None),
        };
        let (replica, member) = match current.as_ref().or(own.first().filter(|_| action == Action::Delete)) {
            Some(Replica { instance, .. }) => (instance.name.clone(), instance.location.as_str().into()),
            None => (Role::Replica.free_name(project, &instance.name, self.all), "".into()),
        };
        let obsolete = own.into_iter().filter(|other| Some(other) != current.as_ref()).collect();
        let pause = if action == Action::Delete { Pause::None } else { Pause::of(&unit) };
        Ok(Step { instance: id_of(instance), action, replica, member, pause, unit, current, obsolete })
    }

    /// Returns whether a replica is on a member in service, and in another failure domain than its instance.
    fn is_apart(&self, instance: &Instance, replica: &Replica) -> bool {
        let there = &replica.instance.location;
        let members = Vec::from_iter(self.members.iter().map(snapshot::listed_member));
        self.members.iter().any(|m| m.server_name == *there && m.status == "Online")
            && domain_of(&members, self.request.policy, &instance.location)
                .iter()
                .all(|member| member.0 != *there)
    }

    async fn choose_members(&self, plan: &mut Plan) -> Result<(), ReplicationError> {
        let Request { client, policy, shell, .. } = self.request;
        let facts = Box::pin(observe::gather(client, GatherOptions::QUIET)).await?;
        let mut places = Places::new(&facts, policy);
        let bridges = |i| BTreeSet::from_iter(facts.resources.rules.local_bridges(i));
        let is_new =
            |i: &Instance| plan.steps.iter().any(|s| s.action == Action::Create && s.instance == id_of(i));
        let kept = |i| Some((i, MemberName::from(&*Replica::newest(&self.replicas, i)?.0.instance.location)));
        let mut placed = Vec::from_iter(self.all.iter().filter(|i| !is_new(i)).filter_map(kept));
        placed.iter().for_each(|(instance, member)| places.reserve(instance, member));
        for step in plan.steps.iter_mut().filter(|step| step.action == Action::Create) {
            let Some(instance) = self.all.iter().find(|i| id_of(i) == step.instance) else { continue };
            let members = &places.snapshot.members;
            let bar =
                |member: &MemberName, reason: &str| (member.clone(), Constraint::Unfit(reason.to_owned()));
            let unreached = members.iter().filter(|m| !shell.reaches(&m.name.0));
            let mut barred = BTreeMap::from_iter(unreached.map(|m| bar(&m.name, "has no shell access")));
            let domain = domain_of(members, policy, &instance.location);
            barred
                .extend(domain.into_iter().map(|member| bar(member, "is in the instance's failure domain")));
            // After a failover, the instances of a member's bridge must still reach each other.
            let is_neighbour = |other| bridges(instance).intersection(&bridges(other)).next().is_some();
            let beside =
                placed.iter().find(|(other, _)| other.location == instance.location && is_neighbour(other));
            match places.choose(instance, barred, beside.map(|(_, member)| member.0.as_str())) {
                Ok(member) => {
                    placed.push((instance, member.clone()));
                    step.member = member;
                }
                Err(reason) => plan.refused.push((step.instance.clone(), reason)),
            }
        }
        plan.steps.retain(|step| !step.member.0.is_empty());
        Ok(())
    }
}
