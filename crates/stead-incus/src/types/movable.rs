//! Whether an instance may leave its member, by its settings and devices.

use super::Instance;
use crate::mobility::{MoveRules, Tie};
use stead_model::instance::{EVACUATE, Evacuation, PIN, is_true, protects};

impl Instance {
    /// What its owner wants when its member is emptied.
    pub fn evacuation(&self) -> Evacuation {
        Evacuation::of(self.setting(EVACUATE))
    }

    /// Whether one of its devices belongs to its host. [`MoveRules::tie`] also checks volumes, networks and backups.
    pub fn is_tied(&self) -> bool {
        MoveRules::default().device_ties(self).any(|tie| !matches!(tie, Tie::LocalVolume { .. }))
    }

    /// The storage pool of its root disk.
    pub fn root_pool(&self) -> Option<&str> {
        let is = |device: &super::Config, key: &str, value: &str| device.get(key).is_some_and(|v| v == value);
        let root = self.expanded_devices.values().find(|d| is(d, "type", "disk") && is(d, "path", "/"))?;
        root.get("pool").map(String::as_str)
    }

    /// Whether it is moved live while it runs: a virtual machine that is set up for it and whose owner does not want it moved
    /// stopped.
    pub fn moves_live(&self) -> bool {
        self.kind == "virtual-machine"
            && is_true(self.setting("migration.stateful"))
            && !matches!(self.setting(EVACUATE), Some("migrate" | "refresh-migrate"))
    }

    /// Why it may not be moved at all, whatever its target. `runs`: whether it has processes.
    pub fn unmovable(&self, runs: bool) -> Option<&'static str> {
        let stopped_for_it = runs && !self.moves_live();
        match self.evacuation() {
            _ if self.ephemeral && stopped_for_it => {
                Some("it is ephemeral: stopping it for a move would delete it")
            }
            Evacuation::Stop => Some("its cluster.evacuate has it stay on its member"),
            Evacuation::LiveOnly if stopped_for_it => {
                Some("its cluster.evacuate allows only a live migration, which the server cannot do")
            }
            _ if self.is_tied() => Some("it is tied to its member"),
            _ if protects(self.setting(PIN)) => Some("user.stead.pin is set on it"),
            _ => None,
        }
    }

    /// One of its settings, including those of its profiles.
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.expanded_config.get(key).map(String::as_str)
    }
}
