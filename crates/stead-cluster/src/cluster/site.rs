//! The trait behind which local and bare-metal clusters differ. `sites/` has its two implementations.

use super::{Cluster, LockedCluster, WhenBusy};
use crate::{
    ClusterError, Events, Host, Layout, Plan, Record,
    plan::{Power, PowerGoal, desired::Consent, observed::Observed},
};
use futures_util::future::LocalBoxFuture;
use serde::Serialize;
use std::{collections::BTreeMap, fmt::Debug, net::SocketAddr, path::PathBuf, sync::Arc};
use stead_agent::{Client, Dial};
use stead_cluster_file::ClusterSpec;
use stead_core::{ClusterName, EngineKind, NodeName};

/// Clients for the agents that have responded, with their open connections.
pub type Agents = BTreeMap<NodeName, Client>;

pub(crate) type Outcome<'a, T> = LocalBoxFuture<'a, Result<T, ClusterError>>;

/// A part of a cluster that this host may or may not control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    /// Creating, starting, killing and deleting machines, and reading their consoles.
    Machines,
    /// Reading and copying the nodes' disks.
    Disks,
    /// Tracing and impairing the links between the nodes.
    Network,
}

/// The arguments of `up`.
#[derive(Debug, Clone)]
pub struct UpRequest {
    /// The parsed cluster file.
    pub spec: ClusterSpec,
    /// The directory that relative paths in the cluster file are resolved against.
    pub base_dir: PathBuf,
}

/// What a command wants from `up`.
#[derive(Debug)]
pub struct UpGoal<'a> {
    pub(crate) request: UpRequest,
    pub(crate) consent: Consent,
    /// If set, all other nodes keep the configuration that they last started with.
    pub(crate) only: Option<&'a [NodeName]>,
    /// If set, the nodes only reach this power state, and the membership is left alone.
    pub(crate) power: Option<PowerGoal>,
}

/// The result of `up`.
#[derive(Debug, Clone, Serialize)]
pub struct UpReport {
    /// The first plan that was applied.
    pub plan: Plan,
    /// Further plans, made because the cluster changed while a plan was being applied.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub later: Vec<Plan>,
    /// The Kubernetes add-ons, manifests, labels and taints that were applied after the plan's other steps.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub applied: Vec<String>,
    /// Whether the timeline of the cluster file's faults was started.
    #[serde(skip)]
    pub has_started_faults: bool,
    /// Total duration.
    pub seconds: f64,
    /// Open agent connections, for a status that follows.
    #[serde(skip)]
    pub agents: Agents,
}

/// The place where a cluster's machines run.
pub trait Site: Debug + Sync {
    fn layout(&self, host: &Host, cluster: &ClusterName) -> Layout;

    fn controls(&self, capability: Capability) -> bool;

    fn when_busy(&self) -> WhenBusy;

    fn dialer(&self, layout: &Layout) -> Arc<dyn Dial>;

    /// Returns a client for a node's agent. Fails if the node is known not to run.
    fn connect(&self, layout: &Layout, node: &NodeName) -> Result<Client, ClusterError>;

    /// Returns the address on this host that forwards to the engine's API, or `None` if clients connect to a node.
    fn published_api(&self, layout: &Layout, record: &Record) -> Result<Option<SocketAddr>, ClusterError>;

    /// Returns the network namespace from which the nodes are reachable, or `None` for this host's own.
    fn netns(&self, layout: &Layout) -> Result<Option<String>, ClusterError>;

    /// Queries all nodes, over the connections in `known` where there are some.
    fn observe<'a>(&self, layout: &'a Layout, known: Agents) -> Outcome<'a, (Observed, Agents)>;

    /// Observes only what a change of the power state needs, because nodes may be hung.
    fn observe_for_power<'a>(
        &self,
        layout: &'a Layout,
        engine: EngineKind,
        power: &'a Power,
    ) -> Outcome<'a, (Observed, Agents)>;

    /// Records that a node's shutdown has begun, so that the next command finishes it. `agent` may be an error, because
    /// a cluster with damaged files must still stop.
    fn mark_stopping<'a>(
        &self,
        layout: &'a Layout,
        node: &'a NodeName,
        agent: Result<Client, ClusterError>,
    ) -> Outcome<'a, ()>;

    /// Deletes all that this host has of a stopped node. Returns what has happened to it, for the progress display.
    fn delete_node<'a>(&self, layout: &'a Layout, node: &'a NodeName) -> Outcome<'a, &'static str>;

    /// Returns the plan that [`Self::up`] would apply.
    fn plan_up<'a>(
        &self,
        cluster: &'a Cluster,
        request: UpRequest,
        consent: &'a Consent,
        events: &'a Events,
    ) -> Outcome<'a, Plan>;

    fn up<'a>(
        &self,
        cluster: &'a LockedCluster,
        goal: UpGoal<'a>,
        events: &'a Events,
    ) -> Outcome<'a, UpReport>;
}
