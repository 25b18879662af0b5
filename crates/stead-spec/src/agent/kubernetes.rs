//! Messages that only Kubernetes nodes send or accept.

use crate::kubernetes::Taint;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt};
use stead_core::names::NodeName;

/// A component that exits again and again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashLoop {
    /// The name that `stead logs` takes.
    pub component: String,
    /// The component's own error from its last run.
    pub error: String,
    /// The number of consecutive crashes. It stops growing once the cause is fixed.
    pub crashes: u32,
    /// Whether the component has been restarted and has not crashed again yet.
    pub running: bool,
}

impl fmt::Display for CrashLoop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keeps crashing: {}", self.component, self.error)
    }
}

/// Asks a control plane to apply the built-in add-ons and these settings from the cluster file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReconcileRequest {
    /// Every member of the cluster.
    pub nodes: BTreeMap<NodeName, NodeSettings>,
    /// YAML manifests, keyed as in [`crate::kubernetes::KubernetesSpec::manifests`]. They may contain Secrets.
    pub manifests: BTreeMap<String, String>,
    /// The addresses that Services must not take, such as those of routers. `None` leaves the last list in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_addresses: Option<Vec<std::net::IpAddr>>,
}

impl fmt::Debug for ReconcileRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReconcileRequest").field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

/// The labels and taints that the cluster file gives a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSettings {
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub taints: Vec<Taint>,
}

/// The result of one attempt to apply a [`ReconcileRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReconcileReport {
    /// What this attempt changed, such as `manifest app.yaml`.
    pub applied: Vec<String>,
    pub failures: Vec<ReconcileFailure>,
}

/// Something that could not be applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReconcileFailure {
    /// What was being applied, such as `manifest app.yaml`.
    pub subject: String,
    pub error: String,
    pub cause: FailureCause,
}

impl fmt::Display for ReconcileFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot apply {}: {}", self.subject, self.error)
    }
}

/// Why something could not be applied. Later variants are less likely to go away by themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureCause {
    /// The API server or a webhook is not ready.
    Unavailable,
    /// A namespace, a kind or another object does not exist. A controller may be about to create it.
    MissingDependency,
    /// The API server rejected the object.
    #[serde(other)]
    Refused,
}

/// Whether a member can run workloads that use Services and DNS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    /// The first check that failed, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unready: Option<Unready>,
}

/// A failed readiness check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unready {
    pub check: ReadinessCheck,
    pub reason: String,
    /// Whether waiting is unlikely to help, for example because an image is missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stuck: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReadinessCheck {
    /// The running kubelet reports that its Node is Ready.
    Node,
    /// The user's network plugin runs on the node.
    NetworkPlugin,
    /// Cluster DNS answers at its Service address.
    Dns,
    /// Like [`Self::Dns`], but the user has scaled CoreDNS to zero.
    DnsDisabled,
    /// All of the node's components are running. Checks that this release does not know are treated like this one.
    #[serde(other)]
    Components,
}
