//! Applies plan steps to a bare-metal cluster. This module handles its machines.
//!
//! A machine that is powered off stays off, so the stop and the start of a restart are one reboot, made by the start.

use super::{
    boot::Boot,
    nodes,
    prepare::{Prepared, desired, prepare},
    published,
    published::NodeConfig,
    retirement,
};
use crate::{
    Cluster, ClusterError, Events, Plan,
    apply::{
        execute::{Perform, StepError, Target},
        member_steps::MemberSteps,
        node_steps::NodeSteps,
        observe,
        observe::Agents,
        prepare::UpRequest,
        reboot::reboot,
        wait::Watch,
    },
    downloads::Downloads,
    error::RequestError,
    plan::{Action, RebootOptions, observed::Observed},
    state::identities::Pki,
};
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::NodeName;
use stead_spec::{
    agent::{NodePhase, StopRequest},
    node::EngineRole,
};

/// A bare-metal cluster, for the duration of one command.
pub(crate) struct MetalCluster {
    pub(crate) steps: MemberSteps,
    pub(crate) downloads: Downloads,
    pki: Pki,
    configs: BTreeMap<NodeName, NodeConfig>,
    /// If set, all other nodes keep what they run and what is published for them.
    only: Option<Vec<NodeName>>,
    /// The nodes that responded to the last observation. Each has its boot ID, and its boot unless it is stopping.
    running: BTreeMap<NodeName, (String, Option<Boot>)>,
}

impl MetalCluster {
    /// Prepares a request. Changes nothing yet.
    pub(crate) async fn new(
        cluster: &Cluster,
        request: UpRequest,
        only: Option<&[NodeName]>,
        events: &Events,
    ) -> Result<Self, ClusterError> {
        let prepared = prepare(&cluster.host, request, events).await?;
        prepared.record.check_not_restoring()?;
        prepared.check_addresses()?;
        nodes::require_route(prepared.configs.iter().map(|config| &config.spec))?;
        let Prepared { layout, record, mut configs, version, pki, downloads, .. } = prepared;
        for config in configs.iter_mut().filter(|c| only.is_some_and(|only| !only.contains(&c.spec.name))) {
            if let Some(published) = NodeConfig::read(&layout, &config.spec.name)? {
                *config = published;
            }
        }
        let desired = desired(&layout, &record, &configs, version);
        Ok(Self {
            steps: MemberSteps::new(
                NodeSteps::new(cluster, desired, Some(pki.operator.clone()), events),
                record,
            ),
            configs: configs.into_iter().map(|config| (config.spec.name.clone(), config)).collect(),
            only: only.map(<[_]>::to_vec),
            running: BTreeMap::new(),
            downloads,
            pki,
        })
    }

    async fn start(&self, node: &NodeName, initialises: bool) -> Result<(), ClusterError> {
        let NodeSteps { cluster: Cluster { host, layout, .. }, events, .. } = &self.steps.nodes;
        let (machine, config) =
            (&self.steps.nodes.desired(node)?.machine, self.configs[node].with_role(initialises));
        config.publish(layout)?;
        let Some((boot_id, boot)) = self.running.get(node) else {
            events.node(node, "starting", "waiting for the machine to boot");
            return Ok(());
        };
        let agent = self.steps.nodes.agent(node).await?;
        if let Some(disk @ Boot::Disk(_)) = boot
            && !disk.outdated(&config).is_empty()
        {
            let image = Some(config.boot.image.name.clone());
            let options = RebootOptions { deadline_s: machine.stop_timeout_s, image, no_wait: false };
            return reboot(host, machine, &agent, &options, events).await;
        }
        if let Some(Boot::Network(_)) = boot {
            published::await_served(host, layout, &config).await?;
        }
        events.node(node, "starting", "rebooting");
        // An interrupted command may have stopped the node's services without asking it to shut down.
        let lingers = async || {
            agent.status().await.is_ok_and(|s| s.boot_id == *boot_id && s.phase != NodePhase::Stopping)
        };
        if boot.is_some() || lingers().await {
            agent.reboot(&StopRequest { deadline_s: machine.stop_timeout_s }).await?;
        }
        let quiet = Events::none();
        Watch::new(machine, &agent, &quiet).until("it to reboot", |s| s.boot_id != *boot_id).await.map(drop)
    }

    /// Checks that a node that the plan has started runs its desired configuration.
    async fn verify_boot(&self, node: &NodeName) -> Result<(), StepError> {
        let agent = self.steps.nodes.agent(node).await?;
        let status = agent.status().await.map_err(ClusterError::from)?;
        let reasons = self.outdated(node, &Boot::read(&agent, &status).await?).join(", ");
        match self.running.get(node) {
            _ if reasons.is_empty() => Ok(()),
            Some((_, Some(_))) => {
                let reason = format!(
                    "it is still outdated after a reboot ({reasons}); check what the machine boots from"
                );
                Err(ClusterError::Program { node: node.clone(), reason }.into())
            }
            // The machine was booting or unreachable when the plan was made.
            _ => Err(StepError::Stale(format!("{node} needs a reboot ({reasons})"))),
        }
    }

