//! Requests that cannot succeed as given. All of them are bad input, because retrying cannot help.

use std::{io, path::PathBuf};
use stead_core::{
    ClusterName, EngineKind, ImageName, NodeName, ParseError, SpecError,
    names::{NameError, SnapshotName},
};
use stead_machine::backend::ForksUnsupported;
use stead_spec::{Backend, faults::FaultError};

/// Why a request is invalid for this cluster, image or host.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// A key of the cluster file has an invalid value.
    #[error("{key}: {reason}")]
    Key { key: String, reason: String },
    #[error(transparent)]
    Syntax(SpecError),
    #[error(transparent)]
    Name(NameError),
    #[error("node {node}: {problem}")]
    Node { node: NodeName, problem: NodeProblem },
    #[error("{} {problem}", .path.display())]
    File { path: PathBuf, problem: FileProblem },
    #[error("directory {} does not exist", .0.display())]
    NoDirectory(PathBuf),
    #[error("manifests {entry}: {problem}")]
    Manifests { entry: String, problem: ManifestProblem },
    #[error("manifest {}: {problem}", .path.display())]
    Manifest { path: PathBuf, problem: ManifestProblem },

    #[error("cluster {0} has no engine, so there is nothing for a client to connect to")]
    NoEngine(ClusterName),
    #[error("this command requires Incus or LXD, but cluster {cluster} has `engine: {engine}`")]
    NotIncusOrLxd { cluster: ClusterName, engine: EngineKind },
    #[error("{feature} require Kubernetes, but cluster {cluster} has `engine: {engine}`")]
    NotKubernetes { cluster: ClusterName, engine: EngineKind, feature: &'static str },
    #[error("cluster {cluster} requires engine {engine}, but image {image} contains {found}")]
    EngineMismatch { cluster: ClusterName, engine: EngineKind, image: ImageName, found: EngineKind },
    #[error("cluster {cluster} has a `kubernetes` section, but the engine of image {image} is {engine}")]
    UnusedKubernetesSection { cluster: ClusterName, image: ImageName, engine: EngineKind },
    #[error("image {0} is an instance image and cannot boot as a node")]
    NotBootable(ImageName),
    #[error(
        "network {network} of cluster {cluster} is IPv6-only, but the host kernel has IPv6 disabled; add `ipv4` \
         to the network, or boot the host without ipv6.disable=1"
    )]
    Ipv6Disabled { cluster: ClusterName, network: String },

    /// A version, role or address change that a running cluster does not support.
    #[error("cluster {cluster}: {reason}")]
    UnsupportedChange { cluster: ClusterName, reason: String },
    /// A node's agent speaks a newer protocol. Contains the agent client's message.
    #[error("{0}")]
    NewerAgent(String),
    #[error(
        "machines of cluster {0} are still running, although its files were deleted; stop them with `stead down {0}`"
    )]
    Orphans(ClusterName),
    #[error(
        "the restore of cluster {cluster} was interrupted and its nodes may be inconsistent; finish it with `{command}`"
    )]
    RestoreInterrupted { cluster: ClusterName, command: String },
    #[error("{cluster} has several Kubernetes clusters; choose one with {}", select_options(.known))]
    NoSelection { cluster: ClusterName, known: Vec<NodeName> },
    #[error(
        "{cluster} has no Kubernetes cluster {name}; {}",
        match .known.is_empty() {
            true => "its file does not set `kubernetes.clusters`".to_owned(),
            false => format!("choose one with {}", select_options(.known)),
        }
    )]
    UnknownSelection { cluster: ClusterName, name: NodeName, known: Vec<NodeName> },
    #[error("the cluster file of {cluster} has no node count for role {role}")]
    UnknownRole { cluster: ClusterName, role: NodeName },
    #[error(
        "cluster {cluster} lists its {listed} nodes by name and cannot be scaled to {count}; add the nodes to the \
         cluster file and run `stead up FILE`"
    )]
    NodesListed { cluster: ClusterName, listed: usize, count: u32 },

    #[error("the disks of cluster {cluster} are volumes on remote {remote}; export them there")]
    SaveOnRemote { cluster: ClusterName, remote: String },
    #[error(
        "cluster {0} is running, so its disks are not consistent; stop it with `stead down {0} --keep-disks` and \
         restart it later with `stead up`"
    )]
    SaveWhileRunning(ClusterName),
    #[error(
        "cluster {0} already exists on this host; stop it with `stead down {0} --keep-disks` and load the saved \
         cluster into another `--state-dir`"
    )]
    AlreadyExists(ClusterName),
    #[error("snapshot {name} {problem}")]
    Snapshot { name: SnapshotName, problem: SnapshotProblem },

    #[error("the links of cluster {cluster} are on remote {remote} and cannot be accessed from this host")]
    LinksOnRemote { cluster: ClusterName, remote: String },
    /// A link name is unknown or ambiguous.
    #[error(transparent)]
    UnknownLink(ParseError),
    #[error(transparent)]
    Fault(FaultError),
    #[error("the cluster file of {0} defines no `faults`")]
    NoFaults(ClusterName),
    #[error("node {node} has no address{}", .network.as_ref().map(|name| format!(" on {name}")).unwrap_or_default())]
    NoAddress { node: String, network: Option<String> },
    /// Why the destination of a trace or a connection cannot be used.
    #[error("{0}")]
    Destination(String),

    #[error("a local cluster named {0} already exists; choose another name for the bare-metal cluster")]
    LocalClusterExists(ClusterName),
    #[error("{0} is a bare-metal cluster; Stead cannot control the power of its machines")]
    MetalPower(ClusterName),
    #[error("{0} is a bare-metal cluster; Stead has no access to its links")]
    MetalLinks(ClusterName),
    #[error("{0} is a bare-metal cluster; Stead has no access to its disks")]
    MetalDisks(ClusterName),
    #[error("{0}")]
    MetalRoute(String),
    #[error(
        "{0} boots over the network, so it cannot be restarted without a server; start `stead cluster serve FILE` first"
    )]
    MetalNotServed(NodeName),
    #[error(
        "cannot apply the change, because {node} {reason}; start `stead cluster serve FILE` to generate the new spec, and \
         write the machine's boot medium again"
    )]
    MetalBootMedium { node: NodeName, reason: &'static str },
    #[error(
        "Stead cannot delete the disks of the bare-metal cluster {0}; power its machines off with `stead down {0} --keep-disks`"
    )]
    MetalDelete(ClusterName),
    #[error("--erase names {0}, which is not a server of this cluster")]
    MetalEraseUnknown(NodeName),
    #[error(
        "cannot wipe the disks of {node}, because {reason}; try again once it is running, or leave it out of `--erase` to \
         remove it with its disks unchanged"
    )]
    MetalWipe { node: NodeName, reason: &'static str },
    #[error(
        "{0} is missing, and the running machines would not trust a new CA; restore the file, or move its directory \
         away to replace the CA and then reboot every machine"
    )]
    MetalCaLost(PathBuf),
}

