//! The error type for cluster operations, with its exit code classification and hints.

mod fault;
mod request;
mod runtime;
mod unhealthy;

pub use fault::FaultProblem;
pub use request::{FileProblem, ManifestProblem, MemoryProblem, NodeProblem, RequestError, SnapshotProblem};
pub use runtime::{ClientConfigError, NotUp, RebootError};
pub use unhealthy::Unhealthy;

use std::{io, path::PathBuf};
use stead_agent::{ClientError, pki::PkiError};
use stead_core::{ClusterName, Failure, FailureKind, NodeName};
use stead_files::state::StateError;
use stead_image::ImageError;
use stead_incus::quorum::NoQuorum;
use stead_machine::TeardownError;
use stead_metal::ServeError;
use stead_network::capture::CaptureError;
use stead_os::CommandError;
use tokio::task::JoinError;

/// An error from a cluster operation.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("cluster {0} not found on this host")]
    NoCluster(ClusterName),
    #[error("node {node} not found in cluster {cluster}; its nodes are {}", .have.join(", "))]
    NoNode { cluster: ClusterName, node: String, have: Vec<String> },
    #[error("cluster {0} is locked by another command")]
    Busy(ClusterName),
    #[error("the name {cluster} is already used on this host by a cluster in state directory {}", .state_dir.display())]
    NameTaken { cluster: ClusterName, state_dir: PathBuf },
    #[error("cannot {action} {path}")]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("state file {path} is damaged: {reason}")]
    Damaged { path: PathBuf, reason: String },
    #[error(transparent)]
    Request(Box<RequestError>),
    #[error(transparent)]
    NotUp(#[from] NotUp),
    #[error("the client configuration from {node} {problem}")]
    ClientConfig { node: NodeName, problem: Box<ClientConfigError> },
    #[error(transparent)]
    Reboot(Box<RebootError>),
    #[error(transparent)]
    Fault(Box<FaultProblem>),
    #[error(transparent)]
    Unhealthy(Box<Unhealthy>),
    #[error(transparent)]
    Serve(Box<ServeError>),
    #[error("another `stead cluster serve` is already serving these machines")]
    AlreadyServed,
    #[error("cannot stop the machines of cluster {cluster}: processes {} are still running", .pids.join(", "))]
    StillRunning { cluster: ClusterName, pids: Vec<String> },
    #[error("node {0} has no certificate")]
    NoCertificate(NodeName),
    /// A task in this process panicked.
    #[error("cannot {task}: an internal task failed")]
    Task {
        /// A verb phrase that describes the task.
        task: &'static str,
        #[source]
        source: JoinError,
    },
    #[error("cannot unmount the layers of cluster {cluster}")]
    Layers {
        cluster: ClusterName,
        #[source]
        source: TeardownError,
    },
    /// Some resources of the cluster's machines are still on the host.
    #[error("cannot clean up the machines of cluster {cluster}")]
    Cleanup {
        cluster: ClusterName,
        #[source]
        source: TeardownError,
    },
    #[error(transparent)]
    Image(#[from] ImageError),
    /// A state directory cannot be removed safely.
    #[error(transparent)]
    State(StateError),
    #[error("cannot set up or remove the network of cluster {cluster}")]
    Network {
        cluster: ClusterName,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("cannot monitor the network of cluster {cluster}")]
    Watch {
        cluster: ClusterName,
        #[source]
        source: Box<CaptureError>,
    },
    /// A machine could not be started, stopped or cleaned up.
    #[error("cannot {action} machine {node}")]
    Machine {
        action: &'static str,
        node: NodeName,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A running machine failed during a snapshot with memory, for example because it lost power.
    #[error("cannot {action} machine {node}")]
    SavingMemory {
        action: &'static str,
        cluster: ClusterName,
        node: NodeName,
        #[source]
        source: Box<stead_machine::MachineError>,
    },
    #[error("cannot place the nodes on the remote")]
    Placement(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot create certificates for cluster {cluster}")]
    Pki {
        cluster: ClusterName,
        #[source]
        source: Box<PkiError>,
    },
    /// A node did not reach its desired state.
    #[error("node {node}: {reason}{}", if .tail.is_empty() { String::new() } else { format!("\n{}", .tail) })]
    Node {
        cluster: ClusterName,
        node: NodeName,
        reason: String,
        /// The last lines of the node's console and logs.
        tail: String,
    },
    /// A node's in-memory state could not be written to a disk. The node is still running.
    #[error("cannot save the engine state of {node} to disk, so the node was not stopped")]
    StateNotSaved {
        cluster: ClusterName,
        node: NodeName,
        #[source]
        source: Box<ClusterError>,
    },
    /// A node has lost its state. Rejoining it would delete instances or volumes that the plan does not list as
    /// deleted.
    #[error(
        "{node} lost its engine state and cannot recover its storage pool; Stead did not rejoin it to the \
         cluster, because that would delete {what}"
    )]
    WouldDelete {
        cluster: ClusterName,
        node: NodeName,
        /// An online member.
        through: NodeName,
        /// The name of the engine's client binary.
        client: &'static str,
        /// The instances and volumes that would be deleted.
        what: String,
    },
    /// The cluster file no longer lists the disk that holds a member's storage pool.
    #[error(
        "disk {disk} holds the storage pool of {node}, but the cluster file no longer lists it as a storage disk"
    )]
    PoolDropped { node: NodeName, disk: String, file: PathBuf },
    /// Removing a member would lose data. The reason names the node.
    #[error("{reason}")]
    HoldsData { cluster: ClusterName, node: NodeName, reason: String, is_running: bool },
    /// `list` has one line for each node.
    #[error("refusing to erase data of cluster {cluster}:{list}")]
    WouldErase { cluster: ClusterName, list: String, hint: String },
    /// A command on a node failed.
    #[error("node {node}: {reason}")]
    Program {
        node: NodeName,
        /// The failure, including the command's output.
        reason: String,
    },
    #[error(transparent)]
    Agent(Box<ClientError>),
    #[error("cannot {action} of cluster {cluster}")]
    Engine {
        action: &'static str,
        cluster: ClusterName,
        #[source]
        source: Box<stead_incus::Error>,
    },
    #[error("the engine of cluster {cluster} is unavailable")]
    NoQuorum {
        cluster: ClusterName,
        #[source]
        source: NoQuorum,
    },
    /// A plan failed verification. Nothing was changed.
    #[error("the plan for cluster {cluster} failed verification; nothing was changed")]
    InvalidPlan {
        cluster: ClusterName,
        #[source]
        flaw: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The cluster changed while each plan was being applied.
    #[error("cluster {cluster} kept changing; gave up after {plans} plans; last change: {reason}")]
    Unsettled { cluster: ClusterName, plans: usize, reason: String },
    /// The last copy of the engine's state was lost while a plan was being applied. Replanning does not recover from
    /// this: a command initialises a new cluster only if its first plan called for that.
    #[error("cluster {cluster}: {reason}, and no remaining member has the engine's state")]
    StateLost { cluster: ClusterName, reason: String },
    /// A command on this host failed.
    #[error("cannot {action} {path}")]
    Command {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: Box<CommandError>,
    },
    #[error("{} errors:\n{}", .0.len(), .0.iter().map(|e| format!("- {}", chain(e))).collect::<Vec<_>>().join("\n"))]
    Several(Vec<ClusterError>),
}

