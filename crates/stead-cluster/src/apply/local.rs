//! Applies plan steps to a real cluster on this host, through its machines, agents and network.

use super::placement;
use crate::{
    ClusterError, Events, Host, Layout, Plan, Record,
    access::{backup_file, dial, forwarding, remote},
    apply::{
        execute::{StepError, Target},
        kubernetes, machines,
        machines::save_state,
        members,
        members::{JoinOptions, Peer, Removal},
        observe,
        observe::Agents,
        prepare::Prepared,
        start_limiter::StartLimiter,
        wait::Watch,
    },
    blocking::blocking,
    downloads::Downloads,
    plan::{
        Action, Deletion, StopMode,
        desired::{Desired, DesiredNode},
        health,
        observed::Observed,
        state_disk,
    },
    state::{claim, identities::Pki},
};
use futures_util::future::join_all;
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZero,
    path::PathBuf,
    thread::available_parallelism,
};
use stead_agent::Client;
use stead_files::state;
use stead_model::{EngineKind, NodeName, NodeSpec, agent::NodeStatus, node::EngineRole};
use tokio::sync::Mutex;

/// A cluster on this host, for the duration of one command.
pub(crate) struct LocalCluster {
    exe: PathBuf,
    layout: Layout,
    engine: EngineKind,
    record: Mutex<Record>,
    pki: Pki,
    downloads: Downloads,
    desired: Desired,
    events: Events,
    /// Why the backend was chosen.
    backend_reason: String,
    /// Cached agent clients for the desired nodes. An entry is dropped when its machine restarts.
    agents: Mutex<BTreeMap<NodeName, Client>>,
    starts: StartLimiter,
    /// The Kubernetes objects that this command has changed.
    applied: Mutex<Vec<String>>,
    /// The deletions that the current plan lists. No step may delete any other instance or volume.
    deletes: Vec<Deletion>,
    /// See [`Plan::members`].
    remote_members: BTreeMap<NodeName, String>,
}

impl LocalCluster {
    /// Creates the target for a prepared request. Changes nothing yet.
    pub(crate) fn new(host: &Host, prepared: Prepared, events: &Events) -> Self {
        let Prepared { layout, record, desired, pki, downloads, backend_reason: backend_why } = prepared;
        Self {
            exe: host.exe.clone(),
            engine: record.engine,
            events: events.clone(),
            agents: Mutex::default(),
            applied: Mutex::default(),
            starts: StartLimiter::new(record.engine, available_parallelism().map_or(1, NonZero::get)),
            record: Mutex::new(record),
            layout,
            pki,
            downloads,
            desired,
            backend_reason: backend_why,
            deletes: Vec::new(),
            remote_members: BTreeMap::new(),
        }
    }

