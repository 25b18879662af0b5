//! Errors that send a node into rescue mode.

use super::{PlanError, apply::StepError};
use crate::data_disk::SelectError;
use std::{io, path::PathBuf, time::Duration};
use stead_core::{SpecError, format::FormatError};
use stead_os::PathError;
use stead_spec::metal::{Partition, Ticket};

/// The node cannot boot. The error message is reported as the reason for rescue mode.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error("system spec: {key}: {reason}")]
    SystemSpec { key: String, reason: String },
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Step(#[from] StepError),
    #[error(transparent)]
    DataDisk(#[from] SelectError),
    #[error("no drive with serial {missing} after {} s; drives: {present}", timeout.as_secs())]
    DrivesMissing { missing: String, present: String, timeout: Duration },
    #[error("cannot read the spec drive")]
    SpecDrive(#[source] io::Error),
    #[error("the spec drive has no {0}")]
    SpecFileMissing(&'static str),
    #[error("cannot read the fork's node spec")]
    ForkSpec(#[source] io::Error),
    #[error("cannot set the fork's clock and random seed")]
    ForkIdentity(#[source] io::Error),
    #[error("{0} lists no layers")]
    NoLayers(PathBuf),
    #[error("layer {0} is not a directory")]
    LayerNotDirectory(PathBuf),
    #[error("no disk with serial {0} found")]
    DiskMissing(String),
    #[error("disk {serial}: {path} is not a device")]
    NotDevice { serial: String, path: PathBuf },
    /// The `stead.image` kernel argument is invalid.
    #[error(transparent)]
    ImageArgument(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    ImageContents(FormatError),
    #[error("no disk with ID {0} found")]
    BootDiskMissing(String),
    #[error("{0} are copies of one disk, and each may hold node state: detach all but one")]
    DuplicateBootDisks(String),
    #[error("{disk} has no partition {label}")]
    PartitionMissing { disk: PathBuf, label: &'static str },
    #[error("cannot mount {filesystem} {device}")]
    Mount { filesystem: &'static str, device: PathBuf, source: io::Error },
    #[error("no CD or USB stick with a Stead image found")]
    MediumMissing,
    #[error("{}", Ticket::FILE)]
    Ticket(#[source] FormatError),
    #[error("the firmware did not pass an IP address on the kernel command line")]
    NoLease,
    #[error(
        "this machine has no node spec: build its disk or boot medium with --spec, write a tar archive containing \
         node.json to partition {}, attach a NoCloud or config drive, or boot it from `stead cluster serve`",
        Partition::Spec.label()
    )]
    NoSpec,
    #[error("{} and {} are both NoCloud or config drives; detach one of them", .0.display(), .1.display())]
    DuplicateUserData(PathBuf, PathBuf),
    #[error("cannot read {file} on {}; the user data must be a node spec", .device.display())]
    UserData {
        device: PathBuf,
        file: &'static str,
        #[source]
        source: io::Error,
    },
}
