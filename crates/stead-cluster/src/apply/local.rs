//! Applies plan steps to a cluster on this host. This module handles its machines and its network.

use super::placement;
use crate::{
    ClusterError, Events, Host, Plan,
    access::dial::NetnsDialer,
    apply::{
        execute::{Perform, StepError, Target},
        machines,
        machines::save_state,
        member_steps::MemberSteps,
        observe,
        prepare::Prepared,
        start_limiter::StartLimiter,
    },
    blocking::blocking,
    downloads::Downloads,
    plan::{Action, StopMode, observed::Observed, state_disk},
    state::{claim, identities::Pki},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZero,
    path::PathBuf,
    sync::Arc,
    thread::available_parallelism,
};
use stead_files::state;
use stead_model::NodeName;

/// A cluster on this host, for the duration of one command.
pub(crate) struct LocalCluster {
    pub(crate) steps: MemberSteps,
    exe: PathBuf,
    pki: Pki,
    downloads: Downloads,
    /// Why the backend was chosen.
    backend_reason: String,
    starts: StartLimiter,
    /// See [`Plan::members`].
    remote_members: BTreeMap<NodeName, String>,
}

impl LocalCluster {
    /// Creates the target for a prepared request. Changes nothing yet.
    pub(crate) fn new(host: &Host, prepared: Prepared, events: &Events) -> Self {
        let Prepared { layout, record, desired, pki, downloads, backend_reason } = prepared;
        let dialer = Arc::new(NetnsDialer::new(desired.network.netns()));
        Self {
            exe: host.exe.clone(),
            starts: StartLimiter::new(record.engine, available_parallelism().map_or(1, NonZero::get)),
            steps: MemberSteps::new((layout, record, desired), pki.operator.clone(), dialer, events),
            pki,
            downloads,
            backend_reason,
            remote_members: BTreeMap::new(),
        }
    }

    async fn start(&self, node: &NodeName, initialises: bool) -> Result<(), ClusterError> {
        let desired = self.steps.desired(node)?;
        placement::record(&desired.machine, &self.remote_members)?;
        self.starts.begin(node).await;
        self.steps.events.node(node, "starting", desired.machine.backend.to_string());
        self.steps.disconnect(node).await;
        let spec = desired.boot_spec(initialises);
        let started = machines::start(self.exe.clone(), desired.machine.clone(), &spec).await;
        if started.is_err() {
            self.starts.end(node);
        }
        started
    }

    async fn stop(&self, node: &NodeName, mode: StopMode, reasons: &[String]) -> Result<(), ClusterError> {
        let MemberSteps { layout, events, .. } = &self.steps;
        events.node(node, "stopping", reasons.join(", "));
        let dir = layout.node(node);
        match mode {
            StopMode::Kill => machines::kill(&dir, node).await,
            StopMode::SaveState => match state_disk::data_disk(&self.steps.desired(node)?.machine) {
                Some(disk) => save_state::save_and_stop(layout, node, disk).await,
                None => Err(ClusterError::Program {
                    node: node.clone(),
                    reason: "cannot save its state: it has no data disk".into(),
                }),
            },
            StopMode::Clean => {
                // A node that is no longer in the cluster file has no agent client here, so its supervisor stops it
                // with a signal.
                let agent = self.steps.agent(node).await.ok();
                machines::stop(&dir, node, agent.as_ref()).await
            }
        }
    }

    async fn act(&self, action: &Action) -> Result<(), StepError> {
        let MemberSteps { layout, desired, events, .. } = &self.steps;
        match action {
            Action::Network { reasons, .. } => {
                events.step(match reasons.is_empty() {
                    true => "network".to_owned(),
                    false => format!("network (repairing: {})", reasons.join(", ")),
                });
                let (exe, spec) = (self.exe.clone(), desired.network.clone());
                let cluster = layout.cluster().clone();
                blocking("create the network", move || stead_network::up(&exe, &spec))
                    .await?
                    .map_err(|e| ClusterError::Network { cluster, source: Box::new(e) })?;
            }
            Action::Stop { node, mode, reasons } => self.stop(node, *mode, reasons).await?,
            Action::Start { node, initialises } => self.start(node, *initialises).await?,
            Action::AwaitServices { node } | Action::AwaitAgent { node } => {
                let result = self.steps.act(action).await;
                self.starts.end(node);
                result?;
            }
            Action::Delete { node } => {
                machines::delete(&layout.node(node), node).await?;
                events.node(node, "stopped", "deleted");
            }
            _ => self.steps.act(action).await?,
        }
        Ok(())
    }
}

impl Target for LocalCluster {
    async fn observe(&mut self) -> Result<Observed, ClusterError> {
        let MemberSteps { layout, record, desired, events, .. } = &mut self.steps;
        observe::settled(layout, record.get_mut(), desired, &self.pki.operator, events).await
    }

    async fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError> {
        self.starts.reset();
        self.remote_members.clone_from(&plan.members);
        claim::take(&self.steps.layout)?;
        self.steps.begin(plan)?;
        let MemberSteps { layout, desired, events, .. } = &self.steps;
        self.pki.save(layout)?;
        self.downloads.save(layout)?;
        state::private_dir(&layout.network())?;
        let started: BTreeSet<&NodeName> = plan.started().collect();
        for node in desired.nodes.iter().filter(|d| !started.contains(&d.machine.name)) {
            // Store changes that take effect at the next boot, such as a renewed certificate.
            let spec = node.boot_spec(plan.initialises() == Some(&node.machine.name));
            state::write_json(&node.machine.spec_dir.join("node.json"), &spec)?;
        }
        if !started.is_empty() {
            events.step(format!("nodes ({} to start; {})", started.len(), self.backend_reason));
        }
        Ok(())
    }
}

impl Perform for LocalCluster {
    async fn crash_loop(&self, except: &BTreeSet<&NodeName>) -> ClusterError {
        self.steps.crash_loop(except).await
    }

    async fn perform(&self, action: &Action) -> Result<(), StepError> {
        let result = self.act(action).await;
        if let Err(StepError::Stale(_)) = &result {
            // The steps that would release the start permits will never run now.
            self.starts.open();
        }
        self.steps.report(action, &result);
        result
    }
}
