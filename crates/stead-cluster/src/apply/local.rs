//! The target of `up` for a cluster on this host. It stores the new configuration before a plan starts.

use crate::{
    Cluster, ClusterError, Events, Plan,
    apply::{
        execute::{Perform, StepError, Target},
        member_steps::MemberSteps,
        node_steps::NodeSteps,
        observe,
        prepare::Prepared,
    },
    downloads::Downloads,
    plan::{Action, observed::Observed},
    state::{claim, identities::Pki},
};
use std::collections::BTreeSet;
use stead_core::NodeName;
use stead_files::state;

/// A cluster on this host, for the duration of one command.
pub(crate) struct LocalCluster {
    pub(crate) steps: MemberSteps,
    pub(crate) downloads: Downloads,
    pki: Pki,
    /// Why the backend was chosen, unless every node names its own.
    backend_reason: Option<String>,
}

impl LocalCluster {
    /// Creates the target for a prepared request. Changes nothing yet.
    pub(crate) fn new(cluster: &Cluster, prepared: Prepared, events: &Events) -> Self {
        let Prepared { record, desired, pki, downloads, backend_reason, .. } = prepared;
        let nodes = NodeSteps::new(cluster, desired, Some(pki.operator.clone()), events);
        Self { steps: MemberSteps::new(nodes, record), pki, downloads, backend_reason }
    }
}

impl Target for LocalCluster {
    async fn observe(&mut self) -> Result<Observed, ClusterError> {
        let MemberSteps { nodes: NodeSteps { cluster, desired, events, .. }, record, .. } = &mut self.steps;
        if desired.power.is_some() {
            // An engine that waits for an upgrade never settles.
            return Ok(observe::from_files(&cluster.layout, None, observe::Agents::new())?.0);
        }
        observe::settled(&cluster.layout, record.get_mut(), desired, &self.pki.operator, events).await
    }

    async fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError> {
        claim::take(&self.steps.nodes.cluster.layout)?;
        self.steps.begin(plan).await?;
        let NodeSteps { cluster: Cluster { layout, .. }, desired, events, .. } = &self.steps.nodes;
        self.pki.save(layout)?;
        self.downloads.save(layout)?;
        state::private_dir(&layout.network())?;
        let initialisers = Vec::from_iter(plan.initialisers());
        let started: BTreeSet<&NodeName> = plan.started().collect();
        for node in desired.nodes.iter().filter(|d| !started.contains(&d.machine.name)) {
            // Store changes that take effect at the next boot, such as a renewed certificate.
            let spec = node.boot_spec(initialisers.contains(&&node.machine.name));
            state::write_json(&node.machine.spec_dir.join("node.json"), &spec)?;
        }
        if !started.is_empty() {
            let reason = self.backend_reason.as_ref().map(|text| format!("; {text}")).unwrap_or_default();
            events.step(format!("nodes ({} to start{reason})", started.len()));
        }
        Ok(())
    }
}

impl Perform for LocalCluster {
    async fn crash_loop(&self, except: &BTreeSet<&NodeName>) -> ClusterError {
        self.steps.crash_loop(except).await
    }

    async fn perform(&self, action: &Action) -> Result<(), StepError> {
        self.steps.nodes.report(action, self.steps.act(action).await)
    }
}
