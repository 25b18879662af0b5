//! Mounts a VM's disks on its host. Each disk is a file, a block device or a Ceph image in a datastore.
//!
//! A disk is mapped in steps ([`step::Step`]) that [`plan`] chooses from the disk's contents. Each step's undo action
//! is written to the VM's [`journal`] before the step runs. If the script fails or is killed at any point, the journal
//! is enough to undo everything, and the next deploy does that first. [`paths`] restricts which files a disk may refer
//! to.
//!
//! The instance's devices are defined in [`crate::instance`]. OpenNebula's transfer drivers create and move the disk
//! files.

mod custom;
mod export;
mod filesystem;
pub mod fstab;
mod growth;
pub(crate) mod idmap;
mod image_lock;
pub mod journal;
mod map;
mod mounts;
mod nbd;
mod partition_table;
pub(crate) mod paths;
pub(crate) mod plan;
mod preflight;
mod probe;
mod protection;
pub mod qcow2;
mod resize;
mod step;

use crate::ids::DiskId;
pub(crate) use image_lock::require_lockable;
pub use map::{Mapped, Mapper};
pub(crate) use mounts::add_guard_mount;
pub use paths::HostPaths;
pub(crate) use protection::marker_of;
use std::{collections::BTreeMap, io, path::PathBuf, time::Duration};
use stead_os::{CommandError, PathError, Program, poll::Poller};

/// Timeout for disk tools. It is generous because checking or growing a filesystem takes longer on large disks, and
/// OpenNebula applies its own timeout to scripts.
const TOOL_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// How long to wait for a process that was just stopped to close its files.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The executables that map further image formats, by the format's name in lower case.
pub type Mappers = BTreeMap<String, PathBuf>;

/// Prepares a command for a disk tool, with [`TOOL_TIMEOUT`] applied.
pub(crate) fn program(name: &str) -> Program {
    Program::new(name).timeout(TOOL_TIMEOUT)
}

/// Returns true if `at` is a mount point. Also returns true if the mount table is unreadable, so that callers never
/// delete the contents of a mounted filesystem.
pub fn is_mounted(at: &std::path::Path) -> bool {
    mounts::is_mountpoint(at).unwrap_or(true)
}

/// Fails with [`DiskError::Busy`] if any process has files open on the disk.
///
/// Without this check, the engine would detach a busy disk, and the process would keep writing to it while OpenNebula
/// copies the disk or assigns it to another VM.
pub fn require_idle(at: &std::path::Path) -> Result<(), DiskError> {
    let poller = Poller::new(IDLE_TIMEOUT, POLL_INTERVAL);
    loop {
        let users = mounts::users(at);
        if users.is_empty() {
            return Ok(());
        }
        if !poller.wait_blocking() {
            return Err(DiskError::Busy { at: at.to_owned(), users });
        }
    }
}

fn used_by(users: &[String]) -> String {
    if users.is_empty() { String::new() } else { format!(" (in use by {})", users.join(", ")) }
}

/// An error from mapping, resizing or unmapping a disk.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error(transparent)]
    Tool(#[from] CommandError),
    /// The disk's file is missing or outside the allowed directories.
    #[error(transparent)]
    Location(#[from] paths::LocationError),
    #[error(transparent)]
    Plan(#[from] plan::PlanError),
    #[error(transparent)]
    Qcow2(#[from] qcow2::Qcow2Error),
    /// An I/O error on a state file, directory or loop device.
    #[error(transparent)]
    File(#[from] PathError),
    /// A QMP request to qemu-storage-daemon failed.
    #[error("cannot grow the image through the qemu-storage-daemon socket {}", .control.display())]
    Daemon {
        control: PathBuf,
        #[source]
        source: stead_os::qmp::QmpError,
    },
    #[error("cannot mount {} ({filesystem}) on {}", .device.display(), .at.display())]
    Mount {
        device: PathBuf,
        filesystem: String,
        at: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The disk cannot be detached from a running instance because it has open files.
    #[error("the disk at {} is busy: stop the processes that have files open on it ({}) and try again", .at.display(), .users.join(", "))]
    Busy {
        at: PathBuf,
        /// The processes that have files open, as `name (pid)`.
        users: Vec<String>,
    },
    #[error("cannot unmount {}{}", .at.display(), used_by(.users))]
    Unmount {
        at: PathBuf,
        /// The processes that have files open, as `name (pid)`.
        users: Vec<String>,
        #[source]
        source: io::Error,
    },
    /// The disk's file is already attached to a writable loop device. Mounting it twice would corrupt the filesystem.
    #[error(
        "{} is still in use by {device}, which is mounted elsewhere on this host: run `grep -l {device} \
         /proc/[0-9]*/mountinfo` to find the processes that have it mounted", .file.display(), device = .device.display()
    )]
    InUse {
        file: PathBuf,
        /// The loop device that the file is attached to.
        device: PathBuf,
    },
    /// Another host, or a program such as qemu-img, has locked the disk's file.
    #[error(
        "{} is locked, so a VM may still be using it on another host: stop that VM, or power its host off, and try \
         again", .0.display()
    )]
    Locked(PathBuf),
    #[error(
        "cannot lock disk {0}, so another host could mount it too: mount its datastore with support for locks, or set \
         :unlocked_disks: under :allow: in lxdrc"
    )]
    NoLocks(DiskId),
    #[error("mapper {} printed {output:?} instead of the path of a file or device", .mapper.display())]
    MapperOutput { mapper: PathBuf, output: String },
    #[error("disk {0} is not mounted on this host")]
    NotMounted(DiskId),
    #[error("{} is not mounted", .0.display())]
    NotAMountPoint(PathBuf),
    #[error("disk {0} is not attached to a device")]
    NoDevice(DiskId),
    #[error("cannot grow disk {disk}: {reason}")]
    OnlineResizeUnsupported { disk: DiskId, reason: &'static str },
    #[error("cannot extend partition {number} of disk {disk} to the disk's new size")]
    ExtendPartition {
        disk: DiskId,
        number: u32,
        #[source]
        source: Box<DiskError>,
    },
    #[error("sfdisk did not write the requested size")]
    PartitionSize,
    #[error("invalid control socket path {0}: QEMU does not accept a comma in it")]
    ControlSocketPath(String),
    #[error("timed out waiting for {} to report the size of its image", .0.display())]
    SizeTimeout(PathBuf),
    #[error("timed out waiting for qemu-nbd (PID {pid}) to close {}", .image.display())]
    DisconnectTimeout { pid: u32, image: PathBuf },
    /// One or more undo actions failed. Holds the full message of each error.
    #[error("disk cleanup is incomplete: {}", .0.join("; "))]
    Undo(Vec<String>),
}
