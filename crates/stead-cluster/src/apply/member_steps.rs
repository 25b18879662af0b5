//! Applies the plan steps that concern the engine's membership: waits, joins, removals and backups. They are the same for
//! machines on this host and for bare metal.

use crate::{
    ClusterError, Events, Plan, Record,
    access::{backup_file, client_env, containers, forwarding, heartbeat},
    apply::{
        execute::StepError,
        kubernetes, members,
        members::{JoinOptions, Peer, Removal, dropped, moves::Moves},
        node_steps::NodeSteps,
        wait::Watch,
    },
    plan::{Action, Deletion, health, observed::ObservedNode, state_disk},
    state::retired::Retired,
};
use futures_util::future::join_all;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use stead_core::{EngineFacts, EngineKind, NodeName};
use stead_files::state;
use stead_spec::{agent::NodeStatus, node::EngineRole};
use tokio::sync::Mutex;

const TRUST_TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster's record and nodes, for the duration of one command.
pub(crate) struct MemberSteps {
    pub(crate) nodes: NodeSteps,
    pub(crate) record: Mutex<Record>,
    /// The nodes whose existing membership must not be replaced when they join.
    pub(crate) protected: BTreeSet<NodeName>,
    /// The Kubernetes objects that this command has changed, such as `manifest app.yaml`.
    pub(crate) applied: Mutex<Vec<String>>,
    /// The stored record and the nodes that the plan deletes, if the plan adds none. The record keeps those nodes
    /// until they are gone, so that no later command continues a removal that was refused, failed or was interrupted.
    before_removal: Option<(Record, Vec<NodeName>)>,
    /// The removals of the plan that have not been checked yet.
    unchecked: Mutex<Vec<(NodeName, Removal)>>,
    /// The deletions that the current plan lists. No step may delete any other instance or volume.
    deletes: Vec<Deletion>,
    /// See [`Plan::clusters`].
    clusters: BTreeMap<NodeName, NodeName>,
    /// Held by the step that requests heartbeats. They reach all members.
    hastening: Mutex<()>,
}

impl MemberSteps {
    pub(crate) fn new(nodes: NodeSteps, record: Record) -> Self {
        Self {
            nodes,
            record: Mutex::new(record),
            protected: BTreeSet::new(),
            applied: Mutex::default(),
            before_removal: None,
            unchecked: Mutex::default(),
            deletes: Vec::new(),
            clusters: BTreeMap::new(),
            hastening: Mutex::default(),
        }
    }

    /// Saves the record for a plan that is about to start.
    pub(crate) async fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError> {
        self.deletes.clone_from(&plan.deletes);
        self.clusters.clone_from(&plan.clusters);
        let removals = plan.steps.iter().filter_map(|step| match &step.action {
            Action::Evacuate { node, .. } => Some((node.clone(), Removal::Evacuate)),
            Action::Remove { node, .. } => Some((node.clone(), Removal::Force)),
            _ => None,
        });
        *self.unchecked.get_mut() = removals.collect();
        let mut record = self.record.lock().await;
        record.members.retain(|node| !plan.is_in_new_cluster(node));
        record.leaving.retain(|node, _| !plan.is_in_new_cluster(node));
        let keeps_all_others = |stored: &Record| {
            let had = BTreeSet::from_iter(stored.spec.node_names());
            stored.engine == record.engine && record.spec.node_names().iter().all(|node| had.contains(node))
        };
        let stored = Record::load(&self.nodes.cluster.layout)?.filter(keeps_all_others);
        self.before_removal = stored.map(|stored| (stored, plan.deleted().cloned().collect()));
        self.save(&record)?;
        drop(record);
        self.nodes.begin(plan).await
    }

    /// Returns the stored record, for as long as its nodes must be kept.
    fn unfinished_removal(&self) -> Option<&Record> {
        let (stored, deleted) = self.before_removal.as_ref()?;
        deleted.iter().any(|node| self.nodes.cluster.layout.node(node).exists()).then_some(stored)
    }

    fn save(&self, record: &Record) -> Result<(), ClusterError> {
        let kept = self.unfinished_removal().map(|stored| record.with_nodes_of(stored));
        kept.as_ref().unwrap_or(record).save(&self.nodes.cluster.layout)
    }

