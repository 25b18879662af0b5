//! The desired state: network and machines, from record, image and identities, with nothing left to choose. Pure.

use crate::{ClusterError, Layout, Record};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    mem,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::PathBuf,
};
use stead_agent::Identity;
use stead_image::digest;
use stead_machine::{
    MachineSpec, backend,
    host::HostFacts,
    network::{BridgeSpec, HostEntry, HostNetworkSpec, PublishTarget},
    spec::{Hosting, MachineDisk, MachineNic},
};
use stead_model::{
    Digest, EngineKind, ImageName, Manifest, NodeName, Topology,
    cluster::{Backend, Carrier, DiskRole, Publish, ResolvedNic, ResolvedNode},
    kubernetes::{KubernetesSpec, REGISTRY_PACKAGE},
    manifest::Artifact,
    node::{
        AGENT_PORT, AgentSpec, Bond, EngineRole, EngineSpec, Interface, NetworkSpec, NodeSpec, RootUpper,
        Route, Vlan,
    },
    recipe::SystemSpec,
    topology::Place,
};

/// Whom a bond asks whether its links work: with one that is down, the others still answer.
const ASKED: usize = 4;

/// The desired state of a cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Desired {
    /// The host network.
    pub network: HostNetworkSpec,
    /// The engine on all nodes.
    pub engine: EngineKind,
    /// Version of the engine in the image, where its manifest tells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Every node, in order.
    pub nodes: Vec<DesiredNode>,
}

/// The desired state of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredNode {
    /// Its machine.
    pub machine: MachineSpec,
    /// Its node spec. The engine's role is always `Join` here; the plan decides which node initialises.
    pub spec: NodeSpec,
    /// Address of its agent.
    pub agent: SocketAddr,
    /// The disk on which the engine's state survives a restart; without one it is lost.
    pub data_disk: Option<String>,
}

/// Inputs of [`desired`].
#[derive(Debug)]
pub struct Inputs<'a> {
    /// Paths.
    pub layout: &'a Layout,
    /// The record.
    pub record: &'a Record,
    /// Its image.
    pub manifest: &'a Manifest,
    /// Images of roles that have their own, by name.
    pub images: &'a BTreeMap<ImageName, Manifest>,
    /// The store's blob directory: files are named by the digest's hexadecimal digits.
    pub blobs: PathBuf,
    /// Boot overlay layers of each node, in order.
    pub overlays: &'a BTreeMap<NodeName, Vec<Digest>>,
    /// Manifests for a Kubernetes cluster, by name.
    pub manifests: &'a BTreeMap<String, String>,
    /// Certificates of each node.
    pub identities: &'a BTreeMap<NodeName, Identity>,
    /// The host.
    pub host: &'a HostFacts,
    /// The backend that `auto` means on it.
    pub auto: Backend,
    /// Where templates of machines are kept.
    pub templates: PathBuf,
    /// Where remotes are kept.
    pub fleet: PathBuf,
}

