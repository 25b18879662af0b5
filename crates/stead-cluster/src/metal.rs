//! Bare-metal clusters: generates the node specs that `stead serve` hands out, and joins the nodes into one cluster.
//!
//! These clusters use the usual [`Layout`], under `metal` in the state directory. Stead creates no machines or networks
//! for them, so `up` and `down` do not manage them.

use crate::{
    ClusterError, Events, Host, Layout, Record,
    access::dial::HostDialer,
    apply::{
        manifests, observe,
        prepare::{UpRequest, overlay_layers},
    },
    blocking::blocking,
    plan::{
        desired,
        desired::Inputs,
        health::{is_online, serves},
    },
    state::{files, identities, identities::Pki},
};
use futures_util::future::join_all;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::UdpSocket,
    sync::Arc,
    time::Duration,
};
use stead_agent::{Client, ClientError};
use stead_image::boot_media::CMDLINE_EXTENSION;
use stead_model::{
    ClusterName, Digest, ImageName, MacAddress, NodeName, NodeSpec,
    agent::{EngineState, JoinRequest, JoinTokenRequest},
    cluster::ResolvedNode,
    metal::cmdline,
    node::RootUpper,
};

/// How long a bare-metal machine may take to boot. Firmware on large servers needs minutes.
pub(crate) const BOOT_TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the file layout of a bare-metal cluster.
pub(crate) fn layout(host: &Host, cluster: &ClusterName) -> Layout {
    Layout::new(&host.user_dir.join("metal"), cluster)
}

/// Returns whether `cluster` is a bare-metal cluster.
pub fn is_bare_metal(host: &Host, cluster: &ClusterName) -> Result<bool, ClusterError> {
    Ok(Record::load(&host.layout(cluster))?.is_none() && Record::load(&layout(host, cluster))?.is_some())
}

/// Returns a client for a node's agent, or `None` if the node is not a bare-metal machine.
pub(crate) fn agent(
    host: &Host,
    cluster: &ClusterName,
    node: &NodeName,
) -> Result<Option<Client>, ClusterError> {
    if !is_bare_metal(host, cluster)? {
        return Ok(None);
    }
    let layout = layout(host, cluster);
    let spec: Option<NodeSpec> = files::read_json(&layout.node_spec_dir(node).join("node.json"))?;
    let Some(address) = spec.as_ref().and_then(observe::agent_address) else { return Ok(None) };
    let operator = identities::operator(&layout)?;
    Ok(Some(Client::new(&operator, node, address, Arc::new(HostDialer))?))
}

/// A node and the bare-metal machine it is assigned to.
#[derive(Debug, Clone)]
pub struct MetalNode {
    /// MAC address of the boot interface.
    pub mac: MacAddress,
    pub spec: NodeSpec,
    /// Node-specific kernel arguments: its disks and its `kernel_arguments`.
    pub arguments: String,
}

impl MetalNode {
    /// Serialises the spec as JSON. The output is deterministic.
    pub fn spec_json(&self) -> Result<String, ClusterError> {
        serde_json::to_string(&self.spec)
            .map_err(|e| ClusterError::file("write", format!("the spec of {}", self.spec.name))(e.into()))
    }
}

/// A bare-metal cluster.
pub struct MetalCluster {
    layout: Layout,
    record: Record,
    inputs: SpecInputs,
    nodes: Vec<MetalNode>,
    pki: Pki,
    is_new: bool,
}

/// Inputs for generating node specs, in addition to the record.
#[derive(Debug)]
struct SpecInputs {
    overlays: Vec<Digest>,
    manifest: stead_model::Manifest,
    manifests: BTreeMap<String, String>,
}

