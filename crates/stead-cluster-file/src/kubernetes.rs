//! The `kubernetes` section of a cluster file.
//!
//! This module applies the defaults, validates the section and derives each node's Kubernetes configuration. It does
//! not read the manifests that the section references.

mod clusters;
mod components;
pub mod registries;
mod service_addresses;

pub use clusters::ClusterOptions;

use super::{
    ClusterSpec, Network, Publish, ResolvedNode,
    check::{conflicting_publish, overlap, prefixes_of, unusable},
};
use components::check_components;
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_untagged::UntaggedEnumVisitor;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};
use stead_core::{KeyError, names::NodeName};
use stead_spec::{
    container_runtime::Runtime,
    kubernetes::{
        API_PORT, Bootstrap, Component, ComponentOptions, DEFAULT_DOMAIN, KubernetesSpec, NodeResources,
        PodNetwork, ProxyMode, REGISTRY_PORT, Registry, Taint, TaintEffect, is_label_value,
        is_qualified_name,
    },
    oci::{self, ImageSource},
    programs::kubernetes::KubernetesVersion,
    recipe::Scalar,
};

/// Default pod CIDRs. For each IP family, the first CIDR that does not overlap any of the cluster's networks is used.
const POD_CIDRS: [&str; 6] = [
    "10.244.0.0/16",
    "172.24.0.0/16",
    "192.168.0.0/16",
    "fd00:10:244::/56",
    "fd00:172:24::/56",
    "fd00:192:168::/56",
];
/// Default Service CIDRs. They are selected in the same way as the default pod CIDRs.
const SERVICE_CIDRS: [&str; 6] = [
    "10.96.0.0/16",
    "172.25.0.0/16",
    "198.18.0.0/16",
    "fd00:10:96::/112",
    "fd00:172:25::/112",
    "fd00:198:18::/112",
];
/// The maximum number of bits by which a node's pod subnet prefix may be longer than the cluster's pod CIDR prefix. See
/// `clusterSubnetMaxDiff` in Kubernetes' `pkg/controller/nodeipam/ipam/cidrset`.
const MAX_NODE_BITS: u8 = 16;
/// The minimum number of host bits in a Service CIDR. The first addresses in the range are taken by the API and DNS
/// Services.
const MIN_SERVICE_BITS: u8 = 4;
/// The maximum number of host bits that kubeadm accepts in a Service CIDR (`MaximumBitsForServiceSubnet`).
const MAX_KUBEADM_SERVICE_BITS: u8 = 20;
/// The standard taint that keeps pods off control plane nodes.
const CONTROL_PLANE_TAINT: &str = "node-role.kubernetes.io/control-plane";
/// Labels that the kubelet derives from the machine.
const PLATFORM_LABELS: [&str; 2] = ["kubernetes.io/os", "kubernetes.io/arch"];

/// Options for a Kubernetes cluster. All keys are optional.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct Kubernetes {
    /// An upstream release to download and run instead of the image's version, such as `1.34.3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<KubernetesVersion>,
    /// Your own build of Kubernetes: a source checkout, a server tarball, a directory of binaries or one binary. The
    /// path is relative to the cluster file. Binaries that it lacks come from `version`, or else from the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The number of control plane nodes: 1, 3 or 5. The first nodes in the cluster become the control planes. Defaults
    /// to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_planes: Option<u32>,
    /// The IP families for pods and Services, with the primary family first. Defaults to the families that
    /// all of the engine's networks have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ip_families: Vec<IpFamily>,
    /// The pod CIDRs, one per IP family. Each node is allocated a /24 (IPv4) or /64 (IPv6).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub pod_cidrs: Vec<IpNet>,
    /// The Service CIDRs, one per IP family.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub service_cidrs: Vec<IpNet>,
    /// Address ranges for Services of type LoadBalancer. Each lies in a network that at least one Kubernetes node is on.
    /// Defaults to an unused part of the network on which the first node runs Kubernetes. Use an empty list to disable load balancers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Vec<String>>")]
    pub load_balancer_cidrs: Option<Vec<IpNet>>,
    /// The DNS domain of Services. Defaults to `cluster.local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Whether to add routes to this host, so that its programs can reach the load balancer addresses. `stead down`
    /// removes them. Requires root. Defaults to false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_routes: bool,
    /// Additional DNS names and IP addresses to include in the API server's certificate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api_names: Vec<String>,
    /// An unused address at which the API is served, in a network that all control planes are on. One healthy control plane holds it, and
    /// another one takes it over if that control plane fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_address: Option<IpAddr>,
    /// How the components are started: `direct` (by the node itself) or `kubeadm`. Defaults to `direct`.
    #[serde(default)]
    pub bootstrap: Bootstrap,
    /// The pod network: `bridge`, `none`, or the manifests of a CNI plugin. Defaults to `bridge`.
    #[serde(default)]
    pub cni: Cni,
    /// Your own CNI plugins for `/opt/cni/bin`: executable files, or directories of them. Paths are relative to the cluster
    /// file. `stead up` replaces a changed plugin without restarting the nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cni_plugins: Vec<String>,
    /// The kube-proxy mode. Defaults to `nftables`.
    #[serde(default)]
    pub proxy: ProxyMode,
    /// Whether Stead enforces NetworkPolicies. By default, the built-in pod network enforces them, and they are refused
    /// with a CNI plugin that is not known to. With `false`, they are accepted and left to the software that you install.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_policy: Option<bool>,
    /// Feature gates for all Kubernetes components, such as `{MutatingAdmissionPolicy: true}`. A gate in a component's
    /// own arguments or configuration takes precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub feature_gates: BTreeMap<String, bool>,
    /// The CPU and memory that each node offers to pods. Defaults to `machine`, except in a cluster that was created
    /// without support for this key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_resources: Option<NodeResources>,
    /// Manifest files or directories that `stead up` applies. Paths are relative to the cluster file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<String>,
    /// Container images to preload on every node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<ImageSource>,
    /// The port of a cluster-local container registry, which runs on the first node. An image pushed from the host as
    /// `localhost:PORT/NAME` is available under that name on all nodes. Disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry: Option<u16>,
    /// Mirrors, CA certificates and credentials, keyed by the registry in an image's name, such as `docker.io`. The
    /// mirrors of `*` apply to every registry without mirrors of its own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub registries: BTreeMap<String, registries::RegistryOptions>,
    /// Whether nodes pull through a cache on this host, which all clusters share and which outlives them. It covers the
    /// large public registries and those in `registries`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub image_cache: bool,
    /// The container runtime: `containerd` or `crio`. Defaults to `containerd`.
    #[serde(default, skip_serializing_if = "Runtime::is_default")]
    pub runtime: Runtime,
    /// Additional arguments and configuration for Kubernetes components.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub components: BTreeMap<Component, ComponentOptions>,
    /// Labels to set on every node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Scalar>,
    /// Labels, taints and versions for individual nodes, keyed by node name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<NodeName, NodeOptions>,
    /// Several clusters in this lab, keyed by name. The other keys of this section apply to all of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub clusters: BTreeMap<NodeName, ClusterOptions>,
    /// See [`ClusterSpec::selected`].
    #[serde(skip)]
    pub selected: Option<NodeName>,
}

