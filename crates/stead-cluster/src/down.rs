//! `down`: removes everything of a cluster, in reverse order, and reports every error, not only the first.

use crate::{
    ClusterError, Events, Host, Layout, Record,
    blocking::blocking,
    claim, files, identities,
    machines::{self, save_state},
    remote,
};
use futures_util::future::join_all;
use std::fs;
use stead_agent::Client;
use stead_machine::{network::HostNetworkSpec, supervise};
use stead_model::{ClusterName, NodeName};

/// How a cluster is taken down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownMode {
    /// Everything is deleted, including disks; machines are killed, since nothing of them is needed any more.
    Delete,
    /// Machines are stopped cleanly; disks, certificates and the record stay, and `up` continues with them.
    KeepDisks,
    /// As [`DownMode::KeepDisks`], until this host boots again: `up --all` starts the cluster.
    UntilBoot,
}

/// Takes a cluster down. A missing cluster is an error; an incomplete one is cleaned up.
///
/// # Errors
/// [`ClusterError::Several`] with everything that could not be removed.
pub async fn down(
    host: &Host,
    cluster: &ClusterName,
    mode: DownMode,
    events: &Events,
) -> Result<(), ClusterError> {
    let layout = host.layout(cluster);
    let deleted = !layout.dir().exists() && claim::is_held(&layout);
    if !deleted && !layout.dir().exists() && !layout.trash().exists() {
        return Err(ClusterError::NoCluster(cluster.clone()));
    }
    let _lock = layout.take_lock()?;
    end_orphans(&layout, events).await?;
    if deleted {
        // What is left on the host is removed as ever.
        files::private_dir(&layout.network())?;
    }
    if !layout.dir().exists() {
        let _ = fs::remove_file(layout.lock());
        return Ok(());
    }
    if mode == DownMode::KeepDisks
        && let Ok(Some(record)) = Record::load(&layout)
    {
        // Noted first: even if stopping fails, `up --all` must not start it.
        Record { stopped: true, ..record }.save(&layout)?;
    }
    events.step("nodes");
    let nodes = layout.existing_nodes()?;
    let mut errors = Vec::new();
    // A lock of each node, or a connection to it.
    stead_os::origin::allow_files();
    nodes.iter().for_each(|node| events.node(node, "stopping", ""));
    let stopped = match mode {
        DownMode::Delete => machines::kill_all(&layout, &nodes).await?,
        DownMode::KeepDisks | DownMode::UntilBoot => stop_cleanly(&layout, &nodes).await,
    };
    for (node, result) in nodes.iter().zip(&stopped) {
        match result {
            Ok(()) => events.node(node, "stopped", ""),
            Err(e) => events.node(node, "failed", crate::error::chain(e)),
        }
    }
    errors.extend(stopped.into_iter().filter_map(Result::err));
    if errors.iter().any(|e| matches!(e, ClusterError::StateNotSaved { .. })) {
        // That node still runs, and needs its network.
        return ClusterError::all(errors);
    }
    // The machines' locks are held until their directories are gone.
    let mut guards = Vec::new();
    for node in &nodes {
        match machines::hold(&layout.node(node), node) {
            Ok(guard) => guards.extend(guard),
            Err(e) => errors.push(e),
        }
    }
    events.step("network");
    // First: the kernel removes all links of a network at once much faster than one after the other.
    if let Err(e) = network_down(&layout, cluster).await {
        errors.push(e);
    }
    if let Err(e) = machines::clean_up_all(&layout, &nodes).await {
        errors.push(e);
    }
    let layers = layout.layers();
    let unmounted = blocking("unmount layers", move || stead_machine::layers::unmount_all(&layers)).await?;
    if let Err(e) = unmounted {
        errors.push(ClusterError::Layers { cluster: cluster.clone(), source: e });
    }
    if !errors.is_empty() {
        // The files stay: they record what is left, and another `down` tries again.
        return ClusterError::all(errors);
    }
    warn_of_forgotten_remote(&layout, &nodes, events);
    if mode == DownMode::Delete {
        machines::discard_all(&layout, &nodes).await?;
    }
    claim::release(&layout);
    if mode != DownMode::Delete {
        return Ok(());
    }
    events.step("files");
    let (dir, trash) = (layout.dir(), layout.trash());
    files::check_unmounted(&dir)?;
    fs::rename(&dir, &trash).map_err(ClusterError::file("remove", &dir))?;
    drop(guards);
    files::remove_tree(&trash)?;
    let _ = fs::remove_file(layout.lock());
    Ok(())
}