    async fn kubernetes_members(&self) -> Result<Vec<kubernetes::Member<'_>>, ClusterError> {
        let mut members = Vec::new();
        for desired in &self.nodes.desired.nodes {
            if let Some(spec) = desired.spec.engine.as_ref().and_then(|engine| engine.kubernetes.as_deref()) {
                members.push(kubernetes::Member {
                    desired,
                    spec,
                    agent: self.nodes.agent(&desired.machine.name).await?,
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
            self.save(&record)?;
        }
        let desired = self.nodes.desired(node)?;
        let path = desired.machine.spec_dir.join("node.json");
        // Change only the role, because the node may still be waiting for its restart with the desired spec.
        let mut spec = state::read_json(&path).unwrap_or_default().unwrap_or_else(|| desired.spec.clone());
        spec.engine.iter_mut().for_each(|engine| engine.role = EngineRole::Join);
        state::write_json(&path, &spec)?;
        self.nodes.events.node(node, "online", health::uptime(status));
        Ok(())
    }

    /// Fails if any removal from the cluster of `through` would lose data. No member may have been able to answer when the plan
    /// was made, and a refusal must come before the first removal.
    async fn check_removals(&self, through: Peer<'_>) -> Result<(), StepError> {
        let NodeSteps { cluster, desired, .. } = &self.nodes;
        let mut unchecked = self.unchecked.lock().await;
        let members = self.record.lock().await.members.clone();
        let is_peer = |node: &NodeName| self.clusters.get(node) == self.clusters.get(through.agent.node());
        for (node, how) in unchecked.iter().filter(|(node, _)| members.contains(node) && is_peer(node)) {
            let seen = ObservedNode::from_files(&cluster.layout, node);
            let is_forced = *how == Removal::Force;
            match members::obstacle(node, &seen, through.agent, desired, is_forced).await {
                Ok(Some(reason)) => {
                    let cluster = cluster.name().clone();
                    let is_running = seen.is_up();
                    return Err(
                        ClusterError::HoldsData { cluster, node: node.clone(), reason, is_running }.into()
                    );
                }
                Err(e) if is_forced => return Err(members::classify_error(node, through, e).await),
                // An evacuation checks the member again.
                Ok(None) | Err(_) => {}
            }
            if !is_forced && let Ok(Some(moves)) = self.moves_of(node, through.agent).await {
                moves.check().await?;
            }
            self.check_kept(node, *how).await?;
        }
        unchecked.retain(|(node, _)| !is_peer(node));
        Ok(())
    }

    /// Fails if removing a running member of Incus or LXD would delete a safety copy that may be needed.
    async fn check_kept(&self, node: &NodeName, how: Removal) -> Result<(), ClusterError> {
        let NodeSteps { cluster, desired, .. } = &self.nodes;
        match pool_engine(desired.engine_of(node)).filter(|_| how == Removal::Evacuate) {
            Some(engine) => Box::pin(Moves::check_kept(cluster, node, engine)).await,
            None => Ok(()),
        }
    }

    /// Returns `None` unless the node has instances of Incus or LXD, or a move is unfinished.
    async fn moves_of<'a>(
        &'a self,
        node: &'a NodeName,
        through: &stead_agent::Client,
    ) -> Result<Option<Moves<'a>>, ClusterError> {
        let NodeSteps { cluster, desired, .. } = &self.nodes;
        match pool_engine(desired.engine_of(node)) {
            Some(engine) => Box::pin(Moves::if_occupied(cluster, node, through, engine)).await,
            None => Ok(None),
        }
    }

    async fn remove(&self, node: &NodeName, through: &NodeName, how: Removal) -> Result<(), StepError> {
        let what = match how {
            Removal::Drain => "draining",
            Removal::Evacuate => "evacuating",
            Removal::Force => "forcing removal",
        };
        self.nodes.events.node(node, "stopping", format!("{what} through {through}"));
        let NodeSteps { cluster, desired, events, .. } = &self.nodes;
        let (mut agent, machine) = (self.nodes.agent(through).await?, &self.nodes.desired(through)?.machine);
        if how != Removal::Drain {
            self.check_removals(Peer { machine, agent: &agent }).await?;
        }
        {
            let mut record = self.record.lock().await;
            record.leaving.insert(node.clone(), through.clone());
            self.save(&record)?;
        }
        if how != Removal::Force && desired.engine_of(node).has_control_planes() {
            agent = kubernetes::prepare_drain(&agent, node, events).await;
        }
        if how != Removal::Force {
            match self.moves_of(node, &agent).await {
                Ok(Some(moves)) => moves.drain(events).await?,
                Ok(None) => {}
                Err(error) => {
                    return Err(members::classify_error(node, Peer { machine, agent: &agent }, error).await);
                }
            }
        }
        self.check_kept(node, how).await?;
        let spec_dir = cluster.layout.node_spec_dir(node);
        if how == Removal::Evacuate
            && !desired.engine_of(node).has_control_planes()
            && let Ok(own) = self.nodes.agent(node).await
        {
            members::vacate(node, &spec_dir, &own).await?;
        }
        members::remove(node, &spec_dir, Peer { machine, agent: &agent }, desired, how).await?;
        if how == Removal::Drain {
            // A drained member stays in `leaving` until it is back online.
            return Ok(());
        }
        let mut record = self.record.lock().await;
        record.members.remove(node);
        record.leaving.remove(node);
        Ok(self.save(&record)?)
    }

