//! Errors from running a pod.

use crate::lan::LanError;
use ipnet::Ipv4Net;
use kube::config::InClusterError;
use std::path::PathBuf;
use stead_agent::{ClientError, pki::PkiError};
use stead_core::{
    Bytes, EngineKind, Failure, FailureKind, ImageName, NodeName, format::NewerFormat, names::NameError,
};
use stead_network::kernel_net::KernelNetError;
use stead_os::PathError;
use stead_standalone::StandaloneError;
use stead_switch::SwitchError;
use tokio::task::JoinError;

/// An error that prevents a pod from becoming or remaining a cluster member.
#[derive(Debug, thiserror::Error)]
pub enum PodError {
    // The pod's configuration or environment must be changed.
    #[error("image: the pod contains no Incus or LXD image{}", .0.as_ref().map_or(String::new(), |name| format!(" named {name}")))]
    NoImage(Option<ImageName>),
    #[error("image: the pod contains several images with an engine; choose one with `image` in the pod file")]
    AmbiguousImage,
    #[error(
        "engine: the pod file requests {requested}, but image {image} contains {found}; build the pod with \
         `stead image build pod` for Incus or `stead image build pod-lxd` for LXD"
    )]
    EngineMismatch { requested: EngineKind, image: ImageName, found: EngineKind },
    /// The backend was chosen on the command line, and conflicts with a key of the pod file.
    #[error("{key}: {reason}")]
    BackendConflict { key: String, reason: String },
    #[error("the pod's host name is not a valid member name")]
    InvalidHostName(#[source] NameError),
    #[error("peers: the host name {0} has no ordinal; name the pods {0}-0, {0}-1 and so on")]
    NoOrdinal(NodeName),
    #[error("peers.services: pod {pod} has the host name {name}, which belongs to another cluster member")]
    HostNameTaken { pod: String, name: NodeName },
    #[error("peers.services: {0} is not a StatefulSet pod: its name has no ordinal")]
    NotInStatefulSet(NodeName),
    #[error("peers.services: cannot load the in-cluster Kubernetes configuration")]
    NoInClusterConfig(#[source] Box<InClusterError>),
    #[error("not running in a Kubernetes pod")]
    NotInKubernetes(#[source] Box<InClusterError>),
    #[error("lan: {lan} overlaps with {reserved}, {description}; choose another subnet")]
    LanOverlaps { lan: Ipv4Net, reserved: Ipv4Net, description: &'static str },
    #[error("lan: {lan} fits only {capacity} pods, but {name} is pod number {number}; {fix}")]
    LanTooSmall { lan: Ipv4Net, capacity: usize, name: NodeName, number: u32, fix: &'static str },
    /// Contains each rejected mode with its unmet requirements.
    #[error("cannot run a node in this pod: {}", .0.join("; "))]
    NoUsableMode(Vec<String>),
    #[error(
        "machine {0} already exists and does not belong to a pod; change the pod's host name, or remove \
         the machine with `stead machine rm {0}`"
    )]
    NotAPodMachine(NodeName),
    #[error("storage: {0} is already used as the data disk")]
    SameDisk(PathBuf),
    #[error(
        "{name}: permission denied on {path}; add the pod's user to group {group} or, for a block device, {hint}"
    )]
    VolumeDenied { name: String, path: PathBuf, group: u32, hint: &'static str },
    #[error(
        "{path} belongs to member {member} on LAN {lan}, but this pod is {own_member} on {own_lan}; a \
         member's name and LAN cannot change, so restore the original host name and `lan`, or use other volumes"
    )]
    VolumeOfOtherMember {
        path: PathBuf,
        member: NodeName,
        lan: Ipv4Net,
        own_member: NodeName,
        own_lan: Ipv4Net,
    },
    #[error(
        "{path} is {}, but was {recorded} when this node was a cluster member; restore it. If that is not \
         possible, empty {data} as well. That deletes this member's database, and the pod then starts \
         without its instances",
        if *.size == Bytes(0) { "missing or empty".to_owned() } else { format!("only {}", .size) }
    )]
    DiskShrank { path: PathBuf, size: Bytes, recorded: Bytes, data: PathBuf },

    // Runtime failures.
    #[error("the node of {name} failed: {reason}")]
    NodeFailed { name: NodeName, reason: String },
    #[error(
        "peers: {} does not resolve to any address, not even this pod's; use a headless Service with \
         publishNotReadyAddresses",
        .0.join(" or ")
    )]
    PeersUnresolved(Vec<String>),
    #[error("cannot determine whether a cluster already exists: no response from {}", .0.join(" and "))]
    PeersUnresponsive(Vec<String>),
    #[error("no other member is online")]
    NoOnlineMember,
    #[error("cannot restore evacuated instances")]
    Restore(#[source] Box<ClientError>),
    #[error(transparent)]
    NewerFormat(#[from] NewerFormat),
    /// A task in this process panicked.
    #[error("an internal task failed")]
    Task(#[from] JoinError),
    #[error(transparent)]
    Machine(#[from] StandaloneError),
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
            Self::NoImage(_)
            | Self::AmbiguousImage
            | Self::EngineMismatch { .. }
            | Self::BackendConflict { .. }
            | Self::InvalidHostName(_)
            | Self::NoOrdinal(_)
            | Self::HostNameTaken { .. }
            | Self::NotInStatefulSet(_)
            | Self::NoInClusterConfig(_)
            | Self::NotInKubernetes(_)
            | Self::LanOverlaps { .. }
            | Self::LanTooSmall { .. }
            | Self::NoUsableMode(_)
            | Self::NotAPodMachine(_)
            | Self::SameDisk(_)
            | Self::VolumeDenied { .. }
            | Self::VolumeOfOtherMember { .. }
            | Self::DiskShrank { .. } => FailureKind::BadInput,
            Self::Task(_) => FailureKind::Internal,
            Self::Machine(source) => source.failure_kind(),
            Self::Agent(source) => source.failure_kind(),
            Self::Switch(source) => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Machine(source) => source.hint(),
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
            _ => None,
        }
    }
}
