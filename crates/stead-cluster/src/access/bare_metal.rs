//! Connects to the nodes of a bare-metal cluster, which this host reaches directly.

use super::{dial, dial::HostDialer};
use crate::{ClusterError, Layout, state::identities};
use std::{net::SocketAddr, sync::Arc};
use stead_agent::Client;
use stead_files::state;
use stead_model::{NodeName, NodeSpec};

pub(crate) fn spec(layout: &Layout, node: &NodeName) -> Result<Option<NodeSpec>, ClusterError> {
    Ok(state::read_json(&layout.node_spec_dir(node).join("node.json"))?)
}

/// Returns a client for a node's agent, or `None` if no spec has been generated for the node.
pub(crate) fn agent(layout: &Layout, node: &NodeName) -> Result<Option<Client>, ClusterError> {
    let Some(address) = spec(layout, node)?.as_ref().and_then(dial::agent_address) else { return Ok(None) };
    Ok(Some(Client::new(&identities::operator(layout)?, node, address, Arc::new(HostDialer))?))
}

/// Returns the address for the engine's clients: `kubernetes.api_address`, or else the member's own.
pub(crate) fn api_address(layout: &Layout, node: &NodeName) -> Option<SocketAddr> {
    let engine = spec(layout, node).ok()??.engine?;
    let floating = engine.kubernetes.and_then(|kubernetes| kubernetes.api_address);
    Some(floating.map_or(engine.address, |ip| SocketAddr::new(ip, engine.address.port())))
}

/// Returns a warning if this host has no suitable route to the nodes.
pub(crate) fn route_warning<'a>(specs: impl Iterator<Item = &'a NodeSpec>) -> Option<String> {
    let error = specs.filter_map(dial::agent_address).find_map(|address| HostDialer::check(address).err())?;
    Some(format!("this host cannot manage the nodes: {}", error.into_io_error_with_hint()))
}
