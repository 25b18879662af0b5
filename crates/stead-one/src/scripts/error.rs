//! Why a script fails.

use super::words::CallError;
use crate::{
    disks::DiskError,
    document::DocumentError,
    engine::EngineError,
    ids::{IdError, InstanceName},
    instance::InstanceError,
    lxdrc::LxdrcError,
    payload::PayloadError,
};
use std::{io, path::PathBuf};
use stead_os::PathError;

/// A script failed.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// Called wrongly.
    #[error(transparent)]
    Call(#[from] CallError),
    /// No document on stdin.
    #[error(transparent)]
    Payload(#[from] PayloadError),
    /// An unusable document.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// A value of it.
    #[error(transparent)]
    Value(#[from] IdError),
    /// An unusable configuration.
    #[error(transparent)]
    Lxdrc(#[from] LxdrcError),
    /// An impossible instance.
    #[error(transparent)]
    Instance(#[from] InstanceError),
    /// The disks.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The engine.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The call and its document speak of different VMs.
    #[error("the script was called for {called}, but its document describes {document}")]
    OtherVm {
        /// By the arguments.
        called: String,
        /// By the document.
        document: String,
    },
    /// An instance with this name is running.
    #[error("instance {0} is already running")]
    Running(InstanceName),
    /// An instance with this name exists that OpenNebula did not create.
    #[error("there is already an instance {0}, which OpenNebula did not create")]
    Foreign(InstanceName),
    /// The engine could not start it.
    #[error("instance {name} did not start: {cause}")]
    NotStarted {
        /// Which.
        name: InstanceName,
        /// The first error in its log.
        cause: String,
        /// What the engine reported.
        #[source]
        source: Box<EngineError>,
    },
    /// A script that another host called could not get the VM's lock in time.
    #[error("another script is working on instance {0} on this host")]
    AtWork(InstanceName),
    /// No such instance on this host.
    #[error("there is no instance {0} on this host")]
    Absent(InstanceName),
    /// An action that needs OpenNebula's disks, for an instance that has none.
    #[error(
        "{action} is not possible for instance {name}, which was imported: its disks are not in OpenNebula"
    )]
    Imported {
        /// What was asked.
        action: &'static str,
        /// For whom.
        name: InstanceName,
    },
    /// An action that stops the instance, which would delete it.
    #[error(
        "{action} is not possible for instance {name}, which is ephemeral: the engine deletes it when it stops"
    )]
    Ephemeral {
        /// The requested action.
        action: &'static str,
        /// The instance.
        name: InstanceName,
    },
    /// The document names no device of this kind.
    #[error("the document has no {0}")]
    NoDevice(String),
    /// A file of the driver's own.
    #[error(transparent)]
    File(#[from] PathError),
    /// No runtime.
    #[error("cannot start the async runtime")]
    Runtime(#[source] io::Error),
    /// A file outside of the datastores.
    #[error("{} is not in {}", .path.display(), .datastores.display())]
    OutsideDatastores {
        /// Which.
        path: PathBuf,
        /// Where it should be.
        datastores: PathBuf,
    },
    /// What `save` wrote is not what `restore` got.
    #[error("{} was not written by save", .0.display())]
    Checkpoint(PathBuf),
    /// A newer release wrote the checkpoint.
    #[error(transparent)]
    Newer(#[from] stead_model::format::NewerFormat),
    /// A VM with snapshots cannot be migrated.
    #[error("instance {0} has snapshots, which cannot move with it: delete them first")]
    Snapshots(InstanceName),
    /// The other host refused.
    #[error("host {host} could not take over the VM: {said}")]
    Elsewhere {
        /// Which.
        host: String,
        /// What it said.
        said: String,
    },
    /// The other host is not ready for the VM, which keeps running here.
    #[error("host {host} is not ready to take over the VM, which keeps running here: {said}")]
    NotReady {
        /// Which.
        host: String,
        /// What it said.
        said: String,
    },
    /// It runs on another member of the engine's cluster.
    #[error(
        "instance {name} is {status} on member {member} of the engine's cluster, not on this host: stop it there before it \
         is deployed or terminated here"
    )]
    RunsElsewhere {
        /// Which.
        name: InstanceName,
        /// The member that holds it.
        member: String,
        /// Its status there: `running`.
        status: String,
    },
    /// It is stopped on another member of the engine's cluster, whose host does not release it.
    #[error(
        "instance {name} is stopped on member {member} of the engine's cluster, where its disks may still be mounted, and \
         that host does not release it ({said}): run this there as root, which deletes the instance and its snapshots but not its disks: {command}"
    )]
    NotReleased {
        /// Which.
        name: InstanceName,
        /// The member that holds it.
        member: String,
        /// What the host said.
        said: String,
        /// What releases it.
        command: String,
    },
    /// Another host may run the VM, which was sent there.
    #[error(
        "instance {name} was sent to host {host}, which may run it, so it is not started here ({said}): when that host \
         answers, try again; if it is certain that the VM does not run there, remove {} first", .checkpoint.display()
    )]
    Sent {
        /// Which.
        name: InstanceName,
        /// The host it was sent to.
        host: String,
        /// What the host said.
        said: String,
        /// What tells where it was sent.
        checkpoint: PathBuf,
    },
    /// Refused for another reason.
    #[error("{0}")]
    Refused(String),
    /// The console.
    #[error(transparent)]
    Console(#[from] crate::console::ConsoleError),
}

impl From<crate::disks::place::PlaceError> for ScriptError {
    fn from(error: crate::disks::place::PlaceError) -> Self {
        Self::Disk(error.into())
    }
}
