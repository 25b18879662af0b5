//! Observes and powers off the nodes of a bare-metal cluster. Their agents are the only source of information.

use crate::{
    ClusterError, Events, Layout,
    access::{
        bare_metal::{route_warning, spec},
        dial,
        dial::HostDialer,
    },
    apply::{observe, observe::Agents},
    error::RequestError,
    plan::{
        desired::Desired,
        observed::{Hardware, Observed, ObservedNode},
    },
    state::identities,
};
use futures_util::future::join_all;
use std::{sync::Arc, time::Duration};
use stead_agent::Client;
use stead_machine::{MachinePhase, MachineState};
use stead_model::{
    NodeSpec,
    agent::{DiskOutcome, NodePhase, NodeStatus, StopRequest},
    engine::LONGEST_STOP_SECONDS,
};
use stead_os::poll::Poller;

/// How long a node may take to power off, in addition to the time for stopping its services.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long an agent may be silent before its node counts as powered off.
const SILENCE: Duration = Duration::from_secs(5);

/// Queries the agents of all nodes that have a spec, and returns the clients of those that responded. A node without a
/// status may be off or unreachable. Clients in `known` are reused.
pub(crate) async fn observe(layout: &Layout, mut known: Agents) -> Result<(Observed, Agents), ClusterError> {
    let (mut observed, mut agents) = (Observed::default(), Agents::new());
    for name in layout.existing_nodes()? {
        let spec = spec(layout, &name)?;
        if let Some(address) = spec.as_ref().and_then(dial::agent_address) {
            let agent = match known.remove(&name) {
                Some(agent) => agent,
                None => Client::new(&identities::operator(layout)?, &name, address, Arc::new(HostDialer))?,
            };
            agents.insert(name.clone(), agent);
        }
        observed.nodes.insert(name, ObservedNode { spec, ..ObservedNode::default() });
    }
    observe::query_agents(&mut observed.nodes, &agents).await;
    agents.retain(|name, _| observed.nodes[name].status.is_some());
    Ok((observed, agents))
}

/// Adds what the planner expects from a supervisor: a machine runs if its agent responds, and the network always does.
pub(super) fn describe_machines(observed: &mut Observed, desired: &Desired) {
    (observed.network, observed.network_runs) = (Some(desired.network.clone()), true);
    for (name, node) in &mut observed.nodes {
        node.machine =
            desired.nodes.iter().map(|want| &want.machine).find(|machine| machine.name == *name).cloned();
        node.running = node.status.as_ref().map(|_| MachineState {
            supervisor_pid: 0,
            machine_pid: None,
            boots: 1,
            phase: MachinePhase::Running,
            error: None,
            host_boot: None,
            absence: None,
        });
        node.has_pool =
            node.spec.as_ref().and_then(|spec| spec.engine.as_ref()?.storage_disk.as_ref()).is_some();
        let is_diskless = node.status.as_ref().is_some_and(is_diskless);
        node.hardware = Some(Hardware { is_diskless, outdated: Vec::new() });
    }
}

/// Returns whether a node has finished booting without finding a disk for its state.
fn is_diskless(status: &NodeStatus) -> bool {
    let is_kept = |outcome| matches!(outcome, DiskOutcome::Formatted | DiskOutcome::Found);
    matches!(status.phase, NodePhase::Running | NodePhase::Degraded)
        && !status.disks.iter().any(|disk| is_kept(disk.outcome))
}

/// Fails if this host has no route to the nodes, which would make all of them look powered off.
pub(super) fn require_route<'a>(specs: impl Iterator<Item = &'a NodeSpec>) -> Result<(), ClusterError> {
    route_warning(specs).map_or(Ok(()), |reason| Err(RequestError::MetalRoute(reason).into()))
}

/// Stops the workloads of all nodes that respond, and powers the nodes off.
pub(crate) async fn power_off_all(layout: &Layout, events: &Events) -> Result<(), ClusterError> {
    let (observed, agents) = observe(layout, Agents::new()).await?;
    require_route(observed.nodes.values().filter_map(|node| node.spec.as_ref()))?;
    for name in observed.nodes.keys().filter(|name| !agents.contains_key(name)) {
        events.warning(format!("{name} does not respond; check that it is powered off"));
    }
    // A member may need the other members to stop its workloads. If this fails, its engine stops them at shutdown.
    join_all(agents.values().map(Client::stop_workloads)).await;
    let stops = agents.iter().map(|(name, agent)| async move {
        events.node(name, "stopping", "");
        power_off(agent).await.inspect(|()| events.node(name, "stopped", ""))
    });
    ClusterError::all(join_all(stops).await.into_iter().filter_map(Result::err).collect())
}

/// Powers a node off, and waits until its agent is gone.
pub(super) async fn power_off(agent: &Client) -> Result<(), ClusterError> {
    agent.shutdown(&StopRequest { deadline_s: LONGEST_STOP_SECONDS }).await?;
    let poller =
        Poller::new(Duration::from_secs(LONGEST_STOP_SECONDS.into()) + POWER_OFF_TIMEOUT, POLL_INTERVAL);
    while let Ok(Ok(_)) = tokio::time::timeout(SILENCE, agent.status()).await {
        if !poller.wait().await {
            let reason = "it did not power off".to_owned();
            return Err(ClusterError::Program { node: agent.node().clone(), reason });
        }
    }
    Ok(())
}
