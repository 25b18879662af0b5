//! Computes the desired state of a cluster's network and machines from its record, image and certificates. Has no side
//! effects, and leaves no choice to later stages.

use crate::{
    ClusterError, Layout, Record,
    error::{NodeProblem, RequestError},
    state::{record::Origin, shared_volumes},
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};
use stead_agent::Identity;
use stead_cluster_file::{ClusterSpec, NicKind, ResolvedNic, ResolvedNode, Topology, topology::TopologyNode};
use stead_core::{Digest, EngineFacts, EngineKind, ImageName, NodeName};
use stead_image::{digest, kubernetes::versions::Versions};
use stead_machine::{
    NodeMachine, backend,
    host::HostFacts,
    machine::Hosting,
    stored::{MachineDisk, MachineNic},
};
use stead_network::{ApiProbe, BridgeSpec, HostEntry, HostNetworkSpec, PublishTarget};
use stead_spec::{
    Backend, DATA_SERIAL, DiskRole, Manifest, Publish,
    kubernetes::{KubernetesSpec, REGISTRY_PACKAGE},
    manifest::Artifact,
    mounts::{HostMount, NodeMount},
    node::{
        AGENT_PORT, AgentSpec, Bond, EngineRole, EngineSpec, Interface, NetworkSpec, NodeSpec, RootUpper,
        Route, Vlan,
    },
    recipe::SystemSpec,
};

/// What the user's command says about the nodes. The default permits no erasure.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Consent {
    pub origin: Origin,
    /// The nodes whose data may be erased.
    pub erase: BTreeSet<NodeName>,
}

/// How many ARP targets a bond monitors. With several targets, one node being down does not look like a link failure.
const MAX_ARP_TARGETS: usize = 4;

/// The desired state of a cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Desired {
    pub network: HostNetworkSpec,
    /// Empty if the nodes run no engine.
    pub groups: Vec<EngineGroup>,
    /// All nodes, in cluster file order.
    pub nodes: Vec<DesiredNode>,
    /// The Kubernetes programs in each layer that a member will boot or has last booted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub binaries: BTreeMap<PathBuf, Versions>,
    /// If set, only the power state of these nodes changes. Otherwise all nodes run and are members.
    #[serde(skip)]
    pub power: Option<super::PowerGoal>,
    /// See [`Record::unlisted`].
    #[serde(skip)]
    pub unlisted: BTreeSet<NodeName>,
    #[serde(skip)]
    pub consent: Consent,
}

/// The nodes that form one cluster of Incus, LXD or Kubernetes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EngineGroup {
    /// The key in `kubernetes.clusters`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<NodeName>,
    pub engine: EngineKind,
    /// The engine version, if it is known. For Kubernetes, it is the version of the API server.
    pub version: Option<String>,
    /// The networks on which the members reach each other. Empty if the plan does not change networks.
    pub networks: Vec<String>,
    pub members: BTreeSet<NodeName>,
}

impl EngineGroup {
    /// Returns the groups of the nodes whose specs have an engine. There is at least one, unless `engine` is none.
    pub(crate) fn of_nodes(engine: EngineKind, nodes: &[DesiredNode]) -> Vec<Self> {
        let mut members: BTreeMap<Option<NodeName>, BTreeSet<NodeName>> = BTreeMap::new();
        for node in nodes.iter().filter(|node| node.spec.engine.is_some()) {
            members
                .entry(node.spec.kubernetes_cluster().cloned())
                .or_default()
                .insert(node.machine.name.clone());
        }
        if members.is_empty() {
            members.insert(None, BTreeSet::new());
        }
        let group = |(name, members)| Self { name, engine, version: None, networks: Vec::new(), members };
        members.into_iter().filter(|_| !engine.is_none()).map(group).collect()
    }
}

