//! The record of an evacuation, stored in the member's configuration so that any operator can restore the member.
//!
//! The functions here compute the updated member configuration, including the setting that disables the engine's
//! scheduler. They do no I/O.

use crate::instance::{id_of, temporary::is_temporary, uuid_of};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use stead_core::format::{self, Format, FormatError, Stored};
use stead_incus::types::{Instance, Member, MemberPut};
use stead_placement::snapshot::InstanceId;

/// The member configuration key that holds the record.
pub const KEY: &str = "user.stead.evacuation";
/// The key that holds [`EvacuationRecord::uuids`].
pub const UUIDS_KEY: &str = "user.stead.evacuation.uuids";
/// The engine's setting that controls automatic placement on a member.
const SCHEDULER: &str = "scheduler.instance";
/// The value of `scheduler.instance` with which the member accepts only instances that target it explicitly.
const MANUAL: &str = "manual";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EvacuationRecord {
    /// The value of `scheduler.instance` before the evacuation, or empty if it was unset. `None` once that value has
    /// been restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduler: Option<String>,
    /// The instances to move back when the member is restored.
    pub instances: BTreeSet<InstanceId>,
    /// Instances that were stopped on the member. `restore` starts them if the engine does not. After a failover,
    /// these are the instances that have not been started on their new members yet.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped: BTreeSet<InstanceId>,
    /// The name under which each instance is listed above, by its `volatile.uuid`.
    #[serde(default, skip_serializing)]
    pub uuids: BTreeMap<String, InstanceId>,
}

impl Stored for EvacuationRecord {
    const FORMAT: Format = Format::implicit("evacuation record");
}

impl EvacuationRecord {
    /// Reads a member's record, if it has one.
    ///
    /// # Errors
    /// Fails if the record is invalid or was written by a newer release. This module never overwrites such a record.
    pub fn read(member: &Member) -> Result<Option<Self>, FormatError> {
        let Some(mut record) = member.config.get(KEY).map(format::decode::<Self>).transpose()? else {
            return Ok(None);
        };
        if let Some(Ok(uuids)) = member.config.get(UUIDS_KEY).map(|text| serde_json::from_str(text)) {
            record.uuids = uuids;
        }
        Ok(Some(record))
    }

    /// Returns the record of a member that has already passed [`Self::read`].
    pub(crate) fn of(member: &Member) -> Option<Self> {
        Self::read(member).ok().flatten()
    }
}

/// Returns whether an evacuation has disabled automatic placement on a member that is not marked as evacuated. In that
/// state, an evacuation or a restore is still running, has failed or was killed.
pub(crate) fn is_unfinished(member: &Member) -> bool {
    member.status != "Evacuated"
        && EvacuationRecord::of(member).is_some_and(|record| record.scheduler.is_some())
}

/// Disables automatic placement on the member and adds the instances in `here` to its record. Instances that already
/// belong to another evacuated member are not added.
pub fn begin(member: &Member, here: &BTreeSet<InstanceId>, others: &[Member]) -> MemberPut {
    let mut record = EvacuationRecord::of(member).unwrap_or_default();
    let elsewhere: BTreeSet<InstanceId> = others
        .iter()
        .filter(|other| other.server_name != member.server_name)
        .filter_map(EvacuationRecord::of)
        .flat_map(|record| record.instances)
        .collect();
    record.instances.extend(here.difference(&elsewhere).cloned());
    let mut changed = member.writable();
    let before = changed.config.insert(SCHEDULER.to_owned(), MANUAL.to_owned());
    if record.scheduler.is_none() {
        // This is a new evacuation, so forget any instances that an earlier restore failed to start.
        record.stopped.clear();
    }
    record.scheduler.get_or_insert(before.unwrap_or_default());
    with_record(changed, &record)
}

/// Restores the member's original `scheduler.instance` setting.
pub fn restore_scheduler(member: &Member) -> MemberPut {
    let mut changed = member.writable();
    let Some(mut record) = EvacuationRecord::of(member) else { return changed };
    match record.scheduler.take().as_deref() {
        None => {}
        Some("") => drop(changed.config.remove(SCHEDULER)),
        Some(before) => drop(changed.config.insert(SCHEDULER.to_owned(), before.to_owned())),
    }
    with_record(changed, &record)
}

/// Replaces the instances to move back. The record is removed when it becomes empty.
pub fn with_instances(member: &Member, instances: &BTreeSet<InstanceId>) -> MemberPut {
    let record =
        EvacuationRecord { instances: instances.clone(), ..EvacuationRecord::of(member).unwrap_or_default() };
    with_record(member.writable(), &record)
}

/// Applies `change` to [`EvacuationRecord::stopped`].
pub fn with_stopped(member: &Member, change: impl FnOnce(&mut BTreeSet<InstanceId>)) -> MemberPut {
    let before = EvacuationRecord::of(member).unwrap_or_default();
    let mut record = before.clone();
    change(&mut record.stopped);
    if record == before { member.writable() } else { with_record(member.writable(), &record) }
}

