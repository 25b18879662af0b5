//! The first stage of `up`: resolves the image, builds overlays, loads certificates and computes the desired state.

pub(crate) mod binaries;
mod disks;
pub(crate) mod kubernetes;
mod macs;

pub use crate::cluster::UpRequest;

use crate::{
    ClusterError, Events, Host, Layout, Record,
    apply::manifests,
    blocking::blocking,
    downloads::{Downloads, NodeLocation},
    error::{NodeProblem, RequestError},
    plan::{
        desired,
        desired::{Consent, Desired, Inputs},
        state_disk,
    },
    state::{claim, identities::Pki},
};
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use stead_cluster_file::{ClusterSpec, ResolvedNode, Targets, Topology};
use stead_core::{Digest, EngineKind, NodeName};
use stead_files::state;
use stead_image::Store;
use stead_machine::supervise;
use stead_spec::{Manifest, node::Interface, recipe::OverlaySource};

/// Default MTU for a network on a remote. Tunnels between members use up to 70 of the usual 1500 bytes. Incus uses the
/// same default.
const TUNNELLED_MTU: u16 = 1400;

/// Everything that `up` needs. Preparing it changes nothing except the image store's layer cache.
pub(crate) struct Prepared {
    pub(crate) layout: Layout,
    pub(crate) record: Record,
    pub(crate) desired: Desired,
    pub(crate) pki: Pki,
    pub(crate) downloads: Downloads,
    /// Why the backend was chosen, unless every node names its own.
    pub(crate) backend_reason: Option<String>,
}

impl Prepared {
    /// Pins all nodes except `these` to the configuration they were last started with.
    pub(crate) fn keep_others(&mut self, these: &[NodeName]) -> Result<(), ClusterError> {
        for node in self.desired.nodes.iter_mut().filter(|node| !these.contains(&node.machine.name)) {
            let name = node.machine.name.clone();
            let machine = state::read_json(&self.layout.node(&name).join("machine.json"))?;
            let spec = state::read_json(&self.layout.node_spec_dir(&name).join("node.json"))?;
            if let (Some(machine), Some(spec)) = (machine, spec) {
                (node.machine, node.spec) = (machine, spec);
            }
        }
        Ok(())
    }
}

/// Checks the cluster file's faults again, now that the engine and the backends are known.
fn check_faults(record: &Record, desired: &Desired) -> Result<(), RequestError> {
    if record.spec.faults.is_empty() {
        return Ok(());
    }
    let checked = Topology::from_spec(&record.spec).and_then(|topology| {
        let mut targets = Targets::new(&record.spec, &topology);
        targets.engine = Some(record.engine);
        targets.set_backends(|node| {
            desired.nodes.iter().find(|want| want.machine.name == *node).map(|want| want.machine.backend)
        });
        targets.timeline(&record.spec.faults)
    });
    checked.map(drop).map_err(|stead_core::KeyError { key, reason }| RequestError::Key { key, reason })
}