impl Desired {
    /// Returns the engine of the first group. In a part of a cluster, there is no other group.
    pub(crate) fn engine(&self) -> EngineKind {
        self.groups.first().map_or(EngineKind::None, |group| group.engine)
    }

    /// Returns the engine version of the first group.
    pub(crate) fn version(&self) -> Option<&String> {
        self.groups.first()?.version.as_ref()
    }

    /// Sets the engine version of the group with this name.
    pub(crate) fn set_version(&mut self, name: Option<&NodeName>, version: Option<String>) {
        if let Some(group) = self.groups.iter_mut().find(|group| group.name.as_ref() == name) {
            group.version = version;
        }
    }

    /// Returns the index of the group that lists a node. A node that no group lists, such as a leaving one, gets the first.
    pub(crate) fn group_index(&self, node: &NodeName) -> usize {
        self.groups.iter().position(|group| group.members.contains(node)).unwrap_or(0)
    }

    /// Returns the engine of the group at [`Self::group_index`].
    pub(crate) fn engine_of(&self, node: &NodeName) -> EngineKind {
        self.groups.get(self.group_index(node)).map_or(EngineKind::None, |group| group.engine)
    }

    /// Returns the Kubernetes programs that a desired or observed machine boots. The result is empty if one of its
    /// layers has not been read.
    pub(crate) fn versions(&self, machine: &NodeMachine) -> Versions {
        let layers: Option<Vec<_>> =
            machine.layers.iter().map(|layer| self.binaries.get(layer).cloned()).collect();
        layers.into_iter().flatten().flatten().collect()
    }
}

/// The desired state of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredNode {
    pub machine: NodeMachine,
    /// The node spec. Its engine role is always `Join`; the plan decides which node initialises the cluster.
    pub spec: NodeSpec,
    /// The address of the node's agent.
    pub agent: SocketAddr,
    /// Serial of the disk that persists the engine's state. Without one, the state is lost on restart.
    pub data_disk: Option<String>,
    /// Earlier nodes whose services must be ready before this one starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<NodeName>,
}

impl DesiredNode {
    /// Returns the spec that the node boots with.
    pub(crate) fn boot_spec(&self, initialises: bool) -> NodeSpec {
        let mut spec = self.spec.clone();
        if let Some(engine) = spec.engine.as_mut().filter(|_| initialises) {
            engine.role = EngineRole::Init;
        }
        spec
    }
}

/// Returns the address of a node's agent, which listens on the node's first address.
pub(crate) fn agent_address(spec: &NodeSpec) -> Option<SocketAddr> {
    let address = spec.network.interfaces.iter().find_map(|i| i.addresses.first())?.addr();
    Some(SocketAddr::new(address, spec.agent.as_ref().map_or(AGENT_PORT, |a| a.listen.port())))
}

/// Inputs of [`desired`].
#[derive(Debug)]
pub struct Inputs<'a> {
    pub layout: &'a Layout,
    pub record: &'a Record,
    /// The manifest of the cluster's image.
    pub manifest: &'a Manifest,
    /// Manifests of role-specific images, by name.
    pub images: &'a BTreeMap<ImageName, Manifest>,
    /// The store's blob directory, where files are named by their hex digest.
    pub blobs: PathBuf,
    /// Each node's boot overlay layers, in order.
    pub overlays: &'a BTreeMap<NodeName, Vec<Digest>>,
    /// The manifests of each Kubernetes cluster, by name.
    pub manifests: &'a BTreeMap<Option<NodeName>, BTreeMap<String, String>>,
    /// Each node's certificates.
    pub identities: &'a BTreeMap<NodeName, Identity>,
    pub host: &'a HostFacts,
    /// The backend that `auto` resolves to on this host.
    pub auto: Backend,
    /// Directory of boot snapshots.
    pub templates: PathBuf,
    /// Directory of trusted remotes.
    pub fleet: PathBuf,
}