/// Computes the desired state.
///
/// # Errors
/// [`ClusterError::Refused`] when the image cannot run as requested (no kernel for qemu, no such engine).
pub fn desired(inputs: &Inputs<'_>) -> Result<Desired, ClusterError> {
    let spec = &inputs.record.spec;
    let refused = |why: String| Err(ClusterError::Refused(why));
    let resolved = spec.resolve();
    let topology = Topology::of(spec).map_err(|(key, why)| ClusterError::Refused(format!("{key}: {why}")))?;
    let blob = |a: &Artifact| inputs.blobs.join(a.digest.hex());
    let kind = inputs.record.engine;
    if let Some(first) = resolved.first().filter(|first| !kind.is_none() && !first.is_member) {
        return refused(format!(
            "node {}: the first node starts the cluster of {kind}, and the role {} has no part in it: name another role first",
            first.name, first.role
        ));
    }
    let parts = kubernetes(inputs)?;
    let mut of_members = parts.iter();
    let mut nodes = Vec::with_capacity(resolved.len());
    for (node, place) in resolved.iter().zip(&topology.nodes) {
        let engine = if node.is_member { kind } else { EngineKind::None };
        let image = node.image.as_ref().and_then(|name| inputs.images.get(name)).unwrap_or(inputs.manifest);
        let Some(boot) = &image.boot else {
            return refused(format!("image {} is for instances, not for nodes: it cannot boot", image.name));
        };
        let backend = node.backend.or(inputs.auto);
        let profile = backend::profile(backend);
        // What the host's own kernel lacks, it may load when it is used.
        let obstacles = if backend.has_kernel() || backend.is_remote() {
            backend::obstacles(backend, inputs.host)
        } else {
            Vec::new()
        };
        if !obstacles.is_empty() {
            return refused(format!(
                "node {}: backend {backend} does not work on this host: {}",
                node.name,
                obstacles.join(", ")
            ));
        }
        if backend.has_kernel() && (boot.vmlinux.is_none() || boot.initrd.is_none()) {
            return refused(format!(
                "node {}: image {} has no kernel, and {backend} machines boot one; add a kernel to the recipe, or use a backend that needs none: {}",
                node.name,
                image.name,
                backends_without_kernel()
            ));
        }
        if !backend.has_kernel() && !node.kernel_arguments.is_empty() {
            return refused(format!(
                "node {}: kernel_arguments: {backend} machines run on their host's kernel; use `backend: qemu`",
                node.name
            ));
        }
        let layers = image
            .layers
            .iter()
            .map(|l| inputs.blobs.join(l.artifact.digest.hex()))
            .chain(inputs.overlays.get(&node.name).into_iter().flatten().map(|d| inputs.blobs.join(d.hex())))
            .collect();
        let dir = inputs.layout.node(&node.name);
        let forks = backend::forks(backend, node.fork)
            .map_err(|why| ClusterError::Refused(format!("node {}: fork: {why}", node.name)))?;
        let part = if node.is_member { of_members.next() } else { None };
        let Some(identity) = inputs.identities.get(&node.name) else {
            return refused(format!("node {} has no certificate", node.name));
        };
        // Several control planes must not share a member, whatever the workers do.
        let apart = part.is_some_and(|part| part.control_plane)
            && parts.iter().filter(|part| part.control_plane).count() > 1;
        let machine = MachineSpec {
            hosting: hosting(inputs, node, engine, identity, apart)?,
            cluster: spec.name.clone(),
            name: node.name.clone(),
            backend,
            accelerator: backend::accelerator(backend, inputs.host),
            cpus: node.cpus.or(profile.cpus),
            memory: node.memory.map(|m| m.of(inputs.host.memory)).or(profile.memory),
            vmlinux: boot.vmlinux.as_ref().map(blob),
            initrd: boot.initrd.as_ref().map(blob),
            stead_node: blob(&boot.stead_node),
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
                .filter(|nic| nic.is_wire())
                .map(|n| MachineNic {
                    name: n.name.clone(),
                    bridge: n.network.clone(),
                    mac: n.mac,
                    mtu: n.mtu,
                })
                .collect(),
            netns: format!("stead-{}", spec.name),
            stop_timeout_s: engine.stop_seconds(),
            templates: forks.then(|| inputs.templates.clone()),
            kernel_arguments: node.kernel_arguments.clone(),
            dir,
        };
        nodes.push(DesiredNode {
            machine,
            spec: node_spec(inputs, (node, place, &topology), engine, identity, part),
            agent: SocketAddr::new(first_address(node), AGENT_PORT),
            data_disk: node.disks.iter().find(|d| d.keeps_state()).map(|d| d.serial().to_owned()),
        });
    }
    let version = inputs.manifest.engine_version().filter(|_| !kind.is_none()).map(str::to_owned);
    Ok(Desired { network: host_network(inputs, &resolved, &parts), engine: kind, version, nodes })
}

/// Where a node's machine runs, unless on this host. Those that are `apart` are spread by themselves.
fn hosting(
    inputs: &Inputs<'_>,
    node: &ResolvedNode,
    engine: EngineKind,
    identity: &Identity,
    apart: bool,
) -> Result<Option<Hosting>, ClusterError> {
    let spec = &inputs.record.spec;
    let Some(remote) = spec.machine.remote.clone() else { return Ok(None) };
    let privileged = node.privileged.unwrap_or(false);
    let refused = |why: String| Err(ClusterError::Refused(format!("node {}: {why}", node.name)));
    if !engine.is_none() && !engine.has_control_planes() {
        return refused(format!(
            "its image has the engine {engine}, whose own instances would get no addresses on a remote"
        ));
    }
    if !engine.is_none() && !privileged {
        return refused(format!(
            "{engine} needs `privileged: true` in `machine`, which makes whoever is root on a node root on its member of {remote}"
        ));
    }
    let owner = digest::of_bytes(identity.ca_pem.as_bytes()).hex()[..16].to_owned();
    let group = if apart { format!("{}.control", spec.name) } else { spec.name.to_string() };
    Ok(Some(Hosting {
        remote,
        fleet: inputs.fleet.clone(),
        network: inputs.layout.network(),
        owner,
        group,
        privileged,
    }))
}

