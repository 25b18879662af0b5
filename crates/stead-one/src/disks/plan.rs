//! Chooses the steps that mount a disk, based on the disk's contents. This module does no I/O.

use super::{
    Mappers,
    fstab::{Entry, Tag},
    growth,
    growth::{CannotGrow, Growth},
    nbd,
    paths::HostPaths,
    probe::{Extent, Filesystem, Layout, Partition},
    step::{Cache, Step},
};
use crate::{
    document::{Disk, DiskKind, ImageFormat, Role},
    ids::{DiskId, InstanceName},
};
use std::path::Path;

/// The filesystem types that the driver mounts. The kernel supports more, but not all are safe with untrusted images.
const MOUNTABLE: [&str; 9] = ["ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "vfat", "iso9660", "squashfs"];
/// The filesystem types that a volatile disk can be formatted with.
pub(super) const FORMATTABLE: [&str; 7] = ["ext4", "xfs", "btrfs", "ext2", "ext3", "f2fs", "vfat"];
/// The filesystem types that support idmapped mounts.
const SHIFTABLE: [&str; 6] = ["ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs"];

#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error("disk {disk} contains {found}, which cannot be mounted")]
    Unmountable {
        disk: DiskId,
        /// A description of the disk's contents.
        found: String,
    },
    /// A volatile disk requests an unsupported filesystem type.
    #[error("cannot format disk {disk} with FS={requested}: the supported filesystems are {}", FORMATTABLE.join(", "))]
    UnsupportedFilesystem { disk: DiskId, requested: String },
    #[error("disk {0} has no filesystem, and only volatile disks are formatted automatically")]
    Blank(DiskId),
    #[error("cannot find the root filesystem of disk {0}: no partition contains /etc/fstab")]
    NoRoot(DiskId),
    #[error("cannot grow disk {0} while it is in use because it is partitioned")]
    Partitioned(DiskId),
    #[error(transparent)]
    CannotGrow(#[from] CannotGrow),
    #[error(
        "cannot attach qcow2 disk {0}: this host needs either qemu-nbd and a free nbd device, or \
         qemu-storage-daemon and FUSE"
    )]
    NoQcow2(DiskId),
    #[error(
        "cannot attach Ceph disk {0}: qemu-nbd has used every free nbd device since the module was loaded, \
         and rbd-nbd hangs on such devices: reload the nbd module with a larger nbds_max"
    )]
    NoRbdDevice(DiskId),
    #[error(
        "disk {disk} has the format {format}: use raw or qcow2, or add a mapper for it under :mappers: in lxdrc"
    )]
    NoMapper { disk: DiskId, format: String },
}

/// Returns the mapper for a disk that is neither raw nor qcow2.
///
/// # Errors
/// Fails if the disk needs a mapper and has none. Ceph images cannot have one.
pub fn custom_mapper<'m>(disk: &Disk, mappers: &'m Mappers) -> Result<Option<&'m Path>, PlanError> {
    let Some(ImageFormat::Other(format)) = &disk.format else { return Ok(None) };
    match mappers.get(format).filter(|_| !matches!(disk.kind, DiskKind::Rbd { .. })) {
        Some(mapper) => Ok(Some(mapper)),
        None => Err(PlanError::NoMapper { disk: disk.id, format: format.clone() }),
    }
}

/// The ways in which this host can expose an image as a file or device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostSupport {
    /// The nbd device reserved for the disk, if any.
    pub nbd: nbd::Availability,
    /// True if the host has qemu-storage-daemon and /dev/fuse.
    pub export: bool,
}

