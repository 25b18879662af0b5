//! The error type for standalone machines, with its exit code classification and hints.

use ipnet::Ipv4Net;
use std::{error::Error, io, path::PathBuf};
use stead_agent::{ClientError, pki::PkiError};
use stead_core::{Bytes, Failure, FailureKind, ImageName, MacAddress, NodeName, names::NameError};
use stead_files::state::StateError;
use stead_image::ImageError;
use stead_machine::{
    MachineError,
    backend::ForksUnsupported,
    node::wait::{NotReady, WaitError},
};
use stead_os::{CommandError, PathError, chain};
use stead_spec::Backend;

pub(crate) type Result<T, E = StandaloneError> = std::result::Result<T, E>;

/// An error from an operation on a standalone machine.
#[derive(Debug, thiserror::Error)]
pub enum StandaloneError {
    // Invalid machine files.
    #[error("{key} {reason}")]
    InvalidKey { key: String, reason: String },
    #[error(transparent)]
    InvalidName(#[from] NameError),
    #[error("{key}: {value} is not between {min} and {max}")]
    OutOfRange { key: &'static str, value: String, min: String, max: String },
    #[error("balloon size {balloon} must be less than the machine's memory ({memory})")]
    BalloonTooLarge { balloon: Bytes, memory: Bytes },
    #[error("disk {path}: {problem}")]
    Disk { path: PathBuf, problem: DiskProblem },
    #[error("{0} is a named pipe, not a file")]
    NamedPipe(PathBuf),
    #[error("disk {0} is specified more than once")]
    DuplicateDisk(PathBuf),
    #[error("{0} already exists and is not a Stead root disk; choose another path")]
    NotARootDisk(PathBuf),
    #[error("cannot write the console log to {0}: it is a disk of the machine")]
    ConsoleLogIsDisk(PathBuf),
    #[error("metadata {path}: {problem}")]
    Metadata { path: PathBuf, problem: MetadataProblem },
    #[error("vsock {0}: path exists and is not a socket")]
    VsockPathTaken(PathBuf),
    #[error("vsock {0}: the socket is in use by another machine or program")]
    VsockInUse(PathBuf),
    #[error("vsock {0}: parent directory does not exist")]
    VsockNoDirectory(PathBuf),
    #[error("no switch is running at {0}; start one with `stead net switch run {0}`")]
    NoSwitch(PathBuf),
    #[error(
        "tap device {0} not found; create it with `ip tuntap add {0} mode tap user $USER`, or use the `user` NIC"
    )]
    NoTap(String),

    // Kernels and images that cannot be booted.
    #[error("{what} {path} is not a regular file")]
    NotAFile { what: &'static str, path: PathBuf },
    #[error("cannot read {what} {path}")]
    Unreadable { what: &'static str, path: PathBuf, source: io::Error },
    #[error("{0} is not a kernel: expected {expected}", expected = if cfg!(target_arch = "aarch64") { "an uncompressed arm64 Image file" } else { "a vmlinux or bzImage file for amd64" })]
    NotAKernel(PathBuf),
    #[error("image {0} is not bootable: it does not contain stead-node")]
    NotBootable(ImageName),
    #[error("image {0} has no kernel; add `kernel:` to its recipe")]
    ImageWithoutKernel(ImageName),
    #[error(
        "cannot run a container as a machine: no image in the store has a kernel; build one with `stead \
         image build base`"
    )]
    NoKernelImage,
    #[error("container image {0} has no entrypoint or command; pass a command after `--`")]
    NoCommand(String),

