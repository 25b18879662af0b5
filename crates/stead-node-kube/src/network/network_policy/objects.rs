//! The parts of NetworkPolicies, Pods and Namespaces that decide which connections are allowed.
//!
//! Names and semantics follow `k8s.io/api/networking/v1`. Anything that cannot be understood allows nothing.

use crate::api::objects::{
    self, ContainerPort, IntOrString, LabelSelector, Labels, NetworkPolicy, NetworkPolicyPeer,
    NetworkPolicyPort, Object,
};
use ipnet::IpNet;
use std::net::IpAddr;

/// Returns the nftables name of a protocol.
fn protocol(name: Option<&str>) -> Option<&'static str> {
    match name {
        None | Some("TCP") => Some("tcp"),
        Some("UDP") => Some("udp"),
        Some("SCTP") => Some("sctp"),
        Some(_) => None,
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namespace {
    pub name: String,
    pub labels: Labels,
}

impl Namespace {
    pub fn new(object: &Object) -> Self {
        Self { name: object.metadata.name.clone(), labels: object.metadata.labels.clone() }
    }
}

/// A pod on the pod network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    pub node: String,
    pub labels: Labels,
    pub addresses: Vec<IpAddr>,
    /// The named container ports: name, protocol and number.
    pub ports: Vec<(String, &'static str, u16)>,
}

impl Pod {
    /// Returns `None` for a pod on the host network. Policies treat its traffic as that of its node.
    pub fn new(object: &objects::Pod) -> Option<Self> {
        let objects::Pod { metadata, spec, status } = object;
        let containers = spec.containers.iter().chain(&spec.init_containers);
        let port = |port: &ContainerPort| {
            Some((port.name.clone()?, protocol(port.protocol.as_deref())?, port.container_port))
        };
        (!spec.host_network).then(|| Self {
            namespace: metadata.namespace.clone(),
            name: metadata.name.clone(),
            node: spec.node_name.clone(),
            labels: metadata.labels.clone(),
            addresses: status.pod_ips.iter().filter_map(|address| address.ip.parse().ok()).collect(),
            ports: containers.flat_map(|container| &container.ports).filter_map(port).collect(),
        })
    }
}

/// A label selector, as requirements of key, operator and values. Without requirements it matches everything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector(Vec<(String, String, Vec<String>)>);

impl Selector {
    fn new(object: &LabelSelector) -> Self {
        let LabelSelector { match_labels, match_expressions } = object.clone();
        let equal = match_labels.into_iter().map(|(key, value)| (key, "In".to_owned(), vec![value]));
        let expressions = match_expressions.into_iter().map(|e| (e.key, e.operator, e.values));
        Self(equal.chain(expressions).collect())
    }

    pub fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|(key, operator, values)| {
            let is_listed = labels.get(key).is_some_and(|value| values.contains(value));
            match operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => labels.contains_key(key),
                "DoesNotExist" => !labels.contains_key(key),
                _ => false,
            }
        })
    }
}

/// The other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// Pods in the selected namespaces, or in the policy's own namespace if there is no such selector.
    Pods {
        namespaces: Option<Selector>,
        pods: Selector,
    },
    Block {
        cidr: IpNet,
        except: Vec<IpNet>,
    },
}

impl Peer {
    fn new(object: &NetworkPolicyPeer) -> Option<Self> {
        let range = |text: &String| Some(text.parse::<IpNet>().ok()?.trunc());
        if let Some(block) = &object.ip_block {
            let except = block.except.iter().map(range).collect::<Option<_>>()?;
            return Some(Self::Block { cidr: range(&block.cidr)?, except });
        }
        let namespaces = object.namespace_selector.as_ref();
        let pods = object.pod_selector.as_ref();
        // A peer of a kind that a later Kubernetes version adds must not select the whole namespace.
        namespaces.or(pods)?;
        Some(Self::Pods {
            namespaces: namespaces.map(Selector::new),
            pods: pods.map_or(Selector(Vec::new()), Selector::new),
        })
    }
}

