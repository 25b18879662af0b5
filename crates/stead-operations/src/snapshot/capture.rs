//! Takes a snapshot. The cluster is shut down cleanly or paused for it, so that the disks of all nodes agree with each other.

use super::{DESCRIPTION, Snapshot, SnapshotName, copy, leases, memory, refuse};
use crate::archive::{contents, files::Files};
use rustix::fs::RenameFlags;
use std::{collections::BTreeMap, fs, io, os::unix::fs::MetadataExt, path::Path};
use stead_cluster::{
    Capability, Cluster, ClusterError, Events, Host, Layout, LockedCluster, Record,
    apply::{host_access, memory::BOOTED_AS},
    blocking::blocking,
    damage, down,
    down::DownMode,
    error::SnapshotProblem,
    plan::observed::ObservedNode,
    state::shared_volumes,
};
use stead_core::{ImageName, NodeName};
use stead_files::state;
use stead_image::store::space;
use stead_spec::manifest::Layer;

type Nodes<'a> = BTreeMap<&'a NodeName, ObservedNode>;

/// What a snapshot has of each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contents {
    Disks,
    DisksAndMemory,
}

/// The outcome of [`capture`] once it has changed the cluster.
#[derive(Debug)]
pub struct Captured {
    pub snapshot: Result<Snapshot, ClusterError>,
    /// Whether the cluster was shut down, and must be started again even if the snapshot failed.
    pub was_stopped: bool,
}

/// Copies a locked cluster to a new snapshot.
///
/// # Errors
/// Fails without changing anything if the name is taken, if a disk is damaged, or if the cluster cannot be stopped and
/// started without loss.
pub async fn capture(
    handle: &LockedCluster,
    name: &SnapshotName,
    wanted: Contents,
    events: &Events,
) -> Result<Captured, ClusterError> {
    let Cluster { host, layout, .. } = &**handle;
    let cluster = handle.name();
    if !handle.site.controls(Capability::Disks) {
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
    let booted = (wanted == Contents::DisksAndMemory).then(|| memory::check(layout, &record)).transpose();
    let booted = booted.map_err(|problem| refuse(name, SnapshotProblem::Memory(problem)))?;
    damage::check(handle).await?;
    let disks = nodes.iter().flat_map(|(name, node)| node.disk_files.iter().map(move |file| (name, file)));
    let sizes = disks.filter_map(|(name, file)| layout.node(name).join("disks").join(file).metadata().ok());
    copy::check_space(&layout.dir(), sizes.map(|disk| disk.blocks() * 512).sum())?;
    if let Some(booted) = &booted {
        // One node's memory at a time is on the disk twice.
        let sizes = booted.iter().filter_map(|node| Some(node.machine.memory?.0));
        space::check(&layout.dir(), sizes.clone().chain(sizes.max()).sum())?;
    }
    let files = Files::plan(&record)?;
    host_access::check_mounts(host, &record)?;
    let snapshot = Snapshot {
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
        memory: BTreeMap::new(),
        images: contents::images(host, &record)?,
    };
    let target = super::dir(host, name);
    let was_stopped = is_running && booted.is_none();
    if was_stopped {
        stead_cluster::power::check_node_binary(handle).await?;
    }
    // The blocking tasks outlive a cancelled future, so they hold the lock too.
    let copy_disks = async {
        events.step("copy the disks");
        let locked = handle.clone();
        blocking("copy the cluster", move || copy_disks(&locked, &files)).await?
    };
    let snapshot = async {
        if was_stopped {
            down::tear_down(handle, DownMode::UntilBoot, events).await?;
            // The last writes may have failed.
            damage::check(handle).await?;
        }
        match booted {
            Some(booted) => Box::pin(memory::save(layout, booted, copy_disks, events)).await?,
            None => copy_disks.await?,
        }
        let locked = handle.clone();
        blocking("write the snapshot", move || publish(&locked, snapshot, &target)).await?
    };
    let snapshot = snapshot.await.inspect_err(|_| drop(state::remove_tree(&layout.trash())));
    Ok(Captured { snapshot, was_stopped })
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

fn copy_disks(Cluster { layout, .. }: &Cluster, files: &Files) -> Result<(), ClusterError> {
    let staged = layout.trash();
    files.write(&staged)?;
    copy::nodes(&layout.dir(), &staged, &layout.existing_nodes()?)?;
    shared_volumes::pack(&layout.dir(), &staged)?;
    copy::if_present(&layout.dir(), &staged, BOOTED_AS)?;
    copy::if_present(&layout.dir(), &staged, Layout::LOADED_IMAGES)?;
    copy::if_present(&layout.dir(), &staged, leases::FILE)
}

/// Lists the copied files in the description, and moves everything to `target`.
fn publish(
    Cluster { layout, .. }: &Cluster,
    mut snapshot: Snapshot,
    target: &Path,
) -> Result<Snapshot, ClusterError> {
    let staged = layout.trash();
    for node in layout.existing_nodes()? {
        for (part, lengths) in [("disks", &mut snapshot.disks), (memory::DIR, &mut snapshot.memory)] {
            let dir = Path::new("nodes").join(node.as_str()).join(part);
            for file in fs::read_dir(staged.join(&dir)).into_iter().flatten().flatten() {
                let found = file.metadata().map_err(ClusterError::file("read", file.path()))?;
                lengths.insert(dir.join(file.file_name()), found.len());
                snapshot.size_bytes += found.blocks() * 512;
            }
        }
    }
    if let Ok(found) = staged.join(shared_volumes::ARCHIVE).metadata() {
        snapshot.disks.insert(shared_volumes::ARCHIVE.into(), found.len());
        snapshot.size_bytes += found.len();
    }
    state::write_json(&staged.join(DESCRIPTION), &snapshot)?;
    state::private_dir(target.parent().unwrap_or(target))?;
    match copy::sync(&staged).and_then(|()| copy::rename(&staged, target, RenameFlags::NOREPLACE)) {
        Ok(()) => Ok(snapshot),
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
            Err(refuse(&snapshot.name, SnapshotProblem::Exists))
        }
        Err(e) => Err(ClusterError::file("create", target)(e)),
    }
}
