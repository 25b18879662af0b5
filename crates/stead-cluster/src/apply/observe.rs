//! Collects a cluster's current state from its state files, locks and agents. Changes nothing.

use crate::{
    ClusterError, Events, Layout, Record,
    access::dial,
    apply::{machines::save_state, members::records::Records, network},
    blocking::blocking,
    plan,
    plan::{
        Deletion,
        desired::Desired,
        observed::{Observed, ObservedNode},
        state_disk,
    },
};
use futures_util::{future::join_all, stream, stream::StreamExt as _};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};
use stead_agent::{Client, Identity};
use stead_files::state;
use stead_machine::{Machine, MachinePhase, StoredMachine, backend, supervise};
use stead_model::{
    Failure, NodeName,
    agent::{EngineState, NodeStatus},
};
use stead_network::HostNetworkSpec;

/// How long an agent may take to respond.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// How many agents are queried concurrently. Querying a whole large cluster at once would exceed the timeout.
const MAX_CONCURRENT_QUERIES: usize = 50;

/// How long an engine may be without a leader before it counts as having lost quorum. An election takes one to a few
/// seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a database leader may take to step down. A leader that has lost quorum keeps responding for 3 s, which is
/// the election timeout of dqlite and cowsql.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait before reporting that an engine has not settled.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// How long a rebooting machine needs to restore its network links.
const RELINK_PAUSE: Duration = Duration::from_millis(500);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Clients for the agents of running nodes. Each keeps its connection open.
pub type Agents = BTreeMap<NodeName, Client>;

/// Observes a cluster and returns its state along with the agent clients. Clients in `known` are reused.
///
/// Damaged node state files count as missing, so that the node is recreated. This function does not read the cluster
/// record.
pub async fn observe(
    layout: &Layout,
    operator: Option<&Identity>,
    mut known: Agents,
) -> Result<(Observed, Agents), ClusterError> {
    let network: Option<HostNetworkSpec> =
        state::read_json(&layout.network().join("network.json")).unwrap_or_default();
    let network_runs = network.as_ref().is_some_and(|n| stead_network::observe(n).is_some_and(|s| s.ready));
    let mut nodes = BTreeMap::new();
    for name in layout.existing_nodes()? {
        let node = ObservedNode::from_files(layout, &name);
        nodes.insert(name, node);
    }
    mark_unlinked(&mut nodes).await?;
    let mut agents = Agents::new();
    for (name, node) in nodes.iter().filter(|(_, node)| node.is_up()) {
        let agent = known.remove(name).or_else(|| node.agent(operator?, name, agents.values().next()));
        agents.extend(agent.map(|agent| (name.clone(), agent)));
    }
    query_agents(&mut nodes, &agents).await;
    let observed = Observed { network, network_runs, nodes, ..Observed::default() };
    Ok((observed, agents))
}

/// Stores the status of each node whose agent responds in time.
pub(crate) async fn query_agents(nodes: &mut BTreeMap<NodeName, ObservedNode>, agents: &Agents) {
    // Each timeout starts when its query is sent.
    let results = agents.values().map(|agent| tokio::time::timeout(STATUS_TIMEOUT, agent.status()));
    let results: Vec<_> = stream::iter(results).buffered(MAX_CONCURRENT_QUERIES).collect().await;
    for (name, result) in agents.keys().zip(results) {
        let Some(node) = nodes.get_mut(name) else { continue };
        match result {
            Ok(Ok(status)) => node.status = Some(status),
            Ok(Err(e)) if e.is_version_mismatch() => {
                node.other_version = Some(format!("{e}: {}", e.hint().unwrap_or_default()));
            }
            _ => {}
        }
    }
}

