//! The observed state: from the state files, the locks, and the agents that answer.

use crate::{
    ClusterError, Events, Layout, Record,
    blocking::blocking,
    desired::Desired,
    dial, files,
    machines::{save_state, state_disk},
    members::records::Records,
    plan::{self, Deletion, DeletionKind},
};
use futures_util::{future::join_all, stream, stream::StreamExt as _};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::{Duration, Instant},
};
use stead_agent::{Client, Identity};
use stead_machine::{MachinePhase, MachineSpec, MachineState, backend, network::HostNetworkSpec, supervise};
use stead_model::{
    Failure, NodeName, NodeSpec,
    agent::{EngineState, NodePhase, NodeStatus},
    node::AGENT_PORT,
};

/// How long an agent may take to answer.
const LOOK_TIMEOUT: Duration = Duration::from_secs(3);
/// How many agents are asked at once: all of a large cluster would wait for each other, and for longer than the limit.
const LOOKS_AT_ONCE: usize = 50;

/// How long an engine may be without a leader: an election takes one to a few seconds. After this, it has lost its
/// quorum.
const ELECTION_PATIENCE: Duration = Duration::from_secs(15);
/// A leader of the engines' database that has lost its quorum keeps answering until it notices, after 3 s without the
/// others (the election timeout of dqlite and cowsql).
const STEP_DOWN_PATIENCE: Duration = Duration::from_secs(5);
/// After this, what is waited for is reported.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// A machine that boots again has its links again after this.
const RELINK_PAUSE: Duration = Duration::from_millis(500);
/// Pause between two looks at an engine that is not settled.
const SETTLE_POLL: Duration = Duration::from_millis(50);

/// The observed state of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Observed {
    /// The network as last made; `None` when there is none.
    pub network: Option<HostNetworkSpec>,
    /// Whether the network's supervisor runs.
    pub network_runs: bool,
    /// Members of the engine's cluster, by the record.
    pub members: BTreeSet<NodeName>,
    /// Members whose removal was interrupted, with the node that drove it, by the record.
    pub leaving: BTreeMap<NodeName, NodeName>,
    /// Every node that has a directory.
    pub nodes: BTreeMap<NodeName, ObservedNode>,
    /// The instances and custom volumes of all members. Only read when a plan may delete some; `None` when unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<Vec<Deletion>>,
}

/// The observed state of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ObservedNode {
    /// Its supervisor's report, when it runs.
    pub running: Option<MachineState>,
    /// The machine as last started.
    pub machine: Option<MachineSpec>,
    /// The node spec it last got.
    pub spec: Option<NodeSpec>,
    /// Its agent's status, when it answers.
    pub status: Option<NodeStatus>,
    /// It runs without its links to the cluster's network, which were removed by hand.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unlinked: bool,
    /// The error of an agent that speaks another version of the protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_version: Option<String>,
    /// Names of the files in its directory of disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_files: Vec<String>,
    /// Whether its storage disk has been written to.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_pool: bool,
}

/// Clients of the running nodes' agents, which keep their connections.
pub type Agents = BTreeMap<NodeName, Client>;

/// Observes everything of a cluster; also returns the agents, for further requests. `known` are asked through the connections
/// that they have. Damaged state files of a node count as missing, so that it is made again. The record is not read.
///
/// # Errors
/// The cluster's directory cannot be read.
pub async fn observe(
    layout: &Layout,
    operator: Option<&Identity>,
    mut known: Agents,
) -> Result<(Observed, Agents), ClusterError> {
    let network: Option<HostNetworkSpec> =
        files::read_json(&layout.network().join("network.json")).unwrap_or_default();
    let network_runs =
        network.as_ref().is_some_and(|n| stead_machine::network::observe(n).is_some_and(|s| s.ready));
    let mut nodes = BTreeMap::new();
    for name in layout.existing_nodes()? {
        let node = ObservedNode::from_files(layout, &name);
        nodes.insert(name, node);
    }
    note_unlinked(&mut nodes).await?;
    let mut agents = Agents::new();
    for (name, node) in nodes.iter().filter(|(_, node)| node.is_up()) {
        let agent = known.remove(name).or_else(|| node.agent(operator?, name, agents.values().next()));
        agents.extend(agent.map(|agent| (name.clone(), agent)));
    }
    // The time limit of each begins with its turn.
    let looks = agents.values().map(|agent| tokio::time::timeout(LOOK_TIMEOUT, agent.status()));
    let looks: Vec<_> = stream::iter(looks).buffered(LOOKS_AT_ONCE).collect().await;
    for (name, look) in agents.keys().zip(looks) {
        let Some(node) = nodes.get_mut(name) else { continue };
        match look {
            Ok(Ok(status)) => node.status = Some(status),
            Ok(Err(e)) if e.is_version() => {
                node.other_version = Some(format!("{e}: {}", e.hint().unwrap_or_default()));
            }
            _ => {}
        }
    }
    let observed = Observed { network, network_runs, nodes, ..Observed::default() };
    Ok((observed, agents))
}

