//! Applies the plan steps that start, stop and reboot nodes, and the step for their network.

use super::{
    execute::StepError,
    machines,
    machines::{power_cut, save_state},
    memory,
    observe::Agents,
    placement, reboot,
    start_limiter::StartLimiter,
    wait::Watch,
};
use crate::{
    Capability, Cluster, ClusterError, Events, Plan,
    access::{bare_metal, forwarding, pools, remote},
    blocking::blocking,
    error::NotUp,
    plan::{
        Action, Power, StopMode,
        desired::{Desired, DesiredNode, agent_address},
        health, state_disk,
    },
    state::retired::Retired,
};
use futures_util::future::join_all;
use std::{
    cell::Cell,
    collections::BTreeMap,
    num::NonZero,
    sync::atomic::{AtomicBool, Ordering},
    thread::available_parallelism,
    time::Duration,
};
use stead_agent::{Client, Identity};
use stead_core::NodeName;
use stead_machine::supervise;
use stead_spec::{
    agent::{EngineState, NodeStatus, RenewalRequest},
    node::AgentSpec,
};
use tokio::sync::Mutex;

/// How long an agent may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// A cluster's machines and agents, for the duration of one command.
pub(crate) struct NodeSteps {
    pub(crate) cluster: Cluster,
    pub(crate) desired: Desired,
    pub(crate) events: Events,
    /// `None` if the first `up` was interrupted before it wrote the certificate.
    pub(crate) operator: Option<Identity>,
    /// Cached clients, with their open connections.
    pub(crate) agents: Mutex<Agents>,
    /// Whether a stop also removes what a killed supervisor has left.
    pub(crate) cleans_up: bool,
    starts: StartLimiter,
    /// See [`Plan::members`].
    remote_members: BTreeMap<NodeName, String>,
    /// Whether [`Action::StopWorkloads`] succeeded on every node.
    has_stopped_workloads: AtomicBool,
}

