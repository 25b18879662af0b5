//! Keeps the instances together that reach each other through a bridge of their member.
//!
//! A managed bridge has the same name on every member, but does not connect them. Stead cannot see which of its instances
//! need each other, so it assumes that all do. This module does no I/O.

use crate::{
    evacuation_record::EvacuationRecord,
    instance::{id_of, power},
    observe::Facts,
};
use std::collections::{BTreeMap, BTreeSet};
use stead_placement::{
    Policy, Snapshot,
    plan::Finding,
    policy::GroupMode,
    settings::{GROUP, GROUP_MODE, GROUP_STRENGTH, InstanceSettings},
    snapshot::InstanceId,
};

/// Instances that must be on one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Neighbours {
    /// One of the bridges that connect them.
    pub network: String,
    pub instances: BTreeSet<InstanceId>,
}

impl Neighbours {
    /// Finds the sets of several instances. An instance in a spread group has asked to be apart, and is in none.
    pub fn find(facts: &Facts, snapshot: &Snapshot, policy: &Policy) -> Vec<Self> {
        let is_spread = |settings: InstanceSettings| {
            settings.group.is_some() && settings.mode.unwrap_or(policy.group.mode) == GroupMode::Spread
        };
        let planned = snapshot.instances.iter().filter(|i| !is_spread(InstanceSettings::of(&i.workload)));
        let planned = BTreeSet::from_iter(planned.map(|i| &i.workload.id));
        // An evacuation that has moved some of the instances must send the others after them.
        let records = facts
            .members
            .iter()
            .filter_map(|m| Some((&m.member.server_name, EvacuationRecord::of(&m.member)?)));
        let homes = BTreeMap::from_iter(
            records.flat_map(|(home, r)| r.instances.into_iter().map(move |id| (id, home))),
        );
        let mut bridges = BTreeMap::<_, BTreeSet<_>>::new();
        for instance in facts.instances.iter().filter(|i| power::is_running(i) || i.was_running()) {
            let id = id_of(instance);
            let home = homes.get(&id).copied().unwrap_or(&instance.location);
            for network in facts.resources.rules.local_bridges(instance).filter(|_| planned.contains(&id)) {
                bridges.entry((home, network)).or_default().insert(id.clone());
            }
        }
        Self::merge(
            bridges.into_iter().map(|((_, network), instances)| Self { network: network.into(), instances }),
        )
    }

    /// Joins the sets that have an instance in common, and drops those of one instance.
    fn merge(sets: impl Iterator<Item = Self>) -> Vec<Self> {
        let mut merged = Vec::<Self>::new();
        for mut set in sets.filter(|set| set.instances.len() > 1) {
            let joined =
                Vec::from_iter(merged.extract_if(.., |other| !other.instances.is_disjoint(&set.instances)));
            set.instances.extend(joined.into_iter().flat_map(|other| other.instances));
            merged.push(set);
        }
        merged
    }

    /// Makes the instances a strictly compact group, together with the other instances of their own groups.
    pub fn bind(&self, snapshot: &mut Snapshot, number: usize) {
        let own = snapshot.instances.iter().filter(|i| self.instances.contains(&i.workload.id));
        let groups = BTreeSet::from_iter(own.filter_map(|i| InstanceSettings::of(&i.workload).group));
        let projects = BTreeSet::from_iter(self.instances.iter().map(|id| &id.project));
        let name = format!("{}#{}", self.network, number + 1);
        for i in &mut snapshot.instances {
            let is_in_group =
                || InstanceSettings::of(&i.workload).group.is_some_and(|group| groups.contains(&group));
            if self.instances.contains(&i.workload.id) || is_in_group() {
                // A group cannot span projects.
                i.pinned |= projects.len() > 1;
                let settings = [(GROUP, &*name), (GROUP_MODE, "compact"), (GROUP_STRENGTH, "strict")];
                i.workload.settings.extend(settings.map(|(key, value)| (key.to_owned(), value.to_owned())));
            }
        }
    }

    pub fn finding(&self) -> Finding {
        Finding::LocalNetwork {
            network: self.network.clone(),
            instances: self.instances.iter().cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_on_two_bridges_joins_their_instances() {
        let set = |names: &str| Neighbours {
            network: "br".into(),
            instances: names
                .split(' ')
                .map(|name| InstanceId { project: "p".into(), name: name.into() })
                .collect(),
        };
        let merged = Neighbours::merge(["a b", "c d", "alone", "x y", "b c"].map(set).into_iter());
        assert_eq!(merged, ["x y", "a b c d"].map(set));
    }
}
