//! `stead down`: tears a cluster down in reverse order of creation. Continues after failures and reports all of them.

use crate::{
    ClusterError, Events, Host, Layout, Record,
    access::remote,
    apply::{machines, machines::save_state},
    blocking::blocking,
    error::RequestError,
    metal,
    state::claim,
};
use futures_util::future::join_all;
use std::fs;
use stead_agent::Client;
use stead_files::{Lock, state};
use stead_machine::supervise;
use stead_model::{ClusterName, NodeName};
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
/// Fails if the cluster does not exist. [`ClusterError::Several`] lists everything that could not be removed.
pub async fn down(
    host: &Host,
    cluster: &ClusterName,
    mode: DownMode,
    events: &Events,
) -> Result<(), ClusterError> {
    let layout = host.layout(cluster);
    if !layout.dir().exists() && host.is_bare_metal(cluster)? {
        return match mode {
            DownMode::KeepDisks => metal::nodes::power_off_all(&host.metal_layout(cluster), events).await,
            DownMode::Delete | DownMode::UntilBoot => Err(RequestError::MetalDelete(cluster.clone()).into()),
        };
    }
    let deleted = !layout.dir().exists() && claim::is_held(&layout);
    if !deleted && !layout.dir().exists() && !layout.trash().exists() {
        return Err(ClusterError::NoCluster(cluster.clone()));
    }
    let _lock = layout.take_lock()?;
    kill_orphans(&layout, events).await?;
    if deleted {
        // Recreate the directory so that the normal teardown removes what is left on the host.
        state::private_dir(&layout.network())?;
    }
    if !layout.dir().exists() {
        let _ = fs::remove_file(layout.lock());
        return Ok(());
    }
    let guards = tear_down(&layout, mode, events).await?;
    if mode != DownMode::Delete {
        return Ok(());
    }
    events.step("files");
    let (dir, trash) = (layout.dir(), layout.trash());
    state::check_unmounted(&dir)?;
    fs::rename(&dir, &trash).map_err(ClusterError::file("remove", &dir))?;
    drop(guards);
    state::remove_tree(&trash)?;
    let _ = fs::remove_file(layout.lock());
    Ok(())
}

/// Stops the machines and removes the network, but leaves the cluster's directory. The caller holds the cluster's lock.
/// Returns the machines' locks.
pub(crate) async fn tear_down(
    layout: &Layout,
    mode: DownMode,
    events: &Events,
) -> Result<Vec<Lock>, ClusterError> {
    let cluster = layout.cluster();
    if mode == DownMode::KeepDisks
        && let Ok(Some(record)) = Record::load(layout)
    {
        // Record this first, so that `up --all` skips the cluster even if stopping it fails.
        Record { stopped: true, ..record }.save(layout)?;
    }
    events.step("nodes");
    let nodes = layout.existing_nodes()?;
    let mut errors = Vec::new();
    // Each node needs a file descriptor for its lock or its connection.
    stead_os::process_state::raise_open_file_limit();
    nodes.iter().for_each(|node| events.node(node, "stopping", ""));
    let stopped = match mode {
        DownMode::Delete => machines::kill_all(layout, &nodes).await?,
        DownMode::KeepDisks | DownMode::UntilBoot => stop_cleanly(layout, &nodes).await,
    };
    for (node, result) in nodes.iter().zip(&stopped) {
        match result {
            Ok(()) => events.node(node, "stopped", ""),
            Err(e) => events.node(node, "failed", crate::error::chain(e)),
        }
    }
    errors.extend(stopped.into_iter().filter_map(Result::err));
    if errors.iter().any(|e| matches!(e, ClusterError::StateNotSaved { .. })) {
        // A node whose state could not be saved is still running and needs the network.
        return Err(ClusterError::combined(errors));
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
pub(crate) async fn kill_orphans(layout: &Layout, events: &Events) -> Result<(), ClusterError> {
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

/// Finishes any shutdowns that an interrupted command started. When this returns, no machine is still stopping.
pub(crate) async fn finish_pending_stops(layout: &Layout) -> Result<(), ClusterError> {
    let nodes = layout.existing_nodes()?;
    save_state::resume_all(layout, &nodes).await?;
    let ending = nodes.iter().filter(|node| supervise::is_stopping(&layout.node(node)));
    let ending: Vec<Client> = ending.filter_map(|node| remote::running_agent(layout, node)).collect();
    join_all(ending.iter().map(Client::stop_workloads)).await;
    machines::finish_stops(layout).await
}

/// Shuts down these nodes cleanly. Workloads are stopped first, because a member may need the other members to be
/// running in order to stop its workloads.
pub(crate) async fn stop_cleanly(layout: &Layout, nodes: &[NodeName]) -> Vec<Result<(), ClusterError>> {
    let agents: Vec<Option<Client>> = nodes.iter().map(|node| remote::running_agent(layout, node)).collect();
    // Record the intent for all nodes before any workload stops, so that `up` restarts all of them after an
    // interruption.
    let begin = |node: &NodeName| match save_state::required_disk(layout, node) {
        Some(disk) if save_state::pending(layout, node).is_none() => save_state::begin(layout, node, &disk),
        Some(_) => Ok(()),
        None => {
            let _ = supervise::mark_stopping(&layout.node(node));
            Ok(())
        }
    };
    let begun: Vec<Result<(), ClusterError>> = nodes.iter().map(begin).collect();
    // Ignore errors: an unreachable engine stops its own workloads at shutdown.
    let rested = join_all(agents.iter().flatten().map(Client::stop_workloads)).await;
    // A node whose workloads or state are not saved yet still needs its daemon, and that daemon needs the others.
    let is_saving = nodes.iter().any(|node| save_state::pending(layout, node).is_some());
    if !is_saving && begun.iter().all(Result::is_ok) && rested.iter().all(Result::is_ok) {
        machines::stop_services(agents.iter().flatten()).await;
    }
    let stops = nodes.iter().zip(&agents).zip(begun).map(|((node, agent), begun)| async {
        begun?;
        save_state::resume(layout, node).await?;
        machines::stop(&layout.node(node), node, agent.as_ref()).await
    });
    join_all(stops).await
}

async fn network_down(layout: &Layout, cluster: &ClusterName, events: &Events) -> Result<(), ClusterError> {
    // If the spec is unreadable, an empty one works too, because all names derive from the cluster name.
    let spec =
        state::read_json::<HostNetworkSpec>(&layout.network().join("network.json")).unwrap_or_default();
    let mut spec = spec.unwrap_or_else(|| HostNetworkSpec {
        cluster: cluster.clone(),
        dir: layout.network(),
        bridges: Vec::new(),
        publish: Vec::new(),
        host_routes: Vec::new(),
        services: Vec::new(),
    });
    // The state directory may have been moved.
    spec.dir = layout.network();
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
