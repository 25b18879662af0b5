//! Decides which members and failure domains the cluster can lose, and which strict groups are broken.

use super::Inspector;
use crate::{
    health::{Health, Kind, Level, Problem},
    observe::{Facts, GatherOptions, gather},
};
use serde::Serialize;
use stead_os::chain;
use stead_placement::{
    Policy, Resource, Snapshot,
    check::broken_groups,
    loss::{Loss, losses},
    snapshot::{Constraint, InstanceId, MemberName},
};

const WHAT: &str = "full volumes, strict groups and which members can be lost";
/// How many instances a sentence names.
const MAX_NAMED: usize = 3;

/// What the loss of a member or of a failure domain would mean.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberLoss {
    pub can_be_lost: bool,
    pub keeps_quorum: bool,
    #[serde(flatten)]
    pub instances: Loss,
}

impl MemberLoss {
    pub fn new(instances: Loss, health: &Health) -> Self {
        let lost = Vec::from_iter(instances.members.iter().map(|member| member.0.as_str()));
        let keeps_quorum = health.keeps_quorum_without(&lost);
        let can_be_lost = keeps_quorum && instances.without_room.is_empty() && instances.tied.is_empty();
        Self { can_be_lost, keeps_quorum, instances }
    }

    /// Returns the member's name, or `domain NAME`.
    pub fn name(&self) -> String {
        let Loss { domain, members, .. } = &self.instances;
        domain.as_ref().map_or_else(
            || members.iter().map(ToString::to_string).collect(),
            |name| format!("domain {name}"),
        )
    }

    /// Returns why it cannot be lost, or an empty text.
    pub fn reason(&self) -> String {
        let tied = &self.instances.tied;
        let quorum = (!self.keeps_quorum).then(|| "the database would have no quorum".to_owned());
        let tied = (!tied.is_empty()).then(|| format!("no other member may run {}", names(tied)));
        Vec::from_iter([quorum, self.shortage(), tied].into_iter().flatten()).join("; ")
    }

    fn shortage(&self) -> Option<String> {
        let Loss { without_room, missing, .. } = &self.instances;
        let amounts = missing.iter().map(|short| match &short.resource {
            Resource::Cpu => Resource::Cpu.show(short.amount),
            resource => format!("{} of {resource}", resource.show(short.amount)),
        });
        let amounts = Vec::from_iter(amounts).join(" and ");
        (!without_room.is_empty())
            .then(|| format!("the other members lack {amounts} for {}", names(without_room)))
    }

    /// Only a lack of room is a problem. The other reasons follow from the cluster's design.
    fn problem(&self) -> Option<Problem> {
        let text = format!("cannot be lost: {}", self.shortage()?);
        let next = "add a member or lower the instances' limits; if the cluster is overcommitted on purpose, pass its --policy";
        Some(match &self.instances.domain {
            Some(domain) => {
                Problem::new(Level::Warning, Kind::NoRoom, format!("domain {domain} {text}"), next)
                    .about(domain)
            }
            None => Problem::new(Level::Warning, Kind::NoRoom, text, next).on(&self.name()),
        })
    }
}

fn names(instances: &[InstanceId]) -> String {
    let named = Vec::from_iter(instances.iter().take(MAX_NAMED).map(ToString::to_string)).join(", ");
    match instances.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

impl Inspector<'_> {
    /// Observes the members and their instances, for [`add`] and for the check of full volumes.
    pub(super) async fn facts(&self) -> Option<Facts> {
        self.options.policy.filter(|_| self.may_check(WHAT))?;
        // The engine waits for a member until it has marked it as offline.
        let mut absent = self.health.members.iter().filter(|m| !self.ready.contains(&m.name.as_str()));
        if let Some(down) = absent.find(|m| m.state.as_deref() == Some("online")) {
            self.skip(WHAT, &format!("{} is not responding", down.name));
            return None;
        }
        self.attempt(WHAT, gather(self.options.client, GatherOptions::QUIET)).await
    }
}

/// Adds the losses to `health`, which must already have the other problems: a critical member receives no instances.
pub(super) fn add(health: &mut Health, mut snapshot: Snapshot, policy: &Policy) {
    let is_of_instance = |p: &Problem| {
        matches!(
            p.kind,
            Kind::InstanceRunsTwice
                | Kind::InstanceUnmanaged
                | Kind::VolumeMissing
                | Kind::VolumeDamaged
                | Kind::VolumeFull
        )
    };
    for problem in health.problems.iter().filter(|p| p.level == Level::Critical && !is_of_instance(p)) {
        let Some(member) = problem.member.as_deref().map(MemberName::from) else { continue };
        for instance in snapshot.instances.iter_mut().filter(|instance| instance.member != member) {
            instance.workload.barred.insert(member.clone(), Constraint::Unfit(problem.text.clone()));
        }
    }
    match losses(&snapshot, policy) {
        Ok(all) => {
            let all = Vec::from_iter(all.into_iter().map(|loss| MemberLoss::new(loss, health)));
            health.add(all.iter().filter_map(MemberLoss::problem));
            health.inspection.losses = all;
            health.add(broken_groups(&snapshot, policy).into_iter().map(|(group, violation)| {
                let next = "run `stead fleet rebalance`; `stead fleet plan` explains if no member can take an instance";
                Problem::new(Level::Warning, Kind::GroupBroken, violation.to_string(), next).about(&group)
            }));
        }
        Err(error) => health.add_failed_check(None, WHAT, &chain(&error)),
    }
}
