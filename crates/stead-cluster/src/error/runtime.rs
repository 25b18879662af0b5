//! Runtime failures that several operations share. A retry may fix them, so they exit with 1.

use std::{io, net::SocketAddr, path::PathBuf};
use stead_core::{ClusterName, Failure, FailureKind, ImageName, NodeName, SpecError};

/// A cluster, node or engine that an operation needs is not running. `stead up` starts it.
#[derive(Debug, thiserror::Error)]
pub enum NotUp {
    #[error("cluster {0} is not up")]
    Cluster(ClusterName),
    #[error("cluster {0} was not fully created")]
    Incomplete(ClusterName),
    #[error("the network of cluster {0} is not up")]
    Network(ClusterName),
    #[error("node {node} is stopped")]
    Stopped { cluster: ClusterName, node: NodeName },
    #[error("node {0} has never been started")]
    NeverStarted(NodeName),
    #[error("the engine on {node} is not ready yet ({state})")]
    Engine { node: NodeName, state: String },
    #[error("cannot connect to {address} in cluster {cluster}: {error}")]
    Unreachable { cluster: ClusterName, address: SocketAddr, error: io::Error },
}

impl NotUp {
    /// Returns the cluster's name for a hint, or a placeholder if the error names only a node.
    pub(super) fn cluster(&self) -> &str {
        match self {
            Self::Cluster(cluster)
            | Self::Incomplete(cluster)
            | Self::Network(cluster)
            | Self::Stopped { cluster, .. }
            | Self::Unreachable { cluster, .. } => cluster.as_str(),
            Self::NeverStarted(_) | Self::Engine { .. } => "CLUSTER",
        }
    }
}

/// Why the client configuration that a node sent cannot be used. Each message continues a sentence whose subject is
/// that configuration.
#[derive(Debug, thiserror::Error)]
pub enum ClientConfigError {
    #[error("has a file with the invalid name {0:?}")]
    FileName(String),
    #[error("sets the variable {0:?}, which is not allowed")]
    Variable(String),
    #[error("sets {name} to {value:?}, which is outside {}", .dir.display())]
    Outside { name: String, value: String, dir: PathBuf },
    #[error("has no {0}")]
    Missing(String),
    #[error("refers to unreadable file {file}: {error}")]
    Unreadable { file: String, error: io::Error },
    #[error("is invalid: {0}")]
    Syntax(SpecError),
}

/// Why a reboot or an A/B update failed.
#[derive(Debug, thiserror::Error)]
pub enum RebootError {
    #[error("node {node} rebooted into rescue mode: {reason}")]
    Rescue { node: NodeName, reason: String },
    #[error("node {node} exited instead of rebooting: {reason}")]
    Exited { node: NodeName, reason: String },
    #[error("node {node} did not come back within {seconds} s")]
    TimedOut { cluster: ClusterName, node: NodeName, seconds: u64 },
    #[error("node {0} is still in the trial boot of its current image")]
    InTrial(NodeName),
    #[error("image {image} failed its trial boot, and node {node} rolled back to {previous}: {reason}")]
    RolledBack { node: NodeName, image: ImageName, previous: String, reason: String },
    #[error("node {node} booted image {image} but did not mark it good in time")]
    NotMarkedGood { node: NodeName, image: ImageName },
}

impl Failure for RebootError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::Failed
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Exited { .. } => Some("start it with `stead up CLUSTER`".into()),
            Self::TimedOut { cluster, node, .. } => {
                Some(format!("check `stead node console {cluster} {node}`"))
            }
            Self::InTrial(_) => Some(
                "wait until the node is healthy; `stead logs` shows when the image is marked good".into(),
            ),
            _ => None,
        }
    }
}
