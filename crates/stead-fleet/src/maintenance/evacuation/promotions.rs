//! Plans which replicas take the place of a dead member's instances. This module does no I/O.

use crate::{
    instance::{id_of, power, project_of, temporary::name_of_original},
    observe::Facts,
};
use jiff::Timestamp;
use serde::Serialize;
use stead_incus::types::Instance;
use stead_instance::unit::{
    UnitError,
    names::Role,
    record::{Original, Promotion, Replica},
};
use stead_placement::snapshot::{Constraint, InstanceId, MemberName};

/// A replica that replaces its instance.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Replacement {
    pub instance: InstanceId,
    pub to: MemberName,
    /// Whether the instance was running, and is started.
    pub start: bool,
    /// The instance loses what it wrote after this moment.
    pub recovery_point: Timestamp,
    #[serde(skip)]
    pub(super) replica: Replica,
    #[serde(skip)]
    pub(super) promotion: Promotion,
}

impl Replacement {
    fn new(replica: &Replica, promotion: Promotion) -> Option<Self> {
        Some(Self {
            instance: replica.of(),
            to: replica.instance.location.as_str().into(),
            start: promotion.start,
            recovery_point: replica.record.point.as_ref()?.taken,
            replica: replica.clone(),
            promotion,
        })
    }
}

/// The replicas on the members other than the dead one.
pub(super) struct Replicas<'a> {
    facts: &'a Facts,
    member: &'a MemberName,
    all: Vec<Replica>,
}

impl<'a> Replicas<'a> {
    pub fn new(facts: &'a Facts, member: &'a MemberName) -> Result<Self, UnitError> {
        let mut all = Replica::list(&facts.instances)?;
        all.retain(|replica| replica.instance.location != member.0);
        Ok(Self { facts, member, all })
    }

    /// Returns the promotions that an interrupted failover has begun.
    pub fn unfinished(&self) -> Vec<Replacement> {
        let is_own =
            |p: &Promotion| p.original.as_ref().is_some_and(|original| original.member == self.member.0);
        let resume =
            |replica: &Replica| Replacement::new(replica, replica.record.promotion.clone().filter(is_own)?);
        self.all.iter().filter_map(resume).collect()
    }

    /// Returns `None` if the instance has no replica. The error says why its replica cannot replace it.
    pub fn replace(&self, instance: &Instance) -> Option<Result<Replacement, String>> {
        let (replica, _) = Replica::newest(&self.all, instance)?;
        let (name, project, all) = (&replica.instance.name, project_of(instance), &self.facts.instances);
        let source = InstanceId { name: name_of_original(&instance.name), ..id_of(instance) };
        let there = self.facts.member(&replica.instance.location)?;
        let is_clash = |c: &Constraint| matches!(c, Constraint::VolumeTaken { .. } | Constraint::LeftOver(_));
        if power::may_run(&replica.instance) {
            return Some(Err(format!("its replica {name} is not stopped")));
        } else if power::is_evacuated(there) {
            return Some(Err(format!(
                "its replica is on {}, which is evacuated; restore that member",
                there.server_name
            )));
        } else if all.iter().any(|other| id_of(other) == source && other.location != self.member.0) {
            return Some(Err(format!("its move was interrupted, and {source} is newer than its replica")));
        } else if let Some(clash) = self.facts.resources.constraint(instance, there).filter(is_clash) {
            return Some(Err(format!("its replica is on {}, which {clash}", there.server_name)));
        }
        let diverged = Role::Diverged.free_name(project, &instance.name, all);
        let original = Some(Original { member: self.member.0.clone(), diverged });
        let start = instance.was_running();
        Replacement::new(replica, Promotion { original, replica: name.clone(), start, is_rolled_back: false })
            .map(Ok)
    }
}