/// The labels, taints and version of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct NodeOptions {
    /// Labels for this node, in addition to the cluster-wide labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Scalar>,
    /// Taints for this node. By default, control plane nodes are tainted with NoSchedule if the cluster has workers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taints: Option<Vec<Taint>>,
    /// An upstream release for this node alone. A worker may be up to three minor versions older than the control planes,
    /// which must all have the same minor version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<KubernetesVersion>,
}

/// An IP address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum IpFamily {
    /// IPv4.
    Ipv4,
    /// IPv6.
    Ipv6,
}

impl IpFamily {
    fn of_range(range: &IpNet) -> Self {
        match range {
            IpNet::V4(_) => Self::Ipv4,
            IpNet::V6(_) => Self::Ipv6,
        }
    }
    fn contains(self, address: &IpAddr) -> bool {
        address.is_ipv4() == (self == Self::Ipv4)
    }
    fn bits(self) -> u8 {
        match self {
            Self::Ipv4 => 32,
            Self::Ipv6 => 128,
        }
    }
}

impl fmt::Display for IpFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ipv4 => "ipv4",
            Self::Ipv6 => "ipv6",
        })
    }
}

/// The pod network: a built-in mode, or a CNI plugin to install.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Cni {
    /// Use Stead's built-in pod network, or use no pod network so that you can install a plugin later.
    Network(PodNetwork),
    /// Install a CNI plugin when the cluster is created.
    Installed(CniManifests),
}

/// The manifests of a CNI plugin.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CniManifests {
    /// Manifest files or directories. Paths are relative to the cluster file.
    pub manifests: Vec<String>,
}

impl Default for Cni {
    fn default() -> Self {
        Self::Network(PodNetwork::default())
    }
}

impl<'de> Deserialize<'de> for Cni {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("`bridge`, `none`, or the manifests of a CNI plugin")
            .string(|network| stead_core::text::variant(network).map(Self::Network))
            .map(|plugin| plugin.deserialize().map(Self::Installed))
            .deserialize(deserializer)
    }
}

impl Cni {
    fn manifests(&self) -> &[String] {
        match self {
            Self::Network(_) => &[],
            Self::Installed(plugin) => &plugin.manifests,
        }
    }

    fn manifests_mut(&mut self) -> &mut [String] {
        match self {
            Self::Network(_) => &mut [],
            Self::Installed(plugin) => &mut plugin.manifests,
        }
    }

    fn pod_network(&self) -> PodNetwork {
        match self {
            Self::Network(network) => *network,
            Self::Installed(_) => PodNetwork::None,
        }
    }
}

impl Kubernetes {
    /// Returns the number of control plane nodes, which are the first nodes of the cluster.
    pub fn control_planes(&self) -> u32 {
        self.control_planes.unwrap_or(1)
    }
    /// Returns whether the kubelet sets this label itself, and overwrites any other value.
    pub(crate) fn is_platform_label(key: &str) -> bool {
        PLATFORM_LABELS.contains(&key.strip_prefix("beta.").unwrap_or(key))
    }
    /// Returns the manifest paths in the order in which they are applied, starting with the CNI plugin's.
    pub fn manifest_paths(&self) -> impl Iterator<Item = &String> {
        self.manifests_by_key().flat_map(|(_, paths)| paths)
    }
    /// Returns the paths of the manifests and of the registries' CA certificates.
    pub fn data_files_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let certificates = self.registries.values_mut().filter_map(|registry| registry.ca.as_mut());
        let of_clusters = self
            .clusters
            .values_mut()
            .flat_map(|own| own.cni.iter_mut().flat_map(Cni::manifests_mut).chain(&mut own.manifests));
        self.cni.manifests_mut().iter_mut().chain(&mut self.manifests).chain(certificates).chain(of_clusters)
    }
    /// Returns the manifest paths, grouped by the key that lists them.
    pub(super) fn manifests_by_key(&self) -> impl Iterator<Item = (String, &[String])> {
        let of_clusters = self
            .clusters
            .iter()
            .map(|(name, own)| (format!("kubernetes.clusters.{name}"), own.cni.as_ref(), &own.manifests));
        let sections =
            [("kubernetes".to_owned(), Some(&self.cni), &self.manifests)].into_iter().chain(of_clusters);
        sections.flat_map(|(key, cni, manifests)| {
            let plugin = cni.map_or(&[][..], Cni::manifests);
            [(format!("{key}.cni.manifests"), plugin), (format!("{key}.manifests"), &manifests[..])]
        })
    }
}

