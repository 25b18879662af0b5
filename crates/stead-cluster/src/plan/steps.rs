//! The steps of a plan, and the deletions that they cause.

use super::RebootOptions;
use serde::{Deserialize, Serialize};
use std::fmt;
use stead_core::{Digest, NodeName};
use stead_spec::agent::KeyScope;

/// A step's number in its plan, starting at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StepId(pub u32);

impl fmt::Display for StepId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An action and its dependencies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub id: StepId,
    #[serde(flatten)]
    pub action: Action,
    /// The steps that must have succeeded first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<StepId>,
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Action {
    /// Creates the host network, or updates or repairs it in place.
    Network {
        change: NetworkChange,
        /// For a repair, the parts that are damaged.
        #[serde(rename = "why", default, skip_serializing_if = "Vec::is_empty")]
        reasons: Vec<String>,
    },
    /// Stops the workloads of members that shut down together, while they still have quorum. This step cannot fail,
    /// because a node also stops its workloads when it shuts down.
    StopWorkloads { nodes: Vec<NodeName> },
    /// Stops the Incus or LXD daemons of members that shut down together, while all of them are still on the network.
    /// Does nothing if a workload may still run and need its daemon.
    StopServices { nodes: Vec<NodeName> },
    /// Stops a machine.
    Stop {
        node: NodeName,
        #[serde(rename = "how")]
        mode: StopMode,
        #[serde(rename = "why")]
        reasons: Vec<String>,
    },
    /// Starts a machine.
    Start {
        node: NodeName,
        /// Whether the node boots to initialise the engine's cluster instead of joining it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        initialises: bool,
    },
    /// Reboots a node through its agent.
    Reboot { node: NodeName, options: RebootOptions },
    /// Waits until these Incus or LXD members can forward requests to those that have just booted.
    AwaitPeers { nodes: Vec<NodeName> },
    /// Waits until all services of a node without an engine are running.
    AwaitServices { node: NodeName },
    /// Waits until a node's agent responds and can reach its engine.
    AwaitAgent { node: NodeName },
    /// Waits until the initialising node is online as the cluster's first member.
    Initialise { node: NodeName },
    /// Waits until a member is online, and adds it to the record.
    AwaitMember { node: NodeName },
    /// Saves a backup on this host before the control planes are restarted.
    Backup {
        /// The control plane that creates the backup.
        node: NodeName,
    },
    /// Replaces a Kubernetes binary on a running node, and restarts only its component.
    Replace {
        node: NodeName,
        /// The binary's name, such as `kube-proxy`.
        program: String,
        /// The digest of the new binary.
        digest: Digest,
    },
    /// Replaces the topology's routes on a node that keeps running.
    SetRoutes { node: NodeName },
    /// Sends the renewed certificate to the agent of a node that keeps running.
    RenewCertificate { node: NodeName },
    /// Cordons and drains a member that is about to be restarted.
    Drain {
        node: NodeName,
        /// The member that handles the request.
        through: NodeName,
    },
    /// Returns a member to service after a drain or an interrupted removal. If the removal is still running, waits for
    /// it to finish. Then restores the member if it still exists.
    Readmit {
        node: NodeName,
        /// The node that handles the request. This is the node that was removing the member, or the member itself if
        /// that node is unreachable.
        through: NodeName,
        /// Whether this undoes a drain from the same plan, as opposed to an interrupted operation.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        drained: bool,
    },
    /// Joins a node to the engine's cluster with a one-time token, and waits until it is online.
    Join {
        node: NodeName,
        /// The member that issues the token.
        through: NodeName,
        /// Whether the node is a former member that lost its state. Its old membership is removed first.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        #[serde(rename = "anew")]
        rejoin: bool,
        /// Whether the node joins as a Kubernetes worker, which does not run the database.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        worker: bool,
    },
    /// Evacuates a member's instances, then removes it from the engine's cluster.
    Evacuate {
        node: NodeName,
        /// The member that handles the request.
        through: NodeName,
        /// Whether the node is a Kubernetes worker.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        worker: bool,
    },
    /// Forcibly removes a member that is down or has lost its state.
    Remove {
        node: NodeName,
        /// The member that handles the request.
        through: NodeName,
    },
    /// Stops the services of a server that has left the cluster, and overwrites its disks.
    Wipe { node: NodeName, disks: Vec<String> },
    /// Replaces the Kubernetes keys that retired servers knew.
    ReplaceKeys {
        /// The control plane that generates the keys.
        through: NodeName,
        scope: KeyScope,
    },
    /// Deletes all files of a stopped node, including its disks.
    Delete { node: NodeName },
    /// Waits until all services are running on all members, and all members report being online at the same time.
    AwaitSteady { nodes: Vec<NodeName> },
}

