//! Runs filesystem tools to format a device, assign a new UUID, and grow a filesystem to fill its device.

use super::{DiskError, growth, mounts, program};
use rustix::thread::{CapabilitySet, capabilities};
use std::path::Path;

/// Creates a filesystem on a blank device.
pub(super) fn create(filesystem: &str, device: &Path) -> Result<(), DiskError> {
    let flags = match filesystem {
        "ext2" | "ext3" | "ext4" => "-Fq",
        // mkfs.vfat has no quiet mode, and refuses an unpartitioned disk by default.
        "vfat" => "-I",
        _ => "-q",
    };
    program(&format!("mkfs.{filesystem}")).arg(flags).arg(device).run()?;
    Ok(())
}

/// Checks an unmounted ext filesystem, and makes the repairs that are safe.
pub(super) fn check_ext(device: &Path) -> Result<(), DiskError> {
    // e2fsck exits with 1 if it corrected errors.
    program("e2fsck").args(["-f", "-p"]).arg(device).accept(1).run()?;
    Ok(())
}

/// Grows an ext filesystem to fill its device.
pub(super) fn grow_ext(device: &Path) -> Result<(), DiskError> {
    program("resize2fs").arg(device).run()?;
    Ok(())
}

/// Assigns a new UUID to an unmounted filesystem, so that two clones of an image can be mounted on one host. Returns a
/// warning if the UUID could not be changed.
pub(super) fn change_uuid(filesystem: &str, device: &Path) -> Result<Option<String>, DiskError> {
    match filesystem {
        "xfs" => {
            // xfs_admin fails if the log is dirty. That is harmless, because XFS is mounted with nouuid.
            if let Err(error) = program("xfs_admin").args(["-U", "generate"]).arg(device).run() {
                return Ok(Some(format!("keeps its old UUID: {}", stead_os::chain(&error))));
            }
        }
        "btrfs" => {
            program("btrfstune").args(["-f", "-m"]).arg(device).run()?;
        }
        _ => {
            program("tune2fs").args(["-U", "random"]).arg(device).run()?;
        }
    }
    Ok(None)
}

/// Returns the reason a mounted filesystem cannot be grown, if any. The kernel requires CAP_SYS_RESOURCE for online
/// ext4 resizing (`ext4_resize_begin`).
pub(super) fn online_resize_blocker(filesystem: &str) -> Option<&'static str> {
    if !growth::is_growable(filesystem) {
        return Some("only ext, XFS and btrfs filesystems can grow");
    }
    let may = || capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_RESOURCE));
    (filesystem.starts_with("ext") && !may()).then_some(
        "growing a mounted ext4 filesystem requires CAP_SYS_RESOURCE, which the driver lacks on this host: \
         power off the VM first",
    )
}

/// Grows a mounted filesystem to fill its device.
pub(super) fn grow(filesystem: &str, at: &Path) -> Result<(), DiskError> {
    match filesystem {
        "xfs" => program("xfs_growfs").arg("-d").arg(at).run()?,
        "btrfs" => program("btrfs").args(["filesystem", "resize", "max"]).arg(at).run()?,
        _ => {
            let mount = mounts::topmost(at)?.ok_or_else(|| DiskError::NotAMountPoint(at.to_owned()))?;
            return grow_ext(&mount.source);
        }
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::plan::FORMATTABLE;
    use stead_testkit::stead_test;

    #[stead_test(files, programs("blkid", "mkfs.ext4", "mkfs.xfs", "mkfs.btrfs", "mkfs.f2fs", "mkfs.vfat"))]
    fn every_offered_filesystem_can_be_created() {
        for filesystem in FORMATTABLE {
            let disk = tempfile::NamedTempFile::new().unwrap();
            disk.as_file().set_len(320 << 20).unwrap();
            create(filesystem, disk.path()).unwrap();
            let found = program("blkid").args(["-p", "-o", "value", "-s", "TYPE"]).arg(disk.path()).run();
            assert_eq!(found.unwrap().text().trim(), filesystem);
        }
    }
}