    /// Executes the steps that wait for a node or join it to the cluster.
    async fn bring_up(&self, node: &NodeName, action: &Action) -> Result<(), StepError> {
        let machine = &self.nodes.desired(node)?.machine;
        let agent = self.nodes.agent(node).await?;
        let quiet = Events::none();
        let watch = Watch::new(machine, &agent, &quiet);
        match action {
            Action::Initialise { .. } => {
                let status = members::initialise(&watch).await?;
                self.record_member(node, &status).await?;
            }
            Action::AwaitMember { .. } => {
                let status = self.await_member(&watch).await?;
                self.record_member(node, &status).await?;
            }
            Action::Readmit { through, drained, .. } => {
                if !drained {
                    self.nodes.events.node(node, "engine", "rolling back its interrupted removal");
                }
                let (member_agent, machine) =
                    (self.nodes.agent(through).await?, &self.nodes.desired(through)?.machine);
                let through = Peer { machine, agent: &member_agent };
                // The agents repeat this without shell access, and report what is still wrong.
                if state_disk::has_pools(self.nodes.desired.engine_of(node))
                    && let Ok(Some(moves)) = Box::pin(Moves::connect(&self.nodes.cluster, node)).await
                {
                    let _ = moves.restore().await;
                }
                members::readmit(&watch, through).await?;
            }
            Action::Join { through, rejoin, worker, .. } => {
                let (member_agent, machine) =
                    (self.nodes.agent(through).await?, &self.nodes.desired(through)?.machine);
                let through = Peer { machine, agent: &member_agent };
                let options = JoinOptions {
                    engine: self.nodes.desired.engine_of(node),
                    rejoin: *rejoin,
                    worker: *worker,
                    deletes: &self.deletes,
                    may_replace: !self.protected.contains(node),
                };
                let engine = self.nodes.desired(node)?.spec.engine.as_ref();
                if let Some(kubernetes) = engine.and_then(|engine| engine.kubernetes.as_ref()) {
                    // Before the join, so that no pod is scheduled to a node without its image.
                    let NodeSteps { cluster, events, .. } = &self.nodes;
                    containers::load_kept(&cluster.layout, &agent, kubernetes.runtime.kind, events).await;
                }
                let status = members::join(&watch, through, options, &self.nodes.events).await?;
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
            Some(Ok(_lock)) => {
                heartbeat::hasten(
                    wait,
                    watch.agent,
                    self.nodes.desired.engine_of(&watch.machine.name),
                    Duration::ZERO,
                )
                .await
            }
            _ => wait.await,
        }
    }

    async fn steady(&self, nodes: &[NodeName]) -> Result<(), ClusterError> {
        let mut agents = Vec::new();
        for node in nodes {
            agents.push((&self.nodes.desired(node)?.machine, self.nodes.agent(node).await?));
        }
        let quiet = Events::none();
        let watches: Vec<Watch<'_>> =
            agents.iter().map(|(machine, agent)| Watch::new(machine, agent, &quiet)).collect();
        let all = join_all(watches.iter().map(members::await_healthy)).await;
        let statuses: Vec<NodeStatus> = all.iter().flatten().cloned().collect();
        ClusterError::all(all.into_iter().filter_map(Result::err).collect())?;
        let peers: Vec<Peer<'_>> = agents.iter().map(|(machine, agent)| Peer { machine, agent }).collect();
        let clients: Vec<_> = peers.iter().map(|peer| peer.agent).collect();
        if let Some(first) = nodes.first() {
            forwarding::wait(&clients, &statuses, self.nodes.desired.engine_of(first)).await;
        }
        members::await_steady(&peers).await?;
        let cluster = nodes.first().and_then(|first| self.clusters.get(first));
        let spec = self.record.lock().await.select(cluster)?.spec;
        let mut members = self.kubernetes_members().await?;
        members.retain(|member| member.spec.cluster.as_ref() == cluster);
        let (applied, ()) = tokio::join!(
            kubernetes::finish(&members, &spec, &self.nodes.events),
            self.trust_operator(cluster)
        );
        self.applied.lock().await.extend(applied?);
        Ok(())
    }

    /// Makes the engine trust the operator now, so that commands that only read never have to write to it.
    async fn trust_operator(&self, selected: Option<&NodeName>) {
        let NodeSteps { cluster, desired, operator, .. } = &self.nodes;
        let first = desired.nodes.iter().find(|want| want.spec.kubernetes_cluster() == selected);
        if let Some((first, operator)) = first.zip(operator.as_ref())
            && let Ok(agent) = self.nodes.agent(&first.machine.name).await
        {
            // After a failure, the first command that needs access asks again.
            let request = client_env::access_request(&cluster.layout, selected, operator, first.agent);
            let _ = agent.within(TRUST_TIMEOUT, agent.access(&request)).await;
        }
    }

    /// Has a control plane apply the add-ons, labels and manifests once, without waiting for pods.
    pub(crate) async fn reconcile(&self) -> Result<(), ClusterError> {
        self.trust_operator(None).await;
        kubernetes::reconcile_once(&self.kubernetes_members().await?, &self.nodes.events).await
    }

    /// See [`super::execute::Perform::crash_loop`].
    pub(crate) async fn crash_loop(&self, except: &BTreeSet<&NodeName>) -> ClusterError {
        // A client that cannot be created also fails the step that needs it.
        let mut members = self.kubernetes_members().await.unwrap_or_default();
        members.retain(|member| !except.contains(&member.desired.machine.name));
        kubernetes::watch_crash_loops(&members).await
    }

    /// Runs until a node that its cluster has [dropped] cannot be reset.
    async fn watch_dropped(&self, node: &NodeName, engine: &EngineFacts) -> Result<(), StepError> {
        loop {
            tokio::time::sleep(dropped::CHECK_INTERVAL).await;
            let others =
                Vec::from_iter(self.record.lock().await.members.iter().filter(|name| *name != node).cloned());
            let own =
                Peer { machine: &self.nodes.desired(node)?.machine, agent: &self.nodes.agent(node).await? };
            dropped::reset(own, &self.nodes.agents_of(&others).await, engine).await?;
        }
    }

    /// Executes a step.
    pub(crate) async fn act(&self, action: &Action) -> Result<(), StepError> {
        use Action::{AwaitAgent, AwaitMember, Join, Readmit};
        let desired = &self.nodes.desired;
        let node = action.node().filter(|_| desired.power.is_none());
        let engine = node.and_then(|node| pool_engine(desired.engine_of(node)));
        let step = Box::pin(self.execute(action));
        match (action, engine) {
            (
                AwaitAgent { node } | AwaitMember { node } | Join { node, .. } | Readmit { node, .. },
                Some(engine),
            ) => tokio::select! {
                result = step => result,
                failure = Box::pin(self.watch_dropped(node, engine)) => failure,
            },
            _ => step.await,
        }
    }

    async fn execute(&self, action: &Action) -> Result<(), StepError> {
        match action {
            Action::Initialise { node }
            | Action::AwaitMember { node }
            | Action::Readmit { node, .. }
            | Action::Join { node, .. } => self.bring_up(node, action).await?,
            Action::Backup { node } => {
                let agent = self.nodes.agent(node).await?;
                let file =
                    backup_file::save_automatic(&self.nodes.cluster.layout, self.clusters.get(node), &agent)
                        .await?;
                self.nodes.events.node(node, "engine", format!("saved a backup to {}", file.display()));
            }
            Action::Replace { node, program, digest } => {
                let (desired, agent) = (self.nodes.desired(node)?, self.nodes.agent(node).await?);
                super::replace::replace(desired, &agent, (program, digest), &self.nodes.events).await?;
            }
            Action::Drain { node, through } => self.remove(node, through, Removal::Drain).await?,
            Action::Evacuate { node, through, .. } => {
                self.remove(node, through, Removal::Evacuate).await?;
                self.nodes.sync_pools().await;
            }
            Action::Remove { node, through } => self.remove(node, through, Removal::Force).await?,
            Action::ReplaceKeys { through, scope } => {
                let NodeSteps { cluster, events, .. } = &self.nodes;
                let (members, through) = (self.kubernetes_members().await?, self.nodes.agent(through).await?);
                kubernetes::keys::replace(&members, &through, *scope, events).await?;
                Retired::mark_keys_replaced(&cluster.layout)?;
            }
            Action::AwaitSteady { nodes } => self.steady(nodes).await?,
            Action::Delete { .. } => {
                self.nodes.act(action).await?;
                if self.before_removal.is_some() && self.unfinished_removal().is_none() {
                    self.save(&*self.record.lock().await)?;
                }
            }
            _ => self.nodes.act(action).await?,
        }
        Ok(())
    }
}

/// Returns the facts of Incus and LXD, and `None` for the other engines.
fn pool_engine(engine: EngineKind) -> Option<&'static EngineFacts> {
    engine.facts().filter(|_| state_disk::has_pools(engine))
}
