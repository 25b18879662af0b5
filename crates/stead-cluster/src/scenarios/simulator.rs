//! A simulated cluster: machines, an engine cluster with members and voters, and failures that trigger when a given
//! step begins.

use crate::{
    ClusterError, Events, Plan,
    apply::execute::{Perform, StepError, Target, converge},
    event::Event,
    fixtures::{desired_state, machine_state, name, status},
    plan::{
        Action, Power, PowerGoal, StopMode,
        desired::Desired,
        observed::{Observed, ObservedNode},
        text,
    },
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
};
use stead_core::{EngineKind, NodeName};
use stead_machine::{MachinePhase, NodeMachine};
use stead_network::HostNetworkSpec;
use stead_spec::{NodeSpec, agent::EngineState, node::EngineRole};
use stead_testkit::{kill::killed_after, sequences::Disturbance};

/// How many times a wait step yields before it times out.
const MAX_YIELDS: u32 = 200;

#[derive(Clone)]
struct SimNode {
    machine: NodeMachine,
    spec: NodeSpec,
    keeps_state: bool,
    runs: bool,
    /// The number of the engine cluster whose state this node holds.
    state: Option<u32>,
    /// Whether its workloads were stopped for a shutdown.
    is_idle: bool,
}

#[derive(Clone, Default)]
struct SimState {
    network: Option<HostNetworkSpec>,
    network_runs: bool,
    network_drift: Vec<String>,
    nodes: BTreeMap<NodeName, SimNode>,
    /// The members according to the cluster record.
    members: BTreeSet<NodeName>,
    leaving: BTreeMap<NodeName, NodeName>,
    /// The current engine cluster's number. Its members are in `registry`.
    cluster: u32,
    registry: BTreeSet<NodeName>,
    voters: BTreeSet<NodeName>,
    evacuated: BTreeSet<NodeName>,
    /// Whether the current plan initialises a new engine cluster.
    new_cluster: bool,
    /// The members whose workloads were killed, because they shut down without quorum.
    forced: Vec<NodeName>,
    /// The nodes with a volume that cannot move.
    volumes: BTreeSet<NodeName>,
    /// The steps during which the cluster lost quorum.
    outages: Vec<String>,
}

type Trigger = (String, Box<dyn FnOnce(&mut Simulator)>);

/// A simulated cluster and its scheduled failures.
pub(super) struct Simulator {
    engine: EngineKind,
    state: RefCell<SimState>,
    desired: Desired,
    /// Whether each command names all nodes with `--erase`.
    pub(super) erases: bool,
    triggers: RefCell<Vec<Trigger>>,
    /// How many more times a command is polled before it is killed.
    kill_after: Option<usize>,
    /// A node that loses its power once this many more steps have begun.
    power_cut_after: Cell<Option<(u32, u32)>>,
}

/// A copy has no scheduled failures.
impl Clone for Simulator {
    fn clone(&self) -> Self {
        Self::with(self.engine, self.state.borrow().clone(), self.desired.clone())
    }
}