    fn outdated(&self, node: &NodeName, boot: &Boot) -> Vec<String> {
        let is_selected = self.only.as_ref().is_none_or(|only| only.contains(node));
        self.configs.get(node).filter(|_| is_selected).map(|config| boot.outdated(config)).unwrap_or_default()
    }

    async fn act(&self, action: &Action) -> Result<(), StepError> {
        match action {
            Action::Stop { node, reasons, .. } if self.configs.contains_key(node) => {
                self.steps.nodes.events.node(node, "stopping", reasons.join(", "));
            }
            Action::Stop { node, .. } if !self.running.contains_key(node) => {
                self.steps
                    .nodes
                    .events
                    .warning(format!("{node} does not respond; check that it is powered off"));
            }
            Action::Wipe { node, disks } => {
                let nodes = &self.steps.nodes;
                retirement::wipe(&nodes.agent(node).await?, disks, &nodes.events).await?;
            }
            Action::Delete { .. } => {
                self.steps.act(action).await?;
                let Cluster { host, layout, .. } = &self.steps.nodes.cluster;
                retirement::forget_deliveries(host, layout)?;
            }
            Action::Start { node, initialises } => self.start(node, *initialises).await?,
            Action::AwaitAgent { node } | Action::AwaitServices { node } => {
                self.steps.act(action).await?;
                self.verify_boot(node).await?;
            }
            _ => self.steps.act(action).await?,
        }
        Ok(())
    }
}

impl Target for MetalCluster {
    async fn observe(&mut self) -> Result<Observed, ClusterError> {
        let (mut observed, agents) = nodes::observe(&self.steps.nodes.cluster.layout, Agents::new()).await?;
        nodes::describe_machines(&mut observed, &self.steps.nodes.desired);
        let reads = observed.nodes.iter().filter_map(|(name, node)| {
            let (agent, status, is_up) = (agents.get(name)?, node.status.as_ref()?, node.is_up());
            Some(async move {
                let boot = if is_up { Some(Boot::read(agent, status).await?) } else { None };
                Ok::<_, ClusterError>((name.clone(), (status.boot_id.clone(), boot)))
            })
        });
        self.running = join_all(reads).await.into_iter().collect::<Result<_, _>>()?;
        for (name, node) in &mut observed.nodes {
            let Some((_, Some(boot))) = self.running.get(name) else { continue };
            let configs =
                NodeConfig::read(&self.steps.nodes.cluster.layout, name)?.zip(self.configs.get(name));
            if let Some(reason) = configs.and_then(|(published, desired)| boot.obstacle(&published, desired))
            {
                return Err(RequestError::MetalBootMedium { node: name.clone(), reason }.into());
            }
            node.hardware.iter_mut().for_each(|hardware| hardware.outdated = self.outdated(name, boot));
            let engine = node.spec.as_mut().and_then(|spec| spec.engine.as_mut());
            if let (Boot::Network(Some(label)), Some(engine)) = (boot, engine) {
                engine.role = if label.initialises { EngineRole::Init } else { EngineRole::Join };
            }
        }
        let MemberSteps { nodes: NodeSteps { cluster, desired, events, .. }, record, .. } = &mut self.steps;
        retirement::observe(&cluster.layout, desired, &agents, &mut observed).await?;
        observe::with_engines(&cluster.layout, observed, &agents, record.get_mut(), desired, events).await
    }

    async fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError> {
        let started: BTreeSet<&NodeName> = plan.started().collect();
        let is_served =
            published::is_served(&self.steps.nodes.cluster.host, &self.steps.nodes.cluster.layout);
        let is_netbooted =
            |node: &&&NodeName| matches!(self.running.get(**node), Some((_, Some(Boot::Network(_)))));
        if let Some(node) = started.iter().find(is_netbooted).filter(|_| !is_served) {
            return Err(RequestError::MetalNotServed((*node).clone()).into());
        }
        self.steps.begin(plan).await?;
        let NodeSteps { cluster: Cluster { layout, .. }, events, .. } = &self.steps.nodes;
        self.pki.save(layout)?;
        self.downloads.save(layout)?;
        for (name, config) in self.configs.iter().filter(|(name, _)| !started.contains(name)) {
            config.with_role(plan.initialises() == Some(name)).publish(layout)?;
        }
        let silent: Vec<&str> = started
            .iter()
            .filter(|node| !self.running.contains_key(**node))
            .map(|node| node.as_str())
            .collect();
        if !silent.is_empty() {
            let server = if is_served {
                ""
            } else {
                ", and start `stead cluster serve` unless they boot from their own disks"
            };
            events.warning(format!("waiting for {}; power the machines on{server}", silent.join(", ")));
        }
        Ok(())
    }
}

impl Perform for MetalCluster {
    async fn crash_loop(&self, except: &BTreeSet<&NodeName>) -> ClusterError {
        self.steps.crash_loop(except).await
    }

    async fn perform(&self, action: &Action) -> Result<(), StepError> {
        self.steps.nodes.report(action, self.act(action).await)
    }
}
