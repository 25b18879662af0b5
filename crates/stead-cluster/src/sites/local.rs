//! Clusters whose machines and networks this host creates, on itself or on a remote.

use crate::{
    Cluster, ClusterError, Events, Host, Layout, LockedCluster, Plan, Record,
    access::{client_env, node_dialer::NodeDialer, remote},
    apply::{execute, local::LocalCluster, machines, observe, prepare},
    cluster::{Agents, Capability, Outcome, Site, UpGoal, UpReport, UpRequest, WhenBusy},
    faults::life_cycle,
    ops::{refusal, repair},
    plan::{Power, desired::Consent, observed::Observed},
    state::{faults::stopping_fault, identities},
};
use std::{net::SocketAddr, sync::Arc, time::Instant};
use stead_agent::{Client, Dial};
use stead_core::{ClusterName, EngineKind, NodeName};
use stead_files::state;
use stead_machine::supervise;
use stead_network::HostNetworkSpec;

#[derive(Debug)]
pub struct Local;

impl Site for Local {
    fn layout(&self, host: &Host, cluster: &ClusterName) -> Layout {
        host.layout(cluster)
    }

    fn controls(&self, _: Capability) -> bool {
        true
    }

    fn when_busy(&self) -> WhenBusy {
        WhenBusy::Fail
    }

    fn dialer(&self, layout: &Layout) -> Arc<dyn Dial> {
        Arc::new(NodeDialer::new(layout))
    }

    fn connect(&self, layout: &Layout, node: &NodeName) -> Result<Client, ClusterError> {
        let agent = remote::agent(layout, &identities::operator(layout)?, node)?;
        if supervise::observe(&layout.node(node)).is_none() || stopping_fault(layout, node).is_some() {
            return Err(remote::stopped(layout, node));
        }
        Ok(agent)
    }

    fn published_api(&self, layout: &Layout, record: &Record) -> Result<Option<SocketAddr>, ClusterError> {
        client_env::published_address(layout, record).map(Some)
    }

    fn netns(&self, layout: &Layout) -> Result<Option<String>, ClusterError> {
        let network: Option<HostNetworkSpec> = state::read_json(&layout.network().join("network.json"))?;
        Ok(Some(network.map(|network| network.netns()).unwrap_or_default()))
    }

    fn observe<'a>(&self, layout: &'a Layout, known: Agents) -> Outcome<'a, (Observed, Agents)> {
        Box::pin(
            async move { observe::observe(layout, identities::operator(layout).ok().as_ref(), known).await },
        )
    }

    fn observe_for_power<'a>(
        &self,
        layout: &'a Layout,
        _: EngineKind,
        _: &'a Power,
    ) -> Outcome<'a, (Observed, Agents)> {
        Box::pin(async move {
            observe::from_files(layout, identities::operator(layout).ok().as_ref(), Agents::new())
        })
    }

    fn mark_stopping<'a>(
        &self,
        layout: &'a Layout,
        node: &'a NodeName,
        _: Result<Client, ClusterError>,
    ) -> Outcome<'a, ()> {
        Box::pin(async move {
            // Stopping must work even when the disk is full.
            let _ = supervise::mark_stopping(&layout.node(node));
            Ok(())
        })
    }

    fn delete_node<'a>(&self, layout: &'a Layout, node: &'a NodeName) -> Outcome<'a, &'static str> {
        Box::pin(async move {
            machines::delete(&layout.node(node), node).await?;
            Ok("deleted")
        })
    }

    fn plan_up<'a>(
        &self,
        cluster: &'a Cluster,
        request: UpRequest,
        consent: &'a Consent,
        events: &'a Events,
    ) -> Outcome<'a, Plan> {
        Box::pin(plan_up(cluster, request, consent, events))
    }

    fn up<'a>(
        &self,
        cluster: &'a LockedCluster,
        goal: UpGoal<'a>,
        events: &'a Events,
    ) -> Outcome<'a, UpReport> {
        Box::pin(up(cluster, goal, events))
    }
}

async fn plan_up(
    cluster: &Cluster,
    request: UpRequest,
    consent: &Consent,
    events: &Events,
) -> Result<Plan, ClusterError> {
    let Cluster { host, layout, .. } = cluster;
    let prepared = prepare::prepare(host, request, consent, events).await?;
    let desired = prepared.desired.clone();
    let record = prepared.record.clone();
    let preliminaries = repair::Preliminaries::plan(cluster, &desired).await?;
    let plan = execute::dry_run(&mut LocalCluster::new(cluster, prepared, events), &desired).await?;
    let starts_faults =
        !record.spec.faults.is_empty() && life_cycle::is_timeline_due(layout, &record, !plan.is_empty());
    Ok(preliminaries.before(Plan { starts_faults, ..plan }))
}

async fn up(cluster: &LockedCluster, goal: UpGoal<'_>, events: &Events) -> Result<UpReport, ClusterError> {
    let began = Instant::now();
    let host = &cluster.host;
    let layout = &cluster.layout;
    let mut prepared = prepare::prepare(host, goal.request, &goal.consent, events).await?;
    if let Some(nodes) = goal.only {
        prepared.keep_others(nodes)?;
    }
    prepared.desired.power = goal.power;
    let desired = prepared.desired.clone();
    let spec = prepared.record.spec.clone();

    let preliminaries = repair::Preliminaries::plan(cluster, &desired).await?;
    let resumed = preliminaries.apply(cluster, events).await?;

    let mut target = LocalCluster::new(cluster, prepared, events);
    let state = refusal::Before::observe(layout, resumed)?;
    let before = Record::load(layout)?;
    let plans = execute::converge(&mut target, &desired, events).await;
    let changes_spec = before.as_ref().is_some_and(|record| record.spec != spec);
    if changes_spec && plans.as_ref().is_err_and(ClusterError::is_refused_removal) {
        Box::pin(state.restore(cluster, events)).await?;
    }
    // A plan that has failed may also have rewired nodes.
    let followed = life_cycle::follow_links(layout, before).await;
    let (plan, later) = plans?;
    followed?;
    target.downloads.send_credentials(host, &spec, events).await;
    Ok(super::report(preliminaries.before(plan), later, target.steps, began))
}
