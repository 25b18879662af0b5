//! `stead status`: reports the state of a cluster's nodes, engine and instances.

mod expiry;

use serde::Serialize;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use stead_agent::{Client, tls};
use stead_cluster::{
    Capability, ClusterError, Host, Record,
    access::bare_metal,
    apply::{observe, observe::Agents},
    damage,
    plan::{health::serde_name, observed::ObservedNode, state_disk},
    state::identities,
};
use stead_cluster_file::ResolvedNode;
use stead_core::{ClusterName, EngineKind, NodeName};
use stead_faults::ListedFault;
use stead_machine::node::health;
use stead_network::HostNetworkSpec;
use stead_spec::{
    BackendChoice,
    agent::{
        ContainerFeatures, EngineState, InstanceStatus, NodePhase, NodeStatus, ServiceState, ServiceStatus,
    },
};

/// Timeout for listing instances. Without quorum, the engine never responds.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a cluster.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ClusterStatus {
    pub cluster: ClusterName,
    /// The nodes, in cluster file order.
    pub nodes: Vec<NodeLine>,
    /// The engine's instances.
    pub instances: Vec<InstanceStatus>,
    /// Host ports that are forwarded to nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<Published>,
    /// The injected and the scheduled faults.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<ListedFault>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A host port that is forwarded to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Published {
    /// The listening address on this host. If the cluster file asked for port 0, this has the allocated port.
    pub listen: SocketAddr,
    pub node: NodeName,
    /// The destination port on the node.
    pub port: u16,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub udp: bool,
}

/// The state of one node.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct NodeLine {
    pub name: NodeName,
    /// `stopped`, `unreachable`, or the phase that the agent reports: `booting`, `starting`, `running`, `degraded`,
    /// `rescue` or `stopping`.
    pub phase: String,
    pub backend: BackendChoice,
    pub addresses: Vec<String>,
    pub engine: EngineLine,
    /// The agent's full status report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<NodeStatus>,
}

/// The state of the engine on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct EngineLine {
    pub kind: EngineKind,
    /// `none`, `unknown`, `stopping`, or the state that the agent reports: `starting`, `waiting`, `forming`, `online`,
    /// `offline`, `evacuated` or `failed`.
    pub state: String,
    /// The node's role, on Kubernetes only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part: Option<KubernetesRole>,
    /// The node's Kubernetes cluster, in a lab with several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<NodeName>,
    /// What an Incus or LXD member provides to its containers. `None` if the agent does not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub containers: Option<ContainerFeatures>,
}

/// A node's role in a Kubernetes cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum KubernetesRole {
    ControlPlane,
    Worker,
}

/// Maximum number of nodes named in one warning.
const MAX_NAMED: usize = 3;