/// The specs of nodes whose machines are not this host's, in order. The first node forms the engine's cluster, unless that exists.
///
/// # Errors
/// As [`desired`], as far as it is about nodes.
pub(crate) fn node_specs(inputs: &Inputs<'_>) -> Result<Vec<NodeSpec>, ClusterError> {
    let spec = &inputs.record.spec;
    let topology = Topology::of(spec).map_err(|(key, why)| ClusterError::Refused(format!("{key}: {why}")))?;
    let parts = kubernetes(inputs)?;
    let mut of_members = parts.iter();
    let mut specs = Vec::new();
    for (at, (node, place)) in spec.resolve().iter().zip(&topology.nodes).enumerate() {
        let Some(identity) = inputs.identities.get(&node.name) else {
            return Err(ClusterError::Refused(format!("node {} has no certificate", node.name)));
        };
        let (engine, part) = match node.is_member {
            true => (inputs.record.engine, of_members.next()),
            false => (EngineKind::None, None),
        };
        let mut spec = node_spec(inputs, (node, place, &topology), engine, identity, part);
        if let Some(engine) = spec.engine.as_mut().filter(|_| at == 0 && inputs.record.members.is_empty()) {
            engine.role = EngineRole::Init;
        }
        specs.push(spec);
    }
    Ok(specs)
}

/// Each node's part in a Kubernetes cluster; empty for other engines.
fn kubernetes(inputs: &Inputs<'_>) -> Result<Vec<KubernetesSpec>, ClusterError> {
    let spec = &inputs.record.spec;
    let engine = inputs.record.engine;
    if !engine.has_control_planes() {
        return match &spec.kubernetes {
            None => Ok(Vec::new()),
            Some(_) => Err(ClusterError::Refused(format!(
                "cluster {} has options for Kubernetes, but the engine of image {} is {engine}",
                spec.name, spec.image
            ))),
        };
    }
    let mut parts =
        spec.kubernetes_nodes().map_err(|(key, why)| ClusterError::Refused(format!("{key}: {why}")))?;
    let image = inputs.manifest;
    if parts.iter().any(|part| part.registry.is_some()) && !image.packages.contains_key(REGISTRY_PACKAGE) {
        return Err(ClusterError::Refused(format!(
            "kubernetes.registry: image {} lacks the package {REGISTRY_PACKAGE}; add it to the recipe",
            image.name
        )));
    }
    for part in parts.iter_mut().filter(|part| part.control_plane) {
        part.manifests.clone_from(inputs.manifests);
    }
    Ok(parts)
}

fn backends_without_kernel() -> String {
    let names = backend::ALL.iter().filter(|b| !b.has_kernel() && !b.is_remote()).map(ToString::to_string);
    names.collect::<Vec<_>>().join(", ")
}

/// The address by which the engines of other nodes know this one.
fn engine_address(node: &ResolvedNode, kubernetes: Option<&KubernetesSpec>) -> IpAddr {
    // Its family is the one that the cluster file names first.
    let own = kubernetes.and_then(|part| part.addresses.first());
    own.copied().unwrap_or_else(|| first_address(node))
}

fn first_address(node: &ResolvedNode) -> IpAddr {
    node.nics.first().and_then(|n| n.addresses.first()).map_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED), IpNet::addr)
}

/// An interface of a node, with its place in the topology.
fn interface(nic: &ResolvedNic, place: &Place, all: &Topology) -> Interface {
    let mut interface = Interface {
        mtu: Some(nic.mtu),
        addresses: nic.addresses.clone(),
        ..Interface::named(nic.name.clone())
    };
    match &nic.carrier {
        Carrier::Wire => interface.mac = Some(nic.mac),
        Carrier::Vlan { link, id } => interface.vlan = Some(Vlan { link: link.clone(), id: *id }),
        Carrier::Bond { links, mode } => {
            let others = all.nodes.iter().filter(|other| other.name != place.name);
            let asked = others.filter_map(|other| other.on(&nic.network)).flat_map(|nic| &nic.addresses);
            let asks = asked.filter_map(|address| match address {
                IpNet::V4(address) => Some(address.addr()),
                IpNet::V6(_) => None,
            });
            interface.bond =
                Some(Bond { links: links.clone(), mode: *mode, asks: asks.take(ASKED).collect() });
        }
    }
    interface
}

