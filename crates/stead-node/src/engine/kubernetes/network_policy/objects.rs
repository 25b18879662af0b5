//! The parts of NetworkPolicies, Pods and Namespaces that decide which connections are allowed.
//!
//! Names and semantics follow `k8s.io/api/networking/v1`. Anything that cannot be understood allows nothing.

use ipnet::IpNet;
use serde_json::Value;
use std::{collections::BTreeMap, net::IpAddr};

pub type Labels = BTreeMap<String, String>;

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn labels(value: &Value) -> Labels {
    value.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect()
}

fn port_number(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

/// Returns the nftables name of a protocol.
fn protocol(value: &Value) -> Option<&'static str> {
    match value.as_str() {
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
    pub fn new(object: &Value) -> Self {
        Self { name: text(&object["metadata"]["name"]), labels: labels(&object["metadata"]["labels"]) }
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
    pub fn new(object: &Value) -> Option<Self> {
        let (metadata, spec) = (&object["metadata"], &object["spec"]);
        let containers = items(&spec["containers"]).chain(items(&spec["initContainers"]));
        let port = |port: &Value| {
            Some((
                port["name"].as_str()?.to_owned(),
                protocol(&port["protocol"])?,
                port_number(&port["containerPort"])?,
            ))
        };
        (spec["hostNetwork"] != true).then(|| Self {
            namespace: text(&metadata["namespace"]),
            name: text(&metadata["name"]),
            node: text(&spec["nodeName"]),
            labels: labels(&metadata["labels"]),
            addresses: items(&object["status"]["podIPs"])
                .filter_map(|ip| ip["ip"].as_str()?.parse().ok())
                .collect(),
            ports: containers.flat_map(|container| items(&container["ports"])).filter_map(port).collect(),
        })
    }
}

/// A label selector, as requirements of key, operator and values. Without requirements it matches everything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector(Vec<(String, String, Vec<String>)>);

impl Selector {
    fn new(object: &Value) -> Self {
        let equal = labels(&object["matchLabels"])
            .into_iter()
            .map(|(key, value)| (key, "In".to_owned(), vec![value]));
        let expressions = items(&object["matchExpressions"])
            .map(|e| (text(&e["key"]), text(&e["operator"]), items(&e["values"]).map(text).collect()));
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
    fn new(object: &Value) -> Option<Self> {
        let range = |value: &Value| Some(value.as_str()?.parse::<IpNet>().ok()?.trunc());
        let [block, namespaces, pods] = ["ipBlock", "namespaceSelector", "podSelector"]
            .map(|key| object.get(key).filter(|v| !v.is_null()));
        if let Some(block) = block {
            let except = items(&block["except"]).map(range).collect::<Option<_>>()?;
            return Some(Self::Block { cidr: range(&block["cidr"])?, except });
        }
        // A peer of a kind that a later Kubernetes version adds must not select the whole namespace.
        namespaces.or(pods)?;
        Some(Self::Pods {
            namespaces: namespaces.map(Selector::new),
            pods: Selector::new(&object["podSelector"]),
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
    fn new(object: &Value) -> Option<Self> {
        let protocol = protocol(&object["protocol"])?;
        Some(match &object["port"] {
            Value::Null => Self::Range(protocol, 0, u16::MAX),
            Value::String(name) => Self::Named(protocol, name.clone()),
            number => {
                let first = port_number(number)?;
                Self::Range(protocol, first, port_number(&object["endPort"]).unwrap_or(first).max(first))
            }
        })
    }
}

/// Allows connections that match one of the peers and one of the ports. `None` matches everything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub peers: Option<Vec<Peer>>,
    pub ports: Option<Vec<Port>>,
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
    /// Reads a policy from the API server, which always fills in `policyTypes`.
    pub fn new(object: &Value) -> Self {
        fn listed<T>(list: &Value, read: fn(&Value) -> Option<T>) -> Option<Vec<T>> {
            items(list).next().map(|_| items(list).filter_map(read).collect())
        }
        let spec = &object["spec"];
        let rules = |policy_type: &str, key: &str, peers: &str| {
            let rule = |rule: &Value| Rule {
                peers: listed(&rule[peers], Peer::new),
                ports: listed(&rule["ports"], Port::new),
            };
            items(&spec["policyTypes"])
                .any(|t| t == policy_type)
                .then(|| items(&spec[key]).map(rule).collect())
        };
        Self {
            namespace: text(&object["metadata"]["namespace"]),
            name: text(&object["metadata"]["name"]),
            pods: Selector::new(&spec["podSelector"]),
            ingress: rules("Ingress", "ingress", "from"),
            egress: rules("Egress", "egress", "to"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn selectors_follow_kubernetes_semantics() {
        let labels = labels(&json!({ "app": "web" }));
        let matches = |key: &str, operator: &str| {
            let expression = json!({ "key": key, "operator": operator, "values": ["web", "db"] });
            Selector::new(&json!({ "matchExpressions": [expression] })).matches(&labels)
        };
        let operators = ["In", "NotIn", "Exists", "DoesNotExist", "Near"];
        assert_eq!(operators.map(|operator| matches("app", operator)), [true, false, true, false, false]);
        assert_eq!(operators.map(|operator| matches("tier", operator)), [false, true, false, true, false]);
        assert!(Selector::new(&json!({})).matches(&labels));
    }

    #[test]
    fn what_cannot_be_read_allows_nothing() {
        let from = json!([{ "future": {} }, { "ipBlock": { "cidr": "10.0.0.0/8", "except": ["bad"] } }]);
        let rules = json!([{ "from": from, "ports": [{ "protocol": "QUIC" }] }, { "from": [] }]);
        let policy =
            Policy::new(&json!({ "spec": { "policyTypes": ["Ingress"], "ingress": rules, "egress": [{}] } }));
        let expected = [Rule { peers: Some(vec![]), ports: Some(vec![]) }, Rule { peers: None, ports: None }];
        assert_eq!(policy.ingress.unwrap(), expected);
        assert_eq!(policy.egress, None);
    }
}
