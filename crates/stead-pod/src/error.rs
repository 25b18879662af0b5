//! Errors from running a pod.

use crate::lan::LanError;
use stead_agent::{ClientError, pki::PkiError};
use stead_cluster::ClusterError;
use stead_machine::kernel_net::KernelNetError;
use stead_model::{Failure, FailureKind};
use stead_os::PathError;
use stead_switch::SwitchError;

/// An error that prevents a pod from becoming or remaining a cluster member.
#[derive(Debug, thiserror::Error)]
pub enum PodError {
    /// The pod's configuration is invalid.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A request to the node's agent or a peer's agent failed.
    #[error(transparent)]
    Agent(#[from] ClientError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Switch(#[from] SwitchError),
    /// The kernel network could not be set up.
    #[error(transparent)]
    Network(#[from] KernelNetError),
    #[error(transparent)]
    Lan(#[from] LanError),
    /// A Kubernetes API request failed.
    #[error("cannot {what}")]
    Kubernetes {
        /// The action that failed, as a verb phrase.
        what: &'static str,
        #[source]
        source: Box<kube::Error>,
    },
    #[error(transparent)]
    Path(#[from] PathError),
}

impl Failure for PodError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Refused(_) => FailureKind::BadInput,
            Self::Cluster(source) => source.failure_kind(),
            Self::Agent(source) => source.failure_kind(),
            Self::Switch(source) => source.failure_kind(),
            Self::Pki(_) | Self::Path(_) | Self::Lan(_) | Self::Network(_) | Self::Kubernetes { .. } => {
                FailureKind::Failed
            }
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Cluster(source) => source.hint(),
            Self::Agent(source) => source.hint(),
            Self::Switch(source) => source.hint(),
            Self::Kubernetes { source, .. } => match &**source {
                kube::Error::Api(status) if status.code == 403 => Some(
                    "the pod's service account lacks a permission; the Role in the `stead` chart lists the \
                     required ones"
                        .to_owned(),
                ),
                _ => None,
            },
            Self::Refused(_) | Self::Pki(_) | Self::Path(_) | Self::Lan(_) | Self::Network(_) => None,
        }
    }
}
