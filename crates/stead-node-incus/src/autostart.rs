//! Restarts instances that were running when the node shut down but that the engine failed to start.
//!
//! The engine normally restarts them itself, but fails to in two cases. If the engine is killed right after it stops an
//! instance, it has not yet recorded that the instance was running (see cmd/incusd/instances.go). The engine also gives
//! up after three failed starts, which are common under CPU emulation. The node therefore keeps its own list of running
//! instances in the engine's state directory.

use super::{Incus, IncusError, engine};
use std::{collections::BTreeSet, fs, time::Duration};
use stead_core::instance::is_true;
use stead_incus::{requests::instances::StateAction, types::Instance};
use stead_init::sys::{blocking::blocking, files};
use stead_os::chain;
use stead_spec::agent::{EngineState, EventKind};
use tokio::time::{Instant, sleep};

/// Name of the list in the engine's state directory.
const FILE: &str = "stead-running.json";
/// The interval for checking which instances have started. The engine starts them one after another, so the node starts
/// the remaining instances only if none has started during a whole interval.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Instances that are still stopped after this long are left stopped.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for starting one instance.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// An instance's project and name.
type Id = (String, String);

fn id(instance: &Instance) -> Id {
    (instance.project.clone(), instance.name.clone())
}

/// Returns whether an instance on this member was running before the reboot, is now stopped, and has no
/// `boot.autostart` setting that overrides its last state.
fn needs_restart(instance: &Instance, member: &str, ran: &BTreeSet<Id>) -> bool {
    let autostart = instance.expanded_config.get("boot.autostart").map_or("", String::as_str);
    instance.location == member
        && instance.status == "Stopped"
        && matches!(autostart, "" | "last-state")
        && (instance.was_running() || ran.contains(&id(instance)))
}

impl Incus {
    /// Records which of this member's instances are running.
    pub(super) async fn record_running(&self, member: &str) -> Result<(), IncusError> {
        let all = self.client.instances().await.map_err(engine("list instances"))?;
        let runs = |i: &&Instance| i.location == member && i.status == "Running" && !i.ephemeral;
        let running: BTreeSet<Id> = all.iter().filter(runs).map(id).collect();
        let text = serde_json::to_vec(&running).expect("a set of strings serializes to JSON");
        let path = self.directory.join(FILE);
        let written = blocking(move || files::replace(&path, &text)).await;
        written.map_err(|source| IncusError::Journal { directory: self.directory.clone(), source })
    }

    /// Starts the instances that were running before the reboot and that the engine has not started.
    pub(super) async fn restart_missed(&self) {
        let path = self.directory.join(FILE);
        let ran: BTreeSet<Id> =
            fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
        while self.cached_status().state != EngineState::Online {
            sleep(POLL_INTERVAL).await;
        }
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut missed: Option<BTreeSet<Id>> = None;
        while Instant::now() < deadline {
            if let Ok((member, all)) = self.member_and_instances().await {
                let now: BTreeSet<Id> =
                    all.iter().filter(|i| needs_restart(i, &member, &ran)).map(id).collect();
                let still = match &missed {
                    None => now,
                    Some(before) => {
                        let still: BTreeSet<Id> = before.intersection(&now).cloned().collect();
                        if still == *before {
                            for instance in &still {
                                self.restart_instance(instance).await;
                            }
                        }
                        still
                    }
                };
                if still.is_empty() {
                    break;
                }
                missed = Some(still);
            }
            sleep(POLL_INTERVAL).await;
        }
        let _ = fs::remove_file(&path);
    }

    /// Starts the instances of a recovered pool that were running before the reboot. The daemon did not start them,
    /// because it had no record of them when it started.
    pub(super) async fn start_recovered(&self) {
        self.recovered.notified().await;
        let Ok((member, all)) = self.member_and_instances().await else { return };
        let autostarts = |i: &Instance| i.location == member && is_true(i.setting("boot.autostart"));
        for instance in all.iter().filter(|i| autostarts(i) || needs_restart(i, &member, &BTreeSet::new())) {
            self.restart_instance(&id(instance)).await;
        }
    }

    async fn member_and_instances(&self) -> Result<(String, Vec<Instance>), stead_incus::Error> {
        let member = self.get_server().await?.environment.server_name;
        Ok((member, self.client.instances().await?))
    }

    async fn restart_instance(&self, (project, name): &Id) {
        let started = self.client.set_instance_state(project, name, StateAction::Start, START_TIMEOUT).await;
        self.handle.event(
            EventKind::Engine,
            match started {
                Ok(()) => format!("engine: restarted instance {name}, which was running before"),
                Err(e) => {
                    format!("engine: cannot restart instance {name}, which was running before: {}", chain(&e))
                }
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_previously_running_local_instances_are_restarted() {
        let instance = |name: &str, config: &[(&str, &str)]| Instance {
            name: name.into(),
            project: "default".into(),
            location: "a".into(),
            status: "Stopped".into(),
            config: config.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            expanded_config: config.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            ..Instance::default()
        };
        let ran = BTreeSet::from([("default".to_owned(), "noted".to_owned())]);
        let missed = |i: &Instance| needs_restart(i, "a", &ran);
        assert!(missed(&instance("noted", &[])));
        assert!(missed(&instance("cut-short", &[(Instance::LAST_POWER, "RUNNING")])));
        assert!(!missed(&instance("stopped", &[(Instance::LAST_POWER, "STOPPED")])));
        assert!(!missed(&instance("noted", &[("boot.autostart", "false")])));
        assert!(!missed(&Instance { location: "b".into(), ..instance("noted", &[]) }));
        assert!(!missed(&Instance { status: "Running".into(), ..instance("noted", &[]) }));
    }
}