/// Notes machines that run without their links. A machine that boots again has none for a moment: only what is twice without
/// them counts.
async fn note_unlinked(nodes: &mut BTreeMap<NodeName, ObservedNode>) -> Result<(), ClusterError> {
    let runs = |node: &ObservedNode| node.running.as_ref().is_some_and(|s| s.phase == MachinePhase::Running);
    let mut suspects: Vec<(NodeName, MachineSpec)> = nodes
        .iter()
        .filter(|(_, node)| runs(node))
        .filter_map(|(name, node)| Some((name.clone(), node.machine.clone()?)))
        .collect();
    for look in 0..2 {
        if suspects.is_empty() {
            return Ok(());
        }
        if look > 0 {
            tokio::time::sleep(RELINK_PAUSE).await;
        }
        suspects = blocking("look at the links of machines", move || {
            let machines: Vec<&MachineSpec> = suspects.iter().map(|(_, machine)| machine).collect();
            // What cannot be looked at is not suspected.
            let linked = backend::linked(&machines).unwrap_or_else(|_| vec![true; machines.len()]);
            suspects.into_iter().zip(linked).filter(|(_, linked)| !linked).map(|(one, _)| one).collect()
        })
        .await?;
    }
    for (name, _) in suspects {
        if let Some(node) = nodes.get_mut(&name) {
            node.unlinked = true;
        }
    }
    Ok(())
}

/// Observes everything that plans need: with the record, and after engines have settled.
///
/// # Errors
/// As [`observe`].
pub(crate) async fn settled(
    layout: &Layout,
    record: &Record,
    desired: &Desired,
    operator: &Identity,
    events: &Events,
) -> Result<Observed, ClusterError> {
    crate::formats::check_cluster(layout)?;
    let (mut observed, agents) = observe(layout, Some(operator), Agents::new()).await?;
    crate::compat::refuse_newer_agents(&observed)?;
    if !record.engine.is_none() {
        settle_engines(&mut observed, &record.members, &agents, events).await;
    }
    observed.members.clone_from(&record.members);
    observed.leaving.clone_from(&record.leaving);
    if state_disk::has_pools(record.engine)
        && !observed.members.is_empty()
        && plan::plan(desired, &observed).abandoned(&observed).next().is_some()
    {
        observed.records = records(&observed, record, &agents).await;
    }
    Ok(observed)
}

/// The instances and custom volumes of all members, from the first online member.
async fn records(observed: &Observed, record: &Record, agents: &Agents) -> Option<Vec<Deletion>> {
    let is_online = |node: &&NodeName| {
        observed
            .nodes
            .get(*node)
            .is_some_and(|seen| seen.is_up() && seen.engine().is_some_and(crate::health::is_online))
    };
    let agent = agents.get(observed.members.iter().find(is_online)?)?;
    let records = Records::read(agent, record.engine.facts()?).await.ok()?;
    let address = |node: &NodeName| Some(observed.nodes.get(node)?.spec.as_ref()?.engine.as_ref()?.address);
    Some(observed.members.iter().flat_map(|node| records.of(node, address(node))).collect())
}

/// Names of the files in a node's directory of disks, sorted.
pub(crate) fn disk_files(layout: &Layout, node: &NodeName) -> Vec<String> {
    let entries = std::fs::read_dir(layout.node(node).join("disks")).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// Whether a disk file exists and is more than one hole.
fn has_data(file: &std::path::Path) -> bool {
    match std::fs::File::open(file) {
        Ok(file) => rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(0)) != Err(rustix::io::Errno::NXIO),
        Err(e) => e.kind() != std::io::ErrorKind::NotFound,
    }
}

