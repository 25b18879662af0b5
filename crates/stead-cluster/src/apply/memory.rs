//! Nodes that resume from the memory of a snapshot. A restore links the saved files into their directories, and the
//! machines' supervisors load them at the next start.

use super::machines::machine_error;
use crate::{
    ClusterError, Events, Layout,
    access::{forwarding, heartbeat},
    plan::{comparable, desired::DesiredNode},
};
use serde::{Deserialize, Serialize};
use std::time::SystemTime;
use stead_agent::Client;
use stead_core::{
    ClusterName, EngineKind, NodeName,
    format::{Format, Plain, Stored},
};
use stead_files::state;
use stead_machine::{MachinePhase, NodeMachine, StoredMachine, backend, supervise};
use stead_spec::{NodeSpec, agent::ResumeRequest};

/// The file in a copy's directory with the name of the cluster in which its nodes have booted.
pub const BOOTED_AS: &str = "booted-as.json";

/// The configuration of a node whose memory was saved. It is stored beside that memory.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Booted {
    pub machine: NodeMachine,
    pub spec: NodeSpec,
}

impl Stored for Booted {
    const FORMAT: Format = Format::new("configuration of a saved node");
}

impl Booted {
    pub const FILE: &str = "booted.json";

    /// Returns whether the guest would find everything as it left it. Only paths on the host may differ.
    fn matches(&self, node: &DesiredNode) -> bool {
        let hardware = |m: &NodeMachine| {
            // The store names each file by its digest.
            let files = m
                .layers
                .iter()
                .chain(&m.vmlinux)
                .chain(&m.initrd)
                .map(|path| path.file_name().map(ToOwned::to_owned));
            let disks = m.disks.iter().map(|disk| (disk.serial.clone(), disk.size));
            let devices = (Vec::from_iter(files), Vec::from_iter(disks), m.nics.clone(), m.mounts.len());
            (m.backend, m.accelerator, m.cpus, m.memory, m.kernel_arguments.clone(), devices)
        };
        hardware(&self.machine) == hardware(&node.machine) && comparable(&self.spec) == comparable(&node.spec)
    }
}

/// Returns whether the next start resumes this machine.
pub(crate) fn is_saved(machine: &NodeMachine) -> bool {
    backend::is_suspended(&machine.to_machine())
}

/// Returns the name that the nodes of a copy know their cluster by. Their programs have it in memory, so it also remains
/// the DNS domain.
pub(crate) fn booted_as(layout: &Layout) -> Result<Option<ClusterName>, ClusterError> {
    Ok(state::read_json(&layout.dir().join(BOOTED_AS))?.map(|Plain(name)| name))
}

/// Returns why a node that has saved memory cannot resume from it.
pub(crate) fn obstacle(node: &DesiredNode) -> Result<Option<&'static str>, ClusterError> {
    if !is_saved(&node.machine) {
        return Ok(None);
    }
    let dir = &node.machine.dir;
    let booted: Option<Booted> = state::read_json(&dir.join(Booted::FILE))?;
    if supervise::last_state(dir).is_some_and(|state| state.phase == MachinePhase::Failed) {
        return Ok(Some("its memory could not be loaded"));
    }
    let is_unchanged = booted.is_some_and(|booted| booted.matches(node));
    Ok((!is_unchanged).then_some("its overlays or settings have changed since the snapshot's nodes started"))
}

/// Makes a node boot from its disks.
pub(crate) fn discard(
    layout: &Layout,
    node: &NodeName,
    reason: &str,
    events: &Events,
) -> Result<(), ClusterError> {
    events.warning(format!(
        "{node} boots from its disks as after a power cut, because {reason}; take a new snapshot"
    ));
    supervise::discard_suspended_state(&layout.node(node)).map_err(machine_error("start", node))
}

/// Gives a node the current time and new entropy.
pub async fn refresh(agent: &Client) -> Result<(), ClusterError> {
    // The handshake takes long, and must not delay the time.
    agent.status().await?;
    let seed = stead_os::random().map_err(machine_error("reseed", agent.node()))?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Ok(agent.resume(&ResumeRequest { time_us: now.as_micros() as u64, seed }).await?)
}

/// Like [`refresh`], after a pause. By the new time, the last heartbeat of a member of `engine` may have expired.
pub async fn wake(agent: &Client, engine: Option<EngineKind>) -> Result<(), ClusterError> {
    refresh(agent).await?;
    if let Some(facts) = engine.filter(|engine| forwarding::applies_to(*engine)).and_then(EngineKind::facts) {
        heartbeat::renew(agent, facts).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{DATA, desired_state};

    #[test]
    fn saved_nodes_of_releases_open() {
        stead_testkit::released::assert_opens::<Booted>("saved-node.");
    }

    #[test]
    fn only_a_node_with_the_same_devices_and_spec_resumes() {
        let node = desired_state(&format!("nodes: 1\n{DATA}"), 1, EngineKind::Incus).nodes.remove(0);
        let booted = Booted { machine: node.machine.clone(), spec: node.boot_spec(true) };
        let resumes = |change: fn(&mut DesiredNode)| {
            let mut changed = node.clone();
            change(&mut changed);
            booted.matches(&changed)
        };
        assert!(resumes(|node| node.machine.disks[0].path = "/copy/data.raw".into()));
        assert!(!resumes(|node| node.machine.layers[0].set_file_name("other")));
        assert!(!resumes(|node| node.machine.disks[0].size.0 += 512));
        assert!(!resumes(|node| node.machine.cpus = Some(7)));
        assert!(!resumes(|node| node.spec.network.nameservers.clear()));
    }
}
