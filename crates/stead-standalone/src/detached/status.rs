//! Derives a machine's status from its state files.

use super::Detached;
use crate::error::Result;
use serde::Serialize;
use stead_core::{Bytes, NodeName};
use stead_machine::{MachinePhase, MachineState, backend, console, supervise};
use stead_spec::{Backend, machine::PublishArg};

/// The lifecycle phase of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Booting or rebooting.
    Starting,
    Running,
    /// A stop was requested and has not finished.
    Stopping,
    /// Shut down normally.
    Stopped,
    /// The machine's state is saved, and the next start resumes from that state.
    Suspended,
    /// Crashed or failed to start.
    Failed,
    /// Disappeared without recording an exit, because the host went down or the supervisor was killed.
    Lost,
}

/// The status of a machine, as shown by `stead machine ls`.
#[derive(Debug, Clone, Serialize)]
pub struct Summary {
    pub name: NodeName,
    pub phase: Phase,
    /// The reason for an unexpected stop or pause.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub reason: Option<String>,
    /// What the machine boots: an image name, a container path or a kernel path.
    pub boots: String,
    /// The machine's backend, or `None` before the first start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<Backend>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Bytes>,
    /// Host ports forwarded to the machine.
    pub publish: Vec<PublishArg>,
    /// PID of the hypervisor or, if the machine runs in namespaces, of its init process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<i32>,
    /// PID of the supervisor. Send signals to this process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub supervisor: Option<i32>,
}

impl Detached {
    pub fn summary(&self) -> Result<Summary> {
        let (record, spec) = (self.record()?, self.spec()?);
        let state = supervise::observe(&self.dir);
        let last = state.clone().or_else(|| supervise::last_state(&self.dir));
        let (phase, reason) = match phase(state.is_some(), last.as_ref(), supervise::host_boot().as_deref()) {
            // A machine that failed to resume is still suspended. Keep the error as the reason.
            (Phase::Stopped | Phase::Failed | Phase::Lost, reason)
                if spec.as_ref().is_some_and(backend::is_suspended) =>
            {
                (Phase::Suspended, reason)
            }
            (Phase::Running, _) if supervise::disk_full_marker(&self.dir).exists() => {
                let reason = "paused until disk space is freed on the host";
                (Phase::Running, Some(reason.to_owned()))
            }
            other => other,
        };
        let file = record.file;
        Ok(Summary {
            name: self.name.clone(),
            phase,
            reason,
            boots: match (&file.image, &file.container, &file.kernel) {
                (Some(image), ..) => image.to_string(),
                (_, Some(container), _) => container.path.clone(),
                (.., kernel) => {
                    let path = kernel.as_ref().or(file.boot_disk().map(|disk| &disk.path));
                    path.map_or(String::new(), |path| path.display().to_string())
                }
            },
            backend: spec.as_ref().map(|spec| spec.backend),
            cpus: spec.as_ref().and_then(|spec| spec.cpus),
            memory: spec.as_ref().and_then(|spec| spec.memory),
            publish: file.publish,
            pid: state.as_ref().and_then(|state| state.machine_pid),
            supervisor: state.map(|state| state.supervisor_pid),
        })
    }

    /// Returns whether the machine has ever written to its console, which shows that it has run.
    pub(super) fn has_console_output(&self) -> bool {
        console::path(&self.dir).metadata().is_ok_and(|metadata| metadata.len() > 0)
    }

    /// Returns whether the console log shows a kernel panic.
    pub(super) fn has_panicked(&self) -> bool {
        console::has_panicked(&self.dir)
    }
}

/// Derives the phase and the reason for it. The inputs are whether the supervisor is alive, and the last state that the
/// supervisor recorded.
fn phase(supervised: bool, last: Option<&MachineState>, host_boot: Option<&str>) -> (Phase, Option<String>) {
    let Some(last) = last else { return (Phase::Stopped, None) };
    match (supervised, last.phase) {
        (true, MachinePhase::Starting) => (Phase::Starting, None),
        (true, MachinePhase::Running) => (Phase::Running, None),
        (true, _) => (Phase::Stopping, None),
        (false, MachinePhase::Stopped) => (Phase::Stopped, None),
        (false, MachinePhase::Failed) => (Phase::Failed, last.error.clone()),
        (false, _) => {
            let reason = match last.host_boot.as_deref() == host_boot {
                true => "its supervisor was killed",
                false => "the host has rebooted",
            };
            (Phase::Lost, Some(reason.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_without_recorded_exit_is_lost() {
        let state = |phase, host_boot: &str| MachineState {
            supervisor_pid: 7,
            machine_pid: Some(8),
            boots: 1,
            phase,
            error: Some("why".to_owned()),
            host_boot: Some(host_boot.to_owned()),
            absence: None,
        };
        let now = |supervised, recorded, boot| phase(supervised, Some(&state(recorded, boot)), Some("now"));
        assert_eq!(phase(false, None, Some("now")), (Phase::Stopped, None));
        assert_eq!(now(true, MachinePhase::Running, "now"), (Phase::Running, None));
        assert_eq!(now(false, MachinePhase::Stopped, "before"), (Phase::Stopped, None));
        assert_eq!(now(false, MachinePhase::Failed, "now"), (Phase::Failed, Some("why".to_owned())));
        for phase in [MachinePhase::Starting, MachinePhase::Running, MachinePhase::Stopping] {
            assert!(now(false, phase, "now").1.is_some_and(|reason| reason.contains("killed")));
            assert!(now(false, phase, "before").1.is_some_and(|reason| reason.contains("rebooted")));
        }
    }
}