/// Marks machines that are running without their network links. A rebooting machine briefly has no links, so they must
/// be missing in two consecutive checks.
async fn mark_unlinked(nodes: &mut BTreeMap<NodeName, ObservedNode>) -> Result<(), ClusterError> {
    let runs = |node: &ObservedNode| node.running.as_ref().is_some_and(|s| s.phase == MachinePhase::Running);
    let mut suspects: Vec<(NodeName, Machine)> = nodes
        .iter()
        .filter(|(_, node)| runs(node))
        .filter_map(|(name, node)| Some((name.clone(), node.machine.as_ref()?.to_machine())))
        .collect();
    for attempt in 0..2 {
        if suspects.is_empty() {
            return Ok(());
        }
        if attempt > 0 {
            tokio::time::sleep(RELINK_PAUSE).await;
        }
        suspects = blocking("check the machines' links", move || {
            let machines: Vec<&Machine> = suspects.iter().map(|(_, machine)| machine).collect();
            // If the links cannot be inspected, assume that they exist.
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

/// Observes everything that planning needs, including the cluster record. First waits for the engines to finish any
/// operation in progress.
pub(crate) async fn settled(
    layout: &Layout,
    record: &Record,
    desired: &Desired,
    operator: &Identity,
    events: &Events,
) -> Result<Observed, ClusterError> {
    crate::state::formats::check_cluster(layout)?;
    let (mut observed, agents) = observe(layout, Some(operator), Agents::new()).await?;
    let findings = network::inspect(&desired.network).await;
    (observed.network_drift, observed.network_warnings) = (findings.drift, findings.warnings);
    with_engines(observed, &agents, record, desired, events).await
}

/// Adds the membership and the settled state of the engines to an observation of the machines.
pub(crate) async fn with_engines(
    mut observed: Observed,
    agents: &Agents,
    record: &Record,
    desired: &Desired,
    events: &Events,
) -> Result<Observed, ClusterError> {
    crate::apply::compat::refuse_newer_agents(&observed)?;
    if !record.engine.is_none() {
        settle_engines(&mut observed, &record.members, agents, events).await;
    }
    observed.members.clone_from(&record.members);
    crate::apply::replace::observe(&mut observed, agents).await;
    observed.leaving.clone_from(&record.leaving);
    if state_disk::has_pools(record.engine)
        && !observed.members.is_empty()
        && plan::plan(desired, &observed).abandoned(&observed).next().is_some()
    {
        observed.records = records(&observed, record, agents).await;
    }
    Ok(observed)
}

/// Reads the instances and custom volumes of all members through the first online member.
async fn records(observed: &Observed, record: &Record, agents: &Agents) -> Option<Vec<Deletion>> {
    let is_online = |node: &&NodeName| {
        observed
            .nodes
            .get(*node)
            .is_some_and(|seen| seen.is_up() && seen.engine().is_some_and(plan::health::is_online))
    };
    let agent = agents.get(observed.members.iter().find(is_online)?)?;
    let records = Records::read(agent, record.engine.facts()?).await.ok()?;
    let address = |node: &NodeName| Some(observed.nodes.get(node)?.spec.as_ref()?.engine.as_ref()?.address);
    Some(observed.members.iter().flat_map(|node| records.for_node(node, address(node))).collect())
}

/// Returns the file names in a node's `disks` directory, sorted.
pub(crate) fn disk_files(layout: &Layout, node: &NodeName) -> Vec<String> {
    let entries = std::fs::read_dir(layout.node(node).join("disks")).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// Returns whether a sparse disk file exists and contains any data.
fn has_data(file: &std::path::Path) -> bool {
    match std::fs::File::open(file) {
        Ok(file) => rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(0)) != Err(rustix::io::Errno::NXIO),
        Err(e) => e.kind() != std::io::ErrorKind::NotFound,
    }
}

impl ObservedNode {
    /// Reads a node's state from its files and lock, without contacting its agent.
    pub(crate) fn from_files(layout: &Layout, name: &NodeName) -> Self {
        let dir = layout.node(name);
        let mut node = Self {
            running: supervise::observe(&dir),
            machine: state::read_json(&dir.join("machine.json")).unwrap_or_default(),
            spec: state::read_json(&layout.node_spec_dir(name).join("node.json")).unwrap_or_default(),
            disk_files: disk_files(layout, name),
            ..Self::default()
        };
        let engine = node.spec.as_ref().and_then(|spec| spec.engine.as_ref());
        let storage =
            engine.filter(|engine| state_disk::has_pools(engine.kind)).and_then(|e| e.storage_disk.as_ref());
        node.has_pool = storage.is_some_and(|disk| has_data(&dir.join("disks").join(format!("{disk}.raw"))));
        if let Some(disk) = save_state::pending(layout, name) {
            // The next command that changes the cluster will finish saving the state and stop the node.
            node.running.iter_mut().for_each(|state| state.phase = MachinePhase::Stopping);
            node.machine.iter_mut().for_each(|machine| machine.disks.push(disk.clone()));
        }
        node
    }
    /// Creates a client for the node's agent, sharing the configuration of `other` if given.
    fn agent(&self, operator: &Identity, name: &NodeName, other: Option<&Client>) -> Option<Client> {
        let address = dial::agent_address(self.spec.as_ref()?)?;
        match other {
            Some(other) => other.for_node(name, address).ok(),
            None => dial::agent(operator, &self.machine.as_ref()?.netns, name, address).ok(),
        }
    }
}

/// Waits until the engines of running nodes have finished any operation that an interrupted command started, so that
/// the plan is based on the actual membership. `members` are the recorded members.
async fn settle_engines(
    observed: &mut Observed,
    members: &BTreeSet<NodeName>,
    agents: &Agents,
    events: &Events,
) {
    let member_is_down = members.iter().any(|m| !observed.nodes.get(m).is_some_and(ObservedNode::is_up));
    let online_timeout = if member_is_down { STEP_DOWN_TIMEOUT } else { Duration::ZERO };
    // Routers and testers have no engine.
    let has_engine = |name: &NodeName| {
        observed.nodes.get(name).and_then(|n| n.spec.as_ref()).is_none_or(|spec| spec.engine.is_some())
    };
    let queried: Vec<(&NodeName, &Client)> = agents.iter().filter(|(name, _)| has_engine(name)).collect();
    let queries = queried.iter().map(|&(name, agent)| async {
        let machine = observed.nodes.get(name).and_then(|n| n.machine.as_ref());
        let start_timeout =
            machine.map_or(Duration::ZERO, |m| backend::startup_timeouts(m.backend, m.accelerator).agent);
        let (began, mut reported) = (Instant::now(), false);
        loop {
            let engine = match agent.engine().await {
                // Retrying cannot fix a version mismatch.
                Err(e) if e.is_version_mismatch() => return None,
                engine => engine.ok(),
            };
            let timeout = match engine.as_ref().map(|e| e.state) {
                Some(EngineState::Waiting) => Duration::ZERO,
                // An engine with a component in a crash loop will not settle.
                _ if engine.as_ref().is_some_and(|e| e.crash_loop.is_some()) => Duration::ZERO,
                Some(EngineState::Online | EngineState::Evacuated) => online_timeout,
                Some(EngineState::Offline | EngineState::Failed) => ELECTION_TIMEOUT,
                _ => start_timeout,
            };
            if began.elapsed() >= timeout {
                let status = agent.status().await.ok()?;
                return Some(NodeStatus { engine, ..status });
            }
            if !reported && began.elapsed() > REPORT_AFTER {
                reported = true;
                events.node(name, "engine", "waiting for the engine to settle");
            }
            tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
        }
    });
    let answers = join_all(queries).await;
    for ((name, _), status) in queried.into_iter().zip(answers) {
        if let (Some(status), Some(node)) = (status, observed.nodes.get_mut(name)) {
            node.status = Some(status);
        }
    }
}
