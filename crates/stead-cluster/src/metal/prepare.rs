//! Resolves a bare-metal cluster file into each machine's configuration. Changes nothing except the store's cache.

use super::published::{BootFile, Image, NodeConfig};
use crate::{
    ClusterError, Events, Host, Layout, Record,
    access::bare_metal,
    apply::{
        manifests,
        prepare::{
            UpRequest, choose_engine_networks, kubernetes::machine_resources, overlay_layers, resolve_engine,
        },
    },
    blocking::blocking,
    downloads::{Downloads, NodeLocation},
    error::RequestError,
    plan::{
        desired,
        desired::{Desired, DesiredNode, EngineGroup, Inputs, agent_address},
    },
    state::identities::Pki,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr, UdpSocket},
    path::PathBuf,
};
use stead_cluster_file::ClusterSpec;
use stead_core::{EngineKind, NodeName};
use stead_image::boot_media::{self, BootImage};
use stead_machine::{NodeMachine, backend::BARE_METAL};
use stead_metal::ImageFiles;
use stead_spec::{DATA_SERIAL, NodeSpec, node::NetworkSpec};

pub(super) struct Prepared {
    pub(super) layout: Layout,
    pub(super) record: Record,
    /// The nodes in the order of the file. No spec has the role `Init`.
    pub(super) configs: Vec<NodeConfig>,
    /// The engine's version, if it is known.
    pub(super) version: Option<String>,
    pub(super) pki: Pki,
    pub(super) downloads: Downloads,
    /// Whether the cluster had no saved state, which means that none of its machines has been set up.
    pub(super) is_new: bool,
}

/// Prepares a cluster file that has passed [`stead_cluster_file::metal::check`].
///
/// # Errors
/// Fails if a local cluster has the same name or the image is unsuitable.
pub(super) async fn prepare(
    host: &Host,
    request: UpRequest,
    events: &Events,
) -> Result<Prepared, ClusterError> {
    let UpRequest { mut spec, base_dir } = request;
    spec.default_to_host_gateway();
    if Record::load(&host.layout(&spec.name))?.is_some() {
        return Err(RequestError::LocalClusterExists(spec.name).into());
    }
    let store = host.stores().of(&spec.image)?;
    let (digest, manifest) = store.manifest(&spec.image)?;
    boot_media::check_architecture(&spec.image, &manifest)?;
    let engine = resolve_engine(&spec, &manifest)?;
    let layout = host.metal_layout(&spec.name);
    let old = Record::load(&layout)?;
    choose_engine_networks(&mut spec, engine, old.as_ref(), events)?;
    let record = Record {
        schema: 1,
        original_dir: None,
        machine_resources: machine_resources(old.as_ref(), engine),
        members: old.as_ref().map(|old| old.members.clone()).unwrap_or_default(),
        leaving: old.as_ref().map(|old| old.leaving.clone()).unwrap_or_default(),
        restoring: old.as_ref().and_then(|old| old.restoring.clone()),
        resetting: None,
        restoring_cluster: None,
        stopped: false,
        default_disks: old.as_ref().is_none_or(|old| old.default_disks),
        // A server's disks are only ever wiped by name.
        unlisted: None,
        image: digest.clone(),
        spec,
        base_dir,
        engine,
    };
    let overlays = overlay_layers(&store, &record, events).await?;
    let image_of = |node: &NodeName| Image {
        name: record.spec.image.clone(),
        digest: digest.clone(),
        overlays: overlays.get(node).cloned().unwrap_or_default(),
    };
    if let Some(file) = Pki::lost_file(&layout) {
        return Err(RequestError::MetalCaLost(file).into());
    }
    let pki = Pki::load(&layout, &record)?;
    let downloads =
        Downloads::prepare(host, &layout, &record, vec![manifest.clone()], NodeLocation::Elsewhere, events)
            .await?;
    let specs = desired::node_specs(&Inputs {
        layout: &layout,
        record: &record,
        manifest: &manifest,
        images: &BTreeMap::new(),
        blobs: PathBuf::new(),
        overlays: &overlays,
        manifests: &manifests::of_clusters(&record.spec, &record.base_dir)?,
        identities: &pki.nodes,
        host: &Default::default(),
        auto: BARE_METAL,
        templates: PathBuf::new(),
        fleet: PathBuf::new(),
    })?;
    let mut configs = Vec::new();
    for (mut spec, node) in specs.into_iter().zip(record.spec.resolve()) {
        adapt_network(&mut spec.network, &record.spec);
        name_first_address(&mut spec);
        downloads.configure(&mut spec);
        let boot = |mac| BootFile {
            mac,
            image: image_of(&node.name),
            arguments: stead_cluster_file::metal::kernel_arguments(&node),
        };
        configs.extend(node.nics.first().map(|nic| NodeConfig { boot: boot(nic.mac), spec }));
    }
    // This proves that the images can boot, and caches their initrds for the server.
    for image in BTreeSet::from_iter(configs.iter().map(|config| &config.boot.image)) {
        open_image(host, image).await?;
    }
    let version = manifest.engine_version().filter(|_| !engine.is_none()).map(str::to_owned);
    Ok(Prepared { layout, record, configs, version, pki, downloads, is_new: old.is_none() })
}