impl ClusterSpec {
    /// Returns the Kubernetes configuration of each node, in node order, with defaults applied. Manifests are not
    /// included.
    ///
    /// # Errors
    /// Returns a key path and a message if the `kubernetes` section is invalid.
    pub fn kubernetes_nodes(&self) -> Result<Vec<KubernetesSpec>, KeyError> {
        let absent = Kubernetes::default();
        let options = self.kubernetes.as_ref().unwrap_or(&absent);
        if !options.clusters.is_empty() {
            return self.nodes_of_clusters();
        }
        let nodes = self.members();
        if let Some(version) = &options.version {
            version.check_release().or_else(|reason| fail("version", reason.to_string()))?;
        }
        if options.from.as_ref().is_some_and(String::is_empty) {
            return fail("from", "the path is empty".to_owned());
        }
        check_control_planes(options, nodes.len())?;
        let families = self.kubernetes_families(options)?;
        check_domain(self, options)?;
        components::check_node_masks(options, &families)?;
        let ranges = Ranges::resolve(self, options, &families, &nodes)?;
        check_components(options)?;
        check_network_policy(options)?;
        check_labels(self, options)?;
        let api_names = self.api_names(options)?;
        oci::check_all(&options.images).or_else(|KeyError { key, reason }| fail(&key, reason))?;
        if let Some(at) = options.manifests.iter().position(String::is_empty) {
            return fail(&format!("manifests[{at}]"), "the path is empty".to_owned());
        }
        if let Some(at) = options.cni_plugins.iter().position(String::is_empty) {
            return fail(&format!("cni_plugins[{at}]"), "the path is empty".to_owned());
        }
        let published = self.publish_registry();
        if let Some(clash) = published.and_then(|own| conflicting_publish(&self.publish, &own).cloned()) {
            return fail("registry", format!("the port is already published by {clash}"));
        }
        if options.registry == Some(0) {
            return fail("registry", "0 is not a valid port".to_owned());
        }
        let first = nodes.first().and_then(|node| self.engine_nic(node)).zip(families.first());
        let serves = first
            .and_then(|(nic, family)| nic.addresses.iter().map(IpNet::addr).find(|a| family.contains(a)));
        let registry = options.registry.zip(serves);
        let registry = registry.map(|(port, ip)| Registry { port, address: (ip, REGISTRY_PORT).into() });
        let components = components::for_nodes(options);
        let workers = nodes.len() > options.control_planes() as usize;
        let spec = |(at, node): (usize, &ResolvedNode)| {
            let control_plane = at < options.control_planes() as usize;
            let own = options.nodes.get(&node.name);
            let labels = options.labels.iter().chain(own.iter().flat_map(|own| &own.labels));
            let labels = labels.filter(|(key, _)| !Kubernetes::is_platform_label(key));
            let taint = Taint {
                key: CONTROL_PLANE_TAINT.to_owned(),
                value: String::new(),
                effect: TaintEffect::NoSchedule,
            };
            let default = if control_plane && workers { vec![taint] } else { Vec::new() };
            let address = |family: &IpFamily| {
                let all = self.engine_nic(node)?.addresses.iter().map(IpNet::addr);
                all.into_iter().find(|a| family.contains(a))
            };
            // Give each node only the options for the components that it runs, so that changing other options does not
            // restart the node.
            let has = |component: Component| {
                control_plane || matches!(component, Component::Kubelet | Component::Proxy)
            };
            KubernetesSpec {
                control_plane,
                cluster: options.selected.clone(),
                bootstrap: options.bootstrap,
                addresses: families.iter().filter_map(address).collect(),
                pod_cidrs: ranges.pods.clone(),
                service_cidrs: ranges.services.clone(),
                load_balancer_cidrs: ranges.load_balancers.clone(),
                domain: options.domain.clone().filter(|domain| domain != DEFAULT_DOMAIN),
                api_names: if control_plane { api_names.clone() } else { Vec::new() },
                api_address: options.api_address,
                pod_network: options.cni.pod_network(),
                proxy: options.proxy,
                network_policy: options.network_policy,
                node_resources: options.node_resources.unwrap_or_default(),
                labels: labels.map(|(key, value)| (key.clone(), value.0.clone())).collect(),
                taints: own.and_then(|own| own.taints.clone()).unwrap_or(default),
                manifests: BTreeMap::new(),
                components: components
                    .iter()
                    .filter(|(component, _)| has(**component))
                    .map(|(component, options)| (*component, options.clone()))
                    .collect(),
                registry: registry.clone(),
                runtime: Default::default(),
            }
        };
        let specs: Vec<KubernetesSpec> = nodes.iter().enumerate().map(spec).collect();
        match specs.iter().position(|s| s.addresses.len() != families.len()) {
            Some(at) => Err(KeyError::new(
                format!("nodes[{at}].addresses"),
                format!("{} needs an address in every IP family that pods use", nodes[at].name),
            )),
            None => Ok(specs),
        }
    }

