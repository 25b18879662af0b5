//! `status`: the state of a cluster, for people and programs.

use crate::{
    ClusterError, Host, Record,
    health::word,
    identities,
    machines::state_disk,
    observe::{self, Agents, ObservedNode},
};
use serde::Serialize;
use std::{collections::BTreeMap, net::SocketAddr, time::Duration};
use stead_machine::network::HostNetworkSpec;
use stead_model::{
    ClusterName, EngineKind, NodeName,
    agent::{EngineState, InstanceStatus, NodePhase, NodeStatus},
    cluster::{BackendChoice, Kubernetes, ResolvedNode},
};

/// Time limit for the engine's list of instances: without a quorum it never answers.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a cluster.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ClusterStatus {
    /// Its name.
    pub cluster: ClusterName,
    /// Its nodes, in order.
    pub nodes: Vec<NodeLine>,
    /// Instances of its engine.
    pub instances: Vec<InstanceStatus>,
    /// Ports of this host that lead to nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<Published>,
    /// Problems.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Published {
    /// Where it listens on this host; a port that was left open (0) is the chosen one.
    pub listen: SocketAddr,
    /// The node it leads to.
    pub node: NodeName,
    /// The port there.
    pub port: u16,
}

/// One node.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct NodeLine {
    /// Its name.
    pub name: NodeName,
    /// `stopped`, `unreachable`, or the agent's own value: `booting`, `starting`, `running`, `degraded`, `rescue`,
    /// `stopping`.
    pub phase: String,
    /// Its backend.
    pub backend: BackendChoice,
    /// Its addresses.
    pub addresses: Vec<String>,
    /// The engine on it.
    pub engine: EngineLine,
    /// The agent's whole status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<NodeStatus>,
}

/// The engine on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct EngineLine {
    /// Its kind.
    pub kind: EngineKind,
    /// `none`, `unknown`, `stopping`, or the agent's value: `starting`, `waiting`, `forming`, `online`, `offline`, `evacuated`,
    /// `failed`.
    pub state: String,
    /// The node's part, where nodes have different ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part: Option<Part>,
}

/// A node's part in a Kubernetes cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// It runs the cluster.
    ControlPlane,
    /// It works in it.
    Worker,
}

/// How many nodes a warning names.
const MAX_NAMED: usize = 3;