pub use stead_os::chain;

/// Implements `From` for errors that are boxed to keep `ClusterError` small.
macro_rules! from_boxed {
    ($($variant:ident($source:ty)),+) => {$(
        impl From<$source> for ClusterError {
            fn from(source: $source) -> Self {
                Self::$variant(Box::new(source))
            }
        }
    )+};
}
from_boxed!(
    Agent(ClientError),
    Request(RequestError),
    Fault(FaultProblem),
    Reboot(RebootError),
    Unhealthy(Unhealthy),
    Serve(ServeError)
);

impl From<StateError> for ClusterError {
    fn from(error: StateError) -> Self {
        match error {
            StateError::Io { action, path, source } => Self::File { action, path, source },
            StateError::Damaged { path, reason } => Self::Damaged { path, reason },
            other => Self::State(other),
        }
    }
}

impl ClusterError {
    /// Returns the key of the cluster file and the reason, if the error is about the value of one key.
    pub fn key(&self) -> Option<(&str, &str)> {
        let Self::Request(request) = self else { return None };
        let RequestError::Key { key, reason } = &**request else { return None };
        Some((key, reason))
    }

    pub(crate) fn is_refused_removal(&self) -> bool {
        match self {
            Self::Several(errors) => errors.iter().all(Self::is_refused_removal),
            _ => matches!(self, Self::HoldsData { .. } | Self::WouldErase { .. }),
        }
    }

