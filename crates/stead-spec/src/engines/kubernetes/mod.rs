//! The Kubernetes section of a node spec.
//!
//! All values, including IP families, address ranges and labels, are fully resolved, so the node makes no choices of
//! its own.

pub mod proxy_flags;

use crate::container_runtime::RuntimeSpec;
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
};
pub use stead_core::engine::{KUBERNETES_MODULE as MODULE, KUBERNETES_PORT as API_PORT};
use stead_core::{ParseError, text::Scalar};

/// The port of kube-proxy's health endpoint.
pub const PROXY_HEALTH_PORT: u16 = 10256;
/// The port on which a node serves the cluster's container registry.
pub const REGISTRY_PORT: u16 = 5000;
/// The device through which the built-in pod network reaches nodes on other networks. It exists only if there are any.
pub const TUNNEL: &str = "stead-vxlan";
/// The UDP port of that tunnel. It differs from the usual ports of VXLAN, so that pods can use those.
pub const TUNNEL_PORT: u16 = 8476;
/// The Debian package that provides the container registry.
pub const REGISTRY_PACKAGE: &str = "docker-registry";
/// The DNS domain of Services, unless the cluster has its own.
pub const DEFAULT_DOMAIN: &str = "cluster.local";

/// A node's Kubernetes configuration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KubernetesSpec {
    /// Whether the node is a control plane node. A control plane node also runs pods, unless it is tainted.
    pub control_plane: bool,
    /// The node's cluster, in a lab with several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<stead_core::NodeName>,
    /// How the components are started.
    #[serde(default)]
    pub bootstrap: Bootstrap,
    /// The node's addresses, one per IP family, with the primary family first.
    pub addresses: Vec<IpAddr>,
    /// The pod CIDRs, in the same IP family order as `addresses`. Each node is allocated one subnet from each CIDR.
    #[schemars(with = "Vec<String>")]
    pub pod_cidrs: Vec<IpNet>,
    /// The Service CIDRs, in the same family order as `addresses`.
    #[schemars(with = "Vec<String>")]
    pub service_cidrs: Vec<IpNet>,
    /// Address ranges for Services of type LoadBalancer. If empty, no addresses are assigned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub load_balancer_cidrs: Vec<IpNet>,
    /// The DNS domain of Services. Defaults to `cluster.local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Additional DNS names and IP addresses to include in the API server's certificate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api_names: Vec<String>,
    /// The floating address of the API, which one control plane holds at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_address: Option<IpAddr>,
    /// Whether Stead provides the pod network.
    #[serde(default)]
    pub pod_network: PodNetwork,
    /// The kube-proxy mode.
    #[serde(default)]
    pub proxy: ProxyMode,
    /// With `false`, the node neither enforces NetworkPolicies nor refuses them. Defaults to true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_policy: Option<bool>,
    /// The CPU and memory that the node offers to pods.
    #[serde(default, skip_serializing_if = "NodeResources::is_host")]
    pub node_resources: NodeResources,
    /// Labels to set on the Node object.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Taints to set when the node registers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub taints: Vec<Taint>,
    /// YAML manifests, keyed by name. The first control plane node applies them in name order once the API is
    /// available.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub manifests: BTreeMap<String, String>,
    /// Additional arguments and configuration for Kubernetes components.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub components: BTreeMap<Component, ComponentOptions>,
    /// The cluster's container registry, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry: Option<Registry>,
    /// The container runtime, and how it reaches registries.
    #[serde(default, skip_serializing_if = "RuntimeSpec::is_default")]
    pub runtime: RuntimeSpec,
}

impl KubernetesSpec {
    pub fn domain(&self) -> &str {
        self.domain.as_deref().unwrap_or(DEFAULT_DOMAIN)
    }

    /// Returns whether the node filters its pods' traffic. Only the built-in pod network does.
    pub fn enforces_network_policies(&self) -> bool {
        self.pod_network == PodNetwork::Bridge && self.network_policy != Some(false)
    }

    /// Returns the addresses that the Service `kubernetes` can have: the first one of each service CIDR.
    pub fn api_service_addresses(&self) -> Vec<IpAddr> {
        // For IPv6, the hosts include the network's own address.
        let first = |range: &IpNet| range.hosts().find(|address| *address != range.network());
        self.service_cidrs.iter().filter_map(first).collect()
    }
}

