//! Powers individual nodes off and on: `stead stop`, `start` and `reset`.
//!
//! A node restarts with the configuration it last had. The planner and the engine are not involved. `up` also
//! starts stopped nodes.

pub mod forwarding;
pub mod losses;

use crate::{
    ClusterError, Events, Host, Layout, Record,
    access::remote,
    apply::{machines, machines::save_state, placement, verify, wait::Watch},
    down,
    error::{NotUp, RequestError},
    plan::{StopMode, health},
    state::identities,
};
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use stead_files::{Lock, state};
use stead_machine::{NodeMachine, supervise};
use stead_model::{ClusterName, NodeName, NodeSpec};
use stead_network::HostNetworkSpec;

/// A power operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    /// Stop the nodes and keep their disks.
    Off(StopMode),
    /// Start the nodes that are stopped.
    On,
    /// Kill the nodes and start them again.
    Reset,
    /// Stop the nodes cleanly and start them again.
    Restart,
}

/// Applies a power operation to nodes in parallel. Returns once they have stopped, or once their services are running
/// and the other members can reach them.
///
/// # Errors
/// Fails without changes if a node does not exist or the cluster is not up. Otherwise reports each node's failure.
pub async fn switch(
    host: &Host,
    cluster: &ClusterName,
    names: &[String],
    power: Power,
    events: &Events,
) -> Result<(), ClusterError> {
    let nodes = names.iter().map(|name| remote::require_node(host, cluster, name));
    let nodes = nodes.collect::<Result<BTreeSet<_>, _>>()?;
    let (layout, _lock) = lock_running(host, cluster)?;
    down::finish_pending_stops(&layout).await?;
    let running = nodes.iter().filter(|node| supervise::observe(&layout.node(node)).is_some());
    if power == Power::Off(StopMode::Clean) && running.count() > 1 {
        return stop_together(&layout, &Vec::from_iter(nodes), events).await;
    }
    // Place all nodes together, so that they are spread across the members of a remote.
    let will_start = |machine: &NodeMachine| match power {
        Power::Off(_) => false,
        Power::On => {
            supervise::observe(&machine.dir).is_none_or(|state| state.absence.is_some_and(|a| a.is_off))
        }
        Power::Reset | Power::Restart => true,
    };
    let starting = nodes.iter().filter_map(|node| remote::machine(&layout, node).ok()).filter(will_start);
    let (starting, engine) = (starting.collect::<Vec<_>>(), Record::require(&layout)?.engine);
    let names: Vec<NodeName> = starting.iter().map(|machine| machine.name.clone()).collect();
    let members = verify::start_plan(cluster, engine, &names, starting.iter().collect()).await?.members;
    let switched = nodes.iter().map(|node| async {
        match power {
            Power::Off(mode) => stop(&layout, node, mode, events).await,
            Power::On => start(host, &layout, node, &members, events).await,
            Power::Reset | Power::Restart => {
                let mode = if power == Power::Reset { StopMode::Kill } else { StopMode::Clean };
                stop(&layout, node, mode, events).await?;
                start(host, &layout, node, &members, events).await
            }
        }
    });
    ClusterError::all(join_all(switched).await.into_iter().filter_map(Result::err).collect())?;
    if !names.is_empty() {
        forwarding::wait(host, cluster).await;
    }
    Ok(())
}

/// Returns whether the node must get its data disk before it reboots. A plain reboot would lose such a node's engine
/// state, whereas [`Power::Restart`] preserves it.
pub fn needs_data_disk(host: &Host, cluster: &ClusterName, node: &NodeName) -> Result<bool, ClusterError> {
    let layout = host.layout(cluster);
    crate::state::formats::check_cluster(&layout)?;
    Ok(save_state::required_disk(&layout, node).is_some())
}

/// Locks a cluster and checks that its network is up.
fn lock_running(host: &Host, cluster: &ClusterName) -> Result<(Layout, Lock), ClusterError> {
    if host.is_bare_metal(cluster)? {
        return Err(RequestError::MetalPower(cluster.clone()).into());
    }
    let layout = host.layout(cluster);
    let lock = layout.take_lock()?;
    Record::require(&layout)?;
    let spec: Option<HostNetworkSpec> = state::read_json(&layout.network().join("network.json"))?;
    match spec.as_ref().and_then(stead_network::observe) {
        Some(_) => Ok((layout, lock)),
        None => Err(NotUp::Cluster(cluster.clone()).into()),
    }
}

/// Stops nodes that may take the quorum with them, which their instances need in order to stop.
async fn stop_together(layout: &Layout, nodes: &[NodeName], events: &Events) -> Result<(), ClusterError> {
    nodes.iter().for_each(|node| events.node(node, "stopping", ""));
    let stopped = nodes.iter().zip(down::stop_cleanly(layout, nodes).await).map(|(node, result)| async {
        result?;
        finish_stop(layout, node, events).await
    });
    ClusterError::all(join_all(stopped).await.into_iter().filter_map(Result::err).collect())
}

async fn stop(layout: &Layout, node: &NodeName, mode: StopMode, events: &Events) -> Result<(), ClusterError> {
    let dir = layout.node(node);
    events.node(node, "stopping", "");
    match mode {
        StopMode::Clean | StopMode::SaveState => match save_state::required_disk(layout, node) {
            Some(disk) => save_state::save_and_stop(layout, node, &disk).await?,
            None => machines::stop(&dir, node, remote::running_agent(layout, node).as_ref()).await?,
        },
        StopMode::Kill => machines::kill(&dir, node).await?,
    }
    finish_stop(layout, node, events).await
}

async fn finish_stop(layout: &Layout, node: &NodeName, events: &Events) -> Result<(), ClusterError> {
    // A machine on a remote keeps running if its supervisor was killed or disconnected.
    machines::clean_up(&layout.node(node), node).await?;
    events.node(node, "stopped", "");
    Ok(())
}

async fn start(
    host: &Host,
    layout: &Layout,
    node: &NodeName,
    members: &BTreeMap<NodeName, String>,
    events: &Events,
) -> Result<(), ClusterError> {
    let machine: NodeMachine = remote::machine(layout, node)?;
    if supervise::observe(&machine.dir).and_then(|state| state.absence).is_some_and(|absence| absence.is_off)
    {
        // The machine is off, but its supervisor is still waiting to see whether it reboots.
        machines::stop(&machine.dir, node, None).await?;
    }
    if supervise::observe(&machine.dir).is_none() {
        let spec: Option<NodeSpec> = state::read_json(&layout.node_spec_dir(node).join("node.json"))?;
        let spec = spec.ok_or_else(|| remote::never_started(node))?;
        events.node(node, "starting", machine.backend.to_string());
        placement::record(&machine, members)?;
        machines::start(host.exe.clone(), machine.clone(), &spec).await?;
    }
    let agent = remote::agent(layout, &identities::operator(layout)?, node)?;
    // While other members are stopped, this member's services may never all become ready, so it is enough that its
    // engine responds.
    let runs = |status: &_| health::is_settled(status) || health::engine_responds(status);
    let status = Watch::new(&machine, &agent, events).until("its services to start", runs).await?;
    events.node(node, "running", health::uptime(&status));
    Ok(())
}
