//! Messages for retiring a server: wiping its disks, and replacing the Kubernetes keys that it knew.

use super::Token;
use crate::{NodeSpec, kubernetes::Bootstrap};
use serde::{Deserialize, Serialize};
use stead_core::names::NodeName;

/// The disks that a server uses, and the progress of wiping them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WipeStatus {
    /// Each disk's serial number, or its device if it has none.
    pub disks: Vec<String>,
    pub state: WipeState,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WipeState {
    /// No wipe has been requested.
    #[default]
    Idle,
    Running {
        percent: u8,
    },
    /// Every disk has been overwritten and flushed, and samples read back as zeros.
    Done,
    Failed {
        error: String,
    },
}

/// Requests that a server stops its services and wipes its disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WipeRequest {
    /// Must equal [`WipeStatus::disks`], so that no disk is wiped that the user has not seen.
    pub disks: Vec<String>,
}

/// The Kubernetes keys that are replaced. The CA of the servers' certificates always stays, because running pods and
/// existing kubeconfigs trust only that CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyScope {
    /// The CA of the client certificates.
    Clients,
    /// Also the CAs of etcd and of the front proxy, and the key of the service account tokens.
    All,
}

impl KeyScope {
    /// Returns the keys to replace once a node with this spec has left. Returns `None` for other engines, and for kubeadm,
    /// which requires a single CA.
    pub fn known_to(spec: &NodeSpec) -> Option<Self> {
        let kubernetes = spec.engine.as_ref()?.kubernetes.as_ref()?;
        let scope = if kubernetes.control_plane { Self::All } else { Self::Clients };
        (kubernetes.bootstrap != Bootstrap::Kubeadm).then_some(scope)
    }
}

/// Requests new keys from a control plane, which does not install them yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewKeysRequest {
    pub scope: KeyScope,
    pub control_planes: Vec<NodeName>,
    pub workers: Vec<NodeName>,
}

/// A stage of replacing keys. The members keep accepting each other if all finish one stage before any begins the next.
/// After an interruption, the stages can be repeated from the first one, also with other new keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyStage {
    /// Also accept the new keys.
    Trust,
    /// Use the new keys.
    Use,
    /// Accept only the new keys.
    Finish,
}

/// Requests that a member performs a stage, and restarts its components.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstallKeysRequest {
    pub stage: KeyStage,
    /// The member's token from the response to a [`NewKeysRequest`].
    pub token: Token,
}