/// The destination ports of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Port {
    /// An inclusive range.
    Range(&'static str, u16, u16),
    /// The container port of this name in the destination pod.
    Named(&'static str, String),
}

impl Port {
    fn new(object: &NetworkPolicyPort) -> Option<Self> {
        let protocol = protocol(object.protocol.as_deref())?;
        Some(match &object.port {
            None => Self::Range(protocol, 0, u16::MAX),
            Some(IntOrString::Name(name)) => Self::Named(protocol, name.clone()),
            &Some(IntOrString::Number(first)) => {
                Self::Range(protocol, first, object.end_port.unwrap_or(first).max(first))
            }
            Some(IntOrString::Invalid(_)) => return None,
        })
    }
}

/// Allows connections that match one of the peers and one of the ports. `None` matches everything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub peers: Option<Vec<Peer>>,
    pub ports: Option<Vec<Port>>,
}

impl Rule {
    fn new(peers: &[NetworkPolicyPeer], ports: &[NetworkPolicyPort]) -> Self {
        Self {
            peers: (!peers.is_empty()).then(|| peers.iter().filter_map(Peer::new).collect()),
            ports: (!ports.is_empty()).then(|| ports.iter().filter_map(Port::new).collect()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    pub namespace: String,
    pub name: String,
    pub pods: Selector,
    /// The rules for each direction, or `None` if the policy does not isolate its pods in that direction.
    pub ingress: Option<Vec<Rule>>,
    pub egress: Option<Vec<Rule>>,
}

impl Policy {
    pub fn selects(&self, pod: &Pod) -> bool {
        pod.namespace == self.namespace && self.pods.matches(&pod.labels)
    }

    /// Reads a policy from the API server, which always fills in `policyTypes`.
    pub fn new(object: &NetworkPolicy) -> Self {
        let NetworkPolicy { metadata, spec } = object;
        let isolates = |direction: &str| spec.policy_types.iter().any(|listed| listed == direction);
        let ingress = spec.ingress.iter().map(|rule| Rule::new(&rule.from, &rule.ports));
        let egress = spec.egress.iter().map(|rule| Rule::new(&rule.to, &rule.ports));
        Self {
            namespace: metadata.namespace.clone(),
            name: metadata.name.clone(),
            pods: Selector::new(&spec.pod_selector),
            ingress: isolates("Ingress").then(|| ingress.collect()),
            egress: isolates("Egress").then(|| egress.collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;
    use serde_json::json;

    #[test]
    fn selectors_follow_kubernetes_semantics() {
        let labels: Labels = decode(&json!({ "app": "web" }));
        let matches = |key: &str, operator: &str| {
            let expression = json!({ "key": key, "operator": operator, "values": ["web", "db"] });
            Selector::new(&decode(&json!({ "matchExpressions": [expression] }))).matches(&labels)
        };
        let operators = ["In", "NotIn", "Exists", "DoesNotExist", "Near"];
        assert_eq!(operators.map(|operator| matches("app", operator)), [true, false, true, false, false]);
        assert_eq!(operators.map(|operator| matches("tier", operator)), [false, true, false, true, false]);
        assert!(Selector::new(&decode(&json!({}))).matches(&labels));
    }

    #[test]
    fn what_cannot_be_read_allows_nothing() {
        let from = json!([{ "future": {} }, { "ipBlock": { "cidr": "10.0.0.0/8", "except": ["bad"] } }]);
        let ports = json!([{ "protocol": "QUIC" }, { "port": 70000 }, { "port": {} }]);
        let rules = json!([{ "from": from, "ports": ports }, { "from": [], "ports": null }]);
        let spec = json!({ "policyTypes": ["Ingress"], "ingress": rules, "egress": [{}] });
        let policy = Policy::new(&decode(&json!({ "spec": spec })));
        let expected = [Rule { peers: Some(vec![]), ports: Some(vec![]) }, Rule { peers: None, ports: None }];
        assert_eq!(policy.ingress.unwrap(), expected);
        assert_eq!(policy.egress, None);
    }
}