/// Computes the desired state.
///
/// # Errors
/// Fails if the image cannot run as requested, for example because it has no kernel for QEMU.
pub fn desired(inputs: &Inputs<'_>) -> Result<Desired, ClusterError> {
    let spec = &inputs.record.spec;
    let resolved = inputs.record.nodes();
    let topology = Topology::from_spec(spec)
        .map_err(|stead_core::KeyError { key, reason }| RequestError::Key { key, reason })?;
    let blob = |a: &Artifact| inputs.blobs.join(a.digest.hex());
    let kind = inputs.record.engine;
    if let Some(first) = resolved.first().filter(|first| !kind.is_none() && !first.is_member) {
        return Err(node_error(
            &first.name,
            NodeProblem::FirstIsNotMember { engine: kind, role: first.role.to_string() },
        ));
    }
    let parts = kubernetes(inputs)?;
    let mut member_parts = parts.iter();
    let mut nodes = Vec::with_capacity(resolved.len());
    for ((node, place), hosts) in resolved.iter().zip(&topology.nodes).zip(spec.host_names(&resolved)) {
        let engine = if node.is_member { kind } else { EngineKind::None };
        let image = node.image.as_ref().and_then(|name| inputs.images.get(name)).unwrap_or(inputs.manifest);
        let Some(boot) = &image.boot else {
            return Err(RequestError::NotBootable(image.name.clone()).into());
        };
        check_ssh_server(spec, image)?;
        let backend = node.backend.or(inputs.auto);
        let profile = backend::profile(backend);
        // Skip this check for namespaces: the host kernel may load missing modules on demand.
        let obstacles = if backend.has_kernel() || backend.is_remote() {
            backend::unmet_requirements(backend, inputs.host)
        } else {
            Vec::new()
        };
        if !obstacles.is_empty() {
            return Err(node_error(
                &node.name,
                NodeProblem::BackendUnavailable { backend, missing: obstacles },
            ));
        }
        if backend.has_kernel() && (boot.vmlinux.is_none() || boot.initrd.is_none()) {
            return Err(node_error(
                &node.name,
                NodeProblem::NoKernel {
                    image: image.name.clone(),
                    backend,
                    alternatives: backends_without_kernel(),
                },
            ));
        }
        if !backend.has_kernel() && !node.kernel_arguments.is_empty() {
            return Err(node_error(&node.name, NodeProblem::KernelArguments(backend)));
        }
        let layers = image
            .layers
            .iter()
            .map(|l| inputs.blobs.join(l.artifact.digest.hex()))
            .chain(inputs.overlays.get(&node.name).into_iter().flatten().map(|d| inputs.blobs.join(d.hex())))
            .collect();
        let dir = inputs.layout.node(&node.name);
        let forks = backend::forks(backend, node.fork)
            .map_err(|reason| node_error(&node.name, NodeProblem::Fork(reason)))?;
        let model = spec.machine_of(node).nic_model.unwrap_or_default();
        if !model.is_virtio()
            && let Some(reason) = nic_model_obstacle(backend, forks, image)
        {
            let reason = format!("{} cannot have this model, because {reason}", node.name);
            return Err(RequestError::Key { key: "machine.nic_model".to_owned(), reason }.into());
        }
        let part = if node.is_member { member_parts.next() } else { None };
        let Some(identity) = inputs.identities.get(&node.name) else {
            return Err(ClusterError::NoCertificate(node.name.clone()));
        };
        // Control planes must run on different members of the remote, regardless of where the workers run.
        let anti_affinity = part.is_some_and(|part| part.control_plane)
            && parts.iter().filter(|part| part.control_plane).count() > 1;
        let machine = NodeMachine {
            hosting: hosting(inputs, node, engine, identity, anti_affinity)?,
            cluster: spec.name.clone(),
            name: node.name.clone(),
            backend,
            accelerator: backend::accelerator(backend, inputs.host),
            cpus: node.cpus.or(profile.cpus),
            memory: node.memory.map(|m| m.resolve(inputs.host.memory)).or(profile.memory),
            vmlinux: boot.vmlinux.as_ref().map(blob),
            initrd: boot.initrd.as_ref().map(blob),
            stead_node: blob(&boot.stead_node),
            keeps_stead_node: boot.keeps_stead_node,
            supplied: None,
            layers,
            layers_dir: inputs.layout.layers(),
            spec_dir: inputs.layout.node_spec_dir(&node.name),
            disks: node
                .disks
                .iter()
                .map(|d| MachineDisk {
                    serial: d.serial().to_owned(),
                    path: dir.join("disks").join(format!("{}.raw", d.name)),
                    size: d.size,
                })
                .collect(),
            nics: node
                .nics
                .iter()
                .filter(|nic| nic.is_physical())
                .map(|n| MachineNic {
                    name: n.name.clone(),
                    bridge: n.network.clone(),
                    mac: n.mac,
                    mtu: n.mtu,
                    model,
                })
                .collect(),
            netns: format!("stead-{}", spec.name),
            stop_timeout_s: engine.stop_seconds(),
            templates: forks.then(|| inputs.templates.clone()),
            kernel_arguments: node.kernel_arguments.clone(),
            mounts: spec
                .mounts_of(node)
                .map(|m| HostMount { source: inputs.record.base_dir.join(&m.source), read_only: m.read_only })
                .chain(shared_directories(spec, node).map(|path| HostMount {
                    source: shared_volumes::directory(&inputs.layout.dir(), &path),
                    read_only: false,
                }))
                .collect(),
            dir,
        };
        nodes.push(DesiredNode {
            machine,
            spec: node_spec(inputs, (node, place, &topology), hosts, engine, identity, part),
            agent: SocketAddr::new(first_address(node), AGENT_PORT),
            data_disk: node.disks.iter().find(|d| d.stores_state()).map(|d| d.serial().to_owned()),
            after: spec.entry(&node.name).map(|entry| entry.after.clone()).unwrap_or_default(),
        });
    }
    let mut groups = EngineGroup::of_nodes(kind, &nodes);
    for group in &mut groups {
        group.version = inputs.manifest.engine_version().map(str::to_owned);
        group.networks = spec.engine_networks().map(|network| network.name.clone()).collect();
    }
    Ok(Desired {
        network: host_network(inputs, &resolved, &parts),
        groups,
        nodes,
        binaries: BTreeMap::new(),
        power: None,
        unlisted: inputs.record.unlisted.clone().unwrap_or_default(),
        consent: Consent::default(),
    })
}