/// Why a node cannot run as the cluster file describes it.
#[derive(Debug, thiserror::Error)]
pub enum NodeProblem {
    #[error(
        "the first node must initialise the {engine} cluster, but its role {role} does not run the engine; list \
         another role first"
    )]
    FirstIsNotMember { engine: EngineKind, role: String },
    #[error("backend {backend} is not available on this host: {}", .missing.join(", "))]
    BackendUnavailable { backend: Backend, missing: Vec<String> },
    #[error(
        "image {image} has no kernel, which the {backend} backend requires; add a kernel to the recipe, or use one \
         of these backends: {alternatives}"
    )]
    NoKernel { image: ImageName, backend: Backend, alternatives: String },
    #[error(
        "kernel_arguments cannot be used with the {0} backend, which shares the host's kernel; use `backend: qemu`"
    )]
    KernelArguments(Backend),
    #[error("fork: {0}")]
    Fork(ForksUnsupported),
    #[error("engine {0} cannot run on a remote, because its instances would get no IP addresses")]
    EngineOnRemote(EngineKind),
    #[error(
        "{engine} requires `privileged: true` in `machine`; this gives root on a node root access to the member of \
         {remote} that hosts it"
    )]
    NotPrivileged { engine: EngineKind, remote: String },
    #[error(
        "the host kernel does not support {0}; use `machine: {{backend: qemu}}` to give nodes their own kernel"
    )]
    NoDriver(&'static str),
}

