//! Collects a cluster's current state from its state files, locks and agents. Changes nothing.

use crate::{
    ClusterError, Events, Layout, Record,
    access::node_dialer::NodeDialer,
    apply::{machines::save_state, members, members::records, network},
    blocking::blocking,
    plan,
    plan::{
        Action, Plan, Power,
        desired::{Desired, agent_address},
        health,
        observed::{Observed, ObservedNode},
        state_disk,
    },
    state::retired::Retired,
};
use futures_util::{future::join_all, stream, stream::StreamExt as _};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};
use stead_agent::{Client, Identity};
use stead_core::{Failure, NodeName};
use stead_files::state;
use stead_machine::{Machine, MachinePhase, NodeMachine, StoredMachine, backend, supervise};
use stead_network::HostNetworkSpec;
use stead_spec::agent::{EngineState, NodeStatus};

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
/// How long an online member may take to list what a node holds.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub use crate::cluster::Agents;

/// Observes a cluster and returns its state along with the agent clients. Clients in `known` are reused.
pub async fn observe(
    layout: &Layout,
    operator: Option<&Identity>,
    known: Agents,
) -> Result<(Observed, Agents), ClusterError> {
    let (mut observed, mut agents) = from_files(layout, operator, known)?;
    mark_unlinked(&mut observed.nodes).await?;
    agents.retain(|name, _| observed.nodes[name].is_up());
    query_agents(&mut observed.nodes, &agents).await;
    Ok((observed, agents))
}

/// Like [`observe`], but contacts nothing. Damaged files count as missing, so that a node is recreated.
pub(crate) fn from_files(
    layout: &Layout,
    operator: Option<&Identity>,
    mut known: Agents,
) -> Result<(Observed, Agents), ClusterError> {
    let network: Option<HostNetworkSpec> =
        state::read_json(&layout.network().join("network.json")).unwrap_or_default();
    let network_runs = network.as_ref().is_some_and(|n| stead_network::observe(n).is_some_and(|s| s.ready));
    let mut observed =
        Observed { network, network_runs, members: recorded_members(layout), ..Observed::default() };
    let mut agents = Agents::new();
    for name in layout.existing_nodes()? {
        let node = ObservedNode::from_files(layout, &name);
        if node.is_up() {
            let agent =
                known.remove(&name).or_else(|| node.agent(layout, operator?, &name, agents.values().next()));
            agents.extend(agent.map(|agent| (name.clone(), agent)));
        }
        observed.nodes.insert(name, node);
    }
    Ok((observed, agents))
}

pub(crate) fn recorded_members(layout: &Layout) -> BTreeSet<NodeName> {
    Record::load(layout).ok().flatten().map(|record| record.members).unwrap_or_default()
}