    fn kubernetes_families(&self, options: &Kubernetes) -> Result<Vec<IpFamily>, KeyError> {
        let nodes = self.members();
        let is_used = |network: &&Network| nodes.iter().any(|node| node.nic_on(&network.name).is_some());
        families(options, &Vec::from_iter(self.engine_networks().filter(is_used)))
    }

    /// Returns the port forward for the cluster's registry, if it has one.
    pub fn publish_registry(&self) -> Option<Publish> {
        let port = self.kubernetes.as_ref()?.registry?;
        let listen = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port);
        Some(Publish { listen, node: self.node_names().into_iter().next()?, port: REGISTRY_PORT, udp: false })
    }

    /// Returns the additional names for the API certificate: `api_names`, and the host addresses on which the API is
    /// published.
    fn api_names(&self, options: &Kubernetes) -> Result<Vec<String>, KeyError> {
        let domain = |name: &str| {
            let label = |l: &str| {
                !l.is_empty()
                    && l.len() <= 63
                    && !l.starts_with('-')
                    && !l.ends_with('-')
                    && l.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
            };
            name.len() <= 253 && name.strip_prefix("*.").unwrap_or(name).split('.').all(label)
        };
        for (at, name) in options.api_names.iter().enumerate() {
            if name.parse::<IpAddr>().is_err() && !domain(name) {
                return fail(
                    &format!("api_names[{at}]"),
                    format!("{name:?} is not a valid DNS name or IP address"),
                );
            }
        }
        let api = self.publish.iter().filter(|p| p.port == API_PORT && !p.udp).map(|p| p.listen.ip());
        let published = api.filter(|ip| !ip.is_unspecified() && !ip.is_loopback()).map(|ip| ip.to_string());
        let floating = options.api_address.map(|address| address.to_string());
        let all: BTreeSet<String> =
            options.api_names.iter().cloned().chain(published).chain(floating).collect();
        Ok(all.into_iter().collect())
    }
}

/// Returns an error for a key in the `kubernetes` section.
fn fail<T>(key: &str, reason: String) -> Result<T, KeyError> {
    Err(KeyError::new(format!("kubernetes.{key}"), reason))
}

fn check_control_planes(options: &Kubernetes, nodes: usize) -> Result<(), KeyError> {
    let count = options.control_planes();
    if ![1, 3, 5].contains(&count) {
        let reason =
            format!("{count} is not 1, 3 or 5; an even number of control planes adds no fault tolerance");
        return fail("control_planes", reason);
    }
    if count as usize > nodes {
        let reason = format!(
            "{count} control planes require {count} nodes, but there {}",
            match nodes {
                1 => "is only 1".to_owned(),
                n => format!("are only {n}"),
            }
        );
        return fail("control_planes", reason);
    }
    Ok(())
}

fn check_network_policy(options: &Kubernetes) -> Result<(), KeyError> {
    if options.network_policy == Some(true) && options.cni.pod_network() != PodNetwork::Bridge {
        let reason = "`true` requires `cni: bridge`; another CNI plugin must enforce policies itself";
        return fail("network_policy", reason.to_owned());
    }
    Ok(())
}

fn check_domain(spec: &ClusterSpec, options: &Kubernetes) -> Result<(), KeyError> {
    let Some(domain) = &options.domain else { return Ok(()) };
    if !is_qualified_name(&format!("{domain}/x")) || domain.split('.').any(|label| label.len() > 63) {
        return fail("domain", format!("{domain:?} is not a DNS name in lower case, such as east.local"));
    }
    if format!(".{}.internal", spec.name).ends_with(&format!(".{domain}")) {
        return fail("domain", format!("{domain} would hide the names of the nodes from pods"));
    }
    Ok(())
}

fn families(options: &Kubernetes, networks: &[&Network]) -> Result<Vec<IpFamily>, KeyError> {
    let lacking = |family: IpFamily| {
        networks.iter().find(|network| prefixes_of(network).all(|(_, p)| IpFamily::of_range(&p) != family))
    };
    let has = Vec::from_iter([IpFamily::Ipv4, IpFamily::Ipv6].into_iter().filter(|f| lacking(*f).is_none()));
    for (at, family) in options.ip_families.iter().enumerate() {
        let key = format!("ip_families[{at}]");
        if let Some(network) = lacking(*family) {
            return fail(&key, format!("network {} has no {family} prefix", network.name));
        }
        if options.ip_families[..at].contains(family) {
            return fail(&key, format!("{family} is listed twice"));
        }
    }
    Ok(if options.ip_families.is_empty() { has } else { options.ip_families.clone() })
}

/// A cluster's Kubernetes address ranges. They do not overlap each other or any of the cluster's networks.
struct Ranges {
    pods: Vec<IpNet>,
    services: Vec<IpNet>,
    load_balancers: Vec<IpNet>,
}

/// An address range that is in use, and a description of its owner.
type UsedRange = (IpNet, String);

fn network_ranges(spec: &ClusterSpec) -> Vec<UsedRange> {
    let of_network = |n| prefixes_of(n).map(move |(_, prefix)| (prefix, format!("network {}", n.name)));
    spec.networks.iter().flat_map(of_network).collect()
}

