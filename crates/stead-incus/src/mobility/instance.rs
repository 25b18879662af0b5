//! Checks whether an instance's configuration and devices allow it to be moved.

use super::{MoveBlocker, MoveRules, OPENNEBULA_REASON, TERRAFORM_REASON, is_dependent, volume_of};
use crate::types::{Config, Instance};
use std::collections::BTreeSet;
use stead_core::instance::{
    CLUSTER_GROUP, EVACUATE, Evacuation, PIN, PORTABLE_DEVICES, TERRAFORM, is_true, protects,
};

/// The configuration key in which OpenNebula's drivers store the VM document.
const OPENNEBULA_DOCUMENT: &str = "user.xml";

impl Instance {
    /// Returns whether an OpenNebula driver deployed the instance: it is named `one-<VM ID>` and has a VM document. All
    /// releases of `stead-one`, and OpenNebula's own LXD driver, deploy instances that way. An instance that
    /// OpenNebula imported does not count, because its disks belong to the engine.
    pub fn is_opennebula_vm(&self) -> bool {
        let has_vm_name = self.name.strip_prefix("one-").is_some_and(|id| id.parse::<u32>().is_ok());
        let has_document = self.config.get(OPENNEBULA_DOCUMENT).is_some_and(|text| !text.is_empty());
        has_vm_name && has_document
    }

    /// Returns the instance's evacuation policy, from `cluster.evacuate`.
    pub fn evacuation(&self) -> Evacuation {
        Evacuation::parse_or_stay(self.setting(EVACUATE))
    }

    /// Returns whether any of the instance's devices depends on the member that hosts the instance. For a check that
    /// also covers volumes, networks and backups, use [`MoveRules::blocker`].
    pub fn has_host_devices(&self) -> bool {
        MoveRules::default()
            .device_blockers(self)
            .any(|blocker| !matches!(blocker, MoveBlocker::LocalVolume { .. }))
    }

    /// Returns whether the user has declared that every member has an equivalent of the device.
    pub fn is_portable(&self, device: &str) -> bool {
        self.setting(PORTABLE_DEVICES).unwrap_or("").split(',').any(|listed| listed.trim() == device)
    }

    /// Returns the pool and name of each attached custom volume that exists only on the instance's member. Portable devices
    /// are left out, and so are the dependent volumes that the engine moves itself.
    pub fn own_volumes(&self, is_shared: impl Fn(&str) -> bool) -> BTreeSet<(&str, &str)> {
        let devices = self.expanded_devices.iter();
        let own = devices.filter(|(name, device)| !self.is_portable(name) && !is_dependent(device));
        own.filter_map(|(_, device)| volume_of(device)).filter(|(pool, _)| !is_shared(pool)).collect()
    }

    /// Returns the storage pool of the root disk.
    pub fn root_pool(&self) -> Option<&str> {
        let is = |device: &Config, key: &str, value: &str| device.get(key).is_some_and(|v| v == value);
        let root = self.expanded_devices.values().find(|d| is(d, "type", "disk") && is(d, "path", "/"))?;
        root.get("pool").map(String::as_str)
    }

    /// Returns whether the instance would be live-migrated. That is the case if it is a VM, `migration.stateful` is
    /// enabled, and `cluster.evacuate` does not request a cold move. An ephemeral VM never qualifies, because a live
    /// migration ends by stopping the source, and the engines then delete the instance.
    pub fn moves_live(&self) -> bool {
        self.kind == "virtual-machine"
            && !self.ephemeral
            && is_true(self.setting("migration.stateful"))
            && !matches!(self.setting(EVACUATE), Some("migrate" | "refresh-migrate"))
    }

    /// Returns why the instance cannot be moved to any other member, or `None` if it can be moved. Set `running` if the
    /// instance currently has processes.
    pub fn unmovable(&self, running: bool) -> Option<&'static str> {
        let needs_stop = running && !self.moves_live();
        match self.evacuation() {
            _ if self.is_opennebula_vm() => Some(OPENNEBULA_REASON),
            _ if self.ephemeral && needs_stop => {
                Some("it is ephemeral, so stopping it for a move would delete it")
            }
            Evacuation::Stop => Some("its cluster.evacuate setting keeps it on its member"),
            Evacuation::LiveOnly if needs_stop => {
                Some("its cluster.evacuate setting requires live migration, which the server cannot perform")
            }
            _ if self.has_host_devices() => Some("one of its devices depends on its member"),
            _ if protects(self.setting(PIN)) => Some("it is pinned by user.stead.pin"),
            _ if self.is_held_for_terraform() => Some(TERRAFORM_REASON),
            _ => None,
        }
    }

    /// Returns whether Terraform manages the instance and may have asked for its member by name. The engines do not
    /// record that, so only a target group or an explicit [`PIN`] rules it out.
    pub(super) fn is_held_for_terraform(&self) -> bool {
        let has = |key| self.setting(key).is_some_and(|value| !value.is_empty());
        has(TERRAFORM) && !has(PIN) && !has(CLUSTER_GROUP)
    }

    /// Returns the effective value of a configuration key, including values inherited from profiles.
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.expanded_config.get(key).map(String::as_str)
    }
}