/// Stores the status of each node whose agent responds in time.
pub(crate) async fn query_agents(nodes: &mut BTreeMap<NodeName, ObservedNode>, agents: &Agents) {
    // Each timeout starts when its query is sent.
    let results = agents.values().map(|agent| agent.within(STATUS_TIMEOUT, agent.status()));
    let results: Vec<_> = stream::iter(results).buffered(MAX_CONCURRENT_QUERIES).collect().await;
    for (name, result) in agents.keys().zip(results) {
        let Some(node) = nodes.get_mut(name) else { continue };
        match result {
            Some(Ok(status)) => node.status = Some(status),
            Some(Err(e)) if e.is_version_mismatch() => {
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
    let (mut observed, agents) = observe(layout, Some(operator), Agents::new()).await?;
    let findings = network::inspect(&desired.network).await;
    (observed.network_drift, observed.network_warnings) = (findings.drift, findings.warnings);
    with_engines(layout, observed, &agents, record, desired, events).await
}

/// Adds the membership and the settled state of the engines to an observation of the machines.
pub(crate) async fn with_engines(
    layout: &Layout,
    mut observed: Observed,
    agents: &Agents,
    record: &Record,
    desired: &Desired,
    events: &Events,
) -> Result<Observed, ClusterError> {
    refuse_newer_agents(&observed)?;
    if !record.engine.is_none() {
        settle_engines(&mut observed, &record.members, agents, events).await;
    }
    observed.members.clone_from(&record.members);
    observed.due_keys = Retired::load(layout)?.due_keys;
    crate::apply::replace::observe(&mut observed, agents).await;
    observed.leaving.clone_from(&record.leaving);
    losses(&mut observed, agents, desired).await;
    Ok(observed)
}

/// Fails if any node runs an agent from a newer release.
fn refuse_newer_agents(observed: &Observed) -> Result<(), ClusterError> {
    let newer = observed.nodes.values().find_map(|node| node.other_version.clone());
    newer.map_or(Ok(()), |reason| Err(crate::error::RequestError::NewerAgent(reason).into()))
}

/// Asks the engine about the data that the plan for `desired` would put at risk.
pub(crate) async fn losses(observed: &mut Observed, agents: &Agents, desired: &Desired) {
    let Some(engine) = desired.engine().facts().filter(|_| !observed.members.is_empty()) else { return };
    let plan = plan::plan(desired, observed);
    let timeout = if desired.power.is_some() { records::QUICK_TIMEOUT } else { LIST_TIMEOUT };
    if plan.abandoned(desired, observed).next().is_some() {
        observed.records = records::of_members(observed, agents, engine, records::ALL, timeout).await;
    }
    let is_clean = match &desired.power {
        Some(goal) => matches!(goal.power, Power::Off | Power::Reboot(_)),
        None => plan.restarted().next().is_some(),
    };
    if is_clean && state_disk::has_pools(desired.engine()) {
        let found =
            records::of_members(observed, agents, engine, records::EPHEMERAL, records::QUICK_TIMEOUT).await;
        observed.ephemeral = found.unwrap_or_default();
    }
    for node in plan.deleted() {
        let found = obstacle(node, &plan, desired, observed, agents).await;
        observed.nodes.entry(node.clone()).and_modify(|seen| seen.obstacle = found);
    }
}

/// Returns why the plan's deletion of a node would lose data. If no member can answer yet, the removal step asks again.
async fn obstacle(
    node: &NodeName,
    plan: &Plan,
    desired: &Desired,
    observed: &Observed,
    agents: &Agents,
) -> Option<String> {
    let seen = observed.nodes.get(node).filter(|_| observed.members.contains(node))?;
    let can_answer = |name: &&NodeName| {
        let member =
            observed.nodes.get(*name).filter(|member| member.engine().is_some_and(health::is_online));
        member.and_then(|member| member.spec.as_ref()).is_some_and(|spec| !plan::is_worker(spec))
    };
    let is_peer = |name: &&NodeName| plan.clusters.get(*name) == plan.clusters.get(node);
    let through = observed.members.iter().filter(is_peer).filter(can_answer).min_by_key(|name| *name == node);
    let is_evacuated = |action: &Action| matches!(action, Action::Evacuate { node: own, .. } if own == node);
    let force = !plan.steps.iter().any(|step| is_evacuated(&step.action));
    if let Some(agent) = through.and_then(|name| agents.get(name))
        && let Ok(Ok(answer)) =
            tokio::time::timeout(LIST_TIMEOUT, members::obstacle(node, seen, agent, desired, force)).await
    {
        return answer;
    }
    // A new cluster has no removal step. New members join before that step, and its refusal could not undo that.
    let is_new_member = |action: &Action| match action {
        Action::Join { node: joining, .. } => !observed.members.contains(joining) && is_peer(&joining),
        _ => false,
    };
    let is_too_late = through.is_none() && plan.steps.iter().any(|step| is_new_member(&step.action));
    ((plan.is_in_new_cluster(node) || is_too_late) && !seen.disk_files.is_empty()).then(|| {
        format!("cannot remove {node}: it has disks, and no member is online to list the data on them")
    })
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
    pub fn from_files(layout: &Layout, name: &NodeName) -> Self {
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
        if let Some(disk) =
            save_state::pending(layout, name).filter(|d| node.running.is_some() || d.path.exists())
        {
            node.is_saving = node.running.is_some();
            // The next command that changes the cluster will finish saving the state and stop the node.
            node.running.iter_mut().for_each(|state| state.phase = MachinePhase::Stopping);
            let lacks_disk = |machine: &&mut NodeMachine| state_disk::data_disk(machine).is_none();
            node.machine.iter_mut().filter(lacks_disk).for_each(|machine| machine.disks.push(disk.clone()));
        }
        node
    }
    /// Creates a client for the node's agent, sharing the configuration of `other` if given.
    fn agent(
        &self,
        layout: &Layout,
        operator: &Identity,
        name: &NodeName,
        other: Option<&Client>,
    ) -> Option<Client> {
        let address = agent_address(self.spec.as_ref()?)?;
        match other {
            Some(other) => other.for_node(name, address).ok(),
            None => self
                .machine
                .as_ref()
                .and(Client::new(operator, name, address, Arc::new(NodeDialer::new(layout))).ok()),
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
