//! Prepares the host's side of a container's volumes, before its node starts.

use crate::{
    ClusterError, Layout, LockedCluster, migrate,
    plan::state_disk,
    state::{
        shared_volumes,
        volumes::{StoredVolume, copy_durably, host_source, last_spec, new_volume},
    },
};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Mutex,
};
use stead_core::NodeName;
use stead_files::state;
use stead_machine::NodeMachine;
use stead_spec::{
    NodeSpec,
    node::{Sharing, Volume},
};

/// Nodes start concurrently, and two of them may have a copy of one volume.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Returns the nodes whose disks have a container's anonymous volumes.
pub fn with_anonymous(layout: &Layout) -> Vec<NodeName> {
    let is_anonymous = |volume: &Volume| {
        volume.source.is_none() && volume.file.is_none() && !volume.tmpfs && !volume.read_only
    };
    let mut nodes = layout.existing_nodes().unwrap_or_default();
    nodes.retain(|node| {
        let container = last_spec(&layout.node_spec_dir(node)).and_then(|spec| spec.container);
        container.is_some_and(|container| container.volumes.iter().any(is_anonymous))
    });
    nodes
}

/// Gives the disk of each of those nodes a second name in a new volume, which no service uses. Returns those names.
pub fn keep_anonymous(cluster: &LockedCluster) -> Result<Vec<(NodeName, PathBuf)>, ClusterError> {
    let mut kept = Vec::new();
    for node in with_anonymous(&cluster.layout) {
        let machine: Option<NodeMachine> =
            state::read_json(&cluster.layout.node(&node).join("machine.json"))?;
        let Some(machine) = machine else { continue };
        let Some(disk) = state_disk::data_disk(&machine).filter(|disk| disk.path.exists()) else { continue };
        let directory = new_volume(&machine, "anonymous")?.data();
        let name = directory.join("disk.img");
        create_directory(&directory)?;
        match fs::hard_link(&disk.path, &name) {
            Ok(()) => stead_files::sync_entry(&name).map_err(ClusterError::file("create", &name))?,
            Err(_) => copy_durably(&disk.path, &name)?,
        }
        kept.push((node, name));
    }
    Ok(kept)
}

/// Call this before the node's stored spec is replaced. Blocks.
pub(super) fn prepare(machine: &NodeMachine, spec: &NodeSpec) -> Result<(), ClusterError> {
    let _turn = ONE_AT_A_TIME.lock();
    // The machine's directory is `<cluster>/nodes/<node>`.
    let cluster_dir = machine.dir.ancestors().nth(2).unwrap_or(&machine.dir);
    shared_volumes::unpack(cluster_dir)?;
    for on_node in spec.container.iter().flat_map(|container| container.shared_directories()) {
        create_directory(&shared_volumes::directory(cluster_dir, &on_node).join(Sharing::DATA))?;
    }
    for volume in spec.container.iter().flat_map(|container| &container.volumes) {
        let Some((source, sharing)) = host_source(machine, spec, volume) else { continue };
        let stored = StoredVolume(source.to_owned());
        match sharing {
            Sharing::Bind => create_directory(source)?,
            Sharing::Named => {
                stored.reserve(&machine.cluster).and_then(|()| create_directory(&stored.data()))?
            }
            Sharing::External => stored.mark_external()?,
            Sharing::Cluster => {}
        }
    }
    migrate::move_volumes(machine, spec)
}

fn create_directory(path: &Path) -> Result<(), ClusterError> {
    if path.exists() {
        return Ok(());
    }
    fs::create_dir_all(path)
        .and_then(|()| stead_files::sync_entry(path))
        .map_err(ClusterError::file("create", path))
}
