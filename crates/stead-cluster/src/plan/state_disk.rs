//! Adds a data disk for the engine's state to every Incus or LXD node that has any other disk.
//!
//! Instances in a pool are unusable without the engine's database, so both must survive a reboot. The automatic disk
//! uses the serial that every node image mounts as its data disk, so it works with every pool driver and with older
//! images.

use crate::plan::desired::Desired;
use stead_core::{Bytes, ClusterName, EngineKind, NodeName};
use stead_machine::{NodeMachine, stored::MachineDisk};
use stead_spec::{DATA_SERIAL, NodeSpec};

/// File name of the automatic disk in the node's `disks` directory. It cannot clash with another disk, because disk
/// names in a cluster file cannot contain a dot.
pub(crate) const FILE: &str = "state.auto.raw";
/// Minimum disk size. The file is sparse, and the engine also stores images and backups on it.
const MIN_SIZE: Bytes = Bytes::gib(8);

/// Returns whether the engine stores instances in storage pools.
pub(crate) fn has_pools(engine: EngineKind) -> bool {
    !engine.is_none() && !engine.has_control_planes()
}

/// Returns the machine's data disk, whether automatic or from the cluster file.
pub(crate) fn data_disk(machine: &NodeMachine) -> Option<&MachineDisk> {
    machine.disks.iter().find(|disk| disk.serial == DATA_SERIAL)
}

/// Returns whether Stead added this disk automatically.
pub(crate) fn is_automatic(disk: &MachineDisk) -> bool {
    disk.path.ends_with(FILE)
}

/// Returns the automatic disk if the machine needs one and does not have it yet.
pub fn missing(machine: &NodeMachine, spec: &NodeSpec) -> Option<MachineDisk> {
    let runs_instances = spec.engine.as_ref().is_some_and(|engine| has_pools(engine.kind));
    if !runs_instances || machine.hosting.is_some() || data_disk(machine).is_some() {
        return None;
    }
    let largest = machine.disks.iter().map(|disk| disk.size.0).max()?;
    Some(MachineDisk {
        serial: DATA_SERIAL.to_owned(),
        path: machine.dir.join("disks").join(FILE),
        size: Bytes(largest.max(MIN_SIZE.0)),
    })
}

/// Returns the warning for a running member that does not have its automatic disk yet.
pub fn warning(cluster: &ClusterName, node: &NodeName, engine: EngineKind) -> String {
    format!(
        "{node} keeps its {engine} state in memory; run `stead node reboot {cluster} {node}` to move it to a disk"
    )
}

/// Adds the automatic disk to every node that needs it.
pub(crate) fn add(desired: &mut Desired) {
    for node in &mut desired.nodes {
        if let Some(disk) = missing(&node.machine, &node.spec) {
            node.data_disk = Some(disk.serial.clone());
            node.machine.disks.push(disk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{DATA, POOL, desired_state};

    #[test]
    fn automatic_data_disk_is_only_for_incus_and_lxd_nodes_with_disks() {
        let automatic = |yaml: &str, engine| {
            let node = desired_state(&format!("nodes: 1\n{yaml}"), 1, engine).nodes.remove(0);
            assert_eq!(node.data_disk.is_some(), data_disk(&node.machine).is_some());
            node.machine.disks.iter().any(is_automatic)
        };
        assert!(automatic(POOL, EngineKind::Incus) && automatic(POOL, EngineKind::Lxd));
        assert!(automatic("machine: {disks: [{name: lvm, size: 1GiB}]}", EngineKind::Incus));
        assert!(!automatic("", EngineKind::Incus) && !automatic(DATA, EngineKind::Incus));
        assert!(!automatic(POOL, EngineKind::None) && !automatic(POOL, EngineKind::Kubernetes));
    }
}