    // Backends that cannot run the machine.
    #[error("no VM backend is available")]
    NoVmBackend,
    #[error("backend {backend} is not available on this host: {}", .missing.join(", "))]
    BackendUnavailable { backend: Backend, missing: Vec<String> },
    #[error(
        "backend {0} needs KVM, which is missing or not accessible; run `stead doctor vms` for details, or \
         use `--backend qemu` for emulation"
    )]
    NoKvm(Backend),
    #[error("backend {0} cannot run a command: it does not support connections to the agent")]
    NoAgentAccess(Backend),
    #[error("fork: {0}")]
    SnapshotsUnsupported(ForksUnsupported),
    /// The backend rejected the machine's configuration.
    #[error(transparent)]
    Unsupported(Box<MachineError>),

    // Operations that do not fit the machine's state.
    #[error("machine {0} not found")]
    NotFound(NodeName),
    #[error("machine {0} already exists; start it with `stead machine start {0}`, or choose another name")]
    AlreadyExists(NodeName),
    #[error(
        "{dir} contains the root disk of an earlier machine {name} but no `request.json`; move the \
         directory away first"
    )]
    StaleDirectory { name: NodeName, dir: PathBuf },
    #[error("machine {0} is running; stop it with `stead machine stop {0}`, or pass --force to kill it")]
    Running(NodeName),
    #[error("machine {0} is suspended; resume it with `stead machine start {0}`")]
    Suspended(NodeName),
    #[error(
        "machine {0} is suspended; resume it with `stead machine start {0}`, or discard the suspended \
         state with `stead machine stop --kill {0}`"
    )]
    StopSuspended(NodeName),
    #[error(
        "disk {path} was changed or removed after machine {name} was suspended, and resuming would corrupt \
         it; discard the suspended state with `stead machine stop --kill {name}`"
    )]
    DiskChanged { name: NodeName, path: PathBuf },
    #[error(
        "the image of machine {name} is no longer in the store ({manifest}), and its root disk only works \
         with that image; rebuild the image from the same inputs, or remove the machine"
    )]
    ImageMissing { name: NodeName, manifest: PathBuf },
    #[error("{path} is missing; it is the root disk of machine {name}")]
    RootDiskMissing { name: NodeName, path: PathBuf },
    #[error(
        "machine {0} has no agent, because it boots a kernel or disk instead of an image; use `stead machine console {0}` instead"
    )]
    NoAgent(NodeName),
    #[error(
        "machine {0} still runs the stead-node of an earlier release, whose agent cannot be reached; stop and start the machine"
    )]
    AgentTooOld(NodeName),
    #[error("cannot fork machine {name}: {problem}")]
    Fork { name: NodeName, problem: ForkProblem },
    #[error(
        "cannot fork machine {0} while it is running: only VMs can be paused to copy their disk; run \
         `stead machine stop {0}` first"
    )]
    ForkRunning(NodeName),

    // Invalid device changes.
    #[error("machine {name} has no {device}")]
    NoDevice { name: NodeName, device: String },
    #[error("machine {0} has no balloon device; create the machine with `stead machine run --balloon`")]
    NoBalloon(NodeName),
    #[error("machine {0} has no display; create it with `--screen`, which needs QEMU")]
    NoDisplay(NodeName),
    #[error("machine {name} already has disk {path}")]
    AlreadyAttached { name: NodeName, path: PathBuf },
    #[error("machine {name} already has a NIC with MAC address {mac}")]
    DuplicateMac { name: NodeName, mac: MacAddress },
    #[error("cannot attach NIC `none`: specify a tap device or a switch")]
    AttachNoNic,
    #[error(
        "cannot attach {0} with a static address; attach it without one and configure the address in the guest"
    )]
    AttachStaticAddress(String),
    #[error("a `user` NIC cannot be attached; it must be configured when the machine is created")]
    AttachUserNic,
    #[error("disk {0} is in use; unmount it in the guest first")]
    DiskInUse(PathBuf),

    // Runtime failures, where a retry may help.
    #[error("machine {0} is not running")]
    NotRunning(NodeName),
    #[error("machine {0} is not running, because it is suspended")]
    NotResumed(NodeName),
    /// Another command holds this machine's lock, or has held the lock on all machines for too long.
    #[error("machine {0} is busy: another command is changing this host's machines")]
    Busy(NodeName),
    #[error("another command is creating machine {0}; choose another name")]
    BeingCreated(NodeName),
    #[error("the root disk of machine {0} is being copied; start it after `stead machine fork` has finished")]
    BeingCopied(NodeName),
    #[error("machine {0} is starting or stopping; try the fork again in a moment")]
    InTransition(NodeName),
    #[error("disk {0} may be in use, and the guest cannot be queried; unmount it, then pass --force")]
    DiskUseUnknown(PathBuf),
    #[error("machine {0} has stopped or is rebooting")]
    NoProcess(NodeName),
    #[error("cannot read the machine's uptime; its image must contain `cat`")]
    NoUptime,
    #[error("cannot generate an SSH key")]
    SshKey(#[source] Box<CommandError>),
    #[error("cannot allocate a local port")]
    NoFreePort(#[source] io::Error),
    /// The root disk could not be created or formatted.
    #[error(transparent)]
    RootDisk(PathError),
    #[error("cannot {action} machine {name}")]
    Machine { action: &'static str, name: NodeName, source: Box<MachineError> },
    #[error(transparent)]
    NotReady(#[from] NotReady),
    #[error("cannot create certificates for the machine's agent")]
    Pki(#[source] Box<PkiError>),
    #[error("cannot serialize the machine file")]
    Serialize(#[source] Box<dyn Error + Send + Sync>),

    // Wrapped errors that provide their own exit code classification.
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Agent(Box<ClientError>),
    #[error("{} errors:\n{}", .0.len(), .0.iter().map(|e| format!("- {}", chain(e))).collect::<Vec<_>>().join("\n"))]
    Several(Vec<StandaloneError>),
}

/// The reason that a disk cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DiskProblem {
    #[error("cannot open file: {0}")]
    Open(io::Error),
    #[error("cannot read file: {0}")]
    Read(io::Error),
    #[error("not a regular file or block device")]
    WrongType,
    #[error("file is empty; set its size first, for example with `truncate --size 10G`")]
    Empty,
    #[error("in use on this host: {0}")]
    InUse(io::Error),
    #[error("in use by another machine or by a tool such as qemu-img")]
    Locked,
    #[error("in use by this host or another machine through {0}")]
    LoopDevice(PathBuf),
    #[error(
        "the file has a qcow2 header, which a guest can forge; if you created it as a qcow2 image, rename \
         it to end in .qcow2"
    )]
    UnexpectedQcow2,
    #[error("the file is named .qcow2 but is not a qcow2 image")]
    NotQcow2,
    #[error(
        "the image refers to a backing or data file that the machine could read or write; if you trust it, \
         append `:backing` to the path"
    )]
    ExternalFiles,
}