/// Returns the node's placement on a remote, or `None` if it runs on this host. Nodes with `anti_affinity` get their
/// own placement group.
fn hosting(
    inputs: &Inputs<'_>,
    node: &ResolvedNode,
    engine: EngineKind,
    identity: &Identity,
    anti_affinity: bool,
) -> Result<Option<Hosting>, ClusterError> {
    let spec = &inputs.record.spec;
    let Some(remote) = spec.machine.remote.clone() else { return Ok(None) };
    let privileged = node.privileged.unwrap_or(false);
    if !engine.is_none() && !engine.has_control_planes() {
        return Err(node_error(&node.name, NodeProblem::EngineOnRemote(engine)));
    }
    if !engine.is_none() && !privileged {
        return Err(node_error(
            &node.name,
            NodeProblem::NotPrivileged { engine, remote: remote.to_string() },
        ));
    }
    let owner = digest::of_bytes(identity.ca_pem.as_bytes()).hex()[..16].to_owned();
    let group = if anti_affinity { format!("{}.control", spec.name) } else { spec.name.to_string() };
    Ok(Some(Hosting {
        remote,
        fleet: inputs.fleet.clone(),
        network: inputs.layout.network(),
        owner,
        group,
        privileged,
    }))
}

/// Returns the node specs of a bare-metal cluster, in order.
pub(crate) fn node_specs(inputs: &Inputs<'_>) -> Result<Vec<NodeSpec>, ClusterError> {
    let spec = &inputs.record.spec;
    check_ssh_server(spec, inputs.manifest)?;
    let topology = Topology::from_spec(spec)
        .map_err(|stead_core::KeyError { key, reason }| RequestError::Key { key, reason })?;
    let parts = kubernetes(inputs)?;
    let mut member_parts = parts.iter();
    let mut specs = Vec::new();
    let resolved = spec.resolve();
    for ((node, place), hosts) in resolved.iter().zip(&topology.nodes).zip(spec.host_names(&resolved)) {
        let Some(identity) = inputs.identities.get(&node.name) else {
            return Err(ClusterError::NoCertificate(node.name.clone()));
        };
        let (engine, part) = match node.is_member {
            true => (inputs.record.engine, member_parts.next()),
            false => (EngineKind::None, None),
        };
        specs.push(node_spec(inputs, (node, place, &topology), hosts, engine, identity, part));
    }
    Ok(specs)
}

