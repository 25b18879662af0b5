//! Chooses the member for a replica or a restored backup, and keeps instances away from their replicas. This module does no I/O.

use crate::{
    instance::id_of,
    observe::{Facts, snapshot},
};
use std::collections::{BTreeMap, BTreeSet};
use stead_incus::types::Instance;
use stead_instance::unit::record::Replica;
use stead_placement::{
    Policy, Snapshot,
    settings::GROUP,
    snapshot::{Amounts, Constraint, InstanceId, Member, MemberName, Workload},
};

/// Returns the members that may fail together with `member`, including itself. A domain that has all members says nothing.
pub(crate) fn domain_of<'a>(
    members: &'a [Member],
    policy: &Policy,
    member: &str,
) -> BTreeSet<&'a MemberName> {
    let domain = members.iter().find(|m| m.name.0 == member).and_then(|m| policy.domain_of(m));
    let domain = domain.filter(|_| members.iter().any(|m| policy.domain_of(m) != domain));
    let is_inside = |m: &&Member| m.name.0 == member || domain.is_some() && policy.domain_of(m) == domain;
    members.iter().filter(is_inside).map(|m| &m.name).collect()
}

/// Bars each instance from the failure domain of its replica. Returns whether any has one.
pub(super) fn keep_from_replicas(facts: &Facts, snapshot: &mut Snapshot, policy: &Policy) -> bool {
    let replicas = Replica::list(&facts.instances).unwrap_or_default();
    let place = |i| Some((id_of(i), &Replica::newest(&replicas, i)?.0.instance.location));
    let places = BTreeMap::from_iter(facts.instances.iter().filter_map(place));
    for i in &mut snapshot.instances {
        let Some(place) = places.get(&i.workload.id) else { continue };
        for member in
            domain_of(&snapshot.members, policy, place).into_iter().filter(|member| **member != i.member)
        {
            let reason = Constraint::Unfit("is in the failure domain of the instance's replica".into());
            i.workload.barred.entry(member.clone()).or_insert(reason);
        }
    }
    !places.is_empty()
}

/// Places copies one after the other. Each counts as running, so that there is room to start it.
pub(crate) struct Places<'a> {
    facts: &'a Facts,
    policy: &'a Policy,
    pub snapshot: Snapshot,
}

impl<'a> Places<'a> {
    pub fn new(facts: &'a Facts, policy: &'a Policy) -> Self {
        Self { facts, policy, snapshot: snapshot::snapshot(facts) }
    }

    /// Reserves room for a copy of `instance` on `member`.
    pub fn reserve(&mut self, instance: &Instance, member: &MemberName) {
        let copy = self.copy_of(instance);
        self.snapshot.instances.push(stead_placement::snapshot::Instance {
            member: member.clone(),
            running: true,
            ..copy
        });
    }

    fn copy_of(&self, instance: &Instance) -> stead_placement::snapshot::Instance {
        let largest = self.snapshot.members.iter().map(|m| m.memory_mib).max().unwrap_or(0);
        let mut copy = snapshot::instance(instance, self.facts, largest);
        copy.workload.id =
            InstanceId { name: format!("copy {}", self.snapshot.instances.len()), ..copy.workload.id };
        copy
    }

    /// Chooses and reserves a member that is not `barred`. It tries `preferred` first. A copy that breaks a group's rule, or
    /// whose memory and CPU do not fit, is still better than none.
    pub fn choose(
        &mut self,
        instance: &Instance,
        barred: BTreeMap<MemberName, Constraint>,
        preferred: Option<&str>,
    ) -> Result<MemberName, String> {
        let mut strict = self.copy_of(instance).workload;
        strict.barred.extend(barred);
        let mut alone = strict.clone();
        alone.settings.remove(GROUP);
        let only = |member: &str| {
            let mut only = alone.clone();
            let others = self.snapshot.members.iter().filter(|m| m.name.0 != member);
            only.barred.extend(others.map(|m| (m.name.clone(), Constraint::Unfit(String::new()))));
            only
        };
        let nothing = Amounts { memory_mib: Some(0), cpu_milli: Some(0) };
        let small = Workload { limits: nothing, ..alone.clone() };
        let mut reason = String::new();
        for workload in Vec::from_iter(preferred.map(only).into_iter().chain([strict, alone, small])) {
            let mut placement = stead_placement::place(&self.snapshot, self.policy, &[workload])
                .map_err(|e| e.to_string())?;
            if let Some(placed) = placement.placed.pop() {
                self.reserve(instance, &placed.member);
                return Ok(placed.member);
            }
            reason = placement.refused.pop().map(|refused| refused.why).unwrap_or_default();
        }
        Err(reason)
    }
}