/// Makes a control plane's certificate valid for [the address that this host uses](bare_metal::api_address).
fn name_first_address(spec: &mut NodeSpec) {
    let first = agent_address(spec).map(|address| address.ip());
    if let Some(kubernetes) = spec.engine.as_mut().and_then(|engine| engine.kubernetes.as_mut()) {
        let is_missing = |first: &IpAddr| kubernetes.control_plane && !kubernetes.addresses.contains(first);
        let missing = first.filter(is_missing);
        kubernetes.api_names.extend(missing.map(|first| first.to_string()));
    }
}

/// Removes the defaults that only suit virtual networks.
fn adapt_network(network: &mut NetworkSpec, cluster: &ClusterSpec) {
    // Stead runs no DNS server on the further networks.
    let named = cluster.networks.iter().enumerate().filter(|(at, n)| *at == 0 || n.nameservers.is_some());
    let servers: Vec<IpAddr> = named.flat_map(|(_, network)| network.dns_servers()).collect();
    network.nameservers.retain(|server| servers.contains(server));
    // Real links have a carrier. With ARP monitoring, a bond would go down whenever the other nodes are off.
    for bond in network.interfaces.iter_mut().filter_map(|interface| interface.bond.as_mut()) {
        bond.arp_targets.clear();
    }
}

pub(super) async fn open_image(host: &Host, image: &Image) -> Result<ImageFiles, ClusterError> {
    let (store, Image { name, digest, overlays }) = (host.stores().of(&image.name)?, image.clone());
    let stead_node = host.stead_node();
    let load = move || BootImage::load_build(&store, &name, digest, &overlays, &stead_node);
    Ok(ImageFiles::open(&blocking("read the image", load).await??)?)
}

impl Prepared {
    /// Fails if a node's address differs from the published one. Stead could no longer reach that node, and removing or
    /// inserting a list entry renumbers the nodes after it.
    pub(super) fn check_addresses(&self) -> Result<(), ClusterError> {
        for NodeConfig { spec, .. } in
            self.configs.iter().filter(|c| self.record.members.contains(&c.spec.name))
        {
            let old =
                bare_metal::spec(&self.layout, &spec.name)?.and_then(|old| old.engine).map(|old| old.address);
            let is_elsewhere = |old: &SocketAddr| {
                spec.engine.as_ref().is_some_and(|new| {
                    new.address != *old && Some(new.address.ip()) != agent_address(spec).map(|own| own.ip())
                })
            };
            if let Some(old) = old.filter(is_elsewhere) {
                let reason = format!(
                    "the engine's address on {} would change; add {} to its `addresses`",
                    spec.name,
                    old.ip()
                );
                return Err(RequestError::Key { key: "nodes".to_owned(), reason }.into());
            }
        }
        let Some((node, ..)) = self.changed_addresses()?.into_iter().next() else { return Ok(()) };
        let reason = format!(
            "the address of {node} would change; keep it with `addresses`, or restart `stead cluster serve` to change it"
        );
        Err(RequestError::Key { key: "nodes".to_owned(), reason }.into())
    }

