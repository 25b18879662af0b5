//! Connects to a cluster's nodes for `exec`, `logs`, `cp` and `reboot`, and to other addresses on its network.

use crate::{
    ClusterError, Host, Layout, Record,
    access::{dial::NetnsDialer, node_dialer::NodeDialer},
    error::{FaultProblem, NotUp},
    plan::desired::agent_address,
    state::{faults::stopping_fault, identities},
};
use std::{net::SocketAddr, sync::Arc};
use stead_agent::{Dial, Identity, client::Client};
use stead_core::{ClusterName, NodeName};
use stead_files::state;
use stead_machine::{NodeMachine, supervise};
use stead_network::HostNetworkSpec;
use stead_spec::{NodeSpec, agent::ExecRequest};
use tokio::net::TcpStream;

/// Returns a client for the named node's agent.
///
/// # Errors
/// Fails if the cluster or node does not exist, or the node is not running.
pub fn connect(host: &Host, cluster: &ClusterName, node: &str) -> Result<Client, ClusterError> {
    let name = require_node(host, cluster, node)?;
    let site = host.site(cluster)?;
    site.connect(&site.layout(host, cluster), &name)
}

/// Returns the error for a node that is not running, which names the fault that has caused this.
pub fn stopped(layout: &Layout, node: &NodeName) -> ClusterError {
    let (fault, cluster, node) = (stopping_fault(layout, node), layout.cluster().clone(), node.clone());
    match fault {
        Some(fault) => {
            let state = if fault.is_outage() { "stopped" } else { "halted" };
            FaultProblem::Unresponsive { cluster, node, state, effect: fault.effect() }.into()
        }
        None => NotUp::Stopped { cluster, node }.into(),
    }
}

/// Returns a client for a node's agent, using the specs that its machine was last started with.
pub fn agent(layout: &Layout, operator: &Identity, node: &NodeName) -> Result<Client, ClusterError> {
    let spec: Option<NodeSpec> = state::read_json(&layout.node_spec_dir(node).join("node.json"))?;
    let address = spec.as_ref().and_then(agent_address).ok_or_else(|| never_started(node))?;
    machine(layout, node)?;
    Ok(Client::new(operator, node, address, Arc::new(NodeDialer::new(layout)))?)
}

/// Opens a TCP connection to an address on the cluster's network, such as the address of an instance.
pub async fn dial(
    host: &Host,
    cluster: &ClusterName,
    address: SocketAddr,
) -> Result<TcpStream, ClusterError> {
    let network: Option<HostNetworkSpec> =
        state::read_json(&host.layout(cluster).network().join("network.json"))?;
    let network = network.ok_or_else(|| NotUp::Cluster(cluster.clone()))?;
    let dialled = NetnsDialer::new(network.netns()).dial(address).await;
    dialled.map_err(|e| NotUp::Unreachable { cluster: cluster.clone(), address, error: e }.into())
}

/// Returns the spec that a node's machine was last started with.
pub fn machine(layout: &Layout, node: &NodeName) -> Result<NodeMachine, ClusterError> {
    state::read_json(&layout.node(node).join("machine.json"))?.ok_or_else(|| never_started(node))
}

pub fn never_started(node: &NodeName) -> ClusterError {
    NotUp::NeverStarted(node.clone()).into()
}

/// Returns the node's name, or fails with [`ClusterError::NoCluster`] or [`ClusterError::NoNode`].
pub fn require_node(host: &Host, cluster: &ClusterName, node: &str) -> Result<NodeName, ClusterError> {
    let layout = host.any_layout(cluster);
    let record = Record::require(&layout)?;
    let mut names = record.spec.node_names();
    names.extend(record.remaining(&layout));
    names.iter().find(|n| n.as_str() == node).cloned().ok_or_else(|| ClusterError::NoNode {
        cluster: cluster.clone(),
        node: node.to_owned(),
        have: names.iter().map(ToString::to_string).collect(),
    })
}

/// Builds the error for a failed command on a node.
pub(crate) fn command_error(agent: &Client, command: &[&str], reason: &str) -> ClusterError {
    let reason = format!("`{}` failed: {reason}", command.join(" "));
    ClusterError::Program { node: agent.node().clone(), reason }
}

/// The start of a kubectl command on a control plane.
pub const KUBECTL: [&str; 3] =
    ["kubectl", "--kubeconfig=/etc/kubernetes/admin.conf", "--request-timeout=10s"];

/// Runs a command on a node with the given stdin and returns its stdout. Fails if the exit status is not zero.
pub async fn run(agent: &Client, command: &[&str], input: &str) -> Result<String, ClusterError> {
    let session = agent.exec(&ExecRequest::new(command)).await?;
    match session.collect(input.as_bytes()).await {
        Ok(output) if output.code == 0 => Ok(output.stdout),
        Ok(output) => Err(command_error(agent, command, output.stderr.trim())),
        Err(e) => Err(command_error(agent, command, &e.to_string())),
    }
}

/// Returns a client for a node's agent, or `None` if the node is not running.
pub fn running_agent(layout: &Layout, node: &NodeName) -> Option<Client> {
    supervise::observe(&layout.node(node))?;
    agent(layout, &identities::operator(layout).ok()?, node).ok()
}