/// Returns the step that exposes a disk as a raw file or device, or `None` if it is already raw.
///
/// # Errors
/// Fails if the host lacks the required tool or a free device.
pub fn expose(
    paths: &HostPaths,
    name: &InstanceName,
    disk: &Disk,
    source: &Path,
    format: &ImageFormat,
    support: &HostSupport,
    mappers: &Mappers,
) -> Result<Option<Step>, PlanError> {
    if let Some(mapper) = custom_mapper(disk, mappers)? {
        return Ok(Some(Step::Custom {
            mapper: mapper.to_owned(),
            image: source.to_owned(),
            directory: paths.runtime_dir(name).join(format!("mapper.{}", disk.id)),
            readonly: disk.readonly,
        }));
    }
    let cache = disk.cache.clone().map(Cache);
    if let DiskKind::Rbd { image, user, conf } = &disk.kind {
        let device = match &support.nbd {
            nbd::Availability::Device(device) => Some(device.clone()),
            nbd::Availability::NoModule => None,
            nbd::Availability::NoneFree => return Err(PlanError::NoRbdDevice(disk.id)),
        };
        let (image, user, conf) = (image.clone(), user.clone(), conf.clone());
        return Ok(Some(Step::Rbd { image, device, user, conf, readonly: disk.readonly }));
    }
    if *format == ImageFormat::Raw {
        return Ok(None);
    }
    let (image, readonly) = (source.to_owned(), disk.readonly);
    if let nbd::Availability::Device(device) = &support.nbd {
        return Ok(Some(Step::Nbd { image, device: device.clone(), cache, readonly }));
    }
    if !support.export {
        return Err(PlanError::NoQcow2(disk.id));
    }
    let file = |suffix: &str| paths.runtime_dir(name).join(format!("export.{}{suffix}", disk.id));
    Ok(Some(Step::Export {
        image,
        at: file(""),
        pidfile: file(".pid"),
        control: file(".control"),
        cache,
        readonly,
    }))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountPlan {
    /// The disk has a single filesystem, which these steps mount.
    Steps(Vec<Step>),
    /// The disk has several filesystems. The first partition that contains /etc/fstab is the root.
    FindRoot(Vec<Partition>, Option<Growth>),
}

/// Plans how to mount a disk at `at`.
pub fn mount(
    disk: &Disk,
    bytes: &Path,
    is_device: bool,
    size_bytes: u64,
    layout: &Layout,
    filesystem: &str,
    at: &Path,
) -> Result<MountPlan, PlanError> {
    let mut steps = Vec::new();
    let whole = Extent { bytes: bytes.to_owned(), part: None };
    match layout {
        Layout::Blank if disk.role == Role::Volatile => {
            let kind = disk.filesystem.as_deref().unwrap_or(filesystem);
            if !FORMATTABLE.contains(&kind) {
                return Err(PlanError::UnsupportedFilesystem { disk: disk.id, requested: kind.to_owned() });
            }
            if !is_device {
                steps.push(Step::Loop { window: whole, readonly: false });
            }
            steps.push(Step::Format { filesystem: kind.to_owned() });
            steps.push(mount_step(kind, at, disk.readonly));
            Ok(MountPlan::Steps(steps))
        }
        Layout::Blank => Err(PlanError::Blank(disk.id)),
        Layout::Filesystem(found) => {
            let kind = mountable(disk.id, found)?;
            if !is_device {
                steps.push(Step::Loop { window: whole, readonly: disk.readonly });
            }
            growth::require_filled(disk, found, size_bytes)?;
            // Grow even if the document shows no resize. OpenNebula updates the size of a persistent image, so the next
            // VM has the same SIZE and ORIGINAL_SIZE.
            if !disk.readonly && growth::is_growable(kind) {
                steps.extend(growth::is_ext(kind).then_some(Step::CheckExt));
                steps.push(Step::NewUuid { filesystem: kind.to_owned() });
                steps.extend(mount_and_grow(kind, at));
            } else {
                steps.push(mount_step(kind, at, disk.readonly));
            }
            Ok(MountPlan::Steps(steps))
        }
        Layout::Partitions(all) => {
            let usable: Vec<&Partition> =
                all.iter().filter(|p| p.filesystem.as_ref().is_some_and(is_mountable)).collect();
            let growth = || growth::last_partition(disk, all, size_bytes);
            match usable[..] {
                [] => Err(PlanError::Unmountable {
                    disk: disk.id,
                    found: "a partition table without filesystems".to_owned(),
                }),
                [one] => Ok(MountPlan::Steps(partition(bytes, one, at, disk.readonly, growth()?.as_ref()))),
                _ => Ok(MountPlan::FindRoot(all.clone(), growth()?)),
            }
        }
        Layout::Other(kind) => Err(PlanError::Unmountable { disk: disk.id, found: kind.clone() }),
    }
}

/// Returns the steps that mount one partition, and that grow it if `growth` names it. A partition keeps its UUID, because
/// the guest's fstab may refer to that.
pub fn partition(
    bytes: &Path,
    partition: &Partition,
    at: &Path,
    readonly: bool,
    growth: Option<&Growth>,
) -> Vec<Step> {
    let kind = partition.kind();
    let Some(growth) = growth.filter(|growth| growth.number == partition.number) else {
        return vec![
            Step::Loop { window: partition.extent(bytes), readonly },
            mount_step(kind, at, readonly),
        ];
    };
    let mut steps = Vec::new();
    let mut grown = partition.clone();
    if let Some(length_bytes) = growth.length_bytes {
        steps.push(Step::ExtendPartition { bytes: bytes.to_owned(), number: growth.number, length_bytes });
        grown.length_bytes = length_bytes;
    }
    steps.push(Step::Loop { window: grown.extent(bytes), readonly: false });
    steps.extend(growth::is_ext(kind).then_some(Step::CheckExt));
    steps.extend(mount_and_grow(kind, at));
    steps
}

/// Returns the steps that mount a filesystem and make it fill its device. XFS and btrfs grow only while mounted.
fn mount_and_grow(kind: &str, at: &Path) -> [Step; 2] {
    let mount = mount_step(kind, at, false);
    if growth::is_ext(kind) {
        [Step::GrowExt, mount]
    } else {
        [mount, Step::Grow { filesystem: kind.to_owned(), at: at.to_owned() }]
    }
}

/// Returns the steps that show the files of a partition without writing to it, even after an unclean shutdown.
pub fn inspect(bytes: &Path, partition: &Partition, at: &Path) -> Vec<Step> {
    vec![
        Step::Loop { window: partition.extent(bytes), readonly: true },
        Step::Inspect { filesystem: partition.kind().to_owned(), at: at.to_owned() },
    ]
}

/// Finds the partition that an fstab entry refers to.
pub fn find_partition<'a>(partitions: &'a [Partition], entry: &Entry) -> Option<&'a Partition> {
    let same = |a: Option<&String>, b: &str| a.is_some_and(|a| a.eq_ignore_ascii_case(b));
    partitions.iter().filter(|p| p.filesystem.as_ref().is_some_and(is_mountable)).find(|p| {
        let filesystem = p.filesystem.as_ref();
        match &entry.tag {
            Tag::Label(label) => filesystem.and_then(|f| f.label.as_ref()) == Some(label),
            Tag::Uuid(uuid) => same(filesystem.and_then(|f| f.uuid.as_ref()), uuid),
            Tag::PartUuid(uuid) => same(p.uuid.as_ref(), uuid),
        }
    })
}

pub fn is_mountable(filesystem: &Filesystem) -> bool {
    MOUNTABLE.contains(&filesystem.kind.as_str())
}
/// Returns true if the filesystem type supports idmapped mounts.
pub fn is_shiftable(kind: &str) -> bool {
    SHIFTABLE.contains(&kind)
}

fn mountable(disk: DiskId, filesystem: &Filesystem) -> Result<&str, PlanError> {
    if is_mountable(filesystem) {
        Ok(&filesystem.kind)
    } else {
        Err(PlanError::Unmountable { disk, found: filesystem.kind.clone() })
    }
}

fn mount_step(kind: &str, at: &Path, readonly: bool) -> Step {
    // ISO 9660 and squashfs can only be mounted read-only.
    let readonly = readonly || matches!(kind, "iso9660" | "squashfs");
    Step::Mount { filesystem: kind.to_owned(), at: at.to_owned(), readonly }
}