    /// Returns each node whose address changes, with its published address and its new one.
    pub(super) fn changed_addresses(&self) -> Result<Vec<(&NodeName, IpAddr, IpAddr)>, ClusterError> {
        let mut changed = Vec::new();
        for NodeConfig { spec, .. } in &self.configs {
            let old = bare_metal::spec(&self.layout, &spec.name)?.as_ref().and_then(agent_address);
            let both = old.zip(agent_address(spec)).filter(|(old, new)| old != new);
            changed.extend(both.map(|(old, new)| (&spec.name, old.ip(), new.ip())));
        }
        Ok(changed)
    }

    /// Returns warnings about settings and host conditions that the operator may not expect.
    pub(super) fn warnings(&self) -> Vec<String> {
        let specs = || self.configs.iter().map(|config| &config.spec);
        let mut warnings = Vec::from_iter(bare_metal::route_warning(specs()));
        let is_default = self.record.spec.networks.iter().all(|network| network.nameservers.is_none());
        let first = specs().next().and_then(|spec| spec.network.nameservers.first()).filter(|_| is_default);
        // Binding succeeds only if this host has the address.
        if let Some(address) = first.filter(|address| UdpSocket::bind((**address, 0)).is_err()) {
            warnings.push(format!(
                "the nodes use {address} as their DNS server, but this host does not have that address; \
                 set `nameservers` in the first network to change it"
            ));
        }
        for network in self.record.spec.networks.iter().filter(|network| network.nat) {
            warnings.push(format!(
                "Stead provides no NAT on bare metal; in the network {}, replace `nat` with the router's address as \
                 `gateway`",
                network.name
            ));
        }
        warnings
    }
}

/// Returns the planner's input for these configurations. The machines and the network are empty, because Stead creates
/// neither.
pub(super) fn desired(
    layout: &Layout,
    record: &Record,
    configs: &[NodeConfig],
    version: Option<String>,
) -> Desired {
    let specs = configs.iter().map(|config| config.with_role(false).spec);
    let mut desired = desired_of_specs(layout, record.engine, specs);
    desired.set_version(None, version);
    desired
}

pub(super) fn desired_of_specs(
    layout: &Layout,
    engine: EngineKind,
    specs: impl Iterator<Item = NodeSpec>,
) -> Desired {
    let node = |spec: NodeSpec| {
        let machine = NodeMachine {
            cluster: layout.cluster().clone(),
            name: spec.name.clone(),
            backend: BARE_METAL,
            accelerator: None,
            dir: layout.node(&spec.name),
            cpus: None,
            memory: None,
            vmlinux: None,
            initrd: None,
            stead_node: PathBuf::new(),
            keeps_stead_node: false,
            supplied: None,
            layers: Vec::new(),
            layers_dir: PathBuf::new(),
            spec_dir: layout.node_spec_dir(&spec.name),
            disks: Vec::new(),
            nics: Vec::new(),
            netns: String::new(),
            stop_timeout_s: engine.stop_seconds(),
            templates: None,
            kernel_arguments: Vec::new(),
            hosting: None,
            mounts: Vec::new(),
        };
        // A node finds its own data disk.
        let data_disk = Some(DATA_SERIAL.to_owned());
        Some(DesiredNode { machine, agent: agent_address(&spec)?, spec, data_disk, after: Vec::new() })
    };
    let nodes = Vec::from_iter(specs.filter_map(node));
    Desired {
        network: layout.empty_network(),
        groups: EngineGroup::of_nodes(engine, &nodes),
        nodes,
        binaries: BTreeMap::new(),
        power: None,
        unlisted: Default::default(),
        consent: Default::default(),
    }
}