impl Ranges {
    fn resolve(
        spec: &ClusterSpec,
        options: &Kubernetes,
        families: &[IpFamily],
        nodes: &[ResolvedNode],
    ) -> Result<Self, KeyError> {
        let mut taken = network_ranges(spec);
        // Reserve the explicit ranges first, so that the defaults avoid them.
        let pods = explicit_ranges("pod_cidrs", &options.pod_cidrs, families, &mut taken)?;
        let services = explicit_ranges("service_cidrs", &options.service_cidrs, families, &mut taken)?;
        let pods = match pods.is_empty() {
            true => default_ranges("pod_cidrs", &POD_CIDRS, families, &mut taken)?,
            false => pods,
        };
        let services = match services.is_empty() {
            true => default_ranges("service_cidrs", &SERVICE_CIDRS, families, &mut taken)?,
            false => services,
        };
        check_pod_capacity(options, &pods, nodes.len())?;
        check_service_capacity(options, &services)?;
        let load_balancers = service_addresses::load_balancers(spec, options, families, nodes)?;
        Ok(Self { pods, services, load_balancers })
    }
}

/// Validates the ranges listed under `key`, and returns them in the order of `families`.
fn explicit_ranges(
    key: &str,
    ranges: &[IpNet],
    families: &[IpFamily],
    taken: &mut Vec<UsedRange>,
) -> Result<Vec<IpNet>, KeyError> {
    for (at, range) in ranges.iter().enumerate() {
        let reject = |reason: String| fail(&format!("{key}[{at}]"), reason);
        let (range, family) = (range.trunc(), IpFamily::of_range(range));
        if !families.contains(&family) {
            return reject(format!("{range} is {family}, which is not one of the cluster's IP families"));
        }
        if let Some(other) = ranges[..at].iter().find(|r| IpFamily::of_range(r) == family) {
            return reject(format!(
                "{other} and {range} are in the same IP family, but only one range per family is allowed"
            ));
        }
        if let Some(reason) = unusable(range) {
            return reject(format!("{range} {reason}"));
        }
        if let Some((other, owner)) = taken.iter().find(|(r, _)| overlap(r, &range)) {
            return reject(format!("{range} overlaps with {other} of {owner}"));
        }
        taken.push((range, key.to_owned()));
    }
    let of = |family: &IpFamily| ranges.iter().find(|r| IpFamily::of_range(r) == *family).map(IpNet::trunc);
    match families.iter().find(|f| of(f).is_none()) {
        Some(missing) if !ranges.is_empty() => fail(
            key,
            format!("the {missing} range is missing; list one range per IP family, or omit the key"),
        ),
        _ => Ok(families.iter().filter_map(of).collect()),
    }
}

/// Picks the first candidate in each family that does not overlap a used range.
fn default_ranges(
    key: &str,
    candidates: &[impl AsRef<str>],
    families: &[IpFamily],
    taken: &mut Vec<UsedRange>,
) -> Result<Vec<IpNet>, KeyError> {
    let mut ranges = Vec::new();
    for family in families {
        let all = candidates
            .iter()
            .filter_map(|c| c.as_ref().parse::<IpNet>().ok())
            .filter(|c| IpFamily::of_range(c) == *family);
        let free = all.into_iter().find(|c| !taken.iter().any(|(r, _)| overlap(r, c)));
        let Some(free) = free else {
            return fail(
                key,
                format!("every default {family} range overlaps with a network; set this key explicitly"),
            );
        };
        taken.push((free, key.to_owned()));
        ranges.push(free);
    }
    Ok(ranges)
}

/// Checks that the controller manager can allocate a subnet of each pod CIDR to every node.
fn check_pod_capacity(options: &Kubernetes, pods: &[IpNet], nodes: usize) -> Result<(), KeyError> {
    for range in pods {
        let (own, default_length) = match range {
            IpNet::V4(_) => ("node-cidr-mask-size-ipv4", 24),
            IpNet::V6(_) => ("node-cidr-mask-size-ipv6", 64),
        };
        let manager = options.components.get(&Component::ControllerManager);
        let given = [own, "node-cidr-mask-size"].map(|name| manager?.arguments.get_key_value(name));
        let part = match given.into_iter().flatten().next() {
            Some((argument, value)) => {
                match value.0.parse().ok().filter(|part| *part <= IpFamily::of_range(range).bits()) {
                    Some(part) => part,
                    None => {
                        let key = format!("components.controller_manager.arguments.{argument}");
                        return fail(&key, format!("{:?} is not a valid prefix length", value.0));
                    }
                }
            }
            None => default_length,
        };
        let bits = part.checked_sub(range.prefix_len());
        let capacity = bits.map_or(0, |bits| 1usize << bits.min(MAX_NODE_BITS));
        if capacity < nodes {
            let reason = match capacity {
                0 => format!("{range} is too small: each node needs a /{part}"),
                _ => format!(
                    "{range} fits only {capacity} nodes at a /{part} each, but the cluster has {nodes}"
                ),
            };
            return fail("pod_cidrs", reason);
        }
        if let (IpNet::V6(_), Some(bits)) = (range, bits.filter(|bits| *bits > MAX_NODE_BITS)) {
            let longest = range.prefix_len() + bits - MAX_NODE_BITS;
            let reason = format!(
                "{range} is too large: with a /{part} per node, the largest allowed range is a /{longest}"
            );
            return fail("pod_cidrs", reason);
        }
    }
    Ok(())
}

