//! Removes a member from its cluster, without dropping data that the user has not named.

use super::evacuation::{EvacuationError, failover::Fenced, get_member, successor};
use crate::{
    deletion::Evidence,
    instance::{id_of, project_of, project_or_default},
    observe::{self, Facts, GatherOptions},
    plan::PlanError,
    request::request_failed,
    volumes::Volumes,
};
use serde::Serialize;
use stead_core::{Failure, FailureKind};
use stead_incus::{Client, types::Instance};
use stead_instance::unit::{
    copies,
    names::{self, Role},
    record::Replica,
};
use stead_placement::snapshot::{InstanceId, MemberName};

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Removal {
    pub member: MemberName,
    /// Whether the member is offline, and is removed by force after fencing.
    pub forced: bool,
    /// The instances and custom volumes whose records the cluster drops. A volume is named `POOL/VOLUME`, after its project
    /// unless that is the default one.
    pub dropped: Vec<String>,
    /// Replicas of instances on other members, and temporary copies.
    pub copies: Vec<InstanceId>,
    pub obstacles: Vec<String>,
    #[serde(skip)]
    deletions: Vec<Instance>,
}

#[derive(Debug, thiserror::Error)]
pub enum RemovalError {
    #[error("cannot remove {0}: {reasons}", reasons = .1.join("; "))]
    Blocked(MemberName, Vec<String>),
    #[error(transparent)]
    Evacuation(#[from] EvacuationError),
}

impl Failure for RemovalError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Blocked(..) => FailureKind::Failed,
            Self::Evacuation(source) => source.failure_kind(),
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Blocked(..) => None,
            Self::Evacuation(source) => source.hint(),
        }
    }
}

impl Removal {
    /// `discarded` names what the user gives up on an offline member.
    pub async fn plan(
        client: &Client,
        member: &MemberName,
        discarded: &[String],
    ) -> Result<Self, EvacuationError> {
        get_member(client, member).await?;
        let facts = Box::pin(observe::gather(client, GatherOptions::QUIET)).await.map_err(PlanError::from)?;
        let mut removal = Self::of(&facts, member);
        let replicas = Replica::list(&facts.instances)?;
        let unnamed = Vec::from_iter(
            removal.dropped.iter().filter(|name| !discarded.contains(name)).map(String::as_str),
        );
        let obstacles = &mut removal.obstacles;
        if !removal.forced && !removal.dropped.is_empty() {
            let names = removal.dropped.join(", ");
            obstacles.push(format!(
                "it still has {names}; run `stead fleet evacuate {member}`, and move or delete what stays"
            ));
        } else if !unnamed.is_empty() {
            obstacles.push(format!(
                "the cluster would drop {}; `stead fleet failover {member}` saves what has a replica or shared storage, \
                 and `--discard {}` gives up the rest",
                unnamed.join(", "),
                unnamed.join(",")
            ));
        }
        let is_unfinished = |replica: &&Replica| replica.record.promotion.is_some();
        obstacles.extend(
            replicas
                .iter()
                .filter(is_unfinished)
                .map(|r| format!("the failover of {} is unfinished", r.of())),
        );
        let unknown = discarded.iter().filter(|name| !removal.dropped.contains(name));
        obstacles.extend(unknown.map(|name| format!("--discard names {name}, which is not on it")));
        if facts.members.len() == 1 {
            obstacles.push("it is the only member".to_owned());
        }
        Ok(removal)
    }

    fn of(facts: &Facts, member: &MemberName) -> Self {
        let is_elsewhere = |copy: &Instance, name: &str| {
            facts
                .instances
                .iter()
                .any(|i| i.name == name && project_of(i) == project_of(copy) && i.location != member.0)
        };
        let is_spare = |i: &&Instance| match names::parse(&i.name) {
            Some((Role::Replica, name)) => is_elsewhere(i, name),
            Some((role, _)) => role != Role::Diverged,
            None => false,
        };
        let here = facts.instances.iter().filter(|i| i.location == member.0);
        let (spare, kept): (Vec<_>, Vec<_>) = here.partition(is_spare);
        let is_of_copy = |name: &str| {
            names::is_auxiliary(name)
                && spare.iter().chain(&kept).any(|i| name.starts_with(&names::volume_name(&i.name, "")))
        };
        let volumes =
            facts.resources.custom_volumes().filter(|(_, v)| v.location == member.0 && !is_of_copy(&v.name));
        let volumes = volumes.map(|(pool, v)| InstanceId {
            project: project_or_default(&v.project).to_owned(),
            name: format!("{pool}/{}", v.name),
        });
        let mut dropped =
            Vec::from_iter(kept.iter().copied().map(id_of).chain(volumes).map(|id| id.to_string()));
        dropped.sort();
        Self {
            member: member.clone(),
            forced: !facts.responding().contains(&member.0.as_str()),
            dropped,
            copies: spare.iter().copied().map(id_of).collect(),
            obstacles: Vec::new(),
            deletions: spare.into_iter().cloned().collect(),
        }
    }

    pub fn check(&self) -> Result<(), RemovalError> {
        if self.obstacles.is_empty() {
            Ok(())
        } else {
            Err(RemovalError::Blocked(self.member.clone(), self.obstacles.clone()))
        }
    }

    /// Removes the member. With `is_replaced`, a later `restore` gives its settings to a new member of that name.
    pub async fn apply(
        &self,
        volumes: Volumes<'_>,
        fenced: Option<Fenced>,
        is_replaced: bool,
    ) -> Result<(), RemovalError> {
        self.check()?;
        let client = volumes.client;
        if self.forced && fenced.is_none() {
            let reason = "it does not respond, and its instances may still run; pass --fence".to_owned();
            return Err(RemovalError::Blocked(self.member.clone(), vec![reason]));
        }
        if is_replaced {
            successor::save_settings(client, &get_member(client, &self.member).await?).await?;
        }
        for copy in self.deletions.iter().filter(|_| !self.forced) {
            Box::pin(copies::delete(volumes, copy, &Evidence::Unused))
                .await
                .map_err(EvacuationError::Unit)?;
        }
        let removed = client.remove_member(&self.member.0, self.forced).await;
        Ok(removed.map_err(request_failed("remove the member")).map_err(EvacuationError::Request)?)
    }
}
