//! The error type shared by all driver scripts.

use super::args::CallError;
use crate::{
    disks::DiskError,
    document::DocumentError,
    engine::EngineError,
    ids::{DiskId, IdError, InstanceName, SnapshotName},
    instance::InstanceError,
    lxdrc::LxdrcError,
    payload::PayloadError,
    policy::NotAllowed,
};
use std::{io, path::PathBuf};
use stead_os::PathError;

#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Payload(#[from] PayloadError),
    #[error(transparent)]
    Document(#[from] DocumentError),
    #[error(transparent)]
    Value(#[from] IdError),
    #[error(transparent)]
    Lxdrc(#[from] LxdrcError),
    #[error(transparent)]
    Instance(#[from] InstanceError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    NotAllowed(#[from] NotAllowed),
    /// The VM runs with permissions or disks that a deploy would refuse.
    #[error("cannot save or migrate instance {name}, because this host would not start it again")]
    NotRestorable {
        name: InstanceName,
        #[source]
        source: Box<ScriptError>,
    },
    /// The arguments and the document refer to different VMs.
    #[error("the script was called for {called}, but its document describes {document}")]
    VmMismatch {
        /// The VM that the arguments name.
        called: String,
        /// The VM that the document describes.
        document: String,
    },
    #[error("instance {0} is already running")]
    Running(InstanceName),
    #[error(
        "instance {0} is in the Error state because its LXC monitor does not respond: restart the VM with `onevm \
         reboot` and try again"
    )]
    Unresponsive(InstanceName),
    /// The guest was signalled without the engine, and has not exited.
    #[error("instance {name} is still running {timeout_s} s after it was signalled to stop")]
    StillRunning { name: InstanceName, timeout_s: u64 },
    #[error("instance {0} already exists and was not created by OpenNebula")]
    Unmanaged(InstanceName),
    #[error("instance {name} failed to start: {cause}")]
    NotStarted {
        name: InstanceName,
        /// The first error in the instance's LXC log.
        cause: String,
        #[source]
        source: Box<EngineError>,
    },
    #[error(transparent)]
    Lock(#[from] crate::lock::LockError),
    #[error("instance {0} not found on this host")]
    NotFound(InstanceName),
    /// The action requires disks that OpenNebula manages, and an imported instance has none.
    #[error(
        "{action} is not supported for imported instance {name}, because OpenNebula does not manage its disks"
    )]
    Imported { action: &'static str, name: InstanceName },
    #[error(
        "{action} is not supported for ephemeral instance {name}, because the engine deletes it when it stops"
    )]
    Ephemeral { action: &'static str, name: InstanceName },
    /// The document does not contain the device that the script operates on.
    #[error("the VM document has no {0}")]
    NoDevice(String),
    /// An I/O error on one of the driver's state files.
    #[error(transparent)]
    File(#[from] PathError),
    #[error("cannot start the async runtime")]
    Runtime(#[source] io::Error),
    #[error("{} is outside the datastore directory {}", .path.display(), .datastores.display())]
    OutsideDatastores { path: PathBuf, datastores: PathBuf },
    #[error("{} is not a checkpoint written by this driver", .0.display())]
    Checkpoint(PathBuf),
    /// The checkpoint was written by a newer release.
    #[error(transparent)]
    Newer(#[from] stead_core::format::NewerFormat),
    #[error("cannot migrate instance {0} because it has snapshots: delete them first")]
    Snapshots(InstanceName),
    /// A script on the other host failed, or the host could not be reached.
    #[error("migration failed on host {host}: {reason}")]
    PeerFailed { host: String, reason: String },
    /// The destination failed its pre-migration check.
    #[error("cannot migrate to {host}: {reason}; the VM is still running on this host")]
    NotReady { host: String, reason: String },
    #[error(
        "instance {name} is {status} on cluster member {member}: stop it on that member before deploying \
         or terminating it on this host"
    )]
    RunningOnOtherMember {
        name: InstanceName,
        member: String,
        /// The instance's status in lower case, such as `running`.
        status: String,
    },
    /// The instance is stopped on another cluster member, and the attempt to remove it on that member's host failed.
    #[error(
        "instance {name} is stopped on cluster member {member}, where its disks may still be mounted, and \
         releasing it there failed ({reason}). To delete the instance and its snapshots but keep its disks, \
         run this as root on that member: {command}"
    )]
    NotReleased {
        name: InstanceName,
        member: String,
        reason: String,
        /// The command that releases the instance manually.
        command: String,
    },
    /// An earlier migration sent the VM to another host, which may be running it.
    #[error(
        "cannot start instance {name}: it was migrated to host {host} and may be running there ({reason}). \
         Try again when that host is reachable or, if you are certain that the VM is not running there, \
         remove {} first", .checkpoint.display()
    )]
    MaybeMigrated {
        name: InstanceName,
        host: String,
        reason: String,
        /// The checkpoint file that records the destination.
        checkpoint: PathBuf,
    },
    #[error(
        "cannot migrate instance {0}: an imported instance can only move within a cluster, and this engine is not \
         clustered"
    )]
    NotClustered(InstanceName),
    #[error("cannot migrate instance {name}: {destination} is not a member of the engine's cluster")]
    NotAMember { name: InstanceName, destination: String },
    #[error(
        "cannot pass path {0:?} to another host: it may contain only letters, digits and the characters ./_-"
    )]
    UnsafePath(String),
    #[error("bridge {0} not found on this host")]
    NoBridge(String),
    #[error("live migration needs a shared system datastore, but {} is missing; migrate without --live", .0.display())]
    NotShared(PathBuf),
    /// The `release` script ran on the wrong host. `actual` is `None` if this host is not clustered.
    #[error(
        "expected to reach cluster member {expected:.80}, but this host is {}",
        .actual.as_ref().map_or("not in a cluster".to_owned(), |name| format!("member {name}"))
    )]
    WrongMember { expected: String, actual: Option<String> },
    #[error("instance {name} has no snapshot {snapshot}")]
    NoSnapshot { name: InstanceName, snapshot: SnapshotName },
    #[error(
        "snapshots of instance {name} cover only its root filesystem, and not {uncovered}: power the VM off and use \
         `onevm disk-snapshot-create` for each disk"
    )]
    PartialSnapshot { name: InstanceName, uncovered: String },
    #[error(
        "cannot revert instance {name}, because its snapshot does not cover {uncovered}: detach the writable data \
         disks first, which deletes those that are not persistent"
    )]
    PartialRevert { name: InstanceName, uncovered: String },
    #[error(
        "a snapshot of instance {name} needs {needed_mib} MiB, but the host's storage pool can spare only {spare_mib} MiB: \
         delete other snapshots first"
    )]
    PoolFull { name: InstanceName, needed_mib: u64, spare_mib: u64 },
    #[error(
        "cannot hotplug disk {0}, because the guest would see only one of its partitions: attach it while the VM is \
         powered off"
    )]
    PartitionedHotplug(DiskId),
    #[error(transparent)]
    Console(#[from] crate::console::ConsoleError),
}

impl From<crate::disks::paths::LocationError> for ScriptError {
    fn from(error: crate::disks::paths::LocationError) -> Self {
        Self::Disk(error.into())
    }
}