/// Returns each member's Kubernetes configuration, or an empty list for other engines.
fn kubernetes(inputs: &Inputs<'_>) -> Result<Vec<KubernetesSpec>, ClusterError> {
    let spec = &inputs.record.spec;
    let engine = inputs.record.engine;
    if !engine.has_control_planes() {
        return match &spec.kubernetes {
            None => Ok(Vec::new()),
            Some(_) => Err(RequestError::UnusedKubernetesSection {
                cluster: spec.name.clone(),
                image: spec.image.clone(),
                engine,
            }
            .into()),
        };
    }
    let mut parts = spec
        .kubernetes_nodes()
        .map_err(|stead_core::KeyError { key, reason }| RequestError::Key { key, reason })?;
    let image = inputs.manifest;
    if parts.iter().any(|part| part.registry.is_some()) && !image.packages.contains_key(REGISTRY_PACKAGE) {
        return Err(RequestError::Key {
            key: "kubernetes.registry".to_owned(),
            reason: format!(
                "image {} does not contain the package {REGISTRY_PACKAGE}; add it to the recipe",
                image.name
            ),
        }
        .into());
    }
    let mut needed = parts.iter().flat_map(|part| part.proxy.packages());
    if let Some(package) = needed.find(|package| !image.packages.contains_key(**package)) {
        let reason = format!(
            "this mode needs the package {package}, which image {} does not contain; rebuild the image, or add the \
             package to its recipe",
            image.name
        );
        return Err(RequestError::Key { key: "kubernetes.proxy".to_owned(), reason }.into());
    }
    if inputs.record.machine_resources && spec.kubernetes.as_ref().is_none_or(|k| k.node_resources.is_none())
    {
        parts
            .iter_mut()
            .for_each(|part| part.node_resources = stead_spec::kubernetes::NodeResources::Machine);
    }
    for part in parts.iter_mut().filter(|part| part.control_plane) {
        part.manifests = inputs.manifests.get(&part.cluster).cloned().unwrap_or_default();
    }
    Ok(parts)
}

/// Returns why a node can have only virtio NICs.
fn nic_model_obstacle(backend: Backend, forks: bool, image: &Manifest) -> Option<String> {
    let release = image.boot.as_ref().and_then(|boot| boot.kernel_release.as_deref()).unwrap_or_default();
    if !backend.supports_nic_models() {
        Some(format!("the {backend} backend has no other; use `backend: qemu`"))
    } else if forks {
        Some("a boot snapshot needs virtio; set `fork: false`".to_owned())
    } else if release.contains("-cloud-") {
        Some(format!(
            "the kernel of image {} has no driver for it; use an image with `linux-image-$ARCH`, such as metal",
            image.name
        ))
    } else {
        None
    }
}

