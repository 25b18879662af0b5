//! Observes the nodes of a bare-metal cluster. Their agents are the only source of information.

use super::prepare;
use crate::{
    ClusterError, Layout,
    access::bare_metal::{agent, is_marked_stopping, route_warning, spec},
    apply::{observe, observe::Agents},
    error::RequestError,
    plan::{
        Power,
        desired::Desired,
        observed::{Hardware, Observed, ObservedNode},
    },
};
use stead_core::EngineKind;
use stead_machine::{MachinePhase, MachineState};
use stead_spec::{
    NodeSpec,
    agent::{DiskOutcome, NodePhase, NodeStatus},
    node::RootUpper,
};

/// Queries the agents of all nodes that have a spec, and returns the clients of those that responded. A node without a
/// status may be off or unreachable. Clients in `known` are reused.
pub(crate) async fn observe(layout: &Layout, mut known: Agents) -> Result<(Observed, Agents), ClusterError> {
    let (mut observed, mut agents) = (Observed::default(), Agents::new());
    for name in layout.existing_nodes()? {
        let spec = spec(layout, &name)?;
        let agent = match known.remove(&name) {
            Some(agent) => Some(agent),
            None => agent(layout, &name)?,
        };
        agents.extend(agent.map(|agent| (name.clone(), agent)));
        observed.nodes.insert(name, ObservedNode { spec, ..ObservedNode::default() });
    }
    observe::query_agents(&mut observed.nodes, &agents).await;
    agents.retain(|name, _| observed.nodes[name].status.is_some());
    for (name, node) in &mut observed.nodes {
        if let Some(status) = node.status.as_mut().filter(|status| is_marked_stopping(layout, name, status)) {
            status.phase = NodePhase::Stopping;
        }
    }
    Ok((observed, agents))
}

/// Observes what the plan for a power goal needs.
pub(crate) async fn observe_for_power(
    layout: &Layout,
    engine: EngineKind,
    power: &Power,
) -> Result<(Observed, Agents), ClusterError> {
    let (mut observed, agents) = observe(layout, Agents::new()).await?;
    let specs = || observed.nodes.values().filter_map(|node| node.spec.as_ref());
    if power.ends_off() {
        require_route(specs())?;
    }
    let desired = prepare::desired_of_specs(layout, engine, specs().cloned());
    describe_machines(&mut observed, &desired);
    observed.members = observe::recorded_members(layout);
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
        // The status lists only the disks of the node's rules.
        let has_root_disk = node.spec.as_ref().is_some_and(|spec| spec.root != RootUpper::Tmpfs);
        let is_diskless = !has_root_disk && node.status.as_ref().is_some_and(is_diskless);
        node.hardware = Some(Hardware { is_diskless, ..Hardware::default() });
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