    /// Returns a closure for `map_err` that wraps an I/O error.
    pub fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }
    /// Combines errors into one. Returns `Ok` if there are none.
    pub fn all(errors: Vec<Self>) -> Result<(), Self> {
        if errors.is_empty() { Ok(()) } else { Err(Self::combined(errors)) }
    }
    pub(crate) fn combined(mut errors: Vec<Self>) -> Self {
        // Parallel steps can fail for the same reason.
        errors.dedup_by_key(|error| chain(error));
        if errors.len() == 1 { errors.remove(0) } else { Self::Several(errors) }
    }
}

impl Failure for ClusterError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NoCluster(_)
            | Self::NoNode { .. }
            | Self::Request(_)
            | Self::NameTaken { .. }
            | Self::PoolDropped { .. } => FailureKind::BadInput,
            Self::Task { .. } | Self::InvalidPlan { .. } | Self::NoCertificate(_) => FailureKind::Internal,
            Self::Fault(source) => source.failure_kind(),
            Self::Serve(source) => source.failure_kind(),
            Self::Image(source) => source.failure_kind(),
            Self::State(source) => source.failure_kind(),
            Self::Agent(source) => source.failure_kind(),
            Self::Engine { source, .. } => source.failure_kind(),
            Self::Watch { source, .. } => source.failure_kind(),
            // The errors may be of different kinds. Classify them as bad input only if every one of them is.
            Self::Several(errors) if errors.iter().all(Self::is_bad_input) => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoCluster(_) => {
                Some("run `stead ls` to list clusters, or `stead create` to create one".into())
            }
            Self::NameTaken { cluster, state_dir } => Some(format!(
                "rename one of the clusters, or stop the other one with `stead --state-dir {} down \
                 {cluster} --keep-disks`",
                state_dir.display()
            )),
            Self::Damaged { .. } => {
                Some("repair the file or restore it from a backup; nothing was changed".into())
            }
            Self::StateNotSaved { cluster, node, .. } => Some(format!(
                "the node needs enough free memory for a second copy of its images; run `stead logs \
                 {cluster} {node}` for details"
            )),
            Self::WouldDelete { cluster, node, through, client, .. } => Some(format!(
                "images built by this version of Stead can recover a btrfs pool: rebuild the image with \
                 `stead image build`, then run `stead up CLUSTER`. If the data is lost, delete the records \
                 with `stead exec {cluster} {through} -- {client} cluster remove --force --yes {node}`"
            )),
            Self::PoolDropped { disk, file, .. } => Some(format!(
                "add disk {disk} with `role: storage` back to the cluster file. To discard the pool and \
                 its instances instead, move {} elsewhere first",
                file.display()
            )),
            Self::HoldsData { cluster, node, is_running: false, .. } => Some(format!(
                "{node} stays in the cluster; start it with `stead up {cluster}`, so that its data can be moved or \
                 deleted. If that is refused too, first scale the cluster back to its previous size"
            )),
            Self::Busy(_) => {
                Some("wait for the other command to finish, or interrupt it; it can be resumed later".into())
            }
            Self::NotUp(reason) => Some(format!("run `stead up {}` to start it", reason.cluster())),
            Self::Node { tail, .. } if tail.is_empty() => Some("run `stead up CLUSTER` to resume".into()),
            Self::Node { cluster, node, .. } => Some(format!(
                "check `stead logs {cluster} {node}` and `stead node console {cluster} {node}`, then run `stead \
                 up {cluster}` to resume. If the node is in rescue mode, fix the cause and run `stead node reset {cluster} \
                 {node}` first"
            )),
            Self::InvalidPlan { cluster, .. } => Some(format!(
                "this is a bug in Stead; report it with the cluster file and the output of `stead status \
                 {cluster} --json`"
            )),
            Self::Unsettled { .. } => Some("run `stead up CLUSTER` to resume".into()),
            Self::StateLost { .. } => {
                Some("`stead up CLUSTER --dry-run` shows what a new, empty engine cluster would erase".into())
            }
            Self::Machine { .. } => Some("run `stead doctor` to check this host's requirements".into()),
            Self::SavingMemory { cluster, node, .. } => Some(format!(
                "no snapshot was taken; check with `stead status {cluster}` that {node} is still running"
            )),
            Self::Image(source) => source.hint(),
            Self::Agent(source) => source.hint(),
            Self::Engine { source, .. } => source.hint(),
            Self::NoQuorum { source, .. } => source.hint(),
            Self::Fault(source) => source.hint(),
            Self::Reboot(source) => source.hint(),
            Self::Unhealthy(source) => source.hint(),
            Self::Serve(source) => source.hint(),
            Self::WouldErase { hint, .. } => Some(hint.clone()),
            Self::Several(errors) => errors.iter().find_map(Failure::hint),
            _ => None,
        }
    }
}