/// Lists renamed instances under their new names, and stores every listed instance's UUID, by which the next call
/// recognizes it. Call this after moves too, because LXD gives a moved instance a new UUID.
pub fn with_current_names(member: &Member, all: &[Instance]) -> MemberPut {
    let Some(mut record) = EvacuationRecord::of(member) else { return member.writable() };
    let mut owners: BTreeMap<String, Vec<InstanceId>> = BTreeMap::new();
    for (uuid, instance) in all.iter().filter(|i| !is_temporary(i)).filter_map(|i| Some((uuid_of(i)?, i))) {
        owners.entry(uuid).or_default().push(id_of(instance));
    }
    // An instance that was imported from an export shares the UUID of the original.
    let unique =
        owners.into_iter().filter_map(|(uuid, mut ids)| Some((uuid, ids.pop().filter(|_| ids.is_empty())?)));
    let now = BTreeMap::from_iter(unique);
    let renames =
        BTreeMap::from_iter(record.uuids.iter().filter_map(|(uuid, old)| Some((old, now.get(uuid)?))));
    for list in [&mut record.instances, &mut record.stopped] {
        *list = list.iter().map(|id| renames.get(id).copied().unwrap_or(id).clone()).collect();
    }
    record.uuids = now;
    with_record(member.writable(), &record)
}

fn with_record(mut member: MemberPut, record: &EvacuationRecord) -> MemberPut {
    if member.config.get(KEY).is_some_and(|text| format::decode::<EvacuationRecord>(text).is_err()) {
        return member;
    }
    let mut record = record.clone();
    record.uuids.retain(|_, id| record.instances.contains(id) || record.stopped.contains(id));
    member.config.remove(UUIDS_KEY);
    if !record.uuids.is_empty() {
        member.config.insert(UUIDS_KEY.to_owned(), serde_json::json!(record.uuids).to_string());
    }
    match record == EvacuationRecord::default() {
        true => drop(member.config.remove(KEY)),
        false => {
            let text = format::encode(&record).expect("an evacuation record always serializes").to_string();
            member.config.insert(KEY.to_owned(), text);
        }
    }
    member
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(names: &[&str]) -> BTreeSet<InstanceId> {
        names.iter().map(|n| InstanceId { project: "default".into(), name: (*n).into() }).collect()
    }
    fn with(name: &str, put: MemberPut) -> Member {
        Member { server_name: name.into(), config: put.config, groups: put.groups, ..Member::default() }
    }

    #[test]
    fn restore_returns_the_member_to_its_original_config() {
        for before in [None, Some("group"), Some("manual")] {
            let mut member = Member { server_name: "a".into(), ..Member::default() };
            member.config.extend(before.map(|v| (SCHEDULER.to_owned(), v.to_owned())));
            let began = with("a", begin(&member, &ids(&["x"]), &[]));
            assert_eq!(began.config[SCHEDULER], "manual");
            // Rerun after an interruption: x has left and y is still there.
            let again = with("a", begin(&began, &ids(&["y"]), &[]));
            assert_eq!(EvacuationRecord::of(&again).unwrap().instances, ids(&["x", "y"]));
            let open = with("a", restore_scheduler(&again));
            assert_eq!(open.config.get(SCHEDULER).map(String::as_str), before);
            assert_eq!(with("a", restore_scheduler(&open)), open);
            assert_eq!(with("a", with_instances(&open, &ids(&[]))), member);
        }
    }

    #[test]
    fn instances_are_followed_by_their_uuids() {
        let after = |now: &[(&str, &str)]| {
            let instances = |all: &[(&str, &str)]| {
                Vec::from_iter(all.iter().map(|(name, uuid)| Instance {
                    name: (*name).into(),
                    config: [("volatile.uuid".into(), (*uuid).into())].into(),
                    ..Instance::default()
                }))
            };
            let began = with("a", begin(&Member::default(), &ids(&["x"]), &[]));
            let known = with("a", with_current_names(&began, &instances(&[("x", "1"), ("y", "2")])));
            assert_eq!(known.config[KEY], began.config[KEY], "earlier releases can read the record");
            let followed = with("a", with_current_names(&known, &instances(now)));
            EvacuationRecord::of(&followed).unwrap().instances
        };
        assert_eq!(after(&[("y", "1"), ("x", "2")]), ids(&["y"]), "the names were swapped");
        assert_eq!(after(&[("x", "3")]), ids(&["x"]), "a move changed the UUID");
        assert_eq!(after(&[("x", "1"), ("imported", "1")]), ids(&["x"]));
        assert_eq!(after(&[("lxd-move-of-1", "1")]), ids(&["x"]));
    }

    #[test]
    fn instance_returns_only_to_its_original_member() {
        let a = with("a", begin(&Member { server_name: "a".into(), ..Member::default() }, &ids(&["x"]), &[]));
        let b = Member { server_name: "b".into(), ..Member::default() };
        let b = with("b", begin(&b, &ids(&["x", "y"]), &[a, b.clone()]));
        assert_eq!(EvacuationRecord::of(&b).unwrap().instances, ids(&["y"]));
    }
}