impl MetalCluster {
    /// Generates certificates and specs for the nodes of a cluster file, which must have passed
    /// [`stead_model::metal::check::cluster`]. Nothing is written until [`Self::save`].
    ///
    /// # Errors
    /// Fails if another cluster has the same name or the image is unsuitable.
    pub async fn prepare(host: &Host, request: UpRequest, events: &Events) -> Result<Self, ClusterError> {
        let UpRequest { spec, base_dir } = request;
        let refused = |reason: String| Err(ClusterError::Refused(reason));
        if Record::load(&host.layout(&spec.name))?.is_some() {
            return refused(format!(
                "a local cluster named {} already exists; choose another name for the bare-metal cluster",
                spec.name
            ));
        }
        let store = host.store()?;
        let (image, manifest) = store.manifest(&spec.image)?;
        crate::apply::compat::ImageNode::read(&store, &manifest)?
            .require(stead_model::node::NodeRevision::SECOND, "bare metal")?;
        let engine = spec.engine_kind().unwrap_or(manifest.engine);
        if !engine.is_none() && engine != manifest.engine {
            return refused(format!(
                "cluster {} requires engine {engine}, but image {} contains {}",
                spec.name, spec.image, manifest.engine
            ));
        }
        let layout = layout(host, &spec.name);
        crate::state::formats::check_cluster(&layout)?;
        let old = Record::load(&layout)?;
        let is_new = old.is_none();
        let members = old.map(|old| old.members).unwrap_or_default();
        let record = Record {
            schema: 1,
            spec,
            base_dir,
            image,
            engine,
            members,
            leaving: BTreeMap::new(),
            restoring: None,
            stopped: false,
        };
        let overlays = overlay_layers(&store, &record, events).await?;
        let shared = overlays.values().next().cloned().unwrap_or_default();
        if let Some((node, _)) = overlays.iter().find(|(_, own)| **own != shared) {
            return refused(format!(
                "node {node} has node-specific overlays, but all nodes of a bare-metal cluster must boot the same image"
            ));
        }
        let pki = Pki::load(&layout, &record)?;
        let inputs = SpecInputs {
            overlays: shared,
            manifest,
            manifests: manifests::read(&record.spec, &record.base_dir)?,
        };
        let mut cluster = Self { layout, record, inputs, nodes: Vec::new(), pki, is_new };
        cluster.generate_specs()?;
        Ok(cluster)
    }

    pub fn name(&self) -> &ClusterName {
        &self.record.spec.name
    }

    pub fn image(&self) -> &ImageName {
        &self.record.spec.image
    }

    /// Returns the overlay layers that are applied on top of the image.
    pub fn overlays(&self) -> &[Digest] {
        &self.inputs.overlays
    }

    pub fn nodes(&self) -> &[MetalNode] {
        &self.nodes
    }

    fn generate_specs(&mut self) -> Result<(), ClusterError> {
        let no_overlays = BTreeMap::new();
        let specs = desired::node_specs(&Inputs {
            layout: &self.layout,
            record: &self.record,
            manifest: &self.inputs.manifest,
            images: &BTreeMap::new(),
            blobs: std::path::PathBuf::new(),
            overlays: &no_overlays,
            manifests: &self.inputs.manifests,
            identities: &self.pki.nodes,
            host: &Default::default(),
            auto: stead_machine::backend::ALL[0],
            templates: std::path::PathBuf::new(),
            fleet: std::path::PathBuf::new(),
        })?;
        let macs = self.record.spec.resolve();
        let mac = |node: &ResolvedNode| node.nics.first().map(|nic| nic.mac);
        self.nodes.clear();
        for (spec, node) in specs.into_iter().zip(&macs) {
            self.nodes.extend(mac(node).map(|mac| MetalNode {
                mac,
                spec,
                arguments: cmdline::for_node(node),
            }));
        }
        Ok(())
    }

    /// Returns whether the cluster had no saved state, which means that none of its machines has been set up.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Writes the certificates, the node specs and the record.
    pub fn save(&self) -> Result<(), ClusterError> {
        let _lock = self.layout.take_lock()?;
        self.record.save(&self.layout)?;
        self.pki.save(&self.layout)?;
        for node in &self.nodes {
            let directory = self.layout.node_spec_dir(&node.spec.name);
            let path = directory.join("node.json");
            files::private_dir(&directory)?;
            files::write(
                &path.with_extension(CMDLINE_EXTENSION),
                format!("{}\n", node.arguments).as_bytes(),
            )?;
            files::write_json(&path, &node.spec)?;
        }
        Ok(())
    }

