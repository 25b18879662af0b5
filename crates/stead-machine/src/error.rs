//! The error type shared by all machine backends.

use crate::{CgroupError, TeardownError, host::Tool, layers::LayerError};
use std::{io, path::PathBuf};
use stead_core::{Failure, FailureKind};
use stead_netlink::NetlinkError;
use stead_os::PathError;
use stead_spec::{Backend, machine::PublishArg};
use stead_supervisor::DaemonError;

impl Failure for MachineError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Spec { .. } | Self::Unsupported { .. } | Self::NoDisk { .. } => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
}

/// A failure to start, supervise or stop a machine.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// Another supervisor holds the lock.
    #[error("the machine in {} is already running", .0.display())]
    AlreadyRunning(PathBuf),
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Layer(#[from] LayerError),
    #[error(transparent)]
    Mounts(#[from] stead_os::mount_tree::MountTreeError),
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Link(#[from] NetlinkError),
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    #[error("cannot clean up after the machine")]
    Teardown(#[source] TeardownError),
    /// The cluster's network namespace is missing.
    #[error("cannot enter the cluster's network namespace {netns}")]
    NoNetwork {
        netns: String,
        #[source]
        source: io::Error,
    },
    /// A user-supplied tap could not be opened.
    #[error("cannot use tap {tap}")]
    Tap {
        tap: String,
        #[source]
        source: io::Error,
    },
    /// A host port could not be forwarded to the machine.
    #[error("cannot publish {port}")]
    Publish {
        port: PublishArg,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Passt(#[from] stead_network::passt::PasstError),
    /// The backend's VMM or remote failed. Each backend has its own error type.
    #[error(transparent)]
    Backend(Box<dyn std::error::Error + Send + Sync>),
    /// A system call failed while starting the machine.
    #[error("cannot start machine {name}")]
    Start {
        name: String,
        #[source]
        source: io::Error,
    },
    /// The supervisor could not spawn or wait for a thread or process.
    #[error("cannot monitor the machine's process")]
    Thread(#[source] io::Error),
    #[error("cannot run {}", .exe.display())]
    Exec {
        exe: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The spec lacks a setting that the backend requires, or uses one that it does not support.
    #[error("cannot run machine {name} on the {backend} backend: {reason}")]
    Spec { name: String, backend: Backend, reason: String },
    /// The backend does not support the requested operation.
    #[error("the {backend} backend cannot {operation}")]
    Unsupported {
        backend: Backend,
        /// The operation, as a verb phrase.
        operation: &'static str,
    },
    #[error("machine {name} has no disk {serial}")]
    NoDisk { name: String, serial: String },
    #[error("{} is not installed; {}", .0.name, .0.install_hint())]
    Missing(Tool),
    #[error("the kernel of machine {name} panicked")]
    Panicked { name: String },
    /// The machine exited without powering off or rebooting.
    #[error("machine {name} crashed: {reason}; last console output: {console}")]
    Crashed {
        name: String,
        reason: String,
        /// The end of the console log.
        console: String,
    },
}

impl From<io::Error> for MachineError {
    fn from(source: io::Error) -> Self {
        Self::Thread(source)
    }
}

impl MachineError {
    pub(crate) fn backend(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Backend(Box::new(error))
    }

    /// Returns a function that wraps an I/O error from starting the machine `name`.
    pub(crate) fn start(name: &str) -> impl FnOnce(io::Error) -> Self + Copy + '_ {
        move |source| Self::Start { name: name.to_owned(), source }
    }
}