    /// Returns the Kubernetes objects that were changed, such as `manifest app.yaml`.
    pub(crate) fn take_applied(&mut self) -> Vec<String> {
        std::mem::take(self.applied.get_mut())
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

    /// Returns the cached agent clients, with their open connections.
    pub(crate) fn into_agents(self) -> Agents {
        self.agents.into_inner()
    }

    fn desired(&self, node: &NodeName) -> Result<&DesiredNode, ClusterError> {
        self.desired.nodes.iter().find(|d| &d.machine.name == node).ok_or_else(|| ClusterError::NoNode {
            cluster: self.layout.cluster().clone(),
            node: node.to_string(),
            have: self.desired.nodes.iter().map(|d| d.machine.name.to_string()).collect(),
        })
    }

    /// Returns the cached client for a node's agent, creating it if necessary.
    async fn agent(&self, node: &NodeName) -> Result<Client, ClusterError> {
        let mut agents = self.agents.lock().await;
        if let Some(agent) = agents.get(node) {
            return Ok(agent.clone());
        }
        let address = self.desired(node)?.agent;
        let agent = match agents.values().next() {
            Some(other) => other.for_node(node, address),
            None => dial::agent(&self.pki.operator, &self.desired.network.netns(), node, address),
        };
        let agent = agent?;
        agents.insert(node.clone(), agent.clone());
        Ok(agent)
    }

    /// Returns a client for the agent of a node that is being removed.
    fn departing_agent(&self, node: &NodeName) -> Option<Client> {
        remote::agent(&self.layout, &self.pki.operator, node).ok()
    }

    /// Returns the spec that a node boots with.
    fn spec(&self, node: &DesiredNode, initialises: bool) -> NodeSpec {
        let mut spec = node.spec.clone();
        if initialises && let Some(e) = &mut spec.engine {
            e.role = EngineRole::Init;
        }
        spec
    }

    async fn start(&self, node: &NodeName, initialises: bool) -> Result<(), ClusterError> {
        let desired = self.desired(node)?;
        placement::record(&desired.machine, &self.remote_members)?;
        self.starts.begin(node).await;
        self.events.node(node, "starting", desired.machine.backend.to_string());
        self.agents.lock().await.remove(node);
        let spec = self.spec(desired, initialises);
        let started = machines::start(self.exe.clone(), desired.machine.clone(), &spec).await;
        if started.is_err() {
            self.starts.end(node);
        }
        started
    }

    async fn stop(&self, node: &NodeName, mode: StopMode, reasons: &[String]) -> Result<(), ClusterError> {
        self.events.node(node, "stopping", reasons.join(", "));
        let dir = self.layout.node(node);
        match mode {
            StopMode::Kill => machines::kill(&dir, node).await,
            StopMode::SaveState => match state_disk::data_disk(&self.desired(node)?.machine) {
                Some(disk) => save_state::save_and_stop(&self.layout, node, disk).await,
                None => Err(ClusterError::Program {
                    node: node.clone(),
                    reason: "cannot save its state: it has no data disk".into(),
                }),
            },
            StopMode::Clean => {
                // A node that is no longer in the cluster file has no agent client here, so its supervisor stops it
                // with a signal.
                let agent = self.agent(node).await.ok();
                machines::stop(&dir, node, agent.as_ref()).await
            }
        }
    }

    /// Records the node as a member, and rewrites its spec so that it never initialises a cluster again.
    async fn record_member(&self, node: &NodeName, status: &NodeStatus) -> Result<(), ClusterError> {
        let mut record = self.record.lock().await;
        let new = record.members.insert(node.clone());
        if record.leaving.remove(node).is_some() || new {
            record.save(&self.layout)?;
        }
        let desired = self.desired(node)?;
        state::write_json(&desired.machine.spec_dir.join("node.json"), &desired.spec)?;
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
                self.starts.end(node);
                self.events.node(node, "running", health::uptime(&status?));
            }
            Action::AwaitAgent { .. } => {
                let is_ready = |s: &NodeStatus| health::is_settled(s) || health::engine_responds(s);
                let status = watch(&self.events).until("its services to start", is_ready).await;
                self.starts.end(node);
                self.events.node(node, "engine", health::uptime(&status?));
            }
            Action::Initialise { .. } => {
                let status = members::initialise(&watch(&quiet)).await?;
                self.record_member(node, &status).await?;
            }
            Action::AwaitMember { .. } => {
                let status = members::await_member(&watch(&quiet)).await?;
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
                };
                let status = members::join(&watch(&quiet), through, options, &self.events).await?;
                self.record_member(node, &status).await?;
            }
            _ => {}
        }
        Ok(())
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

    async fn act(&self, action: &Action) -> Result<(), StepError> {
        match action {
            Action::Network { reasons, .. } => {
                self.events.step(match reasons.is_empty() {
                    true => "network".to_owned(),
                    false => format!("network (repairing: {})", reasons.join(", ")),
                });
                let (exe, spec) = (self.exe.clone(), self.desired.network.clone());
                let cluster = self.layout.cluster().clone();
                blocking("create the network", move || stead_network::up(&exe, &spec))
                    .await?
                    .map_err(|e| ClusterError::Network { cluster, source: Box::new(e) })?;
            }
            Action::Stop { node, mode: how, reasons: why } => self.stop(node, *how, why).await?,
            Action::Start { node, initialises } => self.start(node, *initialises).await?,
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
            Action::Delete { node } => {
                machines::delete(&self.layout.node(node), node).await?;
                self.events.node(node, "stopped", "deleted");
            }
            Action::AwaitSteady { nodes } => self.steady(nodes).await?,
        }
        Ok(())
    }
}

impl Target for LocalCluster {
    async fn observe(&mut self) -> Result<Observed, ClusterError> {
        observe::settled(
            &self.layout,
            &*self.record.lock().await,
            &self.desired,
            &self.pki.operator,
            &self.events,
        )
        .await
    }

    async fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError> {
        let initialises = plan.initialises();
        self.starts.reset();
        self.deletes.clone_from(&plan.deletes);
        self.remote_members.clone_from(&plan.members);
        {
            let mut record = self.record.lock().await;
            if initialises.is_some() {
                record.members.clear();
                record.leaving.clear();
            }
            claim::take(&self.layout)?;
            record.save(&self.layout)?;
        }
        self.pki.save(&self.layout)?;
        self.downloads.save(&self.layout)?;
        state::private_dir(&self.layout.network())?;
        let started: BTreeSet<&NodeName> = plan.started().collect();
        for node in self.desired.nodes.iter().filter(|d| !started.contains(&d.machine.name)) {
            // Store changes that take effect at the next boot, such as a renewed certificate.
            let spec = self.spec(node, initialises == Some(&node.machine.name));
            state::write_json(&node.machine.spec_dir.join("node.json"), &spec)?;
        }
        if !started.is_empty() {
            self.events.step(format!("nodes ({} to start; {})", started.len(), self.backend_reason));
        }
        Ok(())
    }

    async fn crash_loop(&self, except: &BTreeSet<&NodeName>) -> ClusterError {
        // A client that cannot be created also fails the step that needs it.
        let mut members = self.kubernetes_members().await.unwrap_or_default();
        members.retain(|member| !except.contains(&member.desired.machine.name));
        kubernetes::watch_crash_loops(&members).await
    }

    async fn perform(&self, action: &Action) -> Result<(), StepError> {
        let result = self.act(action).await;
        if let Err(StepError::Stale(_)) = &result {
            // The steps that would release the start permits will never run now.
            self.starts.open();
        }
        if let (Err(error), Some(node)) = (&result, action.node()) {
            let reason = match error {
                StepError::Stale(reason) => reason.clone(),
                StepError::Failed(e) => crate::error::chain(e),
            };
            self.events.node(node, "failed", reason);
        }
        result
    }
}