/// A container registry that runs on one of the nodes, without TLS or authentication.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Registry {
    /// The port used in image names. Images are named `localhost:PORT/NAME` on both the nodes and the host.
    pub port: u16,
    /// The address that the registry listens on. The registry runs on the node that has this address.
    pub address: SocketAddr,
}

/// How the Kubernetes components are started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum Bootstrap {
    /// The node runs each component as a service.
    #[default]
    Direct,
    /// kubeadm runs the control plane as static pods.
    Kubeadm,
}

/// The provider of pod addresses and routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum PodNetwork {
    /// Use Stead's built-in network: a bridge on each node, and a route to every other node.
    #[default]
    Bridge,
    /// Use a CNI plugin that you install. Nodes become ready once it is running.
    None,
}

/// How traffic to a Service is routed to its pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum ProxyMode {
    /// Run kube-proxy in nftables mode, or in iptables mode if the kernel's nftables lacks `fib`.
    #[default]
    Nftables,
    /// Run kube-proxy in iptables mode.
    Iptables,
    /// Run kube-proxy in IPVS mode.
    Ipvs,
    /// Do not run kube-proxy. Use this if the CNI plugin replaces it.
    None,
}

impl ProxyMode {
    /// Returns the Debian packages that kube-proxy needs in this mode, besides those that every node has.
    pub fn packages(self) -> &'static [&'static str] {
        match self {
            Self::Nftables | Self::None => &[],
            Self::Iptables => &["iptables"],
            Self::Ipvs => &["iptables", "ipset"],
        }
    }
}

/// The CPU and memory that a node offers to pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum NodeResources {
    /// Offer the machine's CPUs and memory, minus a reservation for the system.
    Machine,
    /// Offer everything that the kernel has, and reserve nothing. A node that shares the host's kernel offers the whole
    /// host, whatever its limits are.
    #[default]
    Host,
}

impl NodeResources {
    fn is_host(&self) -> bool {
        *self == Self::Host
    }
}

/// A Kubernetes component that accepts additional arguments or configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Component {
    /// etcd.
    Etcd,
    /// kube-apiserver.
    Apiserver,
    /// kube-controller-manager.
    ControllerManager,
    /// kube-scheduler.
    Scheduler,
    /// kubelet.
    Kubelet,
    /// kube-proxy.
    Proxy,
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Additional options for a Kubernetes component.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct ComponentOptions {
    /// Command-line arguments, without the leading `--`. They override Stead's arguments of the same name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub arguments: BTreeMap<String, Scalar>,
    /// Settings to merge into the configuration file that Stead generates. Valid only for kubelet and kube-proxy.
    #[serde(default, skip_serializing_if = "serde_json::Value::is_null")]
    pub configuration: serde_json::Value,
}

/// A taint in kubectl's syntax: `key=value:Effect` or `key:Effect`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Taint {
    pub key: String,
    /// Empty if the taint has no value.
    pub value: String,
    pub effect: TaintEffect,
}

/// The effect of a taint on pods that do not tolerate it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TaintEffect {
    /// New pods are not scheduled on the node.
    NoSchedule,
    /// New pods are scheduled on the node only if no other node fits.
    PreferNoSchedule,
    /// New pods are not scheduled on the node, and running pods are evicted.
    NoExecute,
}

impl fmt::Display for TaintEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl fmt::Display for Taint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, value, effect } = self;
        if value.is_empty() { write!(f, "{key}:{effect}") } else { write!(f, "{key}={value}:{effect}") }
    }
}

impl std::str::FromStr for Taint {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid =
            || ParseError(format!("{text:?} is not a taint; expected KEY=VALUE:EFFECT or KEY:EFFECT"));
        let (pair, effect) = text.rsplit_once(':').ok_or_else(invalid)?;
        let effect = match effect {
            "NoSchedule" => TaintEffect::NoSchedule,
            "PreferNoSchedule" => TaintEffect::PreferNoSchedule,
            "NoExecute" => TaintEffect::NoExecute,
            _ => {
                return Err(ParseError(format!(
                    "taint {text:?} has unknown effect {effect:?}, expected one of NoSchedule, \
                     PreferNoSchedule, NoExecute"
                )));
            }
        };
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if !is_qualified_name(key) || !is_label_value(value) {
            return Err(invalid());
        }
        Ok(Self { key: key.to_owned(), value: value.to_owned(), effect })
    }
}