/// The reason that a metadata file is invalid. The message never quotes the file's contents, which may be secret.
#[derive(Debug, thiserror::Error)]
pub enum MetadataProblem {
    #[error("not a regular file")]
    NotAFile,
    #[error("file is larger than {0}")]
    TooLarge(Bytes),
    #[error("cannot read file: {0}")]
    Read(io::Error),
    #[error("file starts with a byte order mark; save it as UTF-8 without one")]
    ByteOrderMark,
    #[error("expected a JSON object")]
    NotAnObject,
    #[error("invalid JSON at line {line}, column {column}")]
    Syntax { line: usize, column: usize },
}

/// The reason that a machine cannot be forked.
#[derive(Debug, thiserror::Error)]
pub enum ForkProblem {
    #[error("it is a temporary machine that runs a single command")]
    Temporary,
    #[error("both machines would write to {0}")]
    WritableDisk(PathBuf),
    #[error("tap device {0} cannot be shared")]
    Tap(String),
    #[error("no free IP address after {0}")]
    NoFreeAddress(Ipv4Net),
}

impl StandaloneError {
    /// Combines errors into one. Returns `Ok` if there are none.
    pub fn all(mut errors: Vec<Self>) -> Result<(), Self> {
        match errors.len() {
            0 => Ok(()),
            1 => Err(errors.remove(0)),
            _ => Err(Self::Several(errors)),
        }
    }

    /// Converts a backend error, preserving whether it was caused by bad input.
    pub(crate) fn backend(name: &NodeName, action: &'static str, source: MachineError) -> Self {
        match source.is_bad_input() {
            true => Self::Unsupported(Box::new(source)),
            false => Self::Machine { action, name: name.clone(), source: Box::new(source) },
        }
    }
}

impl From<ClientError> for StandaloneError {
    fn from(source: ClientError) -> Self {
        Self::Agent(Box::new(source))
    }
}

impl From<PkiError> for StandaloneError {
    fn from(source: PkiError) -> Self {
        Self::Pki(Box::new(source))
    }
}

impl From<WaitError> for StandaloneError {
    fn from(error: WaitError) -> Self {
        match error {
            WaitError::NotReady(source) => source.into(),
            WaitError::Agent(source) => source.into(),
        }
    }
}

/// What a kernel prints if it cannot unpack its initrd, or runs out of memory before it can start a process.
const OUT_OF_MEMORY: [&str; 3] =
    ["Initramfs unpacking failed", "Failed to execute /init", "deadlocked on memory"];

impl Failure for StandaloneError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NotRunning(_)
            | Self::NotResumed(_)
            | Self::Busy(_)
            | Self::BeingCreated(_)
            | Self::BeingCopied(_)
            | Self::InTransition(_)
            | Self::DiskUseUnknown(_)
            | Self::NoProcess(_)
            | Self::NoUptime
            | Self::SshKey(_)
            | Self::NoFreePort(_)
            | Self::RootDisk(_)
            | Self::Machine { .. }
            | Self::NotReady(_)
            | Self::Pki(_)
            | Self::Serialize(_) => FailureKind::Failed,
            Self::State(source) => source.failure_kind(),
            Self::Image(source) => source.failure_kind(),
            Self::Agent(source) => source.failure_kind(),
            Self::Several(errors) if !errors.iter().all(Self::is_bad_input) => FailureKind::Failed,
            _ => FailureKind::BadInput,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::NotFound(_) => Some(
                "run `stead machine ls` to list machines, or `stead machine run -d` to create one".into(),
            ),
            Self::NotRunning(name) => Some(format!("start it with `stead machine start {name}`")),
            Self::NotResumed(name) => Some(format!("resume it with `stead machine start {name}`")),
            Self::Busy(_) => {
                Some("wait for the other command to finish, or interrupt it; it can be resumed later".into())
            }
            Self::NotReady(NotReady { tail, .. }) if OUT_OF_MEMORY.iter().any(|sign| tail.contains(sign)) => {
                Some(
                    "the memory may be too small for the kernel and its initrd; try a larger `--memory`"
                        .into(),
                )
            }
            Self::NotReady(NotReady { node, .. }) => Some(format!(
                "check `stead machine console {node}`, then retry with `stead machine start {node}`"
            )),
            Self::Machine { .. } => Some("run `stead doctor` to check this host's requirements".into()),
            Self::State(source) => source.hint(),
            Self::Image(source) => source.hint(),
            Self::Agent(source) => source.hint(),
            Self::Several(errors) => errors.iter().find_map(Failure::hint),
            _ => None,
        }
    }
}
