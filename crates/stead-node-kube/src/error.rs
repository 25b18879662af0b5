//! Errors of the Kubernetes engine.

use super::{
    api::{client::ApiError, drain::DrainError},
    certificates::{join_token::JoinTokenError, pki::PkiError},
    config::manifests::ManifestError,
};
use std::{io, path::PathBuf, time::Duration};
use stead_core::{ClusterName, NodeName};
use stead_os::CommandError;

/// An operation on the Kubernetes engine failed.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// A request to the API server or etcd failed.
    #[error("cannot {action}")]
    Api {
        action: &'static str,
        #[source]
        source: ApiError,
    },
    #[error("cannot create the cluster's certificates")]
    Pki(#[from] PkiError),
    #[error("cannot access {path}")]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot join the cluster")]
    JoinToken(#[from] JoinTokenError),
    #[error(transparent)]
    Drain(#[from] DrainError),
    /// Removing the node would lose data.
    #[error(
        "removing {node} would lose resources that exist only on it: {what}. Move or delete them with \
         kubectl, then run the command again"
    )]
    NodeLocalData {
        node: NodeName,
        /// A list of volumes and pods.
        what: String,
    },
    #[error("cannot apply the cluster's built-in manifests")]
    Manifest(#[from] ManifestError),
    #[error("cannot {action}")]
    Program {
        action: &'static str,
        #[source]
        source: CommandError,
    },
    #[error("`{command}` failed: {output}")]
    Kubeadm {
        command: String,
        /// The last lines of kubeadm's output.
        output: String,
    },
    #[error("{0} is a worker: send this request to a control plane")]
    Worker(String),
    #[error("timed out waiting for {what} after {} s{}", timeout.as_secs(), reason_suffix(reason))]
    Timeout {
        what: &'static str,
        timeout: Duration,
        /// The last error or status observed.
        reason: Option<String>,
    },
    /// A component crashes repeatedly.
    #[error("{service} keeps crashing: see `stead logs {cluster} {node} {service}`")]
    CrashLoop { service: &'static str, cluster: ClusterName, node: NodeName },
    /// etcd crashes repeatedly, or its data is missing.
    #[error(
        "etcd does not start on this control plane ({reason}): check its log, and restore a backup if the \
         database is damaged"
    )]
    EtcdFailed { reason: String },
    #[error(
        "{path} has only {free_mib} MiB free, which is too little for etcd: delete files or enlarge the disk"
    )]
    DiskFull { path: PathBuf, free_mib: u64 },
    /// A new node found an etcd database that it did not create.
    #[error("{directory} contains the etcd database of another cluster: move it elsewhere")]
    Occupied { directory: PathBuf },
    #[error(
        "this node is a {current}, but its spec makes it a {requested}: remove it from the cluster before changing its role"
    )]
    RoleChanged { current: &'static str, requested: &'static str },
}

impl KubernetesError {
    /// Returns whether the same attempt would fail again, because the cause is on this node and not a delay.
    pub(super) fn is_persistent(&self) -> bool {
        match self {
            Self::File { .. } | Self::DiskFull { .. } | Self::Occupied { .. } | Self::RoleChanged { .. } => {
                true
            }
            Self::Program { source, .. } => !matches!(source, CommandError::TimedOut { .. }),
            Self::Kubeadm { output, .. } => {
                !["deadline exceeded", "timed out"].iter().any(|sign| output.contains(sign))
            }
            _ => false,
        }
    }
}

fn reason_suffix(reason: &Option<String>) -> String {
    reason.as_ref().map(|w| format!(": {w}")).unwrap_or_default()
}

impl From<(PathBuf, io::Error)> for KubernetesError {
    fn from((path, source): (PathBuf, io::Error)) -> Self {
        Self::File { path, source }
    }
}

/// Returns a closure that wraps an API error with the action that failed.
pub fn api(action: &'static str) -> impl FnOnce(ApiError) -> KubernetesError {
    move |source| KubernetesError::Api { action, source }
}
