//! Growing a disk that is in use.

use super::{DiskError, Mapper, export, filesystem, mounts, nbd, plan::PlanError, step::Undo};
use crate::document::{Disk, DiskKind};
use std::{fs, path::Path};
use stead_os::{PathContext, loops};

impl Mapper<'_> {
    /// Grows a disk mounted at `at`, and its filesystem, to `size_mib`. The transfer drivers grow LVM volumes themselves;
    /// files and Ceph images of a running VM they leave to the hypervisor's driver.
    ///
    /// # Errors
    /// [`DiskError`]; a disk with partitions is left unchanged.
    pub async fn grow(&mut self, disk: &Disk, at: &Path, size_mib: u64) -> Result<(), DiskError> {
        let (disk, kind) = (disk.id, &disk.kind);
        let partitioned =
            self.undos(disk).any(|u| matches!(u, Undo::DetachLoop { offset_bytes, .. } if *offset_bytes > 0));
        if partitioned {
            return Err(PlanError::Partitioned(disk).into());
        }
        let Some(mount) = mounts::uppermost(at)? else {
            return Err(DiskError::Unexpected(format!("disk {disk} is not mounted on this host")));
        };
        // Before anything is longer than the filesystem in it.
        if let Some(why) = filesystem::why_not_grow(&mount.filesystem) {
            return Err(DiskError::Unexpected(format!("disk {disk}: {why}")));
        }
        for undo in self.undos(disk) {
            match undo {
                // QEMU's resize also shrinks an image, which discards the end of its filesystem.
                Undo::EndExport { pidfile, at }
                    if fs::metadata(at).at("look at", at)?.len() < size_mib << 20 =>
                {
                    export::grow(&export::control(pidfile), size_mib << 20).await?;
                }
                Undo::DisconnectNbd { .. } => {
                    return Err(DiskError::Unexpected(format!(
                        "disk {disk} is qcow2 behind qemu-nbd, which cannot grow while it is in use: power the VM off first"
                    )));
                }
                Undo::DetachLoop { bytes, .. } => lengthen(bytes, size_mib << 20)?,
                _ => {}
            }
        }
        if let DiskKind::Rbd { image, user, conf } = kind {
            nbd::grow_rbd(image, &mount.source, user.as_deref(), conf.as_deref(), size_mib)?;
        }
        if mount.source.to_string_lossy().starts_with("/dev/loop") {
            loops::refresh_size(&mount.source)?;
        }
        filesystem::grow(&mount.filesystem, at)
    }
}

/// Makes a file this long. A longer one stays, and so does a device.
fn lengthen(path: &Path, size_bytes: u64) -> Result<(), DiskError> {
    let now = fs::metadata(path).at("look at", path)?;
    if now.is_file() && now.len() < size_bytes {
        let file = fs::File::options().write(true).open(path).at("open", path)?;
        file.set_len(size_bytes).at("grow", path)?;
    }
    Ok(())
}