/// Fails if the cluster file has SSH keys and the image has no SSH server.
fn check_ssh_server(spec: &ClusterSpec, image: &Manifest) -> Result<(), RequestError> {
    let package = ClusterSpec::SSH_PACKAGE;
    if spec.ssh_authorized_keys.is_empty() || image.packages.contains_key(package) {
        return Ok(());
    }
    let reason = format!("image {} does not contain the package {package}; add it to the recipe", image.name);
    Err(RequestError::Key { key: "ssh_authorized_keys".to_owned(), reason })
}

fn node_error(node: &NodeName, problem: NodeProblem) -> ClusterError {
    RequestError::Node { node: node.clone(), problem }.into()
}

fn backends_without_kernel() -> String {
    let names = backend::ALL.iter().filter(|b| !b.has_kernel() && !b.is_remote()).map(ToString::to_string);
    names.collect::<Vec<_>>().join(", ")
}

/// Returns the address at which other members reach this node's engine.
fn engine_address(spec: &ClusterSpec, node: &ResolvedNode, kubernetes: Option<&KubernetesSpec>) -> IpAddr {
    // Kubernetes uses the address family that the cluster file lists first.
    let own = kubernetes.and_then(|part| part.addresses.first());
    let on_network = || Some(spec.engine_nic(node)?.addresses.first()?.addr());
    own.copied().or_else(on_network).unwrap_or_else(|| first_address(node))
}

/// Returns the user's preseed. If Incus or LXD runs on another network, it must also listen on the first, where this host
/// connects to it.
fn preseed(spec: &ClusterSpec, node: &ResolvedNode, facts: &EngineFacts) -> serde_json::Value {
    const KEY: &str = "core.https_address";
    let mut preseed = spec.preseed();
    let is_elsewhere = facts.bridge.is_some() && spec.engine_nic(node) != node.nics.first();
    if is_elsewhere && preseed["config"].get(KEY).is_none() {
        preseed["config"][KEY] = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), facts.port).to_string().into();
    }
    preseed
}

/// Returns the paths at which a node has the directories that it shares with other nodes.
fn shared_directories(spec: &ClusterSpec, node: &ResolvedNode) -> impl Iterator<Item = String> {
    let container = spec.roles.get(&node.role).and_then(|role| role.container.as_ref());
    container.into_iter().flat_map(|container| container.shared_directories())
}

fn first_address(node: &ResolvedNode) -> IpAddr {
    node.nics.first().and_then(|n| n.addresses.first()).map_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED), IpNet::addr)
}

/// Builds the configuration of one of a node's interfaces.
fn interface(nic: &ResolvedNic, place: &TopologyNode, all: &Topology) -> Interface {
    let mut interface = Interface {
        mtu: Some(nic.mtu),
        addresses: nic.addresses.clone(),
        ..Interface::named(nic.name.clone())
    };
    match &nic.carrier {
        NicKind::Wire => interface.mac = Some(nic.mac),
        NicKind::Vlan { link, id } => interface.vlan = Some(Vlan { link: link.clone(), id: *id }),
        NicKind::Bond { links, mode } => {
            let others = all.nodes.iter().filter(|other| other.name != place.name);
            let peers = others.filter_map(|other| other.nic_on(&nic.network)).flat_map(|nic| &nic.addresses);
            let asks = peers.filter_map(|address| match address {
                IpNet::V4(address) => Some(address.addr()),
                IpNet::V6(_) => None,
            });
            interface.bond = Some(Bond {
                links: links.clone(),
                mode: *mode,
                arp_targets: asks.take(MAX_ARP_TARGETS).collect(),
            });
        }
    }
    interface
}

