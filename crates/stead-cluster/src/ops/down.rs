//! `stead down`: tears a cluster down in reverse order of creation. Deleting a cluster needs no plan, so that it works on
//! damaged state. It continues after failures and reports all of them.

use super::power;
use crate::{
    Capability, Cluster, ClusterError, Events, Layout, LockedCluster, Plan, Record,
    access::remote,
    apply::{machines, members::records, observe},
    blocking::blocking,
    error::RequestError,
    faults::life_cycle,
    plan::{Deletion, DeletionKind, Power, state_disk},
    state::{claim, identities},
};
use std::{collections::BTreeSet, fs};
use stead_core::{ClusterName, NodeName};
use stead_files::{Lock, state};
use stead_machine::supervise;
use stead_network::{HostNetworkSpec, host_routes};

/// How a cluster is taken down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownMode {
    /// Kill the machines and delete everything, including disks.
    Delete,
    /// Shut the machines down cleanly and keep the disks, certificates and record, so that `up` can restart the
    /// cluster.
    KeepDisks,
    /// Like [`DownMode::KeepDisks`], but `up --all` restarts the cluster when the host boots.
    UntilBoot,
}

/// Takes a cluster down. Also cleans up a partially created cluster.
///
/// # Errors
/// [`ClusterError::Several`] lists everything that could not be stopped or removed.
pub async fn down(cluster: &LockedCluster, mode: DownMode, events: &Events) -> Result<(), ClusterError> {
    let layout = &cluster.layout;
    if !cluster.site.controls(Capability::Machines) {
        check_mode(cluster, mode)?;
        return power::reach(cluster, layout.existing_nodes()?.into_iter().collect(), Power::Off, events)
            .await;
    }
    kill_orphans(layout, events).await?;
    if !layout.dir().exists() {
        if !claim::is_held(layout) {
            return Ok(());
        }
        // Recreate the directory so that the normal teardown removes what is left on the host.
        state::private_dir(&layout.network())?;
    }
    let guards = tear_down(cluster, mode, events).await?;
    if mode != DownMode::Delete {
        return Ok(());
    }
    events.step("files");
    let (dir, trash) = (layout.dir(), layout.trash());
    state::check_unmounted(&dir)?;
    fs::rename(&dir, &trash).map_err(ClusterError::file("remove", &dir))?;
    drop(guards);
    Ok(state::remove_tree(&trash)?)
}

/// Fails if the cluster cannot be taken down in this way.
pub fn check_mode(cluster: &Cluster, mode: DownMode) -> Result<(), ClusterError> {
    if mode != DownMode::KeepDisks && !cluster.site.controls(Capability::Machines) {
        return Err(RequestError::MetalDelete(cluster.name().clone()).into());
    }
    Ok(())
}

/// Ends the faults that would keep nodes from stopping, and shuts all nodes down cleanly. The network stays.
pub async fn shut_down(cluster: &LockedCluster, events: &Events) -> Result<(), ClusterError> {
    life_cycle::end_for_shutdown(&cluster.layout, true, events).await;
    stop_in_order(cluster, &cluster.layout.existing_nodes()?, events).await
}

/// Stops each container before those that it depends on, and all other nodes at once.
async fn stop_in_order(
    cluster: &LockedCluster,
    nodes: &[NodeName],
    events: &Events,
) -> Result<(), ClusterError> {
    let mut left = BTreeSet::from_iter(nodes.iter().cloned());
    if let Ok(Record { spec, .. }) = cluster.record() {
        let mut running = spec.resolve();
        loop {
            let containers = running.iter().filter_map(|node| spec.roles.get(&node.role)?.container.as_ref());
            let needed = BTreeSet::from_iter(
                containers.flat_map(|container| &container.depends_on).map(String::as_str),
            );
            let (later, now): (Vec<_>, Vec<_>) =
                running.into_iter().partition(|node| needed.contains(node.role.as_str()));
            if later.is_empty() || now.is_empty() {
                break;
            }
            power::reach(
                cluster,
                now.iter().filter_map(|node| left.take(&node.name)).collect(),
                Power::Off,
                events,
            )
            .await?;
            running = later;
        }
    }
    power::reach(cluster, left, Power::Off, events).await
}

/// Returns the plan that shuts down all nodes.
pub async fn shutdown_plan(cluster: &Cluster) -> Result<Plan, ClusterError> {
    power::plan(cluster, cluster.layout.existing_nodes()?.into_iter().collect(), Power::Off).await
}

/// Returns the instances, volumes and disks that deleting the cluster destroys, sorted.
pub async fn deletions(cluster: &Cluster) -> Vec<Deletion> {
    let operator = identities::operator(&cluster.layout).ok();
    let (observed, agents) =
        observe::from_files(&cluster.layout, operator.as_ref(), observe::Agents::new()).unwrap_or_default();
    let mut found: Vec<Deletion> = observed.nodes.iter().flat_map(|(name, node)| node.disks(name)).collect();
    if let Ok(Record { engine, .. }) = cluster.record()
        && let Some(facts) = engine.facts().filter(|_| state_disk::has_pools(engine))
    {
        let unknown = |node: &NodeName| Deletion {
            node: node.clone(),
            kind: DeletionKind::AllInstances,
            name: engine.to_string(),
        };
        let listed =
            records::of_members(&observed, &agents, facts, records::ALL, records::QUICK_TIMEOUT).await;
        found.extend(listed.unwrap_or_else(|| observed.members.iter().map(unknown).collect()));
    }
    found.sort();
    found
}

