//! Checks the desired nodes against existing disk files before `up` makes a plan.

use crate::{
    ClusterError, Events, Layout, Record,
    access::remote,
    apply::observe,
    error::RequestError,
    plan::{desired::Desired, state_disk},
};
use stead_core::Bytes;
use stead_files::state;
use stead_machine::{NodeMachine, stored::MachineDisk, supervise};
use stead_spec::NodeSpec;

/// Fails if a cluster has no record (`cluster.json`) but its nodes have disks. The record is written before any disk is
/// created, so in that case the record has been lost.
pub(super) fn require_none(layout: &Layout) -> Result<(), ClusterError> {
    if layout.existing_nodes()?.iter().all(|node| observe::disk_files(layout, node).is_empty()) {
        return Ok(());
    }
    let reason = "the file is missing, but the cluster's nodes have disks".to_owned();
    Err(ClusterError::Damaged { path: layout.record(), reason })
}

/// Returns the disk that holds the engine's storage pool.
fn pool_disk<'m>(machine: &'m NodeMachine, spec: &NodeSpec) -> Option<&'m MachineDisk> {
    let serial = spec.engine.as_ref()?.storage_disk.as_ref()?;
    machine.disks.iter().find(|disk| disk.serial == *serial && machine.hosting.is_none())
}

/// Fails if the cluster file removes a member's data disk, or removes or renames its storage disk. Warns if the storage
/// disk's file is missing. In each case the member would start without its data.
pub(super) fn check_pools(
    layout: &Layout,
    record: &Record,
    desired: &Desired,
    events: &Events,
) -> Result<(), ClusterError> {
    for node in desired.nodes.iter().filter(|node| record.members.contains(&node.machine.name)) {
        let name = &node.machine.name;
        let spec = state::read_json(&layout.node_spec_dir(name).join("node.json")).unwrap_or_default();
        let (Ok(machine), Some(spec)) = (remote::machine(layout, name), spec) else { continue };
        // The state directory may have been moved since the machine last started.
        let file_of = |disk: &MachineDisk| {
            layout.node(name).join("disks").join(disk.path.file_name().unwrap_or_default())
        };
        // Incus and LXD keep such a disk as their automatic one, unless it was the only disk.
        if let Some(file) = state_disk::data_disk(&machine).map(file_of).filter(|file| file.exists())
            && state_disk::data_disk(&node.machine).is_none()
            && state_disk::missing(&node.machine, &node.spec).is_none()
        {
            let reason = format!(
                "{name} would lose its {} state and its local volumes without a disk with `role: data`; add the disk \
                 back, or move {} elsewhere to discard them",
                record.engine,
                file.display()
            );
            return Err(RequestError::Key { key: "machine.disks".to_owned(), reason }.into());
        }
        let Some(before) = pool_disk(&machine, &spec) else { continue };
        let file = file_of(before);
        let is_kept = pool_disk(&node.machine, &node.spec).is_some_and(|now| now.serial == before.serial);
        match (is_kept, file.exists()) {
            (false, true) => {
                return Err(ClusterError::PoolDropped {
                    node: name.clone(),
                    disk: before.serial.clone(),
                    file,
                });
            }
            (true, false) => events.warning(format!(
                "the storage disk of {name} is missing; its instances cannot start until {} is restored",
                file.display()
            )),
            _ => {}
        }
    }
    Ok(())
}

/// Warns about each size that `up` will not apply. Disks grow when their node starts, and never shrink. A disk that is
/// too large keeps its last size, so that its node is not restarted for nothing.
pub(super) fn keep_larger(layout: &Layout, desired: &mut Desired, events: &Events) {
    let cluster = layout.cluster();
    for machine in desired.nodes.iter_mut().map(|node| &mut node.machine).filter(|m| !m.disks.is_empty()) {
        let node = &machine.name;
        let last = remote::machine(layout, node).map(|last| last.disks).unwrap_or_default();
        for disk in &mut machine.disks {
            let recorded = last.iter().find(|last| last.serial == disk.serial).map(|last| last.size);
            let current = match machine.hosting {
                Some(_) => recorded.filter(|_| disk.path.with_extension("volume").exists()),
                None => disk.path.metadata().ok().map(|file| Bytes(file.len())),
            };
            let Some(current) = current else { continue };
            let name = disk.path.file_stem().unwrap_or_default().to_string_lossy();
            if disk.size < current {
                events.warning(format!(
                    "disk {name} of {node} keeps its size of {current}, because disks cannot shrink to {}",
                    disk.size
                ));
                disk.size = recorded.map_or(disk.size, |recorded| recorded.min(current));
            } else if disk.size > current
                && recorded == Some(disk.size)
                && supervise::observe(&machine.dir).is_some()
            {
                // An older release started the node without enlarging the disk.
                events.warning(format!(
                    "disk {name} of {node} still has {current}; `stead node stop {cluster} {node}` and `stead up {cluster}` enlarge it to {}",
                    disk.size
                ));
            }
        }
    }
}