impl NodeSteps {
    pub(crate) fn new(
        cluster: &Cluster,
        desired: Desired,
        operator: Option<Identity>,
        events: &Events,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            events: events.clone(),
            agents: Mutex::default(),
            cleans_up: true,
            starts: StartLimiter::new(desired.engine(), available_parallelism().map_or(1, NonZero::get)),
            remote_members: BTreeMap::new(),
            has_stopped_workloads: AtomicBool::new(false),
            desired,
            operator,
        }
    }

    /// Prepares for a plan. If it stops workloads, this records all of its stops first, so that the next command
    /// finishes them after an interruption.
    pub(crate) async fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError> {
        self.starts.reset();
        self.remote_members.clone_from(&plan.members);
        if self.cuts_power() {
            let stopped = plan.steps.iter().filter_map(|step| match &step.action {
                Action::Stop { node, mode: StopMode::Kill, .. } => Some(node),
                _ => None,
            });
            let brakes = join_all(stopped.map(|node| power_cut::arm(&self.cluster.layout, node))).await;
            brakes.into_iter().flatten().for_each(|apply| apply());
        }
        let stops_workloads =
            plan.steps.iter().any(|step| matches!(step.action, Action::StopWorkloads { .. }));
        for step in plan.steps.iter().filter(|_| stops_workloads) {
            let layout = &self.cluster.layout;
            match &step.action {
                Action::Stop { node, mode: StopMode::SaveState, .. } => self.begin_saving(node)?,
                Action::Stop { node, .. } => {
                    self.cluster.site.mark_stopping(layout, node, self.agent(node).await).await?
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns whether a kill is a fault. Any other kill only saves time, and loses no more than it has to.
    fn cuts_power(&self) -> bool {
        self.desired.power.as_ref().is_some_and(|goal| matches!(goal.power, Power::Kill | Power::Reset))
    }

    pub(crate) fn desired(&self, node: &NodeName) -> Result<&DesiredNode, ClusterError> {
        self.desired
            .nodes
            .iter()
            .find(|want| want.machine.name == *node)
            .ok_or_else(|| remote::never_started(node))
    }

    /// Returns a client for the agent of a desired node, or of one that is being removed.
    pub(crate) async fn agent(&self, node: &NodeName) -> Result<Client, ClusterError> {
        let mut agents = self.agents.lock().await;
        if let Some(agent) = agents.get(node) {
            return Ok(agent.clone());
        }
        let address = match self.desired(node) {
            Ok(want) => want.agent,
            Err(e) => {
                bare_metal::spec(&self.cluster.layout, node)?.as_ref().and_then(agent_address).ok_or(e)?
            }
        };
        let dialer = self.cluster.site.dialer(&self.cluster.layout);
        let agent = match (agents.values().next(), &self.operator) {
            (Some(other), _) => other.for_node(node, address)?,
            (None, Some(operator)) => Client::new(operator, node, address, dialer)?
                .rejecting(Retired::load(&self.cluster.layout)?.certificates),
            (None, None) => return Err(NotUp::Incomplete(self.cluster.name().clone()).into()),
        };
        agents.insert(node.clone(), agent.clone());
        Ok(agent)
    }

    pub(crate) async fn agents_of(&self, nodes: &[NodeName]) -> Vec<Client> {
        join_all(nodes.iter().map(|node| self.agent(node))).await.into_iter().flatten().collect()
    }

    fn begin_saving(&self, node: &NodeName) -> Result<(), ClusterError> {
        let no_disk = || ClusterError::Program {
            node: node.clone(),
            reason: "cannot save its state: it has no data disk".into(),
        };
        let disk = state_disk::data_disk(&self.desired(node)?.machine).ok_or_else(no_disk)?;
        save_state::begin(&self.cluster.layout, node, disk)
    }

    async fn start(&self, node: &NodeName, initialises: bool) -> Result<(), ClusterError> {
        let desired = self.desired(node)?;
        // The node may have been killed while it was saving its state.
        save_state::resume(&self.cluster.layout, node).await?;
        placement::record(&desired.machine, &self.remote_members)?;
        let resumes = memory::is_saved(&desired.machine);
        // Nodes resume together, before their peers miss them.
        if !resumes {
            self.starts.begin(node).await;
        }
        self.events.node(node, "starting", desired.machine.backend.to_string());
        self.agents.lock().await.remove(node);
        let spec = desired.boot_spec(initialises);
        let started = machines::start(&self.cluster.host, desired.machine.clone(), &spec).await;
        started.inspect_err(|_| self.starts.end(node))?;
        // A container's health check may need a quorum of more nodes than the limit lets start.
        if spec.container.is_some() {
            self.starts.end(node);
        }
        if resumes {
            let agent = self.agent(node).await?;
            Watch::new(&desired.machine, &agent, &Events::none()).until("its agent", |_| true).await?;
            memory::wake(&agent, spec.engine.map(|engine| engine.kind)).await?;
        }
        Ok(())
    }

    async fn stop(&self, node: &NodeName, mode: StopMode) -> Result<(), ClusterError> {
        if !self.cluster.site.controls(Capability::Machines) {
            return machines::power_off(&self.agent(node).await?).await;
        }
        let layout = &self.cluster.layout;
        let dir = layout.node(node);
        // A killed supervisor leaves resources behind, and its machine keeps running if it is on a remote.
        let may_linger = supervise::observe(&dir).is_none()
            || remote::machine(layout, node).is_ok_and(|m| m.hosting.is_some());
        match mode {
            StopMode::Kill => {
                if self.cuts_power() {
                    power_cut::prepare(layout, node, &self.events).await?;
                }
                machines::kill(&dir, node).await?;
            }
            StopMode::Clean => machines::stop(&dir, node, self.agent(node).await.ok().as_ref()).await?,
            StopMode::SaveState => {
                self.begin_saving(node)?;
                save_state::resume(layout, node).await?;
            }
        }
        if may_linger && self.cleans_up { machines::clean_up(&dir, node).await } else { Ok(()) }
    }

    async fn await_node(
        &self,
        node: &NodeName,
        is_ready: impl Fn(&NodeStatus) -> bool,
    ) -> Result<String, ClusterError> {
        let agent = self.agent(node).await?;
        let desired = self.desired(node)?;
        let mut watch = Watch::new(&desired.machine, &agent, &self.events);
        watch.is_container = desired.spec.container.is_some();
        let has_warned = Cell::new(false);
        let is_ready = |status: &NodeStatus| {
            // The wait can take minutes, and only its end would say why.
            if !has_warned.get()
                && let Some(warning) = health::failing_checks(status).next()
            {
                has_warned.set(true);
                self.events.warning(warning);
            }
            is_ready(status)
        };
        let status = watch.until("its services to start", is_ready).await;
        self.starts.end(node);
        Ok(health::uptime(&status?))
    }

    /// Syncs the disks of the members that remain, because the engine does not sync the instances that it has moved there.
    pub(crate) async fn sync_pools(&self) {
        let members = self.desired.nodes.iter().filter(|want| {
            want.spec.engine.is_some() && state_disk::has_pools(self.desired.engine_of(&want.machine.name))
        });
        let agents = self.agents_of(&Vec::from_iter(members.map(|want| want.machine.name.clone()))).await;
        // A member that does not respond has received nothing.
        join_all(agents.iter().map(|agent| pools::sync(agent, self.desired.engine_of(agent.node())))).await;
    }

    async fn await_peers(&self, nodes: &[NodeName]) {
        let members = self.agents_of(nodes).await.into_iter().map(|agent| async move {
            let status = agent.within(STATUS_TIMEOUT, agent.status()).await?.ok()?;
            let is_member =
                !matches!(health::engine_state(&status)?, EngineState::Waiting | EngineState::Failed);
            is_member.then_some((agent, status))
        });
        let (agents, statuses): (Vec<_>, Vec<_>) = join_all(members).await.into_iter().flatten().unzip();
        if agents.len() * 2 > nodes.len() {
            forwarding::wait(
                &agents.iter().collect::<Vec<_>>(),
                &statuses,
                self.desired.engine_of(&nodes[0]),
            )
            .await;
        }
    }

    /// Executes a step that does not concern the engine's membership.
    pub(crate) async fn act(&self, action: &Action) -> Result<(), ClusterError> {
        let Self { cluster, events, .. } = self;
        let is_last_step = self.desired.power.is_some();
        match action {
            Action::Network { reasons, .. } => {
                events.step(match reasons.is_empty() {
                    true => "network".to_owned(),
                    false => format!("network (repairing: {})", reasons.join(", ")),
                });
                let (exe, spec) = (cluster.host.exe.clone(), self.desired.network.clone());
                blocking("create the network", move || stead_network::up(&exe, &spec)).await?.map_err(
                    |e| ClusterError::Network { cluster: cluster.name().clone(), source: Box::new(e) },
                )?;
            }
            Action::StopWorkloads { nodes } => {
                nodes.iter().for_each(|node| events.node(node, "stopping", "its workloads"));
                let stopped = join_all(self.agents_of(nodes).await.iter().map(Client::stop_workloads)).await;
                self.has_stopped_workloads.store(stopped.iter().all(Result::is_ok), Ordering::Relaxed);
            }
            Action::StopServices { nodes } => {
                if self.has_stopped_workloads.load(Ordering::Relaxed) {
                    machines::stop_services(self.agents_of(nodes).await.iter()).await;
                }
            }
            Action::Stop { node, mode, reasons } => {
                events.node(node, "stopping", reasons.join(", "));
                self.stop(node, *mode).await?;
                if self.desired.power.as_ref().is_some_and(|goal| goal.power.ends_off()) {
                    events.node(node, "stopped", "");
                }
            }
            Action::Start { node, initialises } => self.start(node, *initialises).await?,
            Action::Reboot { node, options } => {
                let agent = self.agent(node).await?;
                reboot::reboot(&cluster.host, &self.desired(node)?.machine, &agent, options, events).await?;
                if !options.no_wait {
                    reboot::await_engine(cluster.name(), &agent, events).await;
                    events.node(node, "running", "");
                }
            }
            Action::AwaitServices { node } => {
                events.node(node, "running", self.await_node(node, health::is_settled).await?);
            }
            Action::AwaitAgent { node } => {
                // While other members are stopped, this member's services may never all become ready.
                let uptime =
                    self.await_node(node, |s| health::is_settled(s) || health::engine_responds(s)).await?;
                events.node(node, if is_last_step { "running" } else { "engine" }, uptime);
            }
            Action::SetRoutes { node } => {
                self.agent(node).await?.set_routes(&self.desired(node)?.spec.network.routes).await?
            }
            Action::RenewCertificate { node } => {
                let spec = self.desired(node)?.spec.agent.clone();
                let AgentSpec { certificate_pem, key_pem, .. } =
                    spec.ok_or_else(|| ClusterError::NoCertificate(node.clone()))?;
                self.agent(node)
                    .await?
                    .renew_certificate(&RenewalRequest { certificate_pem, key_pem })
                    .await?;
            }
            Action::AwaitPeers { nodes } => self.await_peers(nodes).await,
            Action::Delete { node } => {
                let outcome = cluster.site.delete_node(&cluster.layout, node).await?;
                events.node(node, "stopped", outcome);
            }
            _ => unreachable!("{action:?} concerns the engine's membership"),
        }
        Ok(())
    }

    /// Reports a step's failure as an event of its node, and returns the result.
    pub(crate) fn report(&self, action: &Action, result: Result<(), StepError>) -> Result<(), StepError> {
        let reason = match &result {
            Ok(()) => return result,
            Err(StepError::Failed(e)) => crate::error::chain(e),
            Err(StepError::Stale(reason)) => {
                // The steps that would release the start permits will never run now.
                self.starts.open();
                reason.clone()
            }
        };
        action.node().into_iter().for_each(|node| self.events.node(node, "failed", &reason));
        result
    }
}