/// How the host network changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkChange {
    #[serde(rename = "make")]
    Create,
    /// The network is updated in place.
    Update,
    /// The spec is unchanged, but parts of the network were removed or changed by another program.
    Repair,
}

/// How a machine is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StopMode {
    /// Stop the services in order, and kill whatever is still running after the deadline.
    Clean,
    /// Move the engine's state from memory to the node's new data disk, then stop cleanly.
    #[serde(rename = "save-state")]
    SaveState,
    /// Kill the machine immediately, as a fault or because none of its data is needed.
    Kill,
}

impl Action {
    /// Returns the node that the action applies to, or `None` if it applies to the whole cluster.
    pub fn node(&self) -> Option<&NodeName> {
        match self {
            Self::Network { .. }
            | Self::StopWorkloads { .. }
            | Self::StopServices { .. }
            | Self::AwaitPeers { .. }
            | Self::ReplaceKeys { .. }
            | Self::AwaitSteady { .. } => None,
            Self::Stop { node, .. }
            | Self::Start { node, .. }
            | Self::Reboot { node, .. }
            | Self::AwaitServices { node }
            | Self::AwaitAgent { node }
            | Self::Initialise { node }
            | Self::AwaitMember { node }
            | Self::Backup { node }
            | Self::Replace { node, .. }
            | Self::SetRoutes { node }
            | Self::RenewCertificate { node }
            | Self::Drain { node, .. }
            | Self::Readmit { node, .. }
            | Self::Join { node, .. }
            | Self::Evacuate { node, .. }
            | Self::Remove { node, .. }
            | Self::Wipe { node, .. }
            | Self::Delete { node } => Some(node),
        }
    }
    /// Returns the member that handles the action on behalf of the node.
    pub fn through(&self) -> Option<&NodeName> {
        match self {
            Self::Drain { through, .. }
            | Self::Readmit { through, .. }
            | Self::Join { through, .. }
            | Self::Evacuate { through, .. }
            | Self::ReplaceKeys { through, .. }
            | Self::Remove { through, .. } => Some(through),
            _ => None,
        }
    }
    /// Returns whether the action changes the membership of the engine's database. The database accepts only one such
    /// change at a time, so these steps run one after another, in any order.
    pub fn is_exclusive(&self) -> bool {
        match self {
            Self::Join { worker, .. } | Self::Evacuate { worker, .. } => !worker,
            Self::Remove { .. } => true,
            _ => false,
        }
    }
    /// Returns whether the action only waits and changes nothing.
    pub fn only_waits(&self) -> bool {
        matches!(
            self,
            Self::AwaitServices { .. }
                | Self::AwaitAgent { .. }
                | Self::AwaitMember { .. }
                | Self::AwaitPeers { .. }
                | Self::AwaitSteady { .. }
        )
    }
}

/// A resource that a plan deletes irreversibly.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Deletion {
    /// The node that holds the resource.
    pub node: NodeName,
    pub kind: DeletionKind,
    /// `[PROJECT/]INSTANCE`, `[PROJECT/]POOL/VOLUME`, a disk name, or the engine name for
    /// [`DeletionKind::AllInstances`].
    pub name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeletionKind {
    /// An Incus or LXD instance, including its snapshots.
    Instance,
    /// A custom storage volume.
    Volume,
    /// One of the node's disks, including its contents.
    Disk,
    /// All of the node's instances and volumes. Their names are unknown because the engine's database is unavailable.
    AllInstances,
}

impl fmt::Display for Deletion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.escape_debug();
        match self.kind {
            DeletionKind::Instance => write!(f, "instance {name}"),
            DeletionKind::Volume => write!(f, "volume {name}"),
            DeletionKind::Disk => write!(f, "disk {name}"),
            DeletionKind::AllInstances => write!(f, "any instances and volumes ({name} cannot list them)"),
        }
    }
}

impl Deletion {
    /// Formats deletions as `instance c1, disk pool`.
    pub fn list<'a>(deletions: impl IntoIterator<Item = &'a Self>) -> String {
        deletions.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    /// Formats a sorted list as one line per node, such as `on node3: instance c1, disk pool`.
    pub fn by_node(deletions: &[Self]) -> impl Iterator<Item = String> {
        deletions
            .chunk_by(|a, b| a.node == b.node)
            .map(|own| format!("on {}: {}", own[0].node, Self::list(own)))
    }
}
