//! Bare-metal clusters: generates the node specs that `stead serve` hands out, and joins the nodes into one cluster.
//!
//! These clusters use the usual [`Layout`], under `metal` in the state directory. Stead creates no machines or networks
//! for them, so `stead serve` takes the place of `up`.

mod netboot;
pub(crate) mod nodes;

pub use netboot::{Netboot, NetbootOptions, Source};

use crate::downloads::{Downloads, NodeLocation};
use crate::{
    ClusterError, Events, Host, Layout, Record,
    access::{bare_metal, dial, dial::HostDialer},
    apply::{
        manifests,
        prepare::{UpRequest, overlay_layers, resolve_engine},
    },
    error::RequestError,
    plan::{
        desired,
        desired::Inputs,
        health::{is_online, serves},
    },
    state::{identities, identities::Pki},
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
use stead_files::state;
use stead_image::boot_media::CMDLINE_EXTENSION;
use stead_model::{
    Digest, MacAddress, NodeName, NodeSpec,
    agent::{EngineState, JoinRequest, JoinTokenRequest},
    cluster::ResolvedNode,
    metal::cmdline,
    node::RootUpper,
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A node and the bare-metal machine it is assigned to.
#[derive(Debug, Clone)]
struct MetalNode {
    /// MAC address of the boot interface.
    mac: MacAddress,
    spec: NodeSpec,
    /// Node-specific kernel arguments: its disks and its `kernel_arguments`.
    arguments: String,
}

impl MetalNode {
    /// Serialises the spec as JSON. The output is deterministic.
    fn spec_json(&self) -> Result<String, ClusterError> {
        serde_json::to_string(&self.spec)
            .map_err(|e| ClusterError::file("write", format!("the spec of {}", self.spec.name))(e.into()))
    }
}

/// A bare-metal cluster.
struct MetalCluster {
    layout: Layout,
    record: Record,
    inputs: SpecInputs,
    nodes: Vec<MetalNode>,
    pki: Pki,
    /// Whether the cluster had no saved state, which means that none of its machines has been set up.
    is_new: bool,
}

/// Inputs for generating node specs, in addition to the record.
#[derive(Debug)]
struct SpecInputs {
    overlays: Vec<Digest>,
    manifest: stead_model::Manifest,
    manifests: BTreeMap<String, String>,
    downloads: Downloads,
}

impl MetalCluster {
    /// Generates certificates and specs for the nodes of a cluster file, which must have passed
    /// [`stead_model::metal::check::cluster`]. Nothing is written until [`Self::save`].
    ///
    /// # Errors
    /// Fails if another cluster has the same name or the image is unsuitable.
    async fn prepare(host: &Host, request: UpRequest, events: &Events) -> Result<Self, ClusterError> {
        let UpRequest { mut spec, base_dir } = request;
        spec.default_to_host_gateway();
        if Record::load(&host.layout(&spec.name))?.is_some() {
            return Err(RequestError::LocalClusterExists(spec.name).into());
        }
        let store = host.stores().of(&spec.image)?;
        let (image, manifest) = store.manifest(&spec.image)?;
        stead_image::boot_media::check_architecture(&spec.image, &manifest)?;
        let image_node =
            stead_machine::node::compat::ImageNode::read(&manifest, |digest| store.blob(digest))?;
        image_node.require(stead_model::node::NodeRevision::SECOND, "bare metal")?;
        let engine = resolve_engine(&spec, &manifest)?;
        let layout = host.metal_layout(&spec.name);
        crate::state::formats::check_cluster(&layout)?;
        let old = Record::load(&layout)?;
        let is_new = old.is_none();
        let machine_resources =
            crate::apply::prepare::kubernetes::machine_resources(old.as_ref(), engine, &store, [&manifest])?;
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
            machine_resources,
        };
        let overlays = overlay_layers(&store, &record, events).await?;
        let shared = overlays.values().next().cloned().unwrap_or_default();
        if let Some((node, _)) = overlays.iter().find(|(_, own)| **own != shared) {
            return Err(RequestError::MetalOverlays(node.clone()).into());
        }
        let pki = Pki::load(&layout, &record)?;
        let images = vec![manifest.clone()];
        let inputs = SpecInputs {
            downloads: Downloads::prepare(host, &layout, &record, images, NodeLocation::Elsewhere, events)
                .await?,
            overlays: shared,
            manifest,
            manifests: manifests::read(&record.spec, &record.base_dir)?,
        };
        let mut cluster = Self { layout, record, inputs, nodes: Vec::new(), pki, is_new };
        cluster.generate_specs()?;
        for node in &cluster.nodes {
            image_node.check(&node.spec, stead_machine::backend::ALL[0], false)?;
        }
        Ok(cluster)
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
        for (mut spec, node) in specs.into_iter().zip(&macs) {
            self.inputs.downloads.configure(&mut spec);
            self.nodes.extend(mac(node).map(|mac| MetalNode {
                mac,
                spec,
                arguments: cmdline::for_node(node),
            }));
        }
        Ok(())
    }

    /// Writes the certificates, the node specs and the record.
    fn save(&self) -> Result<(), ClusterError> {
        let _lock = self.layout.take_lock()?;
        self.record.save(&self.layout)?;
        self.pki.save(&self.layout)?;
        self.inputs.downloads.save(&self.layout)?;
        for node in &self.nodes {
            let directory = self.layout.node_spec_dir(&node.spec.name);
            let path = directory.join("node.json");
            state::private_dir(&directory)?;
            state::write(
                &path.with_extension(CMDLINE_EXTENSION),
                format!("{}\n", node.arguments).as_bytes(),
            )?;
            state::write_json(&path, &node.spec)?;
        }
        Ok(())
    }

    /// Fails if `new` cannot replace this cluster while the server runs.
    fn check_replacement(&self, new: &Self) -> Result<(), RequestError> {
        let refuse = |key: &str, reason: String| Err(RequestError::Key { key: key.to_owned(), reason });
        if (&new.record.image, &new.inputs.overlays) != (&self.record.image, &self.inputs.overlays) {
            return refuse(
                "image",
                "the image or its overlays have changed; restart `stead serve`".to_owned(),
            );
        }
        for old in &self.nodes {
            let name = &old.spec.name;
            let same = new.nodes.iter().find(|node| node.spec.name == *name);
            // Removing or inserting a list entry renumbers the nodes after it.
            if same.is_some_and(|node| dial::agent_address(&node.spec) != dial::agent_address(&old.spec)) {
                let reason = format!(
                    "the address of {name} would change; keep it with `addresses`, or restart `stead serve` to change it"
                );
                return refuse("nodes", reason);
            }
        }
        Ok(())
    }

    /// Returns warnings about settings and host conditions that the operator may not expect.
    fn warnings(&self) -> Vec<String> {
        let mut warnings =
            Vec::from_iter(bare_metal::route_warning(self.nodes.iter().map(|node| &node.spec)));
        let is_default = self.record.spec.networks.iter().all(|network| network.nameservers.is_none());
        let first =
            self.nodes.first().and_then(|node| node.spec.network.nameservers.first()).filter(|_| is_default);
        // Binding succeeds only if this host has the address.
        if let Some(address) = first.filter(|address| UdpSocket::bind((**address, 0)).is_err()) {
            warnings.push(format!(
                "the nodes use {address} as their DNS server, but this host does not have that address; \
                 set `nameservers` in the first network to change it"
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
    /// Calls `changed` whenever the node specs change. They change as soon as the engine's cluster exists, so that no
    /// node can initialise a second cluster.
    async fn run_join_loop(
        &mut self,
        events: &Events,
        mut changed: impl FnMut(&[MetalNode]) -> Result<(), ClusterError>,
    ) -> Result<(), ClusterError> {
        if self.record.engine.is_none() {
            std::future::pending::<()>().await;
        }
        let operator = identities::operator(&self.layout)?;
        let mut agents = Vec::new();
        for node in self.nodes.iter().filter(|node| node.spec.engine.is_some()) {
            if let Some(address) = dial::agent_address(&node.spec) {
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

    /// Joins `node` via `member`. If a member with the node's name already exists, it is not replaced, because the disk
    /// that holds its state may become available again.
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

#[derive(Debug, thiserror::Error)]
enum BootFailure {
    #[error("is in rescue mode: {0}")]
    Rescue(String),
    #[error("cannot start its engine: {0}")]
    Engine(String),
}

/// Returns the state of a node's engine, or why the node failed to boot.
async fn engine_state(agent: &Client) -> Result<Result<EngineState, BootFailure>, ClientError> {
    // Read the status first: querying the engine overwrites a failed bootstrap with `Waiting`.
    let status = agent.status().await?;
    if let Some(reason) = status.rescue {
        return Ok(Err(BootFailure::Rescue(reason)));
    }
    match status.engine.filter(|engine| engine.state == EngineState::Failed) {
        Some(failed) => Ok(Err(BootFailure::Engine(failed.detail.unwrap_or_default()))),
        None => Ok(Ok(agent.engine().await?.state)),
    }
}

/// Returns whether the error is expected from a machine that is powered off or still booting.
fn is_not_booted(error: &ClientError) -> bool {
    matches!(error, ClientError::Unreachable { source, .. } if source.kind() != io::ErrorKind::NetworkUnreachable)
}
