//! Starts, stops, kills and deletes a cluster's machines.
//!
//! This module acts on a machine's supervisor and files. The plan decides when and why that happens.

pub mod power_cut;
pub(crate) mod save_state;
pub mod volumes;

use crate::{ClusterError, Layout, blocking::blocking, plan::state_disk, state::lock::try_lock};
use futures_util::future::join_all;
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_agent::Client;
use stead_core::NodeName;
use stead_files::{Lock, state};
use stead_machine::{
    Machine, NodeMachine, TeardownError, backend::DiscardScope, disks, stored, stored::SuppliedNode,
    supervise,
};
use stead_os::poll::Poller;
use stead_spec::{NodeSpec, agent::StopRequest, node::DATA_LABEL};

/// How long a node may take to stop its services.
const STOP_SECONDS: u32 = stead_core::engine::LONGEST_STOP_SECONDS;
/// How long a machine may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(STOP_SECONDS as u64 + 5);
/// How much longer hardware may take to power off.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(25);
/// How long an agent may be silent before its node counts as powered off.
const SILENCE: Duration = Duration::from_secs(5);

pub(crate) fn machine_error<E: std::error::Error + Send + Sync + 'static>(
    action: &'static str,
    node: &NodeName,
) -> impl FnOnce(E) -> ClusterError + use<E> {
    let node = node.clone();
    move |e| ClusterError::Machine { action, node, source: Box::new(e) }
}

/// Starts a machine with this node spec. Returns once its supervisor is running.
pub(crate) async fn start(
    host: &crate::Host,
    mut spec: NodeMachine,
    node: &NodeSpec,
) -> Result<(), ClusterError> {
    spec.supplied = supply_node(host, &spec).await?;
    let exe = host.exe.clone();
    state::private_dir(&spec.spec_dir)?;
    if !spec.disks.is_empty() {
        state::private_dir(&spec.dir.join("disks"))?;
    }
    if node.container.is_some() {
        let (machine, node) = (spec.clone(), node.clone());
        blocking("prepare the volumes", move || volumes::prepare(&machine, &node)).await??;
    }
    state::write_json(&spec.spec_dir.join("node.json"), node)?;
    let name = spec.name.clone();
    let renamed = follow_rename(&spec)?;
    if let Some(disk) = state_disk::data_disk(&spec).filter(|_| node.container.is_some()).cloned() {
        // A container image has no mkfs.
        let id = stead_os::random().map_err(machine_error("format the disk of", &name))?;
        blocking("format a disk", move || disks::ensure_filesystem(&disk.path, disk.size, DATA_LABEL, id))
            .await?
            .map_err(machine_error("format the disk of", &name))?;
    }
    blocking("start a machine", move || supervise::spawn(&exe, &spec, false))
        .await?
        .map_err(machine_error("start", &name))?;
    renamed.map_or(Ok(()), |old| fs::remove_file(&old).map_err(ClusterError::file("remove", old)))
}

/// Stores the files with which a machine boots this release's `stead-node`. Returns `None` if its image's files do.
pub(crate) async fn supply_node(
    host: &crate::Host,
    machine: &NodeMachine,
) -> Result<Option<SuppliedNode>, ClusterError> {
    if machine.keeps_stead_node {
        return Ok(None);
    }
    let (store, own) = (host.store()?, host.stead_node());
    let in_image = machine.stead_node.clone();
    let initrd = machine.initrd.clone().filter(|_| machine.backend.has_kernel());
    let supply = move || {
        let supplied = store.supply_node(&own, &in_image, initrd.as_deref())?;
        Ok(supplied.map(|files| SuppliedNode {
            stead_node: store.blob(&files.stead_node.digest),
            initrd: files.initrd.map(|initrd| store.blob(&initrd.digest)),
        }))
    };
    blocking("store this release's stead-node", supply).await?
}

/// Stops a machine. If `agent` is given, it stops the node's services in order. Anything still running after the
/// deadline is killed. Does nothing if the machine is not running.
pub(crate) async fn stop(dir: &Path, node: &NodeName, agent: Option<&Client>) -> Result<(), ClusterError> {
    if let Some(agent) = agent
        && supervise::observe(dir).is_some()
    {
        // Record the intent before calling the agent, so that the exit is not reported as a crash.
        supervise::mark_stopping(dir).map_err(machine_error("stop", node))?;
        // If the agent does not respond, the supervisor stops the machine with a signal.
        let _ = agent.shutdown(&StopRequest { deadline_s: STOP_SECONDS }).await;
    }
    let dir = dir.to_owned();
    blocking("stop a machine", move || supervise::stop(&dir, STOP_TIMEOUT))
        .await?
        .map_err(machine_error("stop", node))
}

/// Powers a bare-metal node off, and waits until its agent is gone.
pub(crate) async fn power_off(agent: &Client) -> Result<(), ClusterError> {
    agent.shutdown(&StopRequest { deadline_s: STOP_SECONDS }).await?;
    let poller = Poller::new(STOP_TIMEOUT + POWER_OFF_TIMEOUT, SILENCE / 10);
    while let Ok(Ok(_)) = tokio::time::timeout(SILENCE, agent.status()).await {
        if !poller.wait().await {
            let reason = "it did not power off".to_owned();
            return Err(ClusterError::Program { node: agent.node().clone(), reason });
        }
    }
    Ok(())
}

/// Stops the services of Incus or LXD nodes that are about to shut down together, and whose stops are already recorded.
///
/// Each member hands over its database role in turn, and each time the leader probes every member. A node that is still
/// up refuses the probe at once, whereas one that has powered off delays it by a second.
pub(crate) async fn stop_services(agents: impl Iterator<Item = &Client>) {
    let request = StopRequest { deadline_s: STOP_SECONDS };
    // Ignore errors: other engines refuse, and a node's shutdown stops its services anyway.
    join_all(agents.map(|agent| tokio::time::timeout(STOP_TIMEOUT, agent.stop_services(&request)))).await;
}