/// Why a snapshot cannot be taken or used. Each message continues a sentence that starts with its name.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotProblem {
    #[error("does not exist; list the snapshots with `stead snapshot ls`")]
    NotFound,
    #[error("already exists; choose another name, or delete it with `stead snapshot rm NAME`")]
    Exists,
    #[error("cannot be taken, because the disks of cluster {0} are not on this host")]
    DisksElsewhere(ClusterName),
    #[error(
        "cannot be taken, because {0} keeps its state in memory; give the nodes a disk with `role: data`"
    )]
    NoDataDisk(NodeName),
    #[error(
        "cannot be taken, because a change to cluster {0} was interrupted; finish it with `stead up {0}`"
    )]
    Unfinished(ClusterName),
    #[error(
        "cannot be taken without restarting cluster {cluster} with another image, because {image} has changed or was removed; run \
         `stead up {cluster}` or `stead down {cluster} --keep-disks` first"
    )]
    ImageChanged { cluster: ClusterName, image: ImageName },
    #[error(
        "cannot be used for the existing cluster {0}, which was not made from it; choose another name, or delete that \
         cluster and its data with `stead down {0}`"
    )]
    OtherCluster(ClusterName),
    #[error(
        "cannot be used to create {cluster}, which exists and was not made from it; choose another name, or discard \
         its changes with `stead snapshot restore {cluster} {snapshot}`"
    )]
    NeedsReset { cluster: ClusterName, snapshot: SnapshotName },
    #[error(
        "cannot be taken, because the key rotation of cluster {0} has not finished; see `stead status {0}`"
    )]
    HalfRotated(ClusterName),
    #[error("cannot include memory, because {0}")]
    Memory(MemoryProblem),
    #[error("is damaged: {} is missing or has the wrong size; no cluster was changed", .0.display())]
    Damaged(PathBuf),
    #[error("is damaged: pki/ca.pem and pki/ca.key are not a valid CA; no cluster was changed")]
    DamagedCa,
    #[error(
        "cannot reset {cluster} alone, because {reason}; without --select, the command resets the whole lab"
    )]
    CannotSelect { cluster: NodeName, reason: &'static str },
    #[error("cannot be used with --rotate-keys, because {0}")]
    CannotRotate(&'static str),
    #[error(
        "may still share its keys with the existing cluster {cluster}; to discard that cluster's data and give it new \
         keys, run `stead snapshot restore {cluster} {snapshot} --rotate-keys`"
    )]
    NotRotated { cluster: ClusterName, snapshot: SnapshotName },
}

fn select_options(names: &[NodeName]) -> String {
    Vec::from_iter(names.iter().map(|name| format!("`--select {name}`"))).join(" or ")
}

/// Why the memory of a cluster cannot be saved.
#[derive(Debug, thiserror::Error)]
pub enum MemoryProblem {
    #[error("{0} uses the {1} backend; omit --memory, or use the qemu or firecracker backend")]
    Backend(NodeName, Backend),
    #[error("{0} has `mounts`; omit --memory")]
    Mounts(NodeName),
    #[error("{0} is not running; start it with `stead up {1}`")]
    Stopped(NodeName, ClusterName),
    #[error("{0} has a fault; end it with `stead heal {1}`")]
    Fault(String, ClusterName),
}

/// Why a file that the user named cannot be used. Each message continues a sentence that starts with the path.
#[derive(Debug, thiserror::Error)]
pub enum FileProblem {
    #[error("already exists")]
    Exists,
    #[error("cannot be read: {0}")]
    Unreadable(io::Error),
    #[error("is a dangling symlink")]
    DanglingSymlink,
    #[error("is not a file")]
    NotAFile,
    #[error("is not a kubeconfig")]
    NotKubeconfig,
    #[error("is not a kubeconfig: {0} is not a list")]
    KubeconfigList(&'static str),
    #[error("is not a cluster backup")]
    NotBackup,
    #[error("is an incomplete backup: {0} is missing or truncated")]
    IncompleteBackup(&'static str),
    #[error("is not a saved cluster: {0}")]
    NotSavedCluster(String),
}

impl FileProblem {
    pub fn at(self, path: impl Into<PathBuf>) -> RequestError {
        RequestError::File { path: path.into(), problem: self }
    }
}

/// Why a Kubernetes manifest cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ManifestProblem {
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error("the directory contains no *.yaml, *.yml, *.json files")]
    EmptyDirectory,
    #[error("not a regular file")]
    NotAFile,
    #[error("the total size of all manifests exceeds {limit_mib} MiB")]
    TooLarge { limit_mib: usize },
    /// The YAML parser's message.
    #[error("{0}")]
    Syntax(String),
    #[error("document {0} is not a Kubernetes resource: apiVersion or kind is missing")]
    NotAResource(usize),
}