impl SimState {
    fn is_present(&self, node: &NodeName) -> bool {
        self.nodes.get(node).is_some_and(|h| h.runs && h.state == Some(self.cluster))
    }
    fn quorum(&self) -> bool {
        let present = self.voters.iter().filter(|v| self.is_present(v)).count();
        !self.voters.is_empty() && present * 2 > self.voters.len()
    }
    fn engine(&self, node: &NodeName) -> EngineState {
        let Some(sim_node) = self.nodes.get(node) else { return EngineState::Starting };
        match sim_node.state {
            None => EngineState::Waiting,
            Some(n) if n == self.cluster && self.registry.contains(node) && self.quorum() => {
                match self.evacuated.contains(node) {
                    true => EngineState::Evacuated,
                    false => EngineState::Online,
                }
            }
            Some(_) => EngineState::Offline,
        }
    }
    fn online(&self, node: &NodeName) -> bool {
        let runs = self.nodes.get(node).is_some_and(|h| h.runs);
        runs && matches!(self.engine(node), EngineState::Online | EngineState::Evacuated)
    }
    fn is_worker(&self, node: &NodeName) -> bool {
        let engine = self.nodes.get(node).and_then(|h| h.spec.engine.as_ref());
        engine.and_then(|e| e.kubernetes.as_ref()).is_some_and(|part| !part.control_plane)
    }
    /// Assigns voters as the real engines do. Incus and LXD have three voters, or one voter if there are fewer than
    /// three members. On Kubernetes, every control plane votes.
    fn choose_voters(&mut self) {
        if self.nodes.values().any(|h| h.spec.engine.as_ref().is_some_and(|e| e.kubernetes.is_some())) {
            self.voters = self.registry.iter().filter(|m| !self.is_worker(m)).cloned().collect();
            return;
        }
        let count = if self.registry.len() < 3 { 1 } else { 3 };
        self.voters.retain(|v| self.registry.contains(v));
        let present: Vec<NodeName> = self.registry.iter().filter(|m| self.is_present(m)).cloned().collect();
        for node in present {
            if self.voters.len() < count {
                self.voters.insert(node);
            }
        }
        while self.voters.len() > count {
            self.voters.pop_last();
        }
    }
    fn power_off(&mut self, node: &NodeName) {
        if let Some(sim_node) = self.nodes.get_mut(node) {
            sim_node.runs = false;
            if !sim_node.keeps_state {
                sim_node.state = None;
            }
        }
    }
    /// Transfers this node's vote to another member before a clean shutdown.
    fn hand_over_vote(&mut self, node: &NodeName) {
        let may = |m: &&NodeName| {
            *m != node && self.is_present(m) && !self.voters.contains(*m) && !self.is_worker(m)
        };
        let other = self.registry.iter().find(may);
        if let Some(other) = other.cloned()
            && self.voters.remove(node)
        {
            self.voters.insert(other);
        }
    }
    fn remove_member(&mut self, node: &NodeName) {
        self.registry.remove(node);
        self.evacuated.remove(node);
        self.choose_voters();
        if let Some(sim_node) = self.nodes.get_mut(node) {
            sim_node.state = None;
        }
    }
}