pub(crate) async fn prepare(
    host: &Host,
    request: UpRequest,
    consent: &Consent,
    events: &Events,
) -> Result<Prepared, ClusterError> {
    let UpRequest { mut spec, base_dir } = request;
    let layout = host.layout(&spec.name);
    claim::check(&layout)?;
    let old = Record::load(&layout)?;
    old.iter().for_each(|old| spec.keep_link_numbers(&old.spec));
    let state_dir = host.state_dir.clone();
    let facts = blocking("inspect this host", move || stead_machine::backend::observe(&state_dir)).await?;
    if !facts.ipv6 {
        disable_ipv6(&mut spec, events)?;
    }
    if spec.machine.remote.is_some() {
        spec.networks.iter_mut().for_each(|network| network.mtu = network.mtu.or(Some(TUNNELLED_MTU)));
    }
    let stores = host.stores();
    let (digest, manifest) = stores.of(&spec.image)?.native_manifest(&spec.image)?;
    let engine = resolve_engine(&spec, &manifest)?;
    choose_engine_networks(&mut spec, engine, old.as_ref(), events)?;
    let mut images = BTreeMap::new();
    let mut digests = vec![digest.clone()];
    let names: BTreeSet<_> = spec.resolve().into_iter().filter_map(|node| node.image).collect();
    for name in names {
        let (digest, manifest) = stores.of(&name)?.native_manifest(&name)?;
        digests.push(digest);
        images.insert(name, manifest);
    }
    let copy = move || digests.iter().try_for_each(|digest| stores.own_copy(digest).map(drop));
    blocking("copy the images", copy).await??;
    let store = host.store()?;
    if old.is_none() {
        refuse_orphans(&layout).await?;
        disks::require_none(&layout)?;
    }
    if let Some(old) = &old {
        old.check_not_restoring()?;
        if old.spec.machine.remote != spec.machine.remote {
            return Err(RequestError::Key { key: "machine.remote".to_owned(), reason: format!(
                "the disks of cluster {0} cannot be moved between hosts; `stead down {0}` deletes the cluster and its disks",
                spec.name) }.into());
        }
    }
    let record = Record {
        schema: 1,
        machine_resources: kubernetes::machine_resources(old.as_ref(), engine),
        original_dir: old.as_ref().filter(|r| r.base_dir == base_dir).and_then(|r| r.original_dir.clone()),
        members: old.as_ref().map(|r| r.members.clone()).unwrap_or_default(),
        default_disks: old.as_ref().is_none_or(|r| r.default_disks),
        unlisted: old.as_ref().map_or(Some(BTreeSet::new()), |r| r.next_unlisted(&spec, consent.origin)),
        leaving: old.map(|r| r.leaving).unwrap_or_default(),
        restoring: None,
        resetting: None,
        restoring_cluster: None,
        stopped: false,
        spec,
        base_dir,
        image: digest,
        engine,
    };
    let overlays = overlay_layers(&store, &record, events).await?;
    let choice = stead_machine::backend::choose(&facts);
    let pki = Pki::load(&layout, &record)?;
    let mut desired = desired::desired(&Inputs {
        layout: &layout,
        record: &record,
        manifest: &manifest,
        images: &images,
        blobs: store.blob_dir(),
        overlays: &overlays,
        manifests: &manifests::of_clusters(&record.spec, &record.base_dir)?,
        identities: &pki.nodes,
        host: &facts,
        auto: choice.backend,
        templates: host.templates(),
        fleet: host.fleet(),
    })?;
    desired.consent = consent.clone();
    check_faults(&record, &desired)?;
    if let Some(node) = desired.nodes.iter().find(|node| !node.machine.keeps_stead_node) {
        // An unusable binary must fail before any node is stopped.
        super::machines::supply_node(host, &node.machine).await?;
    }
    macs::keep(&mut desired);
    binaries::add(&mut desired, (&layout, &record, &manifest), &store, &overlays, events).await?;
    let all_images = [&manifest].into_iter().chain(images.values()).cloned().collect();
    let downloads =
        Downloads::prepare(host, &layout, &record, all_images, NodeLocation::ThisHost, events).await?;
    desired.nodes.iter_mut().for_each(|node| downloads.configure(&mut node.spec));
    desired.network.services.clone_from(&downloads.services);
    if let Some(name) = super::memory::booted_as(&layout)?.filter(|name| *name != record.spec.name) {
        let original = ClusterSpec { name: name.clone(), ..record.spec.clone() };
        desired
            .nodes
            .iter_mut()
            .for_each(|node| crate::domain::rename(&mut node.spec, &record.spec, &original));
        desired.network.dns_name = Some(name);
    }
    if let Some(hosting) = desired.nodes.first().and_then(|node| node.machine.hosting.as_ref()) {
        let hint = "list remotes with `stead fleet remotes`, or add one with `stead fleet trust`";
        hosting.check().map_err(|e| RequestError::Key {
            key: "machine.remote".to_owned(),
            reason: format!("{e}; {hint}"),
        })?;
    }
    super::host_access::resolve(host, &record, &mut desired).await?;
    disks::check_pools(&layout, &record, &desired, events)?;
    check_drivers(&desired).await?;
    kubernetes::check_ipvs(&desired).await?;
    disks::keep_larger(&layout, &mut desired, events);
    state_disk::add(&mut desired);
    let is_chosen = record.spec.resolve().iter().any(|node| node.backend == stead_spec::BackendChoice::Auto);
    Ok(Prepared {
        layout,
        record,
        desired,
        pki,
        downloads,
        backend_reason: is_chosen.then_some(choice.reason),
    })
}

pub(crate) fn choose_engine_networks(
    spec: &mut ClusterSpec,
    engine: EngineKind,
    old: Option<&Record>,
    events: &Events,
) -> Result<(), RequestError> {
    let old = old.filter(|old| old.engine == engine).map(|old| &old.spec);
    let chosen = spec.choose_engine_networks(engine, old);
    let warning = chosen.map_err(|stead_core::KeyError { key, reason }| RequestError::Key { key, reason })?;
    warning.into_iter().for_each(|text| events.warning(text));
    Ok(())
}

