//! The observed state of a cluster, which is the planner's input.

use crate::plan::{Deletion, DeletionKind, own_binaries::Running, state_disk};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use stead_core::NodeName;
use stead_machine::{MachinePhase, MachineState, NodeMachine};
use stead_network::HostNetworkSpec;
use stead_spec::{
    NodeSpec,
    agent::{EngineState, KeyScope, NodePhase, NodeStatus},
};

/// The observed state of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Observed {
    /// The most recently applied network spec, if any.
    pub network: Option<HostNetworkSpec>,
    /// Whether the network's supervisor is running.
    pub network_runs: bool,
    /// The parts of the desired network that differ from the host's actual state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub network_drift: Vec<String>,
    /// Host problems that keep the desired network from working and that no step can repair.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub network_warnings: Vec<String>,
    /// The members of the engine's cluster, according to the record.
    pub members: BTreeSet<NodeName>,
    /// Maps each member whose removal was interrupted to the node that was handling the removal.
    pub leaving: BTreeMap<NodeName, NodeName>,
    /// Every node that has a directory.
    pub nodes: BTreeMap<NodeName, ObservedNode>,
    /// The instances and custom volumes of all members. Only read when a plan may delete some; `None` when unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<Vec<Deletion>>,
    /// The ephemeral instances of all members. Only read for a clean stop.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ephemeral: Vec<Deletion>,
    /// The Kubernetes keys that a retired server knew, and that have not been replaced yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due_keys: Option<KeyScope>,
}

/// The observed state of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ObservedNode {
    /// The supervisor's report, if the machine is running.
    pub running: Option<MachineState>,
    /// The spec that the machine was last started with.
    pub machine: Option<NodeMachine>,
    /// The node spec that the machine was last started with.
    pub spec: Option<NodeSpec>,
    /// The agent's status, if it responded.
    pub status: Option<NodeStatus>,
    /// Whether the machine is running but its links to the cluster's network were removed manually.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unlinked: bool,
    /// The error message if the agent speaks an incompatible protocol version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_version: Option<String>,
    /// File names in the node's `disks` directory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_files: Vec<String>,
    /// Whether the node's storage disk has been written to.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_pool: bool,
    /// Whether an interrupted command began to move the running node's state to a disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_saving: bool,
    /// Why removing this surplus member would lose data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// The binaries from `kubernetes.from` that the node runs, if it reported them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_binaries: Option<Running>,
    /// Set for a bare-metal node, whose machine spec describes neither its disks nor its image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hardware: Option<Hardware>,
}

/// What a bare-metal node reports about its machine.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Hardware {
    /// Whether the node keeps its state in memory. A node that does not respond is assumed to have a disk.
    pub is_diskless: bool,
    /// How the image and the spec that the node has booted differ from the desired ones.
    pub outdated: Vec<String>,
    /// The disks of a surplus server that the user has named with `--erase`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks_to_wipe: Vec<String>,
}

impl Observed {
    /// Returns the Kubernetes cluster that a node last had, in a lab with several.
    pub(crate) fn cluster_of(&self, node: &NodeName) -> Option<&NodeName> {
        self.nodes.get(node)?.spec.as_ref()?.kubernetes_cluster()
    }
}

impl ObservedNode {
    /// Returns whether the node was last started with a data disk. A cluster loaded from an archive has no
    /// `machine.json`. In that case, a node whose only disk is its storage pool is assumed to have no data disk.
    pub fn has_data_disk(&self) -> bool {
        if let Some(hardware) = &self.hardware {
            return !hardware.is_diskless;
        }
        match &self.machine {
            Some(machine) => state_disk::data_disk(machine).is_some(),
            None => !self.has_pool || self.disk_files.len() > 1,
        }
    }
    /// Returns the node's disks, including any that were removed from the cluster file.
    pub(crate) fn disks(&self, node: &NodeName) -> Vec<Deletion> {
        let attached =
            self.machine.iter().flat_map(|m| &m.disks).filter_map(|d| d.path.file_name()?.to_str());
        let files: BTreeSet<&str> = attached.chain(self.disk_files.iter().map(String::as_str)).collect();
        let disk = |file: &str| {
            let name = file.strip_suffix(".raw").unwrap_or(file).to_owned();
            Deletion { node: node.clone(), kind: DeletionKind::Disk, name }
        };
        files.into_iter().chain(self.disks_to_wipe().iter().map(String::as_str)).map(disk).collect()
    }
    pub(crate) fn disks_to_wipe(&self) -> &[String] {
        self.hardware.as_ref().map_or(&[], |hardware| &hardware.disks_to_wipe)
    }
    /// Returns whether the node is shutting down or rebooting, or has been asked to.
    pub fn is_stopping(&self) -> bool {
        self.status.as_ref().is_some_and(|s| s.phase == NodePhase::Stopping)
            || self.running.as_ref().is_some_and(|s| s.phase == MachinePhase::Stopping)
    }
    /// Returns whether a machine on a remote is off, and its supervisor still waits to see whether it reboots.
    pub(crate) fn is_off_under_supervisor(&self) -> bool {
        self.running.as_ref().and_then(|state| state.absence.as_ref()).is_some_and(|absence| absence.is_off)
    }
    /// Returns whether the machine is running, has its links, and is not stopping.
    pub fn is_up(&self) -> bool {
        let stopping = self.status.as_ref().is_some_and(|s| s.phase == NodePhase::Stopping);
        let runs = |s: &MachineState| matches!(s.phase, MachinePhase::Starting | MachinePhase::Running);
        self.running.as_ref().is_some_and(runs) && !stopping && !self.unlinked
    }
    /// Returns the engine's state, if the agent responded.
    pub fn engine(&self) -> Option<EngineState> {
        Some(self.status.as_ref()?.engine.as_ref()?.state)
    }
}