/// Nodes in a warning that is the same for all of them.
fn some(nodes: &[String]) -> String {
    let named = nodes.get(..MAX_NAMED).unwrap_or(nodes).join(", ");
    match nodes.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Asks all agents.
///
/// # Errors
/// There is no such cluster.
pub async fn status(host: &Host, cluster: &ClusterName) -> Result<ClusterStatus, ClusterError> {
    status_through(host, cluster, Agents::new()).await
}

/// As [`status`], through the connections that these agents have.
///
/// # Errors
/// As [`status`].
pub async fn status_through(
    host: &Host,
    cluster: &ClusterName,
    known: Agents,
) -> Result<ClusterStatus, ClusterError> {
    // A connection to each node.
    stead_os::origin::allow_files();
    let layout = host.layout(cluster);
    crate::formats::check_cluster(&layout)?;
    let record = Record::require(&layout)?;
    let operator = identities::operator(&layout).ok();
    let (observed, agents) = observe::observe(&layout, operator.as_ref(), known).await?;
    let mut nodes = Vec::new();
    let mut warnings = Vec::new();
    warnings.extend(record.check_whole().err().map(|e| e.to_string()));
    let mut unmet: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let control_planes = record.spec.kubernetes.as_ref().map_or(1, Kubernetes::control_planes);
    let mut all: Vec<Known> = record.spec.resolve().into_iter().map(Known::wanted).collect();
    for name in record.remaining(&layout) {
        warnings.push(format!(
            "{name} is to go and has not left yet: the same command again continues, and `stead scale {cluster} {}` keeps it",
            all.len() + 1
        ));
        let seen = observed.nodes.get(&name);
        all.push(Known::remaining(name, seen));
    }
    for resolved in all {
        let runs_it = resolved.index < control_planes;
        let part = if runs_it { Part::ControlPlane } else { Part::Worker };
        let seen = observed.nodes.get(&resolved.name);
        let agent = seen.and_then(|o| o.status.clone());
        let running = seen.is_some_and(|o| o.running.is_some());
        let stopping = seen.is_some_and(ObservedNode::is_stopping);
        let phase = match (&agent, running) {
            _ if stopping => "stopping".to_owned(),
            (Some(s), _) => word(&s.phase),
            (None, true) => "unreachable".to_owned(),
            (None, false) => "stopped".to_owned(),
        };
        // Routers, testers and the like have no part in the engine's cluster.
        let stands_by = seen.and_then(|o| o.spec.as_ref()).is_some_and(|spec| spec.engine.is_none());
        let engine = if stands_by { EngineKind::None } else { record.engine };
        let state = match agent.as_ref().and_then(|s| s.engine.as_ref()) {
            _ if engine.is_none() => "none".to_owned(),
            // The agent's last observation is from before the stop.
            _ if stopping => "stopping".to_owned(),
            Some(e) => word(&e.state),
            None => "unknown".to_owned(),
        };
        warnings.extend(seen.and_then(|o| o.other_version.clone()));
        let in_memory = |o: &ObservedNode| state_disk::missing(o.machine.as_ref()?, o.spec.as_ref()?);
        if running && !stopping && seen.and_then(in_memory).is_some() {
            warnings.push(state_disk::warning(cluster, &resolved.name, engine));
        }
        let absence = seen.and_then(|o| o.running.as_ref()?.absence.as_ref());
        warnings.extend(absence.map(|absence| format!("{}: {}", resolved.name, absence.why)));
        if let Some(s) = &agent {
            warnings.extend(s.rescue.iter().map(|r| format!("{}: rescue: {r}", resolved.name)));
            for text in &s.unmet {
                unmet.entry(text.clone()).or_default().push(resolved.name.to_string());
            }
            if s.phase == NodePhase::Degraded {
                warnings.extend(s.services.iter().filter_map(|v| {
                    Some(format!("{}: service {}: {}", resolved.name, v.name, v.last_exit.as_ref()?))
                }));
            }
        }
        nodes.push(NodeLine {
            phase,
            backend: seen.and_then(|o| o.machine.as_ref()).map_or(resolved.backend, |m| m.backend.into()),
            addresses: resolved.addresses,
            engine: EngineLine { kind: engine, state, part: engine.has_control_planes().then_some(part) },
            name: resolved.name,
            agent,
        });
    }
    if observed.network.is_some() && !observed.network_runs && nodes.iter().any(|n| n.phase != "stopped") {
        warnings.push("the network has lost its supervisor: names and published ports do not work, and `stead up FILE` starts it again".to_owned());
    }
    warnings.extend(unmet.iter().map(|(text, nodes)| format!("{}: {text}", some(nodes))));
    let mut instances = Vec::new();
    let online =
        nodes.iter().filter(|n| n.engine.part != Some(Part::Worker) && n.phase != "stopping").find(|n| {
            n.agent.as_ref().and_then(|s| s.engine.as_ref()).is_some_and(|e| e.state == EngineState::Online)
        });
    if let Some(agent) = online.and_then(|n| agents.get(&n.name)) {
        match tokio::time::timeout(LIST_TIMEOUT, agent.instances()).await {
            Ok(Ok(list)) => instances = list,
            Ok(Err(e)) => warnings.push(format!("instances: {}", crate::error::chain(&e))),
            Err(_) => warnings.push("instances: the engine did not answer within 5 s".to_owned()),
        }
    }
    let published = observed.network.as_ref().map(published).unwrap_or_default();
    Ok(ClusterStatus { cluster: cluster.clone(), nodes, instances, published, warnings })
}

/// The published ports of a network that runs.
fn published(network: &HostNetworkSpec) -> Vec<Published> {
    let listening = stead_machine::network::observe(network).map(|state| state.listening).unwrap_or_default();
    let pairs = network.publish.iter().zip(listening);
    pairs
        .map(|(one, listen)| Published { listen, node: one.publish.node.clone(), port: one.publish.port })
        .collect()
}

/// What a node is, whether or not the cluster file still has it.
struct Known {
    name: NodeName,
    index: u32,
    backend: BackendChoice,
    addresses: Vec<String>,
}

impl Known {
    fn wanted(node: ResolvedNode) -> Self {
        let addresses = node.nics.iter().flat_map(|n| n.addresses.iter().map(|a| a.addr().to_string()));
        Self { addresses: addresses.collect(), name: node.name, index: node.index, backend: node.backend }
    }
    /// One that has not left yet.
    fn remaining(name: NodeName, seen: Option<&ObservedNode>) -> Self {
        let interfaces = seen.and_then(|o| o.spec.as_ref()).into_iter().flat_map(|s| &s.network.interfaces);
        let addresses = interfaces.flat_map(|i| i.addresses.iter().map(|a| a.addr().to_string()));
        Self { addresses: addresses.collect(), name, index: u32::MAX, backend: BackendChoice::Auto }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_names_the_first_nodes() {
        let nodes = |n: usize| (1..=n).map(|i| format!("node{i}")).collect::<Vec<_>>();
        assert_eq!(some(&nodes(1)), "node1");
        assert_eq!(some(&nodes(3)), "node1, node2, node3");
        assert_eq!(some(&nodes(1000)), "node1, node2, node3 and 997 more");
    }
}