impl Simulator {
    pub(super) fn new(engine: EngineKind) -> Self {
        Self::with(engine, SimState::default(), desired_state("nodes: 1", 1, engine))
    }
    fn with(engine: EngineKind, state: SimState, desired: Desired) -> Self {
        let state = RefCell::new(state);
        Self {
            engine,
            state,
            desired,
            triggers: RefCell::default(),
            erases: true,
            kill_after: None,
            power_cut_after: Cell::new(None),
        }
    }
    /// Sets the desired state from a cluster file.
    pub(super) fn file(&mut self, yaml: &str, layer: u8) {
        self.desired = desired_state(yaml, layer, self.engine);
    }
    pub(super) fn desired(&self) -> &Desired {
        &self.desired
    }
    /// Runs `up` and returns a transcript of the plans and the outcome.
    pub(super) fn up(&mut self, yaml: &str, layer: u8) -> String {
        self.file(yaml, layer);
        self.transcript()
    }
    /// Brings nodes to a power state and returns a transcript.
    pub(super) fn switch(&mut self, nodes: &[&str], power: Power) -> String {
        self.state.get_mut().forced.clear();
        let transcript = self.with_goal(nodes, power, Self::transcript);
        let forced = self.state.get_mut().forced.iter();
        transcript + &forced.map(|node| format!("the workloads of {node} were killed\n")).collect::<String>()
    }
    pub(super) fn try_switch(&mut self, nodes: &[&str], power: Power) -> Result<(), ClusterError> {
        self.with_goal(nodes, power, |simulator| simulator.converge(&Events::none()).map(drop))
    }
    fn with_goal<T>(&mut self, nodes: &[&str], power: Power, run: impl FnOnce(&mut Self) -> T) -> T {
        let goal = PowerGoal { nodes: nodes.iter().map(|node| name(node)).collect(), power };
        let as_started =
            Desired::as_started(self.desired.network.clone(), self.engine, &self.observed(), goal);
        let of_file = std::mem::replace(&mut self.desired, as_started);
        let result = run(self);
        self.desired = of_file;
        // The user asked for any outage.
        self.outages();
        result
    }
    fn transcript(&mut self) -> String {
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let result = self.converge(&Events::to(sender));
        let mut out = String::new();
        let mut warnings = Vec::new();
        while let Ok(Event::Warning { text }) = receiver.try_recv() {
            warnings.push(text);
        }
        let mut again = warnings.iter().filter(|t| t.starts_with("replanning"));
        match result {
            Ok((first, later)) => {
                out.push_str(&first.to_string());
                for plan in later {
                    out.push_str(&format!("{}\n{plan}", again.next().map_or("", String::as_str)));
                }
            }
            Err(e) => {
                for text in &warnings {
                    out.push_str(&format!("{text}\n"));
                }
                out.push_str(&format!("error: {}\n", crate::error::chain(&e)));
            }
        }
        out + &self.state()
    }
    pub(super) fn converge(&mut self, events: &Events) -> Result<(Plan, Vec<Plan>), ClusterError> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut desired = self.desired.clone();
        if self.erases {
            desired.consent.erase = self.nodes().into_iter().collect();
        }
        let polls = self.kill_after.unwrap_or(usize::MAX);
        let result = runtime.block_on(killed_after(polls, converge(self, &desired, events)));
        result.unwrap_or_else(|| Err(failure(&name("host"), "the command was killed")))
    }
    /// Formats the state of every node.
    pub(super) fn state(&self) -> String {
        let f = self.state.borrow();
        let nodes = f.nodes.iter().map(|(node, h)| match (h.runs, self.engine) {
            (false, _) => format!("{node} down"),
            (true, EngineKind::None) => format!("{node} running"),
            (true, _) => format!("{node} {}", crate::plan::health::serde_name(&f.engine(node))),
        });
        let nodes = nodes.collect::<Vec<_>>().join(", ");
        format!("-> {}\n", if nodes.is_empty() { "no nodes" } else { &nodes })
    }
    pub(super) fn observed(&self) -> Observed {
        let f = self.state.borrow();
        let nodes = f.nodes.iter().map(|(node, h)| {
            let engine = (!self.engine.is_none()).then(|| (f.engine(node), Some(format!("{:?}", h.state))));
            let seen = ObservedNode {
                running: h.runs.then(|| machine_state(MachinePhase::Running)),
                machine: Some(h.machine.clone()),
                spec: Some(h.spec.clone()),
                status: h.runs.then(|| status(node, engine)),
                obstacle: f.volumes.contains(node).then(|| format!("{node} has a volume")),
                ..ObservedNode::default()
            };
            (node.clone(), seen)
        });
        Observed {
            network: f.network.clone(),
            network_runs: f.network_runs,
            network_drift: f.network_drift.clone(),
            members: f.members.clone(),
            leaving: f.leaving.clone(),
            nodes: nodes.collect(),
            records: Some(Vec::new()),
            ..Observed::default()
        }
    }
    pub(super) fn nodes(&self) -> Vec<NodeName> {
        self.state.borrow().nodes.keys().cloned().collect()
    }
    /// Returns the number of the engine cluster whose state a running node holds.
    pub(super) fn running_state(&self, node: &str) -> Option<u32> {
        self.state.borrow().nodes.get(&name(node)).filter(|h| h.runs)?.state
    }
    /// Returns whether a majority of the voters is running.
    pub(super) fn has_quorum(&self) -> bool {
        self.state.borrow().quorum()
    }
    /// Returns whether the member is a voter.
    pub(super) fn votes(&self, node: &NodeName) -> bool {
        self.state.borrow().voters.contains(node)
    }
    /// Returns whether `through` could be asked to remove `node`.
    pub(super) fn may_remove(&self, node: &NodeName, through: &NodeName) -> bool {
        let f = self.state.borrow();
        node != through
            && !f.is_worker(through)
            && f.members.contains(node)
            && f.online(node)
            && f.online(through)
    }
    /// Returns whether all desired nodes are running and online.
    pub(super) fn is_healthy(&self) -> bool {
        let f = self.state.borrow();
        let names: BTreeSet<&NodeName> = self.desired.nodes.iter().map(|d| &d.machine.name).collect();
        let existing: BTreeSet<&NodeName> = f.nodes.keys().collect();
        let is_healthy =
            |n: &&NodeName| f.nodes.get(*n).is_some_and(|h| h.runs) && (self.engine.is_none() || f.online(n));
        // An evacuated Incus member counts as healthy, but a drained Kubernetes node must have been uncordoned.
        let drained = self.engine.has_control_planes() && !f.evacuated.is_empty();
        names == existing && names.iter().all(is_healthy) && !drained
    }
    /// Returns the steps during which the cluster lost quorum since the last call.
    pub(super) fn outages(&self) -> Vec<String> {
        std::mem::take(&mut self.state.borrow_mut().outages)
    }

    // Failure injection.

    /// Schedules `happens` to run when the step with this description begins.
    pub(super) fn when(&mut self, step: &str, happens: impl FnOnce(&mut Simulator) + 'static) {
        self.triggers.get_mut().push((step.to_owned(), Box::new(happens)));
    }
    /// Sets what happens during the next commands. A long plan has about ten steps.
    pub(super) fn disturb(&mut self, disturbance: Option<Disturbance>) {
        self.kill_after = None;
        self.power_cut_after.set(None);
        match disturbance {
            Some(Disturbance::Kill { percent }) => self.kill_after = Some(1 + percent as usize / 10),
            Some(Disturbance::PowerCut { percent, node }) => {
                self.power_cut_after.set(Some((node, percent / 10)))
            }
            None => {}
        }
    }
    pub(super) fn crash(&mut self, node: &str) {
        self.state.get_mut().power_off(&name(node));
    }
    pub(super) fn reboot(&mut self) {
        let f = self.state.get_mut();
        for node in f.nodes.keys().cloned().collect::<Vec<_>>() {
            f.power_off(&node);
        }
        f.network_runs = false;
    }
    pub(super) fn flush_nftables(&mut self) {
        self.state.get_mut().network_drift =
            vec![stead_network::Drift::HostTable("stead_demo".into()).to_string()];
    }
    pub(super) fn add_volume(&mut self, node: &str) {
        self.state.get_mut().volumes.insert(name(node));
    }
    pub(super) fn lose_disk(&mut self, node: &str) {
        self.state.get_mut().nodes.get_mut(&name(node)).unwrap().state = None;
    }
    /// Simulates the engine removing a member.
    pub(super) fn expel(&mut self, node: &str) {
        self.state.get_mut().remove_member(&name(node));
    }
    /// Simulates a command being killed while it removes a member. If `removed` is set, the engine completes the
    /// removal.
    pub(super) fn interrupt_removal(&mut self, node: &str, through: &str, removed: bool) {
        let f = self.state.get_mut();
        f.leaving.insert(name(node), name(through));
        f.evacuated.insert(name(node));
        if removed {
            f.remove_member(&name(node));
        }
    }

    /// Runs the failure scheduled for this step, if any.
    fn fire_triggers(&self, action: &Action) {
        match self.power_cut_after.take() {
            Some((node, 0)) => self.state.borrow_mut().power_off(&name(&format!("node{node}"))),
            later => self.power_cut_after.set(later.map(|(node, steps)| (node, steps - 1))),
        }
        let text = text(action, self.engine);
        let mut triggers = self.triggers.borrow_mut();
        if let Some(at) = triggers.iter().position(|(step, _)| *step == text) {
            let (_, happens) = triggers.remove(at);
            drop(triggers);
            let mut simulator = Self::with(self.engine, self.state.take(), self.desired.clone());
            happens(&mut simulator);
            self.state.replace(simulator.state.into_inner());
        }
    }
    /// Yields until the condition holds.
    async fn until(
        &self,
        node: &NodeName,
        what: &str,
        is: impl Fn(&SimState) -> bool,
    ) -> Result<(), StepError> {
        for _ in 0..MAX_YIELDS {
            if !self.state.borrow().nodes.get(node).is_some_and(|h| h.runs) {
                return Err(StepError::Failed(failure(
                    node,
                    &format!("its machine exited while waiting for {what}"),
                )));
            }
            if is(&self.state.borrow()) {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
        Err(StepError::Failed(failure(node, &format!("timed out waiting for {what}"))))
    }
    fn remember(&self, node: &NodeName) {
        let mut f = self.state.borrow_mut();
        f.members.insert(node.clone());
        f.leaving.remove(node);
    }
    /// Marks the plan as stale if `through` is not online.
    fn require_online(&self, node: &NodeName, through: &NodeName) -> Result<(), StepError> {
        match self.state.borrow().online(through) {
            true => Ok(()),
            false => {
                Err(StepError::Stale(format!("cannot manage {node} through {through}: it is not online")))
            }
        }
    }
    async fn act(&self, action: &Action) -> Result<(), StepError> {
        match action {
            Action::Network { .. } => {
                let mut f = self.state.borrow_mut();
                f.network = Some(self.desired.network.clone());
                f.network_runs = true;
                f.network_drift.clear();
            }
            Action::StopWorkloads { nodes } => {
                let mut f = self.state.borrow_mut();
                let has_quorum = f.quorum();
                nodes.iter().for_each(|node| f.nodes.get_mut(node).unwrap().is_idle = has_quorum);
            }
            Action::StopServices { .. } | Action::AwaitPeers { .. } => {}
            Action::Reboot { node, .. } => {
                let mut f = self.state.borrow_mut();
                f.hand_over_vote(node);
                f.power_off(node);
                f.nodes.get_mut(node).unwrap().runs = true;
            }
            Action::Stop { node, mode: how, .. } => {
                let mut f = self.state.borrow_mut();
                if *how != StopMode::Kill {
                    if f.is_present(node) && !f.nodes[node].is_idle && !f.quorum() {
                        f.forced.push(node.clone());
                    }
                    f.hand_over_vote(node);
                }
                if let (StopMode::SaveState, Some(sim_node)) = (how, f.nodes.get_mut(node)) {
                    let want = self.desired.nodes.iter().find(|d| &d.machine.name == node).unwrap();
                    sim_node.machine.disks.clone_from(&want.machine.disks);
                    sim_node.keeps_state = true;
                }
                f.power_off(node);
            }
            Action::Start { node, initialises } => {
                let want = self.desired.nodes.iter().find(|d| &d.machine.name == node).unwrap();
                let mut f = self.state.borrow_mut();
                let old = f.nodes.get(node);
                assert!(!old.is_some_and(|h| h.runs), "{node} is started twice");
                let mut spec = want.spec.clone();
                let state =
                    old.filter(|h| h.keeps_state).and_then(|h| h.state).filter(|_| want.data_disk.is_some());
                // A node whose initialisation was interrupted continues it.
                let is_initialising =
                    |h: &SimNode| h.spec.engine.as_ref().is_some_and(|e| e.role == EngineRole::Init);
                let resumes = state.is_some() && old.is_some_and(is_initialising);
                if *initialises {
                    spec.engine.as_mut().unwrap().role = EngineRole::Init;
                }
                if *initialises && !resumes {
                    assert!(state.is_none(), "{node} initialises a new cluster over existing state");
                    f.cluster += 1;
                    f.registry = BTreeSet::from([node.clone()]);
                    f.voters = f.registry.clone();
                    f.evacuated.clear();
                }
                let sim_node = SimNode {
                    machine: want.machine.clone(),
                    spec,
                    keeps_state: want.data_disk.is_some(),
                    runs: true,
                    is_idle: false,
                    state: if *initialises && !resumes { Some(f.cluster) } else { state },
                };
                f.nodes.insert(node.clone(), sim_node);
            }
            Action::AwaitServices { node } | Action::AwaitAgent { node } => {
                self.until(node, "its services to start", |_| true).await?;
            }
            Action::Initialise { node } => {
                self.until(node, "its engine to come online", |f| f.online(node)).await?;
                let mut f = self.state.borrow_mut();
                f.nodes.get_mut(node).unwrap().spec.engine.as_mut().unwrap().role = EngineRole::Join;
                f.members.insert(node.clone());
            }
            Action::AwaitMember { node } => {
                let waits = |f: &SimState| f.engine(node) == EngineState::Waiting;
                self.until(node, "its engine to come online", |f| f.online(node) || waits(f)).await?;
                if waits(&self.state.borrow()) {
                    return Err(StepError::Stale(format!("{node} is no longer a member")));
                }
                self.remember(node);
            }
            Action::Wipe { .. } | Action::ReplaceKeys { .. } => {
                unreachable!("simulated nodes are not servers")
            }
            Action::SetRoutes { .. } => unreachable!("simulated nodes report no routes"),
            Action::RenewCertificate { .. } => unreachable!("simulated nodes report no certificates"),
            Action::Replace { .. } => unreachable!("simulated clusters have no own binaries"),
            Action::Backup { node } => {
                self.until(node, "its engine to come online", |f| f.online(node)).await?;
            }
            Action::Drain { node, through } => {
                self.state.borrow_mut().leaving.insert(node.clone(), through.clone());
                self.require_online(node, through)?;
                self.state.borrow_mut().evacuated.insert(node.clone());
            }
            Action::Readmit { node, through, .. } => {
                if node != through {
                    self.require_online(node, through)?;
                }
                self.state.borrow_mut().evacuated.remove(node);
            }
            Action::Join { node, through, rejoin, worker } => {
                self.until(node, "its engine", |_| true).await?;
                let other = |f: &SimState| *worker && f.nodes[node].state != Some(f.cluster);
                if self.state.borrow().engine(node) == EngineState::Waiting || other(&self.state.borrow()) {
                    self.require_online(node, through)?;
                    let mut f = self.state.borrow_mut();
                    if f.registry.contains(node) {
                        assert!(*rejoin, "{node} is still a member");
                        f.remove_member(node);
                    }
                    f.registry.insert(node.clone());
                    let cluster = f.cluster;
                    f.nodes.get_mut(node).unwrap().state = Some(cluster);
                    f.choose_voters();
                }
                self.until(node, "its engine to come online", |f| f.online(node)).await?;
                self.remember(node);
            }
            Action::Evacuate { node, through, .. } | Action::Remove { node, through } => {
                self.state.borrow_mut().leaving.insert(node.clone(), through.clone());
                self.require_online(node, through)?;
                let mut f = self.state.borrow_mut();
                f.remove_member(node);
                f.members.remove(node);
                f.leaving.remove(node);
            }
            Action::Delete { node } => {
                assert!(!self.state.borrow().volumes.contains(node), "{node} is deleted with its volume");
                let sim_node = self.state.borrow_mut().nodes.remove(node);
                assert!(!sim_node.is_some_and(|h| h.runs), "{node} is deleted while it is running");
            }
            Action::AwaitSteady { nodes } => {
                for node in nodes {
                    self.until(node, "all members to come online", |f| f.online(node)).await?;
                }
            }
        }
        Ok(())
    }
}

fn failure(node: &NodeName, reason: &str) -> ClusterError {
    ClusterError::Program { node: node.clone(), reason: reason.to_owned() }
}

impl Target for Simulator {
    async fn observe(&mut self) -> Result<Observed, ClusterError> {
        Ok(self.observed())
    }

    async fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError> {
        let f = self.state.get_mut();
        f.new_cluster = plan.initialises().is_some();
        if f.new_cluster {
            f.members.clear();
            f.leaving.clear();
        }
        Ok(())
    }
}

impl Perform for Simulator {
    async fn perform(&self, action: &Action) -> Result<(), StepError> {
        self.fire_triggers(action);
        // A single-member cluster cannot restart without an outage, so it is exempt.
        let had = {
            let f = self.state.borrow();
            f.quorum() && f.registry.iter().filter(|m| !f.is_worker(m)).count() > 1 && !f.new_cluster
        };
        // Let other steps interleave.
        tokio::task::yield_now().await;
        let cluster = self.state.borrow().cluster;
        let result = self.act(action).await;
        let mut f = self.state.borrow_mut();
        if had && f.cluster == cluster && !f.quorum() {
            f.outages.push(text(action, self.engine));
        }
        result
    }
}