/// Kills a machine. Does nothing if the machine is not running.
pub(crate) async fn kill(dir: &Path, node: &NodeName) -> Result<(), ClusterError> {
    let dir = dir.to_owned();
    blocking("kill a machine", move || supervise::kill(&dir)).await?.map_err(machine_error("kill", node))
}

/// Kills the machines of these nodes and returns their errors. The caller must call [`clean_up_all`] afterwards.
pub(crate) async fn kill_all(layout: &Layout, nodes: &[NodeName]) -> Result<Vec<ClusterError>, ClusterError> {
    let dirs: Vec<PathBuf> = nodes.iter().map(|node| layout.node(node)).collect();
    let killed = blocking("kill machines", move || supervise::kill_all(&dirs)).await?;
    Ok(killed
        .into_iter()
        .zip(nodes)
        .filter_map(|(result, node)| result.err().map(machine_error("kill", node)))
        .collect())
}

/// Takes the lock of a stopped machine so that no process can start it. Returns `None` if the machine has no directory,
/// and fails if it is running.
pub fn lock_stopped(dir: &Path, node: &NodeName) -> Result<Option<Lock>, ClusterError> {
    match try_lock(&dir.join("lock")) {
        Ok(Some(lock)) => Ok(Some(lock)),
        Ok(None) => Err(ClusterError::Machine {
            action: "stop",
            node: node.clone(),
            source: Box::new(io::Error::other("the machine was restarted in the meantime")),
        }),
        Err(ClusterError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Removes the host resources that a killed supervisor left behind. The machine must not be running.
pub async fn clean_up(dir: &Path, node: &NodeName) -> Result<(), ClusterError> {
    let Some(spec) = stored::read(dir) else {
        return Ok(());
    };
    blocking("clean up a machine", move || supervise::cleanup(&[spec]))
        .await?
        .map_err(machine_error("clean up", node))
}

/// Like [`clean_up`], for all machines of a cluster.
pub(crate) async fn clean_up_all(layout: &Layout, nodes: &[NodeName]) -> Result<(), ClusterError> {
    for_all(layout, nodes, supervise::cleanup).await
}

/// Deletes everything that the cluster stores on remotes, including disks. Call [`clean_up_all`] first.
pub(crate) async fn discard_all(layout: &Layout, nodes: &[NodeName]) -> Result<(), ClusterError> {
    for_all(layout, nodes, |specs| supervise::discard(specs, DiscardScope::Cluster)).await
}

async fn for_all(
    layout: &Layout,
    nodes: &[NodeName],
    remove: fn(&[Machine]) -> Result<(), TeardownError>,
) -> Result<(), ClusterError> {
    let specs: Vec<Machine> = nodes.iter().filter_map(|node| stored::read(&layout.node(node))).collect();
    let cluster = layout.cluster().clone();
    blocking("clean up machines", move || remove(&specs))
        .await?
        .map_err(|source| ClusterError::Cleanup { cluster, source })
}

/// Deletes the files of a stopped machine, including its disks. Fails if the machine is running.
pub(crate) async fn delete(dir: &Path, node: &NodeName) -> Result<(), ClusterError> {
    let guard = lock_stopped(dir, node)?;
    clean_up(dir, node).await?;
    if let Some(spec) = stored::read(dir) {
        let discarded =
            blocking("delete a machine's disks", move || supervise::discard(&[spec], DiscardScope::Machines));
        discarded.await?.map_err(machine_error("delete the disks of", node))?;
    }
    fs::remove_dir_all(dir).map_err(ClusterError::file("remove", dir))?;
    drop(guard);
    Ok(())
}

/// Hard-links the data disk to its new name if the cluster file added, renamed or removed a data disk.
///
/// Returns the old path. The caller removes it once the new path has been saved in `machine.json`.
fn follow_rename(new: &NodeMachine) -> Result<Option<PathBuf>, ClusterError> {
    let Some(disk) = state_disk::data_disk(new) else { return Ok(None) };
    let last: Option<NodeMachine> = state::read_json(&new.dir.join("machine.json")).unwrap_or_default();
    // Use the current disk directory, because the state directory may have been moved.
    let name = last.as_ref().and_then(state_disk::data_disk).and_then(|disk| disk.path.file_name());
    let old = new.dir.join("disks").join(name.map_or(Path::new(state_disk::FILE), Path::new));
    if new.disks.iter().any(|disk| disk.path == old) || !old.exists() || disk.path.exists() {
        return Ok(None);
    }
    fs::hard_link(&old, &disk.path).map_err(ClusterError::file("rename", &old))?;
    Ok(Some(old))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fixtures::{DATA, desired_state},
        plan::state_disk::FILE,
    };
    use stead_core::EngineKind;

    #[test]
    fn a_data_disk_that_is_added_to_the_file_takes_over_the_state() {
        let dir = tempfile::tempdir().unwrap();
        let disks = dir.path().join("disks");
        fs::create_dir(&disks).unwrap();
        fs::write(disks.join(FILE), "state").unwrap();
        let mut new =
            desired_state(&format!("nodes: 1\n{DATA}"), 1, EngineKind::Incus).nodes.remove(0).machine;
        new.dir = dir.path().to_owned();
        new.disks[0].path = disks.join("data.raw");
        assert_eq!(follow_rename(&new).unwrap(), Some(disks.join(FILE)));
        assert_eq!(fs::read_to_string(&new.disks[0].path).unwrap(), "state");
        // An existing disk is never replaced.
        assert_eq!(follow_rename(&new).unwrap(), None);
    }
}