fn node_spec(
    inputs: &Inputs<'_>,
    (node, place, topology): (&ResolvedNode, &TopologyNode, &Topology),
    hosts: Arc<BTreeMap<String, Vec<IpAddr>>>,
    engine: EngineKind,
    identity: &Identity,
    kubernetes: Option<&KubernetesSpec>,
) -> NodeSpec {
    let spec = &inputs.record.spec;
    let facts = engine.facts();
    let mut interfaces = Vec::new();
    let (mut nameservers, mut named_servers) = (Vec::new(), 0);
    for nic in &node.nics {
        let Some(network) = spec.networks.iter().find(|n| n.name == nic.network) else { continue };
        // Servers that the file names come first, because a node uses only three.
        let at = if network.nameservers.is_some() { named_servers } else { nameservers.len() };
        nameservers.splice(at..at, network.dns_servers());
        named_servers += network.nameservers.as_ref().map_or(0, Vec::len);
        // The cluster file may define its own default route.
        let has_default = |v4: bool| {
            place.routes.iter().any(|route| route.to.prefix_len() == 0 && route.to.addr().is_ipv4() == v4)
        };
        // A node may itself be the gateway.
        let is_own = |gateway: &IpAddr| nic.addresses.iter().any(|own| own.addr() == *gateway);
        let routes = network
            .gateways()
            .iter()
            .filter(|gateway| !is_own(gateway) && !has_default(gateway.is_ipv4()))
            .filter_map(|g| {
                let to = if g.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
                Some(Route { to: to.parse().ok()?, via: Some(*g) })
            })
            .collect();
        let mut own = interface(nic, place, topology);
        let bridge = facts
            .and_then(|f| f.bridge)
            .filter(|_| spec.engine_nic(node).is_some_and(|engine| engine.name == nic.name));
        if let Some(bridge) = bridge {
            let addresses = mem::take(&mut own.addresses);
            interfaces.push(own);
            interfaces.push(Interface {
                bridge_ports: Some(vec![nic.name.clone()]),
                mtu: Some(nic.mtu),
                addresses,
                routes,
                ..Interface::named(bridge.to_owned())
            });
        } else {
            own.routes = routes;
            interfaces.push(own);
        }
    }
    let disk_of = |role| node.disks.iter().find(|d| d.role == role).map(|d| d.serial().to_owned());
    NodeSpec {
        schema: 1,
        cluster: spec.name.clone(),
        name: node.name.clone(),
        shutdown_timeout_s: None,
        watch: stead_spec::faults::Watch {
            logs: spec.watch.logs && node.persistent_root,
            ..spec.watch.clone()
        },
        network: NetworkSpec {
            interfaces,
            nameservers,
            search: vec![stead_network::domain(&spec.name)],
            hosts,
            routes: place.routes.clone(),
            forwards: place.forwards,
        },
        system: SystemSpec {
            hostname: spec.entry(&node.name).and_then(|entry| entry.hostname.clone()),
            ..spec.system_of(&node.role)
        },
        container: spec.roles.get(&node.role).and_then(|role| role.container.clone()),
        mounts: spec
            .mounts_of(node)
            .map(|m| NodeMount { target: m.target.clone().into(), read_only: m.read_only })
            .chain(
                shared_directories(spec, node)
                    .map(|path| NodeMount { target: path.into(), read_only: false }),
            )
            .collect(),
        root: match node.persistent_root {
            true => RootUpper::Disk(disk_of(DiskRole::Data).unwrap_or_else(|| DATA_SERIAL.to_owned())),
            false => RootUpper::Tmpfs,
        },
        engine: facts.map(|facts| EngineSpec {
            kind: facts.kind,
            role: EngineRole::Join,
            address: SocketAddr::new(engine_address(spec, node, kubernetes), facts.port),
            bridge: facts.bridge.unwrap_or_default().to_owned(),
            storage_disk: disk_of(DiskRole::Storage),
            preseed: preseed(spec, node, facts),
            pressure: spec.pressure(),
            kubernetes: kubernetes.cloned().map(Box::new),
        }),
        agent: Some(AgentSpec {
            listen: SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), AGENT_PORT),
            ca_pem: identity.ca_pem.clone(),
            certificate_pem: identity.certificate_pem.clone(),
            key_pem: identity.key_pem.clone(),
        }),
        http_proxy: None,
    }
}

