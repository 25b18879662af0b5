//! Clusters on machines that boot from this host, but that it can reach only through their agents.

use crate::{
    Cluster, ClusterError, Events, Host, Layout, LockedCluster, Plan, Record,
    access::{bare_metal, dial::HostDialer, remote},
    apply::execute,
    cluster::{Agents, Capability, Outcome, Site, UpGoal, UpReport, UpRequest, WhenBusy},
    metal::{self, MetalCluster},
    plan::{Power, desired::Consent, observed::Observed},
};
use std::{net::SocketAddr, sync::Arc, time::Instant};
use stead_agent::{Client, Dial};
use stead_core::{ClusterName, EngineKind, NodeName};

#[derive(Debug)]
pub struct BareMetal;

impl Site for BareMetal {
    fn layout(&self, host: &Host, cluster: &ClusterName) -> Layout {
        host.metal_layout(cluster)
    }

    fn controls(&self, _: Capability) -> bool {
        false
    }

    /// `stead cluster serve` holds the lock whenever a node joins.
    fn when_busy(&self) -> WhenBusy {
        WhenBusy::Wait
    }

    fn dialer(&self, _: &Layout) -> Arc<dyn Dial> {
        Arc::new(HostDialer)
    }

    fn connect(&self, layout: &Layout, node: &NodeName) -> Result<Client, ClusterError> {
        bare_metal::agent(layout, node)?.ok_or_else(|| remote::never_started(node))
    }

    fn published_api(&self, _: &Layout, _: &Record) -> Result<Option<SocketAddr>, ClusterError> {
        Ok(None)
    }

    fn netns(&self, _: &Layout) -> Result<Option<String>, ClusterError> {
        Ok(None)
    }

    fn observe<'a>(&self, layout: &'a Layout, known: Agents) -> Outcome<'a, (Observed, Agents)> {
        Box::pin(metal::nodes::observe(layout, known))
    }

    fn observe_for_power<'a>(
        &self,
        layout: &'a Layout,
        engine: EngineKind,
        power: &'a Power,
    ) -> Outcome<'a, (Observed, Agents)> {
        Box::pin(metal::nodes::observe_for_power(layout, engine, power))
    }

    fn mark_stopping<'a>(
        &self,
        layout: &'a Layout,
        _: &'a NodeName,
        agent: Result<Client, ClusterError>,
    ) -> Outcome<'a, ()> {
        Box::pin(async move { bare_metal::mark_stopping(layout, &agent?).await })
    }

    fn delete_node<'a>(&self, layout: &'a Layout, node: &'a NodeName) -> Outcome<'a, &'static str> {
        Box::pin(async move { metal::retirement::forget(layout, node).map(|()| "removed") })
    }

    fn plan_up<'a>(
        &self,
        cluster: &'a Cluster,
        request: UpRequest,
        consent: &'a Consent,
        events: &'a Events,
    ) -> Outcome<'a, Plan> {
        Box::pin(async move {
            let mut target = MetalCluster::new(cluster, request, None, events).await?;
            target.steps.nodes.desired.consent = consent.clone();
            let desired = target.steps.nodes.desired.clone();
            execute::dry_run(&mut target, &desired).await
        })
    }

    fn up<'a>(
        &self,
        cluster: &'a LockedCluster,
        goal: UpGoal<'a>,
        events: &'a Events,
    ) -> Outcome<'a, UpReport> {
        Box::pin(async move {
            let began = Instant::now();
            let spec = goal.request.spec.clone();
            let mut target = MetalCluster::new(cluster, goal.request, goal.only, events).await?;
            target.steps.nodes.desired.power = goal.power;
            target.steps.nodes.desired.consent = goal.consent;
            let desired = target.steps.nodes.desired.clone();
            let (plan, later) = execute::converge(&mut target, &desired, events).await?;
            target.downloads.send_credentials(&cluster.host, &spec, events).await;
            Ok(super::report(plan, later, target.steps, began))
        })
    }
}
