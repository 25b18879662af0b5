//! Connects to the nodes of a bare-metal cluster, which this host reaches directly.

use super::dial::HostDialer;
use crate::{
    ClusterError, Layout,
    plan::desired::agent_address,
    state::{identities, retired::Retired},
};
use std::{net::SocketAddr, sync::Arc};
use stead_agent::Client;
use stead_core::NodeName;
use stead_files::state;
use stead_spec::{NodeSpec, agent::NodeStatus};

/// The file in a node's directory with the ID of a boot that a command has begun to shut down.
const STOPPING: &str = "stopping";

/// Records that the node's current boot is being shut down. A local machine's supervisor has a file for this.
pub(crate) async fn mark_stopping(layout: &Layout, agent: &Client) -> Result<(), ClusterError> {
    state::write(&layout.node(agent.node()).join(STOPPING), agent.status().await?.boot_id.as_bytes())?;
    Ok(())
}

pub(crate) fn is_marked_stopping(layout: &Layout, node: &NodeName, status: &NodeStatus) -> bool {
    std::fs::read(layout.node(node).join(STOPPING)).is_ok_and(|boot| boot == status.boot_id.as_bytes())
}

pub(crate) fn spec(layout: &Layout, node: &NodeName) -> Result<Option<NodeSpec>, ClusterError> {
    Ok(state::read_json(&layout.node_spec_dir(node).join("node.json"))?)
}

/// Returns a client for a node's agent, or `None` if no spec has been generated for the node.
pub(crate) fn agent(layout: &Layout, node: &NodeName) -> Result<Option<Client>, ClusterError> {
    let Some(address) = spec(layout, node)?.as_ref().and_then(agent_address) else { return Ok(None) };
    let agent = Client::new(&identities::operator(layout)?, node, address, Arc::new(HostDialer))?;
    Ok(Some(agent.rejecting(Retired::load(layout)?.certificates)))
}

/// Returns the address for the engine's clients: `kubernetes.api_address`, or else the member's on the first network,
/// because this host need not be on the engine's network.
pub(crate) fn api_address(layout: &Layout, node: &NodeName) -> Option<SocketAddr> {
    let spec = spec(layout, node).ok()??;
    let engine = spec.engine.as_ref()?;
    let floating = engine.kubernetes.as_ref().and_then(|kubernetes| kubernetes.api_address);
    Some(SocketAddr::new(floating.or(agent_address(&spec).map(|own| own.ip()))?, engine.address.port()))
}

/// Returns a warning if this host has no suitable route to the nodes.
pub fn route_warning<'a>(specs: impl Iterator<Item = &'a NodeSpec>) -> Option<String> {
    let error = specs.filter_map(agent_address).find_map(|address| HostDialer::check(address).err())?;
    Some(format!("this host cannot manage the nodes: {}", error.into_io_error_with_hint()))
}