/// Formats a list of nodes, abbreviating it after [`MAX_NAMED`] names.
fn abbreviate(nodes: &[String]) -> String {
    let named = nodes.get(..MAX_NAMED).unwrap_or(nodes).join(", ");
    match nodes.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Returns a warning for each feature that a member's containers lack.
fn container_warnings(features: &ContainerFeatures) -> impl Iterator<Item = String> {
    let effects = [
        (&features.apparmor, "containers are not confined by AppArmor"),
        (&features.lxcfs, "containers see the node's memory and CPUs instead of their limits"),
    ];
    effects.into_iter().filter(|(feature, _)| !feature.active).map(|(feature, effect)| {
        match &feature.reason {
            Some(reason) => format!("{effect}: {reason}"),
            None => effect.to_owned(),
        }
    })
}

fn drift_warning(cluster: &ClusterName, status: &NodeStatus) -> Option<String> {
    let (first, others) = status.network_drift.split_first()?;
    let more = if others.is_empty() { String::new() } else { format!(", and {} more", others.len()) };
    Some(format!(
        "{}: {first}{more}; restore its addresses and routes with `stead up {cluster}`",
        status.name
    ))
}

/// Returns a warning for each failing service, except a component that the engine reports itself.
fn service_warnings(cluster: &ClusterName, s: &NodeStatus) -> Vec<String> {
    let reported = s.engine.as_ref().and_then(|engine| engine.crash_loop.as_ref());
    let failing = s.services.iter().filter(|v| {
        let is_up = matches!(v.state, ServiceState::Ready | ServiceState::Done | ServiceState::Stopped);
        let is_failing =
            s.phase == NodePhase::Degraded && !is_up || health::crash_loops(s).any(|x| x.name == v.name);
        is_failing && reported.is_none_or(|found| found.component != v.name)
    });
    let node = &s.name;
    let warning = |v: &ServiceStatus| {
        let advice = match health::start_advice(v) {
            Some(advice) => format!("{advice}, then run `stead up`"),
            None => format!("`stead logs {cluster} {node} {}` shows its output", v.name),
        };
        Some(format!("{node}: service {}: {}; {advice}", v.name, v.last_exit.as_ref()?))
    };
    failing.filter_map(warning).chain(health::failing_checks(s)).collect()
}

/// Returns how many of a cluster's machines are running. Agents are contacted only on bare metal.
pub async fn running_nodes(host: &Host, cluster: &ClusterName) -> Result<usize, ClusterError> {
    let layout = host.any_layout(cluster);
    let site = host.site(cluster)?;
    if !site.controls(Capability::Machines) {
        return Ok(site.observe(&layout, Agents::new()).await?.1.len());
    }
    let (observed, _) = observe::observe(&layout, None, Agents::new()).await?;
    Ok(observed.nodes.values().filter(|node| node.running.is_some()).count())
}

/// Queries all of a cluster's agents and returns its state.
pub async fn status(host: &Host, cluster: &ClusterName) -> Result<ClusterStatus, ClusterError> {
    status_with_agents(host, cluster, Agents::new()).await
}

/// Like [`status`], but reuses the connections in `known`.
pub async fn status_with_agents(
    host: &Host,
    cluster: &ClusterName,
    known: Agents,
) -> Result<ClusterStatus, ClusterError> {
    // Each node needs a file descriptor for its connection.
    stead_os::process_state::raise_open_file_limit();
    let layout = host.any_layout(cluster);
    stead_cluster::state::formats::check_cluster(&layout)?;
    let record = Record::require(&layout)?;
    record.select(host.selected.as_ref())?;
    let site = host.site(cluster)?;
    let is_metal = !site.controls(Capability::Machines);
    let (observed, agents) = site.observe(&layout, known).await?;
    let faults = stead_faults::list(&layout);
    let mut nodes = Vec::new();
    let specs = observed.nodes.values().filter(|_| is_metal).filter_map(|node| node.spec.as_ref());
    let mut warnings = Vec::from_iter(bare_metal::route_warning(specs));
    if crate::snapshot::is_rotating(&layout) {
        warnings.push(format!(
            "the key rotation has not finished, so the credentials of other copies may still be valid; \
             finish it with `stead up {cluster}`"
        ));
    }
    warnings.extend(record.check_not_restoring().err().map(|e| e.to_string()));
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    if let Ok(operator) = identities::operator(&layout) {
        let [own, ca] = [&operator.certificate_pem, &operator.ca_pem].map(|pem| tls::valid_until(pem));
        warnings.extend(own.and_then(|expires_s| expiry::of_operator(cluster, expires_s, now_s)));
        warnings.extend(ca.and_then(|expires_s| expiry::of_ca(expires_s, now_s)));
    }
    let mut unmet: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let control_planes = record.api_nodes();
    let mut all: Vec<NodeInfo> =
        record.spec.resolve().into_iter().map(|node| NodeInfo::from_spec(&record, node)).collect();
    for name in record.remaining(&layout) {
        warnings.push(match is_metal {
            true => format!("{name} is no longer in the cluster file, but is still a member; run `stead up {cluster}` to remove it"),
            false => format!(
                "the removal of {name} has not finished; rerun the command to resume it, or keep the node with \
                 `stead cluster scale {cluster} {}`",
                all.len() + 1
            ),
        });
        let seen = observed.nodes.get(&name);
        all.push(NodeInfo::remaining(name, seen));
    }
    all.retain(|node| host.selected.is_none() || node.cluster == host.selected);
    for resolved in all {
        let is_control_plane = control_planes.contains(&resolved.name);
        let part = if is_control_plane { KubernetesRole::ControlPlane } else { KubernetesRole::Worker };
        let seen = observed.nodes.get(&resolved.name);
        let agent = seen.and_then(|o| o.status.clone());
        let running = seen.is_some_and(|o| o.running.is_some());
        let stopping = seen.is_some_and(ObservedNode::is_stopping);
        let phase = match (&agent, running || is_metal) {
            _ if stopping => "stopping".to_owned(),
            (Some(s), _) => serde_name(&s.phase),
            (None, true) => "unreachable".to_owned(),
            (None, false) => "stopped".to_owned(),
        };
        // Routers and testers are not members of the engine's cluster.
        let has_no_engine =
            seen.and_then(|o| o.spec.as_ref()).map_or(!resolved.is_member, |spec| spec.engine.is_none());
        let engine = if has_no_engine { EngineKind::None } else { record.engine };
        let state = match agent.as_ref().and_then(|s| s.engine.as_ref()) {
            _ if engine.is_none() => "none".to_owned(),
            // The agent cached its engine state before the node began to stop, so that state is out of date.
            _ if stopping => "stopping".to_owned(),
            Some(e) => serde_name(&e.state),
            None => "unknown".to_owned(),
        };
        warnings.extend(seen.and_then(|o| o.other_version.clone()));
        let in_memory = |o: &ObservedNode| state_disk::missing(o.machine.as_ref()?, o.spec.as_ref()?);
        if running && !stopping && seen.and_then(in_memory).is_some() {
            warnings.push(state_disk::warning(cluster, &resolved.name, engine));
        }
        let absence = seen.and_then(|o| o.running.as_ref()?.absence.as_ref());
        warnings.extend(absence.map(|absence| format!("{}: {}", resolved.name, absence.reason)));
        let containers = agent.as_ref().and_then(|s| s.engine.as_ref()?.containers.clone());
        let damaged = seen.map(|o| damage::of_node(&layout, &resolved.name, o)).unwrap_or_default();
        warnings.extend(damaged.iter().map(damage::Damage::warning));
        if let Some(s) = &agent {
            warnings.extend(s.rescue.iter().map(|r| format!("{}: rescue: {r}", resolved.name)));
            let crash_loop = s.engine.as_ref().and_then(|engine| engine.crash_loop.as_ref());
            let others = s.unmet.iter().filter(|text| damaged.iter().all(|d| d.disk.to_string() != **text));
            let presented = agents.get(&resolved.name).and_then(Client::certificate_expiry);
            let expiring = expiry::of_node(cluster, s.certificate, presented, now_s);
            let problems = others.cloned().chain(crash_loop.map(ToString::to_string)).chain(expiring);
            for text in problems.chain(containers.iter().flat_map(container_warnings)) {
                unmet.entry(text).or_default().push(resolved.name.to_string());
            }
            warnings.extend(service_warnings(cluster, s));
            warnings.extend(drift_warning(cluster, s));
        }
        nodes.push(NodeLine {
            phase,
            backend: match seen.and_then(|o| o.machine.as_ref()) {
                _ if is_metal => stead_machine::backend::BARE_METAL.into(),
                machine => machine.map_or(resolved.backend, |m| m.backend.into()),
            },
            addresses: resolved.addresses,
            engine: EngineLine {
                kind: engine,
                state,
                part: engine.has_control_planes().then_some(part),
                cluster: resolved.cluster,
                containers,
            },
            name: resolved.name,
            agent,
        });
    }
    warnings.extend(stead_cluster::apply::network::status_warnings(&observed).await);
    if observed.network.is_some() && !observed.network_runs && nodes.iter().any(|n| n.phase != "stopped") {
        warnings.push(format!(
            "the network supervisor is not running, so DNS and published ports do not work; restart it with \
             `stead up {cluster}`"
        ));
    }
    warnings.extend(unmet.iter().map(|(text, nodes)| format!("{}: {text}", abbreviate(nodes))));
    let mut instances = Vec::new();
    let online = nodes
        .iter()
        .filter(|n| n.engine.part != Some(KubernetesRole::Worker) && n.phase != "stopping")
        .filter(|n| {
            n.agent.as_ref().and_then(|s| s.engine.as_ref()).is_some_and(|e| e.state == EngineState::Online)
        });
    let first_of_clusters = BTreeMap::from_iter(online.rev().map(|n| (&n.engine.cluster, &n.name)));
    for agent in first_of_clusters.into_values().filter_map(|name| agents.get(name)) {
        match agent.within(LIST_TIMEOUT, agent.instances()).await {
            Some(Ok(list)) => instances.extend(list),
            Some(Err(e)) => warnings.push(format!("instances: {}", stead_cluster::error::chain(&e))),
            None => warnings.push("instances: the engine did not respond in time".to_owned()),
        }
    }
    let published = observed.network.as_ref().map(published).unwrap_or_default();
    Ok(ClusterStatus { cluster: cluster.clone(), nodes, instances, published, faults, warnings })
}

/// Returns the published ports of a running network.
fn published(network: &HostNetworkSpec) -> Vec<Published> {
    let listening = stead_network::observe(network).map(|state| state.listening).unwrap_or_default();
    let pairs = network.publish.iter().zip(listening);
    pairs
        .map(|(one, listen)| Published {
            listen,
            node: one.publish.node.clone(),
            port: one.publish.port,
            udp: one.publish.udp,
        })
        .collect()
}

/// Describes a node. The node may already have been removed from the cluster file.
struct NodeInfo {
    name: NodeName,
    is_member: bool,
    cluster: Option<NodeName>,
    backend: BackendChoice,
    addresses: Vec<String>,
}

impl NodeInfo {
    fn from_spec(record: &Record, node: ResolvedNode) -> Self {
        let addresses = node.nics.iter().flat_map(|n| n.addresses.iter().map(|a| a.addr().to_string()));
        Self {
            addresses: addresses.collect(),
            cluster: record.spec.cluster_of(&node).cloned(),
            name: node.name,
            is_member: node.is_member,
            backend: node.backend,
        }
    }
    /// Describes a node whose removal has not finished.
    fn remaining(name: NodeName, seen: Option<&ObservedNode>) -> Self {
        let interfaces = seen.and_then(|o| o.spec.as_ref()).into_iter().flat_map(|s| &s.network.interfaces);
        let addresses = interfaces.flat_map(|i| i.addresses.iter().map(|a| a.addr().to_string()));
        let cluster = seen.and_then(|o| o.spec.as_ref()?.kubernetes_cluster().cloned());
        Self { addresses: addresses.collect(), name, is_member: true, cluster, backend: BackendChoice::Auto }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_spec::agent::{EngineStatus, FeatureStatus};

    #[test]
    fn only_missing_container_features_cause_warnings() {
        let features =
            ContainerFeatures { apparmor: FeatureStatus::inactive("why"), lxcfs: FeatureStatus::ACTIVE };
        assert_eq!(
            Vec::from_iter(container_warnings(&features)),
            ["containers are not confined by AppArmor: why"]
        );
        let older: EngineStatus = serde_json::from_str(r#"{"kind": "incus", "state": "online"}"#).unwrap();
        assert_eq!(older.containers, None);
    }

    #[test]
    fn warning_lists_only_the_first_nodes() {
        let nodes = |n: usize| (1..=n).map(|i| format!("node{i}")).collect::<Vec<_>>();
        assert_eq!(abbreviate(&nodes(1)), "node1");
        assert_eq!(abbreviate(&nodes(3)), "node1, node2, node3");
        assert_eq!(abbreviate(&nodes(1000)), "node1, node2, node3 and 997 more");
    }
}