    /// Returns warnings about settings and host conditions that the operator may not expect.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let addresses = self.nodes.iter().filter_map(|node| observe::agent_address(&node.spec));
        if let Some(e) = addresses.filter_map(|address| HostDialer::check(address).err()).next() {
            warnings.push(format!("this host cannot manage the nodes: {}", e.into_io_error_with_hint()));
        }
        let first = self.nodes.first().and_then(|node| node.spec.network.nameservers.first());
        // Only a local address can be bound.
        if let Some(address) = first.filter(|address| UdpSocket::bind((**address, 0)).is_err()) {
            warnings.push(format!(
                "the nodes use {address} as their DNS server, but this host does not have that address; \
                 set `host` in the first network to change it"
            ));
        }
        if self.nodes.iter().any(|node| node.spec.root != RootUpper::Tmpfs) {
            warnings.push(
                "persistent_root only applies to nodes that boot from a disk or CD built with their node spec"
                    .to_owned(),
            );
        }
        warnings
    }

    /// Joins nodes to the engine's cluster as they boot. Runs until the future is dropped.
    ///
    /// Calls `changed` whenever the node specs change. That happens once the cluster exists, because from then on no
    /// node may initialise a second one.
    pub async fn run_join_loop(
        mut self,
        events: &Events,
        mut changed: impl FnMut(&[MetalNode]) -> Result<(), ClusterError>,
    ) -> Result<(), ClusterError> {
        if self.record.engine.is_none() {
            std::future::pending::<()>().await;
        }
        let operator = identities::operator(&self.layout)?;
        let mut agents = Vec::new();
        for node in self.nodes.iter().filter(|node| node.spec.engine.is_some()) {
            if let Some(address) = observe::agent_address(&node.spec) {
                agents.push(Client::new(&operator, &node.spec.name, address, Arc::new(HostDialer))?);
            }
        }
        // The last problem reported for each node, so that each is reported once.
        let mut reported: BTreeMap<NodeName, String> = BTreeMap::new();
        let mut report = |node: &NodeName, problem: String| {
            if reported.insert(node.clone(), problem.clone()).as_ref() != Some(&problem) {
                events.warning(problem);
            }
        };
        let mut has_answered = BTreeSet::new();
        loop {
            let answers = join_all(agents.iter().map(engine_state)).await;
            let mut states = Vec::with_capacity(answers.len());
            for (agent, answer) in agents.iter().zip(answers) {
                let node = agent.node();
                match &answer {
                    Ok(state) => {
                        has_answered.insert(node.clone());
                        if let Err(problem) = state {
                            report(node, format!("{node} {problem}"));
                        }
                    }
                    Err(e) if is_not_booted(e) && !has_answered.contains(node) => {}
                    Err(e) if is_not_booted(e) => report(node, format!("{node} has stopped responding")),
                    Err(e) => report(node, crate::error::chain(e)),
                }
                states.push(answer.ok().and_then(Result::ok));
            }
            for (agent, state) in agents.iter().zip(&states) {
                if state.is_some_and(is_online) && self.record.members.insert(agent.node().clone()) {
                    events.node(agent.node(), "online", "joined the cluster");
                    self.generate_specs()?;
                    self.save()?;
                    changed(&self.nodes)?;
                }
            }
            let member = agents.iter().zip(&states).find(|(_, state)| state.is_some_and(serves));
            let waiting = agents.iter().zip(&states).find(|(_, state)| **state == Some(EngineState::Waiting));
            if let (Some((member, _)), Some((node, _))) = (member, waiting) {
                let name = node.node();
                events.node(name, "joining", format!("through {}", member.node()));
                if let Err(e) = self.join(node, member).await {
                    report(name, format!("{name} cannot join: {}", crate::error::chain(&e)));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Joins `node` via `member`. An existing member with the same name is not replaced, because its disk may come
    /// back.
    async fn join(&self, node: &Client, member: &Client) -> Result<(), ClusterError> {
        let spec = self.nodes.iter().find(|own| own.spec.name == *node.node()).map(|own| &own.spec);
        let engine = spec.and_then(|spec| spec.engine.as_ref());
        let request = JoinTokenRequest {
            member: node.node().clone(),
            address: engine.map(|engine| engine.address),
            control_plane: engine.and_then(|e| e.kubernetes.as_ref()).is_some_and(|part| part.control_plane),
            replaces: false,
        };
        let token = member.join_token(&request).await?;
        node.join(&JoinRequest { token }).await?;
        Ok(())
    }
}

/// Returns the state of a node's engine, or a description of why the node failed.
async fn engine_state(agent: &Client) -> Result<Result<EngineState, String>, ClientError> {
    // Read the status first: querying the engine overwrites a failed bootstrap with `Waiting`.
    let status = agent.status().await?;
    if let Some(reason) = status.rescue {
        return Ok(Err(format!("is in rescue mode: {reason}")));
    }
    match status.engine.filter(|engine| engine.state == EngineState::Failed) {
        Some(failed) => Ok(Err(format!("cannot start its engine: {}", failed.detail.unwrap_or_default()))),
        None => Ok(Ok(agent.engine().await?.state)),
    }
}

/// Returns whether the error is expected from a machine that is powered off or still booting.
fn is_not_booted(error: &ClientError) -> bool {
    matches!(error, ClientError::Unreachable { source, .. } if source.kind() != io::ErrorKind::NetworkUnreachable)
}

/// Builds the bare-metal boot files for an image and its overlays. This can take seconds, so it runs on a blocking
/// thread.
pub async fn image(
    host: &Host,
    name: ImageName,
    overlays: Vec<Digest>,
) -> Result<stead_image::boot_media::BootImage, ClusterError> {
    let store = host.store()?;
    Ok(blocking("read the image", move || stead_image::boot_media::BootImage::load(&store, &name, &overlays))
        .await??)
}