fn check_service_capacity(options: &Kubernetes, services: &[IpNet]) -> Result<(), KeyError> {
    for range in services {
        let all = IpFamily::of_range(range).bits();
        let bits = all - range.prefix_len();
        if bits < MIN_SERVICE_BITS {
            let reason =
                format!("{range} is too small: the smallest allowed range is a /{}", all - MIN_SERVICE_BITS);
            return fail("service_cidrs", reason);
        }
        if options.bootstrap == Bootstrap::Kubeadm && bits > MAX_KUBEADM_SERVICE_BITS {
            let largest = all - MAX_KUBEADM_SERVICE_BITS;
            return fail(
                "service_cidrs",
                format!("{range} is too large: the largest range that kubeadm allows is a /{largest}"),
            );
        }
    }
    Ok(())
}

fn check_labels(spec: &ClusterSpec, options: &Kubernetes) -> Result<(), KeyError> {
    let check = |path: &str, labels: &BTreeMap<String, Scalar>| {
        for (key, value) in labels {
            let reject = |reason: String| fail(&format!("{path}labels.{key}"), reason);
            if !is_qualified_name(key) {
                return reject(format!("{key:?} is not a valid label key; expected NAME or DOMAIN/NAME"));
            }
            if !is_label_value(&value.0) {
                return reject(format!(
                    "{:?} is not a valid label value; use up to 63 letters, digits, '-', '_' and '.'",
                    value.0
                ));
            }
        }
        Ok(())
    };
    check("", &options.labels)?;
    let names = spec.node_names();
    for (node, own) in &options.nodes {
        if !names.contains(node) {
            return fail(&format!("nodes.{node}"), format!("{node} is not a node of this cluster"));
        }
        check(&format!("nodes.{node}."), &own.labels)?;
        if let Some(version) = &own.version {
            version
                .check_release()
                .or_else(|reason| fail(&format!("nodes.{node}.version"), reason.to_string()))?;
        }
        for (at, taint) in own.taints.iter().flatten().enumerate() {
            let same = |other: &&Taint| other.key == taint.key && other.effect == taint.effect;
            if let Some(other) = own.taints.iter().flatten().take(at).find(same) {
                let reason = format!("taints {other} and {taint} have the same key and effect");
                return fail(&format!("nodes.{node}.taints[{at}]"), reason);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ipnet::Ipv4Net;
    use proptest::prelude::*;

    fn read(yaml: &str) -> Result<ClusterSpec, String> {
        let yaml = format!("name: demo\nimage: x\nengine: kubernetes\n{yaml}");
        ClusterSpec::from_yaml("c.yaml", &yaml).map_err(|e| e.to_string())
    }

    fn nodes(yaml: &str) -> Vec<KubernetesSpec> {
        read(yaml).unwrap_or_else(|e| panic!("{yaml}: {e}")).kubernetes_nodes().unwrap()
    }

    fn texts(ranges: &[IpNet]) -> Vec<String> {
        ranges.iter().map(IpNet::to_string).collect()
    }

    #[test]
    fn defaults_need_only_a_node_count() {
        let all = nodes("nodes: 3\n");
        let one = &all[0];
        assert!(one.control_plane && !all[1].control_plane);
        assert_eq!(
            one.addresses.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["10.88.0.2", "fd88::2"]
        );
        assert_eq!(texts(&one.pod_cidrs), ["10.244.0.0/16", "fd00:10:244::/56"]);
        assert_eq!(texts(&one.service_cidrs), ["10.96.0.0/16", "fd00:10:96::/112"]);
        assert_eq!(texts(&one.load_balancer_cidrs), ["10.88.0.192/27", "fd88::2:0/112"]);
        assert_eq!(one.taints, ["node-role.kubernetes.io/control-plane:NoSchedule".parse().unwrap()]);
        assert!(all[1].taints.is_empty() && nodes("nodes: 1\n")[0].taints.is_empty());
        // The result is the same if the engine comes from the image.
        let by_image = ClusterSpec::from_yaml("c", "name: demo\nimage: x\nnodes: 3\n").unwrap();
        assert_eq!(by_image.kubernetes_nodes().unwrap(), all);
    }

    #[test]
    fn default_ranges_avoid_networks() {
        let all = nodes(
            "nodes: 2\nnetworks: [{name: lan, ipv4: 10.0.0.0/8}]\nkubernetes: {service_cidrs: [172.24.0.0/20]}\n",
        );
        assert_eq!(texts(&all[0].pod_cidrs), ["192.168.0.0/16"]);
        assert_eq!(texts(&all[0].load_balancer_cidrs), ["10.255.254.0/24"]);
        let all = nodes("nodes: 2\nnaming: xcluster\n");
        assert_eq!(texts(&all[0].load_balancer_cidrs), ["192.168.0.192/27", "fd00::c0a8:c0/123"]);
        for testers in [0, 1, 30] {
            let all = nodes(&format!("nodes: {{node: 2, router: 1, tester: {testers}}}\n"));
            assert_eq!(texts(&all[0].load_balancer_cidrs)[0], "10.88.0.160/27");
        }
        let all = nodes("nodes: 3\nnetworks: [{name: lan, ipv4: 10.0.0.0/28}]\n");
        assert_eq!(texts(&all[0].load_balancer_cidrs), ["10.0.0.8/30"]);
        let all = nodes("nodes: 2\nnetworks: [{name: lan, ipv6: 'fd00:10:244::/64'}]\n");
        assert_eq!(texts(&all[0].pod_cidrs), ["fd00:172:24::/56"]);
        // The primary family is listed first.
        let all = nodes(
            "nodes: 2\nkubernetes: {ip_families: [ipv6, ipv4], pod_cidrs: [10.1.0.0/16, 'fd01::/48']}\n",
        );
        assert_eq!(texts(&all[0].pod_cidrs), ["fd01::/48", "10.1.0.0/16"]);
        assert!(all[0].addresses[0].is_ipv6());
    }

    #[test]
    fn per_node_options_are_applied() {
        let all = nodes(
            "nodes: 4\npublish: ['192.0.2.1:6443:node1:6443', '127.0.0.1:0:node1:6443']\nkubernetes:\n  control_planes: 3\n  \
             labels: {zone: a, spare: true}\n  nodes:\n    node1: {taints: []}\n    node4:\n      labels: {zone: b}\n      \
             taints: ['gpu=a100:NoExecute']\n  components:\n    apiserver: {arguments: {v: 4}}\n    kubelet: {configuration: \
             {maxPods: 20}}\n  cni: {manifests: [net.yaml]}\n  manifests: [more]\n",
        );
        assert_eq!(all.iter().filter(|n| n.control_plane).count(), 3);
        assert!(all[0].taints.is_empty() && all[1].taints.len() == 1);
        assert_eq!(all[3].taints[0].to_string(), "gpu=a100:NoExecute");
        assert_eq!((all[0].labels["zone"].as_str(), all[3].labels["zone"].as_str()), ("a", "b"));
        assert_eq!(all[3].labels["spare"], "true");
        assert_eq!(all[0].api_names, ["192.0.2.1"]);
        assert!(all[3].api_names.is_empty() && !all[3].components.contains_key(&Component::Apiserver));
        assert_eq!(all[3].components[&Component::Kubelet].configuration["maxPods"], 20);
        assert_eq!(all[3].pod_network, PodNetwork::None);
    }

    #[test]
    fn registry_runs_on_the_first_node() {
        let all = nodes("nodes: 2\nkubernetes: {registry: 5001, ip_families: [ipv6]}\n");
        let registry = all[1].registry.as_ref().unwrap();
        assert_eq!((registry.port, registry.address.to_string().as_str()), (5001, "[fd88::2]:5000"));
        assert!(registry.address.ip() == all[0].addresses[0] && nodes("nodes: 1\n")[0].registry.is_none());
    }

    /// Checks the line number and message of each validation error.
    #[test]
    fn validation_errors_report_the_line() {
        let section = |text: &str| format!("nodes: 3\nkubernetes:\n  {}\n", text.replace('\n', "\n  "));
        for (yaml, line, expected) in [
            (section("control_planes: 2"), 6, "kubernetes.control_planes: 2 is not 1, 3 or 5"),
            (section("control_planes: 5"), 6, "5 control planes require 5 nodes, but there are only 3"),
            (section("ip_families: [ipv4, ipv4]"), 6, "ipv4 is listed twice"),
            (section("ip_families: [ipv5]"), 6, "did you mean \"ipv"),
            (
                "nodes: 1\nnetworks: [{name: a, ipv4: 10.0.0.0/24}]\nkubernetes:\n  ip_families: [ipv6]\n"
                    .to_owned(),
                7,
                "network a has no ipv6",
            ),
            (section("pod_cidrs: [10.244.0.0/16]"), 6, "the ipv6 range is missing"),
            (
                section("ip_families: [ipv4]\npod_cidrs:\n- 10.88.0.0/16"),
                8,
                "overlaps with 10.88.0.0/24 of network lan",
            ),
            (
                section("ip_families: [ipv4]\npod_cidrs: ['fd01::/56']"),
                7,
                "is ipv6, which is not one of the cluster's IP families",
            ),
            (
                section("ip_families: [ipv4]\npod_cidrs: [10.1.0.0/16]\nservice_cidrs: [10.1.2.0/24]"),
                8,
                "overlaps with 10.1.0.0/16 of pod_cidrs",
            ),
            (
                section("ip_families: [ipv4]\npod_cidrs: [10.1.0.0/23]"),
                7,
                "fits only 2 nodes at a /24 each, but the cluster has 3",
            ),
            (
                section("ip_families: [ipv4]\npod_cidrs: [10.1.0.0/25]"),
                7,
                "is too small: each node needs a /24",
            ),
            (section("ip_families: [ipv4]\npod_cidrs: [127.0.0.0/16]"), 7, "is loopback"),
            (
                section("ip_families: [ipv6]\npod_cidrs: ['fd01::/40']"),
                7,
                "the largest allowed range is a /48",
            ),
            (
                section("ip_families: [ipv4]\nservice_cidrs: [10.1.0.0/29]"),
                7,
                "the smallest allowed range is a /28",
            ),
            (
                section("ip_families: [ipv4]\nservice_cidrs: [11.0.0.0/8]\nbootstrap: kubeadm"),
                7,
                "the largest range that kubeadm allows is a /12",
            ),
            (
                section("load_balancer_cidrs: [10.89.0.0/24]"),
                6,
                "is outside the cluster's networks (10.88.0.0/24, fd88::/64)",
            ),
            (section("load_balancer_cidrs: [10.88.0.0/28]"), 6, "contains 10.88.0.1, the host's address"),
            (section("load_balancer_cidrs: [10.88.0.4/30]"), 6, "contains 10.88.0.4, the address of node3"),
            (
                section("load_balancer_cidrs: [10.88.0.240/28]"),
                6,
                "contains 10.88.0.255, the broadcast address",
            ),
            (
                section("load_balancer_cidrs: [10.88.0.64/28, 10.88.0.64/29]"),
                6,
                "overlaps with 10.88.0.64/28",
            ),
            (section("api_address: 192.0.2.9"), 6, "is outside the cluster's networks"),
            (section("domain: East.local"), 6, "is not a DNS name in lower case"),
            (section("domain: internal"), 6, "would hide the names of the nodes"),
            (
                "nodes: {node: 1, router: 1}\nkubernetes:\n  load_balancer_cidrs: [10.88.0.192/27]\n".to_owned(),
                6,
                "contains 10.88.0.201, the address of router1",
            ),
            (
                "nodes: {node: 1, tester: 1}\nnetworks: [{name: lan, ipv4: 10.0.0.0/24}, \
                 {name: out, ipv4: 10.0.1.0/24, nodes: [tester]}]\nkubernetes:\n  load_balancer_cidrs: [10.0.1.64/28]\n"
                    .to_owned(),
                7,
                "is in network out, which no Kubernetes node is on",
            ),
            (section("api_names: ['a b']"), 6, "not a valid DNS name or IP address"),
            (section("bootstrap: direkt"), 6, "did you mean \"direct\"?"),
            (section("cni: calico"), 6, "calico"),
            (section("proxy: nftable"), 6, "did you mean \"nftables\"?"),
            (section("manifests: ['']"), 6, "the path is empty"),
            (section("registry: 0"), 6, "0 is not a valid port"),
            (
                "nodes: 1\npublish: ['0.0.0.0:5000:node1:80']\nkubernetes:\n  registry: 5000\n".to_owned(),
                7,
                "already published by 0.0.0.0:5000:node1:80",
            ),
            (
                section("components:\n  kubelet:\n    arguments:\n      v: 2\n      node-ip: 1"),
                10,
                "\"node-ip\" is managed by Stead",
            ),
            (
                section("components:\n  kubelet:\n    arguments:\n      --v: 2"),
                9,
                "without the leading \"--\"",
            ),
            (
                section("components:\n  etcd:\n    arguments:\n      initial-cluster: x"),
                9,
                "\"initial-cluster\" is managed by Stead",
            ),
            (
                section("components:\n  apiserver:\n    arguments:\n      service-cluster-ip-range: x"),
                9,
                "set kubernetes.service_cidrs instead",
            ),
            (
                section("components:\n  apiserver:\n    configuration: {a: b}"),
                8,
                "only kubelet and proxy have a configuration file",
            ),
            (section("components:\n  kubelet:\n    configuration: [a]"), 8, "expected a mapping"),
            (
                section("components:\n  proxy:\n    configuration:\n      mode: ipvs"),
                9,
                "set kubernetes.proxy instead",
            ),
            (section("components:\n  kubelt: {}"), 7, "did you mean \"kubelet\"?"),
            (section("cni: none\nnetwork_policy: true"), 7, "requires `cni: bridge`"),
            (section("feature_gates:\n  'A=true': true"), 7, "is not the name of a feature gate"),
            (section("labels:\n  a b: c"), 7, "is not a valid label key"),
            (section("labels:\n  a: b c"), 7, "is not a valid label value"),
            (section("nodes:\n  node4: {}"), 7, "node4 is not a node of this cluster"),
            (section("nodes:\n  node1:\n    taints: [a]"), 8, "is not a taint"),
            (
                section("nodes:\n  node1:\n    taints:\n    - a=b:NoSchedule\n    - a=c:NoSchedule"),
                10,
                "have the same key and effect",
            ),
        ] {
            let message = read(&yaml).expect_err(&yaml);
            assert!(
                message.starts_with(&format!("c.yaml:{line}")) && message.contains(expected),
                "{yaml}\n{message}"
            );
        }
        let other = "name: demo\nimage: x\nnodes: 1\nengine: incus\nkubernetes: {}\n";
        let message = ClusterSpec::from_yaml("c.yaml", other).unwrap_err().to_string();
        assert_eq!(
            message,
            "c.yaml:5: kubernetes: this section requires `engine: kubernetes`, but the cluster's engine is incus"
        );
    }

    proptest! {
        /// The default ranges never overlap anything, for any network and node count.
        #[test]
        fn default_ranges_never_overlap(address: u32, length in 8u8..=24, nodes in 1u32..=200, routers in 0u32..=20, testers in 0u32..=34) {
            let lan = Ipv4Net::new(address.into(), length).unwrap().trunc();
            let yaml = format!("name: demo\nimage: x\nnodes: {{node: {nodes}, router: {routers}, tester: {testers}}}\nnetworks: [{{name: lan, ipv4: {lan}}}]\n");
            let Ok(spec) = ClusterSpec::from_yaml("c", &yaml) else { return Ok(()) };
            let all = spec.kubernetes_nodes().unwrap();
            let (pods, services) = (all[0].pod_cidrs[0], all[0].service_cidrs[0]);
            prop_assert!(!overlap(&pods, &services) && !overlap(&pods, &lan.into()) && !overlap(&services, &lan.into()));
            prop_assume!(nodes <= 150 || !all[0].load_balancer_cidrs.is_empty());
            let pool = all[0].load_balancer_cidrs[0];
            prop_assert!(IpNet::V4(lan).contains(&pool));
            prop_assert!(!spec.resolve().iter().any(|n| pool.contains(&n.nics[0].addresses[0].addr())));
            prop_assert!(!pool.contains(&IpAddr::from(lan.broadcast())));
        }
    }
}
