//! Interprets an instance's status and last power state. This module does not start or stop anything.

use serde::{Deserialize, Serialize};
use stead_incus::types::{Instance, Member};

/// The power state that a move must restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Power {
    Stopped,
    /// The instance is running, or an evacuation stopped it and it must be started once it has left the evacuated
    /// member.
    Running,
    Frozen,
}

impl Power {
    /// Returns the power state of `instance`, which is on `member`.
    pub fn of(instance: &Instance, member: Option<&Member>) -> Self {
        match instance.status.as_str() {
            "Frozen" => Self::Frozen,
            _ if may_run(instance) => Self::Running,
            _ if was_stopped_by_evacuation(instance, member) => Self::Running,
            _ => Self::Stopped,
        }
    }
}

/// Returns whether an instance has processes: it is running, frozen, or in transition.
pub fn is_running(instance: &Instance) -> bool {
    !matches!(instance.status.as_str(), "Stopped" | "Error" | "")
}

/// Returns whether an instance might have processes. A daemon that has just started reports running instances as
/// `Error`.
pub fn may_run(instance: &Instance) -> bool {
    instance.status != "Stopped"
}

/// Returns whether an instance does not run, although it did when its member stopped, and starts with that member.
pub fn is_due(instance: &Instance) -> bool {
    let autostart = instance.expanded_config.get("boot.autostart").map(|value| value.to_lowercase());
    let is_manual = autostart.is_some_and(|value| ["false", "0", "no", "off"].contains(&value.as_str()));
    instance.was_running()
        && !is_manual
        && !["Running", "Ready", "Frozen"].contains(&instance.status.as_str())
}

/// Returns whether an instance that should always run has run and is now stopped. The engines record a crash as an ordinary
/// stop, so only the setting shows the intent.
pub fn has_ended_despite_autostart(instance: &Instance) -> bool {
    instance.status == "Stopped"
        && stead_core::instance::is_true(instance.setting("boot.autostart"))
        && instance.config.get("volatile.last_state.power").is_some_and(|power| power == "STOPPED")
}

/// Returns whether the instance was stopped by its member's evacuation. Any other kind of stop sets the instance's last
/// power state to STOPPED. The engines use the same test when they restore a member
/// (cmd/incusd/api_cluster_evacuation.go, lxd/api_cluster.go).
pub fn was_stopped_by_evacuation(instance: &Instance, member: Option<&Member>) -> bool {
    instance.status == "Stopped" && instance.was_running() && member.is_some_and(is_evacuated)
}

/// Returns whether a member is evacuated, or is being evacuated or restored.
pub fn is_evacuated(member: &Member) -> bool {
    matches!(member.status.as_str(), "Evacuated" | "Evacuating" | "Restoring")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_instances_that_will_start_are_due() {
        let due = |status: &str, power: &str, autostart: &str| {
            let instance = json!({
                "name": "web",
                "status": status,
                "config": {"volatile.last_state.power": power},
                "expanded_config": {"boot.autostart": autostart},
            });
            is_due(&serde_json::from_value(instance).unwrap())
        };
        assert!(due("Stopped", "RUNNING", "") && due("Error", "RUNNING", "true"));
        assert!(!due("Running", "RUNNING", "") && !due("Stopped", "STOPPED", "true"));
        assert!(!due("Stopped", "RUNNING", "False"));
    }

    #[test]
    fn instance_stopped_by_evacuation_counts_as_running() {
        let member = |status: &str| Member { status: status.into(), ..Member::default() };
        let instance = |status: &str, last: &str| Instance {
            status: status.into(),
            config: [(Instance::LAST_POWER.to_owned(), last.to_owned())].into(),
            ..Instance::default()
        };
        let (online, evacuated) = (member("Online"), member("Evacuated"));
        for (status, last, on, power) in [
            ("Stopped", "RUNNING", &evacuated, Power::Running),
            ("Stopped", "STOPPED", &evacuated, Power::Stopped),
            ("Stopped", "RUNNING", &online, Power::Stopped),
            ("Frozen", "RUNNING", &online, Power::Frozen),
            ("Running", "RUNNING", &online, Power::Running),
            ("Error", "RUNNING", &online, Power::Running),
        ] {
            assert_eq!(Power::of(&instance(status, last), Some(on)), power, "{status} {last} {}", on.status);
        }
    }
}