fn node_spec(
    inputs: &Inputs<'_>,
    (node, place, topology): (&ResolvedNode, &Place, &Topology),
    engine: EngineKind,
    identity: &Identity,
    kubernetes: Option<&KubernetesSpec>,
) -> NodeSpec {
    let spec = &inputs.record.spec;
    let facts = engine.facts();
    let mut interfaces = Vec::new();
    let mut nameservers = Vec::new();
    for (i, nic) in node.nics.iter().enumerate() {
        let Some(network) = spec.networks.iter().find(|n| n.name == nic.network) else { continue };
        let gateways: Vec<IpAddr> = network.host_addresses().iter().map(IpNet::addr).collect();
        nameservers.extend(&gateways);
        // The file may lead the node out by another way.
        let has_default = |v4: bool| {
            place.routes.iter().any(|route| route.to.prefix_len() == 0 && route.to.addr().is_ipv4() == v4)
        };
        let routes = gateways
            .iter()
            .filter(|gateway| network.nat && !has_default(gateway.is_ipv4()))
            .filter_map(|g| {
                let to = if g.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
                Some(Route { to: to.parse().ok()?, via: Some(*g) })
            })
            .collect();
        let mut own = interface(nic, place, topology);
        let bridge = facts.and_then(|f| f.bridge).filter(|_| i == 0);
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
        network: NetworkSpec {
            interfaces,
            nameservers,
            search: vec![spec.name.to_string()],
            hosts: BTreeMap::new(),
            routes: place.routes.clone(),
            forwards: place.forwards,
        },
        system: SystemSpec {
            sysctl: spec.sysctl.clone(),
            services: spec.services.clone(),
            ..SystemSpec::default()
        },
        root: match disk_of(DiskRole::Data) {
            Some(serial) if node.persistent_root => RootUpper::Disk(serial),
            _ => RootUpper::Tmpfs,
        },
        engine: facts.map(|facts| EngineSpec {
            kind: facts.kind,
            role: EngineRole::Join,
            address: SocketAddr::new(engine_address(node, kubernetes), facts.port),
            bridge: facts.bridge.unwrap_or_default().to_owned(),
            storage_disk: disk_of(DiskRole::Storage),
            preseed: spec.preseed(),
            pressure: spec.pressure(),
            kubernetes: kubernetes.cloned().map(Box::new),
        }),
        agent: Some(AgentSpec {
            listen: SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), AGENT_PORT),
            ca_pem: identity.ca_pem.clone(),
            certificate_pem: identity.certificate_pem.clone(),
            key_pem: identity.key_pem.clone(),
        }),
    }
}

fn host_network(inputs: &Inputs<'_>, nodes: &[ResolvedNode], parts: &[KubernetesSpec]) -> HostNetworkSpec {
    let spec = &inputs.record.spec;
    let load_balancers = parts.first().map_or(&[][..], |part| &part.load_balancer_cidrs);
    let bridges = spec
        .networks
        .iter()
        .enumerate()
        .filter(|(_, n)| n.over.is_empty())
        .map(|(at, n)| BridgeSpec {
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
            reserved: if at == 0 { load_balancers.to_vec() } else { Vec::new() },
        })
        .collect();
    let target = |p: &Publish| {
        let mut served = p.targets(nodes).into_iter().map(|n| SocketAddr::new(first_address(n), p.port));
        let target = served.next()?;
        Some(PublishTarget { publish: p.clone(), target, others: served.collect(), identity: None })
    };
    // It takes only who has a certificate of the cluster.
    let registry = spec.publish_registry().as_ref().and_then(target);
    let registry = registry.map(|t| PublishTarget { identity: Some(inputs.layout.operator()), ..t });
    HostNetworkSpec {
        cluster: spec.name.clone(),
        dir: inputs.layout.network(),
        bridges,
        publish: engine_publish(inputs.record, nodes, parts)
            .into_iter()
            .chain(spec.publish.iter().filter_map(target))
            .chain(registry)
            .collect(),
    }
}

/// The engine's API is published on a free loopback port, for the stock client; always the first entry of the network's
/// published ports. It is that of the first node; when that does not answer, that of another one, which serves the same:
/// any member, or where the engine has control planes, any of these.
fn engine_publish(
    record: &Record,
    nodes: &[ResolvedNode],
    parts: &[KubernetesSpec],
) -> Option<PublishTarget> {
    let port = record.engine.facts()?.port;
    let first = nodes.first()?;
    let serves = |node: &ResolvedNode| SocketAddr::new(first_address(node), port);
    let is_served = |at: usize| parts.get(at).is_none_or(|part| part.control_plane);
    let members = nodes.iter().filter(|node| node.is_member);
    let others = members.enumerate().skip(1).filter(|(at, _)| is_served(*at));
    Some(PublishTarget {
        publish: Publish {
            listen: SocketAddr::new(IpAddr::from([127, 0, 0, 1]), 0),
            node: first.name.clone(),
            port,
        },
        target: serves(first),
        others: others.map(|(_, node)| serves(node)).collect(),
        identity: None,
    })
}
