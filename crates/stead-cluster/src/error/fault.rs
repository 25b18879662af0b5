//! Failures to inject or heal a fault.

use super::ClusterError;
use stead_agent::ClientError;
use stead_core::{ClusterName, Failure, FailureKind, NodeName};
use stead_machine::MachineError;

#[derive(Debug, thiserror::Error)]
pub enum FaultProblem {
    /// The options of a fault are invalid for this cluster.
    #[error("{0}")]
    Invalid(String),
    /// Contains the description of a service, pod or instance.
    #[error("{0} does not exist or is not running")]
    NotRunning(String),
    #[error("{0} has no writable filesystem to fill")]
    NotMounted(String),
    /// Contains the description of the fault.
    #[error("cannot inject \"{0}\": no file with data on the node's disks matches")]
    NoFile(String),
    /// Contains the description of the pod.
    #[error(
        "cannot partition {0}: its node still runs the stead-node of an earlier release, which lets NodePort traffic through"
    )]
    LeakyPartition(String),
    #[error("cannot change the fault \"{fault}\"")]
    Backend {
        fault: String,
        #[source]
        source: MachineError,
    },
    /// The network's supervisor has reported an error.
    #[error("{0}")]
    Network(String),
    #[error("another process has been changing the cluster's faults for too long")]
    Busy,
    #[error("{0} is replaced once all other nodes run, because joining it would start them")]
    Deferred(NodeName),
    /// A fault keeps a node from responding.
    #[error("node {node} is {state} by an injected fault: {effect}")]
    Unresponsive { cluster: ClusterName, node: NodeName, state: &'static str, effect: String },
}

impl FaultProblem {
    /// Returns whether the error shows that the node cannot have the fault at all.
    pub fn is_unsupported(error: &ClusterError) -> bool {
        match error {
            ClusterError::Agent(error) => matches!(**error, ClientError::Unsupported { .. }),
            ClusterError::Fault(problem) => problem.is_bad_input(),
            _ => false,
        }
    }
}

impl Failure for FaultProblem {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Invalid(_)
            | Self::NotRunning(_)
            | Self::NotMounted(_)
            | Self::NoFile(_)
            | Self::LeakyPartition(_) => FailureKind::BadInput,
            Self::Backend { source, .. } => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotRunning(_) => Some("`stead status -v` lists the services, pods and instances".into()),
            Self::NotMounted(_) => {
                Some("create a filesystem on the disk and mount it on the node first".into())
            }
            Self::LeakyPartition(_) => Some(
                "rebuild the image with `stead image build`, and run `stead up`, which restarts the nodes"
                    .into(),
            ),
            Self::Deferred(_) => Some("run `stead up CLUSTER` to run all nodes".into()),
            Self::Unresponsive { cluster, .. } => Some(format!(
                "run `stead heal {cluster}` to end all faults, or `stead up {cluster}` to run all nodes"
            )),
            _ => None,
        }
    }
}
