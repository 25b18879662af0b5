//! Resets one Kubernetes cluster of a lab to a snapshot. The other nodes keep running, and the lab keeps its settings.
//!
//! The nodes get their disks one after another, so the record names the reset until the last one has them.

use super::{Snapshot, copy};
use rustix::fs::RenameFlags;
use std::path::{Path, PathBuf};
use stead_cluster::{
    Cluster, ClusterError, Events, LockedCluster, Record, blocking::blocking, plan::Power, power,
};
use stead_core::NodeName;
use stead_files::state;

/// Returns why the snapshot's disks would not fit the cluster. Both records are limited to it.
pub(super) fn obstacle(snapshot: &Snapshot, captured: &Record, current: &Record) -> Option<&'static str> {
    let settings = |record: &Record| {
        let members = record.spec.resolve().into_iter().filter(|node| node.is_member);
        let nodes =
            members.map(|node| (record.spec.kubernetes_version(&node).cloned(), node.name, node.disks));
        (Vec::from_iter(nodes), record.spec.kubernetes_nodes().ok(), record.image.clone())
    };
    if !snapshot.memory.is_empty() {
        Some("it includes memory")
    } else if settings(captured) != settings(current) || captured.members != current.members {
        Some("the cluster's nodes, image or settings have changed since")
    } else {
        None
    }
}

/// Replaces the disks of the cluster's nodes, and leaves these nodes stopped. `source` is the snapshot's directory.
pub(super) async fn reset(
    lab: &LockedCluster,
    selected: &NodeName,
    snapshot: &Snapshot,
    source: PathBuf,
    events: &Events,
) -> Result<(), ClusterError> {
    let Cluster { host, layout, .. } = &**lab;
    let mut record = lab.record()?;
    let nodes = record.select(Some(selected))?.wanted_members();
    let staged = layout.trash();
    let replace = async {
        events.step("copy the disks");
        // The copy outlives a cancelled future, so it holds the lock too.
        let (locked, copied) = (lab.clone(), nodes.clone());
        blocking("copy the snapshot", move || stage(&source, &locked.layout.trash(), &copied)).await??;
        let names = Vec::from_iter(nodes.iter().map(ToString::to_string));
        power::switch(host, lab.name(), &names, Power::Kill, events).await?;
        record.resetting = Some(snapshot.name.clone());
        record.restoring_cluster = Some(selected.clone());
        record.save(layout)?;
        for node in &nodes {
            let disks = layout.node(node).join("disks");
            let flags = if disks.exists() { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
            let new = staged.join("nodes").join(node.as_str()).join("disks");
            copy::rename(&new, &disks, flags).map_err(ClusterError::file("replace", &disks))?;
        }
        Record { resetting: None, restoring_cluster: None, ..record }.save(layout)
    };
    let replaced = replace.await;
    // These are now the old disks, or the unused copies after a failure.
    let removed = if staged.exists() { state::remove_tree(&staged) } else { Ok(()) };
    replaced?;
    Ok(removed?)
}

fn stage(source: &Path, staged: &Path, nodes: &[NodeName]) -> Result<(), ClusterError> {
    copy::nodes(source, staged, nodes)?;
    copy::sync(staged).map_err(ClusterError::file("sync", staged))
}