fn host_network(inputs: &Inputs<'_>, nodes: &[ResolvedNode], parts: &[KubernetesSpec]) -> HostNetworkSpec {
    let spec = &inputs.record.spec;
    let clusters = BTreeMap::from_iter(parts.iter().map(|part| (&part.cluster, part)));
    let load_balancers =
        Vec::from_iter(clusters.values().flat_map(|part| &part.load_balancer_cidrs).copied());
    let api_addresses =
        Vec::from_iter(clusters.values().filter_map(|part| part.api_address).map(IpNet::from));
    let bridges = spec
        .networks
        .iter()
        .filter(|n| n.over.is_empty())
        .map(|n| BridgeSpec {
            name: n.name.clone(),
            addresses: n.host_addresses(),
            mtu: n.mtu.unwrap_or(1500),
            dhcp: n.dhcp && !n.host_addresses().is_empty(),
            nat: n.nat,
            hosts: nodes
                .iter()
                .filter_map(|node| {
                    let nic = node.nics.iter().find(|nic| nic.network == n.name)?;
                    Some(HostEntry {
                        name: node.name.clone(),
                        mac: nic.mac,
                        addresses: nic.addresses.iter().map(IpNet::addr).collect(),
                    })
                })
                .collect(),
            reserved: load_balancers
                .iter()
                .chain(&api_addresses)
                .copied()
                .filter(|range| n.addresses(0).iter().any(|prefix| prefix.contains(range)))
                .collect(),
        })
        .collect();
    let target = |p: &Publish| {
        let mut served =
            ResolvedNode::targets_of(p, nodes).into_iter().map(|n| SocketAddr::new(first_address(n), p.port));
        let target = served.next()?;
        Some(PublishTarget {
            publish: p.clone(),
            target,
            others: served.collect(),
            identity: None,
            probe: None,
        })
    };
    // The registry only accepts clients with a certificate from the cluster's CA.
    let registry = spec.publish_registry().as_ref().and_then(target);
    let registry = registry.map(|t| PublishTarget { identity: Some(inputs.layout.operator()), ..t });
    HostNetworkSpec {
        cluster: spec.name.clone(),
        dns_name: None,
        dir: inputs.layout.network(),
        bridges,
        host_routes: if spec.has_host_routes() { load_balancers } else { Vec::new() },
        publish: (inputs.record.split().iter())
            .filter_map(|record| engine_publish(inputs.layout, record, nodes))
            .chain(spec.publish.iter().filter_map(target))
            .chain(registry)
            .collect(),
        services: Vec::new(),
    }
}

/// Publishes the API of one cluster of the engine on a free loopback port for the standard client. These ports come before
/// the network's other published ports.
///
/// Connections go to the first member and fail over to any other. On Kubernetes, they fail over only to control planes, and
/// also leave one that has lost its quorum.
fn engine_publish(layout: &Layout, record: &Record, nodes: &[ResolvedNode]) -> Option<PublishTarget> {
    let port = record.engine.facts()?.port;
    let names = record.api_nodes();
    let serving = BTreeSet::from_iter(&names);
    let mut others = nodes.iter().filter(|node| serving.contains(&node.name));
    let first = others.next()?;
    let serves = |node: &ResolvedNode| SocketAddr::new(first_address(node), port);
    let probe = (record.engine.has_control_planes() && names.len() > 1)
        .then(|| ApiProbe { identity: layout.operator(), nodes: names.clone() });
    Some(PublishTarget {
        publish: Publish {
            listen: SocketAddr::new(IpAddr::from([127, 0, 0, 1]), 0),
            node: first.name.clone(),
            port,
            udp: false,
        },
        target: serves(first),
        others: others.map(serves).collect(),
        identity: None,
        probe,
    })
}
