//! Grows a disk while it is mounted.

use super::{DiskError, Mapper, export, filesystem, mounts, nbd, plan::PlanError, step::Undo};
use crate::document::{Disk, DiskKind};
use std::{fs, path::Path};
use stead_os::{PathContext, loop_device};

impl Mapper<'_> {
    /// Grows the disk mounted at `at`, and its filesystem, to `size_mib`.
    ///
    /// OpenNebula's transfer drivers grow LVM volumes. For a running VM, this driver must grow files and Ceph images
    /// itself.
    ///
    /// # Errors
    /// Fails without modifying the disk if it is partitioned or read-only, or if its filesystem cannot grow.
    pub async fn grow(&mut self, disk: &Disk, at: &Path, size_mib: u64) -> Result<(), DiskError> {
        if disk.readonly {
            return Err(DiskError::OnlineResizeUnsupported { disk: disk.id, reason: "it is read-only" });
        }
        let (disk, kind) = (disk.id, &disk.kind);
        let partitioned =
            self.undos(disk).any(|u| matches!(u, Undo::DetachLoop { offset_bytes, .. } if *offset_bytes > 0));
        if partitioned {
            return Err(PlanError::Partitioned(disk).into());
        }
        let Some(mount) = mounts::topmost(at)? else {
            return Err(DiskError::NotMounted(disk));
        };
        // Check this first, so that the disk is not grown if its filesystem cannot be grown too.
        if let Some(reason) = filesystem::online_resize_blocker(&mount.filesystem) {
            return Err(DiskError::OnlineResizeUnsupported { disk, reason });
        }
        for undo in self.undos(disk) {
            match undo {
                // Compare the sizes first. Given a smaller size, QEMU would shrink the image and truncate its
                // filesystem.
                Undo::EndExport { pidfile, at }
                    if fs::metadata(at).at("stat", at)?.len() < size_mib << 20 =>
                {
                    export::grow(&export::control_socket(pidfile), size_mib << 20).await?;
                }
                Undo::DisconnectNbd { .. } => {
                    let reason = "qemu-nbd does not support resizing a qcow2 image that is in use: power off the VM first";
                    return Err(DiskError::OnlineResizeUnsupported { disk, reason });
                }
                Undo::UnmapCustom { .. } => {
                    let reason = "an image with a custom mapper cannot grow while it is in use: power off the VM first";
                    return Err(DiskError::OnlineResizeUnsupported { disk, reason });
                }
                Undo::DetachLoop { bytes, .. } => extend_file(bytes, size_mib << 20)?,
                _ => {}
            }
        }
        if let DiskKind::Rbd { image, user, conf } = kind {
            nbd::grow_rbd(image, &mount.source, user.as_deref(), conf.as_deref(), size_mib)?;
        }
        if mount.source.to_string_lossy().starts_with("/dev/loop") {
            loop_device::refresh_size(&mount.source)?;
        }
        filesystem::grow(&mount.filesystem, at)
    }
}

/// Extends a regular file to `size_bytes`. Larger files and devices are left unchanged.
fn extend_file(path: &Path, size_bytes: u64) -> Result<(), DiskError> {
    let metadata = fs::metadata(path).at("stat", path)?;
    if metadata.is_file() && metadata.len() < size_bytes {
        let file = fs::File::options().write(true).open(path).at("open", path)?;
        file.set_len(size_bytes).at("grow", path)?;
    }
    Ok(())
}
