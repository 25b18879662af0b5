//! Takes a snapshot. The cluster is shut down cleanly for it, so that the disks of all nodes agree with each other.

use super::{DESCRIPTION, Snapshot, SnapshotName, copy, leases, refuse};
use crate::{
    Cluster, ClusterError, Events, Host, Layout, Record,
    apply::{host_access, observe},
    archive::{contents, files::Files},
    blocking::blocking,
    damage, down,
    down::DownMode,
    error::SnapshotProblem,
    plan::observed::ObservedNode,
};
use rustix::fs::RenameFlags;
use std::{
    collections::BTreeMap,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use stead_files::state;
use stead_model::{ImageName, NodeName, manifest::Layer};

type Nodes<'a> = BTreeMap<&'a NodeName, ObservedNode>;

/// The outcome of [`capture`] once it has changed the cluster.
#[derive(Debug)]
pub struct Captured {
    pub snapshot: Result<Snapshot, ClusterError>,
    /// Whether the cluster was running, and must be started again even if the snapshot failed.
    pub was_running: bool,
}

/// Stops a locked cluster and copies it to a new snapshot.
///
/// # Errors
/// Fails without changing anything if the name is taken, if a disk is damaged, or if the cluster cannot be stopped and
/// started without loss.
pub async fn capture(
    handle: &Cluster,
    name: &SnapshotName,
    events: &Events,
) -> Result<Captured, ClusterError> {
    let Cluster { host, layout, .. } = handle;
    let cluster = handle.name();
    if handle.is_bare_metal {
        return Err(refuse(name, SnapshotProblem::DisksElsewhere(cluster.clone())));
    }
    let record = handle.record()?;
    let names = layout.existing_nodes()?;
    let nodes: Nodes<'_> = names.iter().map(|node| (node, ObservedNode::from_files(layout, node))).collect();
    let is_running = nodes.values().any(|node| node.running.is_some());
    record.check_not_restoring()?;
    if let Some(problem) = problem(host, &record, name, &nodes) {
        return Err(refuse(name, problem));
    }
    damage::check(handle).await?;
    let disks = nodes.iter().flat_map(|(name, node)| node.disk_files.iter().map(move |file| (name, file)));
    let sizes = disks.filter_map(|(name, file)| layout.node(name).join("disks").join(file).metadata().ok());
    copy::check_space(&layout.dir(), sizes.map(|disk| disk.blocks() * 512).sum())?;
    let files = Files::plan(&record)?;
    host_access::check_mounts(host, &record)?;
    let mut snapshot = Snapshot {
        schema: 1,
        name: name.clone(),
        cluster: cluster.clone(),
        cluster_id: super::cluster_id(layout)
            .ok_or_else(|| refuse(name, SnapshotProblem::Unfinished(cluster.clone())))?,
        created: time::OffsetDateTime::now_utc().unix_timestamp(),
        engine: record.engine,
        nodes: names.len(),
        size_bytes: 0,
        disks: BTreeMap::new(),
        images: contents::images(host, &record)?,
    };
    let target = super::dir(host, name);
    let snapshot = async {
        if is_running {
            down::tear_down(handle, DownMode::UntilBoot, events).await?;
            // The last writes may have failed.
            damage::check(handle).await?;
        }
        events.step("copy the disks");
        // The copy outlives a cancelled future, so it holds the lock too.
        let locked = handle.clone();
        let write = move || {
            let cluster = locked;
            write(&cluster.layout, &files, &mut snapshot, &target).map(|()| snapshot)
        };
        blocking("copy the cluster", write).await?
    };
    let snapshot = snapshot.await.inspect_err(|_| drop(state::remove_tree(&layout.trash())));
    Ok(Captured { snapshot, was_running: is_running })
}

/// Returns why the cluster cannot be captured.
fn problem(host: &Host, record: &Record, name: &SnapshotName, nodes: &Nodes<'_>) -> Option<SnapshotProblem> {
    let cluster = record.spec.name.clone();
    let is_formed = record.engine.is_none() || !record.members.is_empty();
    if super::dir(host, name).exists() {
        Some(SnapshotProblem::Exists)
    } else if record.spec.machine.remote.is_some() {
        Some(SnapshotProblem::DisksElsewhere(cluster))
    } else if !is_formed || !record.leaving.is_empty() || !record.remaining(&host.layout(&cluster)).is_empty()
    {
        Some(SnapshotProblem::Unfinished(cluster))
    } else if host.layout(&cluster).dir().join(Layout::KEYS_ROTATING).exists() {
        Some(SnapshotProblem::HalfRotated(cluster))
    } else if let Some(image) = changed_image(host, record, nodes) {
        Some(SnapshotProblem::ImageChanged { cluster, image })
    } else {
        diskless_node(record, nodes).map(SnapshotProblem::NoDataDisk)
    }
}

/// Returns an image that was rebuilt after a running node booted it. The restart would change that node.
fn changed_image(host: &Host, record: &Record, nodes: &Nodes<'_>) -> Option<ImageName> {
    let current = |image: &ImageName| host.stores().of(image).and_then(|store| store.manifest(image)).ok();
    record.spec.resolve().into_iter().find_map(|node| {
        let machine = nodes.get(&node.name).filter(|seen| seen.running.is_some())?.machine.as_ref()?;
        let Some(image) = node.image else {
            let image = record.spec.image.clone();
            return current(&image).is_none_or(|(digest, _)| digest != record.image).then_some(image);
        };
        // The record has no digest for a role's image, so compare its layers.
        let is_booted =
            |layer: &Layer| machine.layers.iter().any(|path| path.ends_with(layer.artifact.digest.hex()));
        current(&image).is_none_or(|(_, manifest)| !manifest.layers.iter().all(is_booted)).then_some(image)
    })
}

/// Returns a member that would lose its state, or any node if the cluster has no disk at all. Otherwise a node without
/// an engine, such as a router, needs no disk.
fn diskless_node(record: &Record, nodes: &Nodes<'_>) -> Option<NodeName> {
    let has_no_disks = nodes.values().all(|node| node.disk_files.is_empty());
    let loses_state = |node: &ObservedNode| node.disk_files.is_empty() || !node.has_data_disk();
    let mut all = nodes.iter();
    let found = all.find(|(name, node)| has_no_disks || record.members.contains(**name) && loses_state(node));
    found.map(|(name, _)| (*name).clone())
}

fn write(layout: &Layout, files: &Files, snapshot: &mut Snapshot, target: &Path) -> Result<(), ClusterError> {
    let staged = layout.trash();
    files.write(&staged)?;
    let nodes = layout.existing_nodes()?;
    snapshot.size_bytes = copy::nodes(&layout.dir(), &staged, &nodes)?;
    for node in &nodes {
        for file in observe::disk_files(layout, node) {
            let disk = PathBuf::from(format!("nodes/{node}/disks/{file}"));
            let length = staged.join(&disk).metadata().map_err(ClusterError::file("read", &disk))?.len();
            snapshot.disks.insert(disk, length);
        }
    }
    copy::if_present(&layout.dir(), &staged, leases::FILE)?;
    state::write_json(&staged.join(DESCRIPTION), snapshot)?;
    state::private_dir(target.parent().unwrap_or(target))?;
    copy::sync(&staged).and_then(|()| copy::rename(&staged, target, RenameFlags::NOREPLACE)).map_err(|e| {
        match e.kind() {
            io::ErrorKind::AlreadyExists => refuse(&snapshot.name, SnapshotProblem::Exists),
            _ => ClusterError::file("create", target)(e),
        }
    })
}
