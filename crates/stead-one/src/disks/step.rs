//! The steps that map a disk, and the actions that undo them.

use super::probe::Extent;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The host cache mode of an image, from the disk's CACHE attribute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Cache(pub String);

/// One step in mapping a disk. A step contains all its parameters, so [`super::Mapper`] runs it without making
/// decisions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    /// Exposes an image as a raw file through a qemu-storage-daemon FUSE export.
    Export {
        image: PathBuf,
        /// The path at which the raw file appears.
        at: PathBuf,
        pidfile: PathBuf,
        /// The daemon's QMP socket.
        control: PathBuf,
        cache: Option<Cache>,
        readonly: bool,
    },
    /// Connects a qcow2 image to an nbd device.
    Nbd {
        image: PathBuf,
        device: PathBuf,
        cache: Option<Cache>,
        readonly: bool,
    },
    /// Maps a Ceph image to an nbd device.
    Rbd {
        /// The image name as `pool/image`.
        image: String,
        /// The device to use, or `None` if the nbd module is not loaded yet.
        device: Option<PathBuf>,
        /// From CEPH_USER.
        user: Option<String>,
        /// From CEPH_CONF.
        conf: Option<PathBuf>,
        readonly: bool,
    },
    /// Exposes an image as a raw file or device through a mapper from lxdrc.
    Custom {
        mapper: PathBuf,
        image: PathBuf,
        /// The directory for the mapper's own files.
        directory: PathBuf,
        readonly: bool,
    },
    /// Attaches a file, or a byte range of a file or device, to a loop device.
    Loop {
        window: Extent,
        readonly: bool,
    },
    /// Creates a filesystem on a blank disk.
    Format {
        filesystem: String,
    },
    /// Moves the end of a partition.
    ExtendPartition {
        /// The file or device of the whole disk.
        bytes: PathBuf,
        number: u32,
        length_bytes: u64,
    },
    /// Checks an ext filesystem, which its tools require before they change it.
    CheckExt,
    NewUuid {
        filesystem: String,
    },
    /// Grows an unmounted ext filesystem to fill its device.
    GrowExt,
    Mount {
        filesystem: String,
        at: PathBuf,
        readonly: bool,
    },
    /// Mounts a filesystem read-only without replaying its journal, which a read-only device does not allow.
    Inspect {
        filesystem: String,
        at: PathBuf,
    },
    /// Grows a mounted filesystem to fill its device.
    Grow {
        filesystem: String,
        at: PathBuf,
    },
}

/// The action that undoes a step. It holds enough information to find its target even if the step did not finish. It is
/// safe to run twice, or for a step that never ran.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "undo", rename_all = "snake_case")]
pub enum Undo {
    /// Stops a qemu-storage-daemon.
    EndExport {
        pidfile: PathBuf,
        /// The path of the exported raw file.
        at: PathBuf,
    },
    /// Runs `qemu-nbd --disconnect`.
    DisconnectNbd {
        device: PathBuf,
        /// The device is disconnected only if it still serves this image.
        image: PathBuf,
    },
    /// Runs `rbd-nbd unmap`.
    UnmapRbd {
        /// The image name as `pool/image`.
        image: String,
    },
    /// Runs the `unmap` command of a mapper from lxdrc.
    UnmapCustom {
        mapper: PathBuf,
        image: PathBuf,
        directory: PathBuf,
    },
    /// Detaches the loop devices that map a file at the given offset.
    DetachLoop {
        /// The path of the backing file or device.
        bytes: PathBuf,
        offset_bytes: u64,
    },
    Unmount {
        at: PathBuf,
    },
    /// Removes a directory if it is empty.
    RemoveDirectory {
        path: PathBuf,
    },
}