impl Serialize for Taint {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}
impl<'de> Deserialize<'de> for Taint {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        String::deserialize(d)?.parse().map_err(serde::de::Error::custom)
    }
}
impl JsonSchema for Taint {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Taint".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({ "type": "string", "description": "A taint, as KEY=VALUE:EFFECT or KEY:EFFECT." })
    }
}

/// Returns whether `text` is a valid label or taint key: `name` or `dns.domain/name`. See "Syntax and character set" in
/// the Kubernetes page "Labels and Selectors".
pub fn is_qualified_name(text: &str) -> bool {
    let (prefix, name) = match text.split_once('/') {
        Some((prefix, name)) => (Some(prefix), name),
        None => (None, text),
    };
    let domain = |d: &str| {
        d.len() <= 253
            && d.split('.').all(|part| {
                !part.is_empty()
                    && !part.starts_with('-')
                    && !part.ends_with('-')
                    && part.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            })
    };
    !name.is_empty() && is_label_value(name) && prefix.is_none_or(domain)
}

/// Returns whether the NodeRestriction admission plugin lets a kubelet set this label on its own Node. See
/// `IsKubeletLabel` in `k8s.io/kubelet/pkg/apis`.
pub fn is_kubelet_label(key: &str) -> bool {
    const WELL_KNOWN: [&str; 10] = [
        "beta.kubernetes.io/arch",
        "beta.kubernetes.io/instance-type",
        "beta.kubernetes.io/os",
        "failure-domain.beta.kubernetes.io/region",
        "failure-domain.beta.kubernetes.io/zone",
        "kubernetes.io/arch",
        "kubernetes.io/hostname",
        "kubernetes.io/os",
        "topology.kubernetes.io/region",
        "topology.kubernetes.io/zone",
    ];
    let Some((domain, _)) = key.split_once('/') else { return true };
    let is_under =
        |zone: &str| domain.strip_suffix(zone).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    let is_reserved = is_under("kubernetes.io") || is_under("k8s.io");
    !is_reserved
        || is_under("kubelet.kubernetes.io")
        || is_under("node.kubernetes.io")
        || WELL_KNOWN.contains(&key)
}

/// Returns whether `text` is a valid label value: empty, or up to 63 letters, digits, `-`, `_` and `.`, starting and
/// ending with a letter or digit.
pub fn is_label_value(text: &str) -> bool {
    let edge = |c: Option<char>| c.is_none_or(|c| c.is_ascii_alphanumeric());
    text.len() <= 63
        && edge(text.chars().next())
        && edge(text.chars().next_back())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn taints_use_kubectl_syntax() {
        for text in ["gpu=true:NoSchedule", "node-role.kubernetes.io/control-plane:NoSchedule", "a:NoExecute"]
        {
            let taint: Taint = text.parse().unwrap();
            assert_eq!(taint.to_string(), text);
            assert_eq!(serde_json::from_str::<Taint>(&format!("{text:?}")).unwrap(), taint);
        }
        for invalid in
            ["", "a", "a:Never", "=b:NoSchedule", "a b:NoSchedule", "-a:NoSchedule", "A.B/c:NoSchedule"]
        {
            assert!(invalid.parse::<Taint>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn kubelets_may_set_topology_labels_but_not_roles() {
        for key in ["disk", "notkubernetes.io/a", "topology.kubernetes.io/zone", "a.node.kubernetes.io/b"] {
            assert!(is_kubelet_label(key), "{key}");
        }
        for key in ["node-role.kubernetes.io/worker", "topology.kubernetes.io/rack", "k8s.io/a"] {
            assert!(!is_kubelet_label(key), "{key}");
        }
    }

    proptest! {
        #[test]
        fn parsed_taints_round_trip(s in "(?s).{0,80}") {
            if let Ok(taint) = s.parse::<Taint>() {
                prop_assert_eq!(taint.to_string().parse::<Taint>().unwrap(), taint);
            }
        }
    }
}
