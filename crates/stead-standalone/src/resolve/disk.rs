//! Validates the user's disks by checking their format and checking that nothing else is using them.

use crate::error::{DiskProblem, Result, StandaloneError};
use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    os::unix::fs::FileTypeExt,
    path::Path,
};
use stead_machine::{
    disks,
    machine::{Drive, DriveFormat},
};
use stead_os::{file_lock, qcow2};
use stead_spec::machine::DiskArg;

/// Serial prefix of user-supplied disks.
pub(super) const DISK_SERIAL_PREFIX: &str = "disk";
/// Serial of the root disk, which holds the image's persistent writable layer.
pub(crate) const ROOT_DISK_SERIAL: &str = "root";
/// QEMU locks one byte of a disk image while it writes to the image, and another to deny writes to other processes. The
/// two offsets are RAW_LOCK_PERM_BASE and RAW_LOCK_SHARED_BASE, each plus BLK_PERM_WRITE (block/file-posix.c).
const QEMU_WRITE_LOCK: i64 = 101;
const QEMU_DENY_WRITE_LOCK: i64 = 201;

/// Returns the default serial of the disk at position `at` in a machine file.
pub(crate) fn disk_serial(at: usize) -> String {
    format!("{DISK_SERIAL_PREFIX}{at}")
}

pub(crate) fn resolve_disk(at: usize, word: &DiskArg, base: &Path) -> Result<Drive> {
    let path = base.join(&word.path);
    let invalid = |problem| StandaloneError::Disk { path: path.clone(), problem };
    // Open with the mode that the machine will use, to report permission errors early.
    let mut open = File::options()
        .read(true)
        .write(!word.read_only)
        .open(&path)
        .map_err(|e| invalid(DiskProblem::Open(e)))?;
    let kind = open.metadata().map_err(|e| invalid(DiskProblem::Read(e)))?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(invalid(DiskProblem::WrongType));
    }
    if kind.is_block_device() && !word.read_only {
        disks::check_unused(&path).map_err(|e| invalid(DiskProblem::InUse(e)))?;
    }
    if kind.is_file() && !word.read_only {
        check_no_loop_device(&path)?;
    }
    // Seek to get the size, because the metadata of block devices and /proc files does not include it.
    if open.seek(SeekFrom::End(0)).is_ok_and(|size| size == 0) {
        return Err(invalid(DiskProblem::Empty));
    }
    open.rewind().map_err(|e| invalid(DiskProblem::Read(e)))?;
    let mut first = [0; qcow2::MAGIC.len()];
    let looks_like_qcow2 = open.read_exact(&mut first).is_ok() && qcow2::is_image(&first);
    let named_qcow2 = path.extension().is_some_and(|ending| ending == "qcow2");
    if looks_like_qcow2 != named_qcow2 && kind.is_file() {
        // Never detect the format from the contents: a guest could write a qcow2 header to its raw disk and use it to
        // read any host file.
        return Err(invalid(if looks_like_qcow2 {
            DiskProblem::UnexpectedQcow2
        } else {
            DiskProblem::NotQcow2
        }));
    }
    if named_qcow2 && kind.is_file() && !word.has_backing {
        check_self_contained(&mut open).map_err(invalid)?;
    }
    Ok(Drive {
        size: None,
        serial: disk_serial(at),
        path,
        is_device: kind.is_block_device(),
        read_only: word.read_only,
        format: if named_qcow2 && kind.is_file() { DriveFormat::Qcow2 } else { DriveFormat::Raw },
        limits: word.limits,
        is_async: word.is_async,
        slot: None,
    })
}

/// Fails if another machine or a QEMU tool has locked the disk.
pub(crate) fn check_disk_unlocked(drive: &Drive) -> Result<()> {
    let is_taken =
        |byte| File::open(&drive.path).and_then(|file| file_lock::is_locked(&file, byte)).unwrap_or(false);
    if is_taken(QEMU_WRITE_LOCK) || !drive.read_only && is_taken(QEMU_DENY_WRITE_LOCK) {
        return Err(StandaloneError::Disk { path: drive.path.clone(), problem: DiskProblem::Locked });
    }
    Ok(())
}

/// Fails if the file is attached to a loop device, either by the host or by a machine that runs in namespaces.
pub(super) fn check_no_loop_device(path: &Path) -> Result<()> {
    match disks::loop_device_of(path) {
        Some(device) => {
            Err(StandaloneError::Disk { path: path.to_owned(), problem: DiskProblem::LoopDevice(device) })
        }
        None => Ok(()),
    }
}

/// Fails if QEMU would open a backing file or an external data file for this image.
fn check_self_contained(image: &mut File) -> std::result::Result<(), DiskProblem> {
    image.rewind().map_err(DiskProblem::Read)?;
    let header = qcow2::header(image).map_err(DiskProblem::Read)?.ok_or(DiskProblem::NotQcow2)?;
    if header.backing.is_some() || header.external_data {
        return Err(DiskProblem::ExternalFiles);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Returns a qcow2 header, followed by the name of its backing file.
    fn qcow2_image(version: u32, backing: &str, features: u64) -> Vec<u8> {
        let mut image = vec![0; 104];
        image[..4].copy_from_slice(&qcow2::MAGIC);
        image[4..8].copy_from_slice(&version.to_be_bytes());
        if !backing.is_empty() {
            image[8..16].copy_from_slice(&104_u64.to_be_bytes());
            image[16..20].copy_from_slice(&(backing.len() as u32).to_be_bytes());
        }
        image[72..80].copy_from_slice(&features.to_be_bytes());
        image.extend(backing.bytes());
        image
    }

    #[test]
    fn a_disk_is_qcow2_only_if_its_name_and_its_header_agree() {
        let raw = vec![0; 512];
        let plain = qcow2_image(3, "", 0);
        let backed = qcow2_image(3, "base.raw", 0);
        for (argument, contents, expected) in [
            ("disk.raw", &raw, "Raw"),
            ("disk.qcow2", &plain, "Qcow2"),
            ("disk.raw", &plain, "UnexpectedQcow2"),
            ("disk.qcow2", &raw, "NotQcow2"),
            ("disk.qcow2", &plain[..50].to_vec(), "NotQcow2"),
            ("disk.qcow2", &qcow2_image(4, "", 0), "NotQcow2"),
            ("disk.qcow2", &qcow2_image(3, "", qcow2::EXTERNAL_DATA), "ExternalFiles"),
            ("disk.qcow2", &backed, "ExternalFiles"),
            ("disk.qcow2:backing", &backed, "Qcow2"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let disk: DiskArg = argument.parse().unwrap();
            fs::write(dir.path().join(&disk.path), contents).unwrap();
            let found = match resolve_disk(0, &disk, dir.path()) {
                Ok(drive) => format!("{:?}", drive.format),
                Err(StandaloneError::Disk { problem, .. }) => format!("{problem:?}"),
                Err(other) => panic!("{argument}: {other}"),
            };
            assert_eq!(found, expected, "{argument}");
        }
    }
}
