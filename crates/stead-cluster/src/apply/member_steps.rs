//! Applies the plan steps that only need the nodes' agents: waits, joins, removals and backups. They are the same for
//! machines on this host and for bare metal.

use crate::{
    ClusterError, Events, Layout, Plan, Record,
    access::{backup_file, dial, forwarding, heartbeat},
    apply::{
        execute::StepError,
        kubernetes, members,
        members::{JoinOptions, Peer, Removal},
        observe::Agents,
        wait::Watch,
    },
    plan::{
        Action, Deletion,
        desired::{Desired, DesiredNode},
        health,
    },
};
use futures_util::future::join_all;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use stead_agent::{Client, Dial, Identity};
use stead_files::state;
use stead_model::{EngineKind, NodeName, NodeSpec, agent::NodeStatus, node::EngineRole};
use tokio::sync::Mutex;

/// A cluster's record and agents, for the duration of one command.
pub(crate) struct MemberSteps {
    pub(crate) layout: Layout,
    pub(crate) record: Mutex<Record>,
    pub(crate) desired: Desired,
    pub(crate) events: Events,
    /// The nodes whose existing membership must not be replaced when they join.
    pub(crate) protected: BTreeSet<NodeName>,
    engine: EngineKind,
    operator: Identity,
    dialer: Arc<dyn Dial>,
    /// Cached agent clients for the desired nodes.
    agents: Mutex<Agents>,
    /// The Kubernetes objects that this command has changed.
    applied: Mutex<Vec<String>>,
    /// The deletions that the current plan lists. No step may delete any other instance or volume.
    deletes: Vec<Deletion>,
    /// Held by the step that requests heartbeats. They reach all members.
    hastening: Mutex<()>,
}

impl MemberSteps {
    pub(crate) fn new(
        (layout, record, desired): (Layout, Record, Desired),
        operator: Identity,
        dialer: Arc<dyn Dial>,
        events: &Events,
    ) -> Self {
        Self {
            engine: record.engine,
            record: Mutex::new(record),
            events: events.clone(),
            protected: BTreeSet::new(),
            agents: Mutex::default(),
            applied: Mutex::default(),
            deletes: Vec::new(),
            hastening: Mutex::default(),
            layout,
            desired,
            operator,
            dialer,
        }
    }

    /// Saves the record for a plan that is about to start.
    pub(crate) fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError> {
        self.deletes.clone_from(&plan.deletes);
        let record = self.record.get_mut();
        if plan.initialises().is_some() {
            record.members.clear();
            record.leaving.clear();
        }
        record.save(&self.layout)
    }

    /// Returns the Kubernetes objects that were changed, such as `manifest app.yaml`.
    pub(crate) fn take_applied(&mut self) -> Vec<String> {
        std::mem::take(self.applied.get_mut())
    }

    /// Returns the cached agent clients, with their open connections.
    pub(crate) fn into_agents(self) -> Agents {
        self.agents.into_inner()
    }

    pub(crate) fn desired(&self, node: &NodeName) -> Result<&DesiredNode, ClusterError> {
        self.desired.nodes.iter().find(|d| &d.machine.name == node).ok_or_else(|| ClusterError::NoNode {
            cluster: self.layout.cluster().clone(),
            node: node.to_string(),
            have: self.desired.nodes.iter().map(|d| d.machine.name.to_string()).collect(),
        })
    }

    /// Returns the cached client for a node's agent, creating it if necessary.
    pub(crate) async fn agent(&self, node: &NodeName) -> Result<Client, ClusterError> {
        let mut agents = self.agents.lock().await;
        if let Some(agent) = agents.get(node) {
            return Ok(agent.clone());
        }
        let address = self.desired(node)?.agent;
        let agent = match agents.values().next() {
            Some(other) => other.for_node(node, address),
            None => Client::new(&self.operator, node, address, Arc::clone(&self.dialer)),
        };
        let agent = agent?;
        agents.insert(node.clone(), agent.clone());
        Ok(agent)
    }

    /// Drops the connection to a node that restarts.
    pub(crate) async fn disconnect(&self, node: &NodeName) {
        self.agents.lock().await.remove(node);
    }

    /// Returns a client for the agent of a node that is being removed.
    pub(crate) fn departing_agent(&self, node: &NodeName) -> Option<Client> {
        let spec: NodeSpec = state::read_json(&self.layout.node_spec_dir(node).join("node.json")).ok()??;
        Client::new(&self.operator, node, dial::agent_address(&spec)?, Arc::clone(&self.dialer)).ok()
    }

