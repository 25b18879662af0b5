//! Errors of the Kubernetes engine.

use super::{api::ApiError, drain::DrainError, manifests::ManifestError, pki::PkiError, ticket::TicketError};
use std::{io, path::PathBuf, time::Duration};
use stead_model::{ClusterName, NodeName};
use stead_os::CommandError;

/// An action on Kubernetes failed.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// A request to the API or to the database failed.
    #[error("cannot {action}")]
    Api {
        /// What was tried.
        action: &'static str,
        /// Why.
        #[source]
        source: ApiError,
    },
    /// A certificate or key cannot be made.
    #[error("certificates of the cluster")]
    Pki(#[from] PkiError),
    /// A file of the configuration cannot be read or written.
    #[error("cannot use {path}")]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The token cannot be used here.
    #[error("cannot join")]
    Ticket(#[from] TicketError),
    /// Pods stay on a node.
    #[error(transparent)]
    Drain(#[from] DrainError),
    /// Something would be lost with a node.
    #[error(
        "{node} has what no other node would get: {what}. Move it or delete it with kubectl, then repeat the command"
    )]
    OnlyThere {
        /// The node.
        node: NodeName,
        /// Its volumes and pods.
        what: String,
    },
    /// A manifest cannot be applied.
    #[error("cannot set the cluster up")]
    Manifest(#[from] ManifestError),
    /// A program failed.
    #[error("cannot {action}")]
    Program {
        /// What was tried.
        action: &'static str,
        /// Why.
        #[source]
        source: CommandError,
    },
    /// kubeadm failed.
    #[error("`{command}` failed: {said}")]
    Kubeadm {
        /// Its name and arguments.
        command: String,
        /// What it said last.
        said: String,
    },
    /// Only a control plane can do this.
    #[error("{0} is a worker: ask a control plane")]
    Worker(String),
    /// It does not get ready.
    #[error("{what} after {} s{}", patience.as_secs(), last(why))]
    Late {
        /// What is not there, as a sentence.
        what: &'static str,
        /// The time it had.
        patience: Duration,
        /// What was seen last.
        why: Option<String>,
    },
    /// A component ends again and again.
    #[error("{service} does not start: `stead logs {cluster} {node} {service}` says why")]
    Ends {
        /// Its service.
        service: &'static str,
        /// Whose it is.
        cluster: ClusterName,
        /// Where.
        node: NodeName,
    },
    /// etcd ends again and again.
    #[error(
        "the database of this control plane does not start ({why}); its log says more. Return to a backup if it is damaged"
    )]
    Database {
        /// How it ended last.
        why: String,
    },
    /// The database has no room.
    #[error("{path} has {free_mib} MiB left, which is too little for etcd: remove files or enlarge the disk")]
    Full {
        /// Where.
        path: PathBuf,
        /// The room that is left.
        free_mib: u64,
    },
    /// There is a database that this node has not made.
    #[error("{directory} has a database of another cluster: move it to another directory")]
    Occupied {
        /// Where.
        directory: PathBuf,
    },
    /// The node changed its part.
    #[error("this node is a {is}, and its spec says {should}: remove it from the cluster first")]
    Part {
        /// What it is.
        is: &'static str,
        /// What it should be.
        should: &'static str,
    },
}

fn last(why: &Option<String>) -> String {
    why.as_ref().map(|w| format!(": {w}")).unwrap_or_default()
}

impl From<(PathBuf, io::Error)> for KubernetesError {
    fn from((path, source): (PathBuf, io::Error)) -> Self {
        Self::File { path, source }
    }
}

/// Adds the action to the API's error.
pub fn api(action: &'static str) -> impl FnOnce(ApiError) -> KubernetesError {
    move |source| KubernetesError::Api { action, source }
}