/// Stops the machines and removes the network, but leaves the cluster's directory. Returns the machines' locks.
pub async fn tear_down(
    handle: &LockedCluster,
    mode: DownMode,
    events: &Events,
) -> Result<Vec<Lock>, ClusterError> {
    let layout = &handle.layout;
    let cluster = layout.cluster();
    if mode == DownMode::KeepDisks
        && let Ok(record) = handle.record()
    {
        // Record this first, so that `up --all` skips the cluster even if stopping it fails.
        Record { stopped: true, ..record }.save(layout)?;
    }
    life_cycle::end_for_shutdown(layout, mode != DownMode::Delete, events).await;
    events.step("nodes");
    let nodes = layout.existing_nodes()?;
    let mut errors = Vec::new();
    // Each node needs a file descriptor for its lock.
    stead_os::process_state::raise_open_file_limit();
    if mode == DownMode::Delete {
        errors.extend(machines::kill_all(layout, &nodes).await?);
    } else {
        // A node that has not stopped still needs the network.
        stop_in_order(handle, &nodes, events).await?;
    }
    // Hold the machines' locks until their directories are deleted.
    let mut guards = Vec::new();
    for node in &nodes {
        match machines::lock_stopped(&layout.node(node), node) {
            Ok(guard) => guards.extend(guard),
            Err(e) => errors.push(e),
        }
    }
    events.step("network");
    // Remove the network first. Deleting the namespace together with all its links is much faster than deleting the
    // links one by one.
    if let Err(e) = network_down(layout, cluster, events).await {
        errors.push(e);
    }
    if let Err(e) = machines::clean_up_all(layout, &nodes).await {
        errors.push(e);
    }
    let layers = layout.layers();
    let unmounted = blocking("unmount layers", move || stead_machine::layers::unmount_all(&layers)).await?;
    if let Err(e) = unmounted {
        errors.push(ClusterError::Layers { cluster: cluster.clone(), source: e });
    }
    if !errors.is_empty() {
        // Keep the state files, so that another `down` can remove what is left.
        return Err(ClusterError::combined(errors));
    }
    warn_of_forgotten_remote(layout, &nodes, events);
    if mode == DownMode::Delete {
        machines::discard_all(layout, &nodes).await?;
    }
    let name = cluster.clone();
    blocking("wait for the systemd scope", move || supervise::wait_for_scope_removal(&name)).await?;
    claim::release(layout);
    Ok(guards)
}

/// Warns if the cluster ran on a remote that is no longer configured. The cluster's resources on that remote cannot be
/// deleted.
fn warn_of_forgotten_remote(layout: &Layout, nodes: &[NodeName], events: &Events) {
    let hosting =
        nodes.iter().find_map(|node| remote::machine(layout, node).ok()).and_then(|machine| machine.hosting);
    if let Some(hosting) = hosting.filter(|hosting| hosting.check().is_err()) {
        events.warning(format!(
            "remote {} is no longer configured, so this cluster's resources were left on it; they are \
             marked with user.stead.owner={}",
            hosting.remote, hosting.owner
        ));
    }
}

/// Kills machines whose state directories were deleted while they were running.
pub async fn kill_orphans(layout: &Layout, events: &Events) -> Result<(), ClusterError> {
    let dir = layout.dir();
    let orphans = blocking("find orphaned machines", move || supervise::orphans(&dir)).await?;
    if orphans.is_empty() {
        return Ok(());
    }
    let cluster = layout.cluster();
    // An interrupted `up` can leave supervisors that are still starting. They are stopped too, but nothing was lost.
    let dir = layout.dir();
    if blocking("find orphaned machines", move || supervise::has_lost_files(&dir)).await? {
        events.warning(format!(
            "the files of cluster {cluster} were deleted while it was running; stopping its remaining machines"
        ));
    }
    let dir = layout.dir();
    let left = blocking("kill orphaned machines", move || supervise::stop_orphans(&dir)).await?;
    if left.is_empty() {
        return Ok(());
    }
    let pids: Vec<String> = left.iter().map(i32::to_string).collect();
    Err(ClusterError::StillRunning { cluster: cluster.clone(), pids })
}

async fn network_down(layout: &Layout, cluster: &ClusterName, events: &Events) -> Result<(), ClusterError> {
    let spec = layout.last_network();
    let without_routes = HostNetworkSpec { host_routes: Vec::new(), ..spec.clone() };
    for change in host_routes::changes(&without_routes, Some(&spec)) {
        events.step(format!("this host: {change}"));
    }
    blocking("tear down the network", move || stead_network::down(&spec))
        .await?
        .map_err(|e| ClusterError::Network { cluster: cluster.clone(), source: Box::new(e) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        process::{Command, Stdio},
        time::Duration,
    };
    use stead_os::poll::poll_until;

    #[tokio::test]
    async fn starting_supervisor_is_stopped_without_a_warning() {
        let state = tempfile::tempdir().unwrap();
        let layout = Layout::new(state.path(), &"demo".parse().unwrap());
        fs::create_dir_all(layout.network()).unwrap();
        // This process has the arguments of a supervisor, and has not taken its lock yet.
        fs::write(state.path().join("network"), "trap exit QUIT; read -r _").unwrap();
        let mut command = Command::new("sh");
        command.args(["network", "run"]).arg(layout.network().join("network.json"));
        let mut child = command.current_dir(state.path()).stdin(Stdio::piped()).spawn().unwrap();
        let is_found = || std::future::ready(supervise::orphans(&layout.dir()).pop());
        poll_until(Duration::from_secs(60), Duration::from_millis(5), is_found).await.unwrap();
        let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
        kill_orphans(&layout, &Events::to(sender)).await.unwrap();
        assert_eq!((supervise::orphans(&layout.dir()), events.recv().await), (Vec::new(), None));
        child.wait().unwrap();
    }
}