    async fn kubernetes_members(&self) -> Result<Vec<kubernetes::Member<'_>>, ClusterError> {
        let mut members = Vec::new();
        for desired in &self.desired.nodes {
            if let Some(spec) = desired.spec.engine.as_ref().and_then(|engine| engine.kubernetes.as_deref()) {
                members.push(kubernetes::Member {
                    desired,
                    spec,
                    agent: self.agent(&desired.machine.name).await?,
                });
            }
        }
        Ok(members)
    }

    /// Records the node as a member, and rewrites its spec so that it never initialises a cluster again.
    pub(crate) async fn record_member(
        &self,
        node: &NodeName,
        status: &NodeStatus,
    ) -> Result<(), ClusterError> {
        let mut record = self.record.lock().await;
        let new = record.members.insert(node.clone());
        if record.leaving.remove(node).is_some() || new {
            record.save(&self.layout)?;
        }
        let desired = self.desired(node)?;
        let path = desired.machine.spec_dir.join("node.json");
        // Change only the role, because the node may still be waiting for its restart with the desired spec.
        let mut spec = state::read_json(&path).unwrap_or_default().unwrap_or_else(|| desired.spec.clone());
        spec.engine.iter_mut().for_each(|engine| engine.role = EngineRole::Join);
        state::write_json(&path, &spec)?;
        self.events.node(node, "online", health::uptime(status));
        Ok(())
    }

    async fn remove(&self, node: &NodeName, through: &NodeName, how: Removal) -> Result<(), StepError> {
        let what = match how {
            Removal::Drain => "draining",
            Removal::Evacuate => "evacuating",
            Removal::Force => "forcing removal",
        };
        self.events.node(node, "stopping", format!("{what} through {through}"));
        if how == Removal::Force {
            let (agent, spec_dir) = (self.agent(through).await?, self.layout.node_spec_dir(node));
            let through = Peer { machine: &self.desired(through)?.machine, agent: &agent };
            members::require_empty(node, &spec_dir, through, self.engine).await?;
        }
        {
            let mut record = self.record.lock().await;
            record.leaving.insert(node.clone(), through.clone());
            record.save(&self.layout)?;
        }
        let mut agent = self.agent(through).await?;
        if how != Removal::Force && self.engine.has_control_planes() {
            agent = kubernetes::prepare_drain(&agent, node, &self.events).await;
        }
        let through = Peer { machine: &self.desired(through)?.machine, agent: &agent };
        let spec_dir = self.layout.node_spec_dir(node);
        if how == Removal::Evacuate
            && !self.engine.has_control_planes()
            && let Some(own) = self.departing_agent(node)
        {
            members::vacate(node, &spec_dir, &own).await?;
        }
        members::remove(node, &spec_dir, through, how).await?;
        if how == Removal::Drain {
            // A drained member stays in `leaving` until it is back online.
            return Ok(());
        }
        let mut record = self.record.lock().await;
        record.members.remove(node);
        record.leaving.remove(node);
        Ok(record.save(&self.layout)?)
    }

    /// Executes the steps that wait for a node or join it to the cluster.
    async fn bring_up(&self, node: &NodeName, action: &Action) -> Result<(), StepError> {
        let machine = &self.desired(node)?.machine;
        let agent = self.agent(node).await?;
        let quiet = Events::none();
        let watch = |events| Watch::new(machine, &agent, events);
        match action {
            Action::AwaitServices { .. } => {
                let status = watch(&self.events).until("its services to start", health::is_settled).await;
                self.events.node(node, "running", health::uptime(&status?));
            }
            Action::AwaitAgent { .. } => {
                let is_ready = |s: &NodeStatus| health::is_settled(s) || health::engine_responds(s);
                let status = watch(&self.events).until("its services to start", is_ready).await;
                self.events.node(node, "engine", health::uptime(&status?));
            }
            Action::Initialise { .. } => {
                let status = members::initialise(&watch(&quiet)).await?;
                self.record_member(node, &status).await?;
            }
            Action::AwaitMember { .. } => {
                let status = self.await_member(&watch(&quiet)).await?;
                self.record_member(node, &status).await?;
            }
            Action::Readmit { through, drained, .. } => {
                if !drained {
                    self.events.node(node, "engine", "rolling back its interrupted removal");
                }
                let (member_agent, machine) = (self.agent(through).await?, &self.desired(through)?.machine);
                members::readmit(&watch(&quiet), Peer { machine, agent: &member_agent }).await?;
            }
            Action::Join { through, rejoin, worker, .. } => {
                let (member_agent, machine) = (self.agent(through).await?, &self.desired(through)?.machine);
                let through = Peer { machine, agent: &member_agent };
                let options = JoinOptions {
                    engine: self.engine,
                    rejoin: *rejoin,
                    worker: *worker,
                    deletes: &self.deletes,
                    may_replace: !self.protected.contains(node),
                };
                let status = members::join(&watch(&quiet), through, options, &self.events).await?;
                self.record_member(node, &status).await?;
            }
            _ => {}
        }
        Ok(())
    }

    async fn await_member(&self, watch: &Watch<'_>) -> Result<NodeStatus, StepError> {
        let status =
            watch.until("its engine", |s| members::has_settled(s) || heartbeat::is_missing(s)).await?;
        let wait = members::await_member(watch);
        match heartbeat::is_missing(&status).then(|| self.hastening.try_lock()) {
            Some(Ok(_lock)) => heartbeat::hasten(wait, watch.agent, self.engine, Duration::ZERO).await,
            _ => wait.await,
        }
    }

    async fn steady(&self, nodes: &[NodeName]) -> Result<(), ClusterError> {
        let mut agents = Vec::new();
        for node in nodes {
            agents.push((&self.desired(node)?.machine, self.agent(node).await?));
        }
        let quiet = Events::none();
        let watches: Vec<Watch<'_>> =
            agents.iter().map(|(machine, agent)| Watch::new(machine, agent, &quiet)).collect();
        let all = join_all(watches.iter().map(members::await_healthy)).await;
        let statuses: Vec<NodeStatus> = all.iter().flatten().cloned().collect();
        ClusterError::all(all.into_iter().filter_map(Result::err).collect())?;
        let peers: Vec<Peer<'_>> = agents.iter().map(|(machine, agent)| Peer { machine, agent }).collect();
        let clients: Vec<_> = peers.iter().map(|peer| peer.agent).collect();
        forwarding::wait(&clients, &statuses, self.engine).await;
        members::await_steady(&peers).await?;
        let spec = self.record.lock().await.spec.clone();
        let applied = kubernetes::finish(&self.kubernetes_members().await?, &spec, &self.events).await?;
        self.applied.lock().await.extend(applied);
        Ok(())
    }

    /// Has a control plane apply the add-ons, labels and manifests once, without waiting for pods.
    pub(crate) async fn reconcile(&self) -> Result<(), ClusterError> {
        kubernetes::reconcile_once(&self.kubernetes_members().await?, &self.events).await
    }

    /// See [`super::execute::Perform::crash_loop`].
    pub(crate) async fn crash_loop(&self, except: &BTreeSet<&NodeName>) -> ClusterError {
        // A client that cannot be created also fails the step that needs it.
        let mut members = self.kubernetes_members().await.unwrap_or_default();
        members.retain(|member| !except.contains(&member.desired.machine.name));
        kubernetes::watch_crash_loops(&members).await
    }

    /// Executes a step. The caller must have handled the steps for machines and networks.
    pub(crate) async fn act(&self, action: &Action) -> Result<(), StepError> {
        match action {
            Action::AwaitServices { node }
            | Action::AwaitAgent { node }
            | Action::Initialise { node }
            | Action::AwaitMember { node }
            | Action::Readmit { node, .. }
            | Action::Join { node, .. } => self.bring_up(node, action).await?,
            Action::Backup { node } => {
                let file = backup_file::save_automatic(&self.layout, &self.agent(node).await?).await?;
                self.events.node(node, "engine", format!("saved a backup to {}", file.display()));
            }
            Action::Replace { node, program, digest } => {
                let (desired, agent) = (self.desired(node)?, self.agent(node).await?);
                super::replace::replace(desired, &agent, (program, digest), &self.events).await?;
            }
            Action::Drain { node, through } => self.remove(node, through, Removal::Drain).await?,
            Action::Evacuate { node, through, .. } => self.remove(node, through, Removal::Evacuate).await?,
            Action::Remove { node, through } => self.remove(node, through, Removal::Force).await?,
            Action::AwaitSteady { nodes } => self.steady(nodes).await?,
            Action::Network { .. } | Action::Stop { .. } | Action::Start { .. } | Action::Delete { .. } => {
                unreachable!("{action:?} is a step of the target")
            }
        }
        Ok(())
    }

    /// Reports a step's failure as an event of its node.
    pub(crate) fn report(&self, action: &Action, result: &Result<(), StepError>) {
        if let (Err(error), Some(node)) = (result, action.node()) {
            let reason = match error {
                StepError::Stale(reason) => reason.clone(),
                StepError::Failed(e) => crate::error::chain(e),
            };
            self.events.node(node, "failed", reason);
        }
    }
}