/// Fails if namespace nodes use bonds or VLANs and the host kernel does not support them.
async fn check_drivers(desired: &Desired) -> Result<(), ClusterError> {
    let first_node_with = |is: fn(&Interface) -> bool| {
        let mut shared = desired
            .nodes
            .iter()
            .filter(|node| !node.machine.backend.has_kernel() && node.machine.hosting.is_none());
        shared.find(|node| node.spec.network.interfaces.iter().any(is)).map(|node| &node.machine.name)
    };
    let bonds = first_node_with(|interface| interface.bond.is_some());
    let vlans = first_node_with(|interface| interface.vlan.is_some());
    if bonds.is_none() && vlans.is_none() {
        return Ok(());
    }
    let kernel = blocking("inspect the host kernel", stead_network::drivers).await?.map_err(|e| {
        ClusterError::Network { cluster: desired.network.cluster.clone(), source: Box::new(e) }
    })?;
    let features = [(bonds, kernel.bonds, "bonds"), (vlans, kernel.vlans, "VLAN interfaces (802.1Q)")];
    match features.into_iter().find_map(|(node, has, what)| node.filter(|_| !has).map(|node| (node, what))) {
        None => Ok(()),
        Some((node, what)) => {
            Err(RequestError::Node { node: node.clone(), problem: NodeProblem::NoDriver(what) }.into())
        }
    }
}

/// Fails if a cluster with this name is still running although its directory was deleted. The old and the new cluster
/// would share a network and cgroups.
async fn refuse_orphans(layout: &Layout) -> Result<(), ClusterError> {
    let dir = layout.dir();
    if blocking("find orphaned machines", move || supervise::orphans(&dir)).await?.is_empty() {
        return Ok(());
    }
    let cluster = layout.cluster();
    Err(RequestError::Orphans(cluster.clone()).into())
}

/// Removes IPv6 from the cluster file, for a host kernel that does not support it.
fn disable_ipv6(spec: &mut ClusterSpec, events: &Events) -> Result<(), ClusterError> {
    let had = spec.remove_ipv6().map_err(|stead_cluster_file::Ipv6OnlyNetwork(network)| {
        RequestError::Ipv6Disabled { cluster: spec.name.clone(), network: network.to_string() }
    })?;
    if had {
        events
            .warning("the host kernel has IPv6 disabled (ipv6.disable=1), so the cluster will use IPv4 only");
    }
    Ok(())
}

/// Builds every distinct boot overlay in parallel, reusing cached layers. Returns each node's layers.
pub(crate) async fn overlay_layers(
    store: &Store,
    record: &Record,
    events: &Events,
) -> Result<BTreeMap<NodeName, Vec<Digest>>, ClusterError> {
    let nodes = record.spec.resolve();
    let mut wanted: Vec<&OverlaySource> = Vec::new();
    for o in nodes.iter().flat_map(|n| &n.overlays) {
        if !wanted.contains(&o) {
            wanted.push(o);
        }
    }
    if !wanted.is_empty() {
        events.step(format!("overlays ({})", wanted.len()));
    }
    let builds = wanted.iter().map(|o| {
        let (store, base, options) = (store.clone(), record.base_dir.clone(), o.options());
        blocking("build an overlay", move || stead_image::overlay::build_layer(&store, &options, &base))
    });
    let mut layers = Vec::new();
    for built in join_all(builds).await {
        let (layer, warnings) = built??;
        warnings.into_iter().for_each(|text| events.warning(text));
        layers.push(layer.artifact.digest);
    }
    let digest_of = |o: &OverlaySource| wanted.iter().position(|w| *w == o).map(|i| layers[i].clone());
    let containers = container_layer(store, record, events).await?;
    let of_node =
        |n: &ResolvedNode| n.overlays.iter().filter_map(digest_of).chain(containers.clone()).collect();
    Ok(nodes.iter().map(|n| (n.name.clone(), of_node(n))).collect())
}

/// Builds a layer with the container images that the cluster file lists, or reuses a cached one.
async fn container_layer(
    store: &Store,
    record: &Record,
    events: &Events,
) -> Result<Option<Digest>, ClusterError> {
    let images = record.spec.kubernetes.as_ref().map(|k| k.images.clone()).unwrap_or_default();
    if images.is_empty() {
        return Ok(None);
    }
    let (store, base, progress) = (store.clone(), record.base_dir.clone(), events.clone());
    let build =
        move || stead_image::build::images::build_layer(&store, &images, &base, &|what| progress.step(what));
    let (layer, warnings) = blocking("pack container images", build).await??;
    warnings.into_iter().for_each(|text| events.warning(text));
    Ok(Some(layer.artifact.digest))
}

/// Returns the engine that the cluster file names. If it names none, returns the engine that the image contains.
pub(crate) fn resolve_engine(spec: &ClusterSpec, manifest: &Manifest) -> Result<EngineKind, ClusterError> {
    let (engine, found) = (spec.engine_kind().unwrap_or(manifest.engine), manifest.engine);
    if engine.is_none() || engine == found {
        return Ok(engine);
    }
    Err(RequestError::EngineMismatch { cluster: spec.name.clone(), engine, image: spec.image.clone(), found }
        .into())
}