impl ObservedNode {
    /// The state of a node as far as its files and its lock show it.
    pub(crate) fn from_files(layout: &Layout, name: &NodeName) -> Self {
        let dir = layout.node(name);
        let mut node = Self {
            running: supervise::observe(&dir),
            machine: files::read_json(&dir.join("machine.json")).unwrap_or_default(),
            spec: files::read_json(&layout.node_spec_dir(name).join("node.json")).unwrap_or_default(),
            disk_files: disk_files(layout, name),
            ..Self::default()
        };
        let engine = node.spec.as_ref().and_then(|spec| spec.engine.as_ref());
        let storage =
            engine.filter(|engine| state_disk::has_pools(engine.kind)).and_then(|e| e.storage_disk.as_ref());
        node.has_pool = storage.is_some_and(|disk| has_data(&dir.join("disks").join(format!("{disk}.raw"))));
        if let Some(disk) = save_state::pending(layout, name) {
            // The next command that changes the cluster finishes saving its state, and stops it.
            node.running.iter_mut().for_each(|state| state.phase = MachinePhase::Stopping);
            node.machine.iter_mut().for_each(|machine| machine.disks.push(disk.clone()));
        }
        node
    }
    /// Whether it was last started with a data disk. A saved cluster has no `machine.json`: there, a node whose only disk is
    /// its pool has none.
    pub(crate) fn has_data_disk(&self) -> bool {
        match &self.machine {
            Some(machine) => state_disk::data_disk(machine).is_some(),
            None => !self.has_pool || self.disk_files.len() > 1,
        }
    }
    /// Its disks, including those that the cluster file no longer has.
    pub(crate) fn disks(&self, node: &NodeName) -> Vec<Deletion> {
        let attached =
            self.machine.iter().flat_map(|m| &m.disks).filter_map(|d| d.path.file_name()?.to_str());
        let files: BTreeSet<&str> = attached.chain(self.disk_files.iter().map(String::as_str)).collect();
        let disk = |file: &str| {
            let name = file.strip_suffix(".raw").unwrap_or(file).to_owned();
            Deletion { node: node.clone(), kind: DeletionKind::Disk, name }
        };
        files.into_iter().map(disk).collect()
    }
    /// Whether it is shutting down or rebooting, or has been told to.
    pub fn is_stopping(&self) -> bool {
        self.status.as_ref().is_some_and(|s| s.phase == NodePhase::Stopping)
            || self.running.as_ref().is_some_and(|s| s.phase == MachinePhase::Stopping)
    }
    /// Whether its machine runs, has its links, and is not known to be ending.
    pub fn is_up(&self) -> bool {
        let stopping = self.status.as_ref().is_some_and(|s| s.phase == NodePhase::Stopping);
        let runs = |s: &MachineState| matches!(s.phase, MachinePhase::Starting | MachinePhase::Running);
        self.running.as_ref().is_some_and(runs) && !stopping && !self.unlinked
    }
    /// State of its engine, when its agent answers.
    pub fn engine(&self) -> Option<EngineState> {
        Some(self.status.as_ref()?.engine.as_ref()?.state)
    }
    /// A client of its agent; `other` is one of another node of the cluster.
    fn agent(&self, operator: &Identity, name: &NodeName, other: Option<&Client>) -> Option<Client> {
        let address = agent_address(self.spec.as_ref()?)?;
        match other {
            Some(other) => other.beside(name, address).ok(),
            None => dial::agent(operator, &self.machine.as_ref()?.netns, name, address).ok(),
        }
    }
}

/// Waits until the engines of running nodes have finished what an interrupted command began, so that a plan builds on
/// real members. Asks each engine for its present state. `members`: the known members of the engine's cluster.
async fn settle_engines(
    observed: &mut Observed,
    members: &BTreeSet<NodeName>,
    agents: &Agents,
    events: &Events,
) {
    let one_is_gone = members.iter().any(|m| !observed.nodes.get(m).is_some_and(ObservedNode::is_up));
    let online_patience = if one_is_gone { STEP_DOWN_PATIENCE } else { Duration::ZERO };
    // Routers and testers beside members have no engine.
    let has_engine = |name: &NodeName| {
        observed.nodes.get(name).and_then(|n| n.spec.as_ref()).is_none_or(|spec| spec.engine.is_some())
    };
    let asked: Vec<(&NodeName, &Client)> = agents.iter().filter(|(name, _)| has_engine(name)).collect();
    let looks = asked.iter().map(|&(name, agent)| async {
        let machine = observed.nodes.get(name).and_then(|n| n.machine.as_ref());
        let start_patience =
            machine.map_or(Duration::ZERO, |m| backend::patience(m.backend, m.accelerator).agent);
        let (began, mut reported) = (Instant::now(), false);
        loop {
            let engine = match agent.engine().await {
                // Its version will not change later.
                Err(e) if e.is_version() => return None,
                engine => engine.ok(),
            };
            let patience = match engine.as_ref().map(|e| e.state) {
                Some(EngineState::Waiting) => Duration::ZERO,
                Some(EngineState::Online | EngineState::Evacuated) => online_patience,
                Some(EngineState::Offline | EngineState::Failed) => ELECTION_PATIENCE,
                _ => start_patience,
            };
            if began.elapsed() >= patience {
                let status = agent.status().await.ok()?;
                return Some(NodeStatus { engine, ..status });
            }
            if !reported && began.elapsed() > REPORT_AFTER {
                reported = true;
                events.node(name, "engine", "waiting until it has settled");
            }
            tokio::time::sleep(SETTLE_POLL).await;
        }
    });
    let answers = join_all(looks).await;
    for ((name, _), status) in asked.into_iter().zip(answers) {
        if let (Some(status), Some(node)) = (status, observed.nodes.get_mut(name)) {
            node.status = Some(status);
        }
    }
}

/// Address of the agent of a node with this spec: the node's first address.
pub fn agent_address(spec: &NodeSpec) -> Option<SocketAddr> {
    let address = spec.network.interfaces.iter().find_map(|i| i.addresses.first())?.addr();
    Some(SocketAddr::new(address, spec.agent.as_ref().map_or(AGENT_PORT, |a| a.listen.port())))
}
