//! Keeps the instances of a spread group from being down at the same time.

use std::collections::{BTreeMap, BTreeSet};
use stead_placement::{
    Policy, Snapshot,
    plan::Move,
    policy::GroupMode,
    settings::{GroupId, InstanceSettings},
    snapshot::InstanceId,
};

/// The spread group of each running instance that has one.
#[derive(Debug, Default)]
pub struct Peers(BTreeMap<InstanceId, GroupId>);

impl Peers {
    pub fn of(snapshot: &Snapshot, policy: &Policy) -> Self {
        let all = Vec::from_iter(snapshot.instances.iter().map(|i| (i, InstanceSettings::of(&i.workload))));
        let setting = |mode| {
            let with_mode = all.iter().filter(|(_, settings)| settings.mode == Some(mode));
            BTreeSet::from_iter(with_mode.filter_map(|(_, settings)| settings.group.as_ref()))
        };
        let [spread, compact] = [GroupMode::Spread, GroupMode::Compact].map(setting);
        let is_spread = |group: &&GroupId| {
            spread.contains(group) || !compact.contains(group) && policy.group.mode == GroupMode::Spread
        };
        let running = all.iter().filter(|(instance, _)| instance.running);
        Self(
            running
                .filter_map(|(i, settings)| {
                    Some((i.workload.id.clone(), settings.group.as_ref().filter(is_spread)?.clone()))
                })
                .collect(),
        )
    }

    /// Returns the group in which a move takes an instance down.
    pub(super) fn interrupted_by(&self, planned: &Move) -> Option<&GroupId> {
        self.0.get(&planned.instance).filter(|_| planned.downtime.interrupts())
    }
}
