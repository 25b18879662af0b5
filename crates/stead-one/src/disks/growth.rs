//! Decides how a disk that was resized while its VM was off gives the new space to the guest. This module does no I/O.
//!
//! The guest has no block device, so it cannot grow a partition or a filesystem itself. If the driver cannot do so either, the
//! disk is refused.

use super::probe::{Filesystem, Partition};
use crate::{
    document::{Disk, Grow},
    ids::DiskId,
};

/// The alignment of a partition's end. Less free space than this is not worth growing into.
const MIB: u64 = 1 << 20;
/// The space that the backup of a GPT takes at the end of a disk.
const GPT_BACKUP_BYTES: u64 = 33 * 512;

/// A disk has new space that the guest would not get.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot give the new space of disk {disk} to the guest because {reason}: grow its filesystem by hand while the VM \
     is powered off, or detach the disk"
)]
pub struct CannotGrow {
    pub disk: DiskId,
    pub reason: String,
}

/// Returns true if the driver can grow this type of filesystem.
pub(super) fn is_growable(kind: &str) -> bool {
    is_ext(kind) || matches!(kind, "xfs" | "btrfs")
}

pub(super) fn is_ext(kind: &str) -> bool {
    matches!(kind, "ext2" | "ext3" | "ext4")
}

/// The growth of a disk's last partition and its filesystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Growth {
    pub number: u32,
    /// The partition's new length. `None` if it already reaches the end of the disk. The filesystem is grown even then,
    /// because an earlier attempt may have been interrupted.
    pub length_bytes: Option<u64>,
}

/// Plans the growth of a partitioned disk whose size is `size_bytes`.
///
/// # Errors
/// Fails if the disk was resized, and its last partition cannot grow into the new space.
pub(super) fn last_partition(
    disk: &Disk,
    partitions: &[Partition],
    size_bytes: u64,
) -> Result<Option<Growth>, CannotGrow> {
    let last = partitions.iter().max_by_key(|partition| partition.offset_bytes);
    let Some(last) = last.filter(|_| disk.grow != Grow::No && !disk.readonly) else { return Ok(None) };
    let end = size_bytes.saturating_sub(GPT_BACKUP_BYTES) / MIB * MIB;
    let length = end.saturating_sub(last.offset_bytes);
    let length_bytes = (length >= last.length_bytes.saturating_add(MIB)).then_some(length);
    if length_bytes.is_none() && disk.grow != Grow::Required {
        return Ok(None);
    }
    // A logical partition lies within the extended one, which would have to grow too.
    let contains_last = |p: &Partition| {
        p.number != last.number && p.offset_bytes.saturating_add(p.length_bytes) > last.offset_bytes
    };
    let obstacle = if !is_growable(last.kind()) {
        "has no ext, XFS or btrfs filesystem"
    } else if length_bytes.is_some() && partitions.iter().any(contains_last) {
        "is a logical partition"
    } else {
        return Ok(Some(Growth { number: last.number, length_bytes }));
    };
    if length_bytes.is_none() || disk.grow != Grow::Required {
        return Ok(None);
    }
    Err(CannotGrow {
        disk: disk.id,
        reason: format!("its last partition, number {}, {obstacle}", last.number),
    })
}

impl Growth {
    /// Fails if the partition must be extended, but is not mounted and so is of no use to the guest.
    pub(super) fn require_mounted(&self, disk: &Disk, is_mounted: bool) -> Result<(), CannotGrow> {
        if is_mounted || self.length_bytes.is_none() || disk.grow != Grow::Required {
            return Ok(());
        }
        let reason = format!("its fstab does not mount its last partition, number {}", self.number);
        Err(CannotGrow { disk: disk.id, reason })
    }
}

/// Fails if an unpartitioned disk has new space that its filesystem cannot grow into.
pub(super) fn require_filled(
    disk: &Disk,
    filesystem: &Filesystem,
    size_bytes: u64,
) -> Result<(), CannotGrow> {
    let has_space = filesystem.fixed_size_bytes.is_some_and(|size| size.saturating_add(MIB) <= size_bytes);
    if has_space && disk.grow == Grow::Required && !disk.readonly {
        let reason = format!("the driver cannot grow {}", filesystem.kind);
        return Err(CannotGrow { disk: disk.id, reason });
    }
    Ok(())
}