/// Nothing can be removed from a remote that this host does not know any more.
fn warn_of_forgotten_remote(layout: &Layout, nodes: &[NodeName], events: &Events) {
    let hosting =
        nodes.iter().find_map(|node| remote::machine(layout, node).ok()).and_then(|machine| machine.hosting);
    if let Some(hosting) = hosting.filter(|hosting| hosting.check().is_err()) {
        events.warning(format!(
            "remote {} is not known any more, and keeps what this cluster has there: all with user.stead.owner={}",
            hosting.remote, hosting.owner
        ));
    }
}

/// Ends machines whose directories somebody deleted while they ran.
pub(crate) async fn end_orphans(layout: &Layout, events: &Events) -> Result<(), ClusterError> {
    let dir = layout.dir();
    let orphans = blocking("look for machines", move || supervise::orphans(&dir)).await?;
    if orphans.is_empty() {
        return Ok(());
    }
    let cluster = layout.cluster();
    events.warning(format!(
        "files of cluster {cluster} were deleted while it ran; what still runs is ended now"
    ));
    let dir = layout.dir();
    let left = blocking("end machines", move || supervise::end_orphans(&dir)).await?;
    if left.is_empty() {
        return Ok(());
    }
    let pids: Vec<String> = left.iter().map(i32::to_string).collect();
    Err(ClusterError::NotUp(format!(
        "machines of cluster {cluster} do not end: processes {}",
        pids.join(", ")
    )))
}

/// Finishes what an interrupted command had begun to end: what is stopping has stopped when this returns.
///
/// # Errors
/// A machine does not end.
pub(crate) async fn finish(layout: &Layout) -> Result<(), ClusterError> {
    let nodes = layout.existing_nodes()?;
    save_state::resume_all(layout, &nodes).await?;
    let ending = nodes.iter().filter(|node| supervise::is_stopping(&layout.node(node)));
    let ending: Vec<Client> = ending.filter_map(|node| agent(layout, node)).collect();
    join_all(ending.iter().map(Client::rest)).await;
    machines::finish_ends(layout).await
}

/// Stops all machines. The workloads first: their engines may need each other to stop them in order.
pub(crate) async fn stop_cleanly(layout: &Layout, nodes: &[NodeName]) -> Vec<Result<(), ClusterError>> {
    let agents: Vec<Option<Client>> = nodes.iter().map(|node| agent(layout, node)).collect();
    // From the first workload that is stopped on, the whole has to be finished, so that `up` starts all of them again.
    let begin = |node: &NodeName| match save_state::needed(layout, node) {
        Some(disk) if save_state::pending(layout, node).is_none() => save_state::begin(layout, node, &disk),
        Some(_) => Ok(()),
        None => {
            let _ = supervise::announce_end(&layout.node(node));
            Ok(())
        }
    };
    let begun: Vec<Result<(), ClusterError>> = nodes.iter().map(begin).collect();
    // An engine that does not answer stops what it has by itself.
    join_all(agents.iter().flatten().map(Client::rest)).await;
    let stops = nodes.iter().zip(&agents).zip(begun).map(|((node, agent), begun)| async {
        begun?;
        save_state::resume(layout, node).await?;
        machines::stop(&layout.node(node), node, agent.as_ref()).await
    });
    join_all(stops).await
}

/// A client of the agent of a node that runs.
pub(crate) fn agent(layout: &Layout, node: &NodeName) -> Option<Client> {
    supervise::observe(&layout.node(node))?;
    remote::agent(layout, &identities::operator(layout).ok()?, node).ok()
}

async fn network_down(layout: &Layout, cluster: &ClusterName) -> Result<(), ClusterError> {
    // Without a readable spec an empty one is enough: all names derive from the cluster's.
    let spec =
        files::read_json::<HostNetworkSpec>(&layout.network().join("network.json")).unwrap_or_default();
    let mut spec = spec.unwrap_or_else(|| HostNetworkSpec {
        cluster: cluster.clone(),
        dir: layout.network(),
        bridges: Vec::new(),
        publish: Vec::new(),
    });
    // Somebody may have moved the state directory.
    spec.dir = layout.network();
    blocking("take the network down", move || stead_machine::network::down(&spec))
        .await?
        .map_err(|e| ClusterError::Network { cluster: cluster.clone(), source: Box::new(e) })
}
