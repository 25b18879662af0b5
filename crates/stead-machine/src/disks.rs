//! Creates, checks and locks the files and devices that back a machine's disks.

use crate::machine::Drive;
use rustix::{
    fs::{FlockOperation, OFlags, SeekFrom, fcntl_lock},
    io::Errno,
};
use std::{
    fs,
    fs::File,
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::Bytes;
use stead_os::{
    LoopDevice, PathContext, PathError, Program, loop_device, loop_device::Options, poll::Poller,
};
use tempfile::NamedTempFile;

/// How long the kernel may take to detach a loop device after its machine has exited.
const DETACH_TIMEOUT: Duration = Duration::from_secs(1);

/// The offset of the ext4 superblock, and its magic number (`s_magic` in fs/ext4/ext4.h).
const SUPERBLOCK: u64 = 1024;
const EXT4_MAGIC: [u8; 2] = [0x53, 0xef];

/// Creates a sparse disk file, or enlarges it to `size`. An existing file keeps its content, and never shrinks.
pub fn ensure_file(path: &Path, size: Bytes) -> Result<(), PathError> {
    let create = || -> io::Result<()> {
        let file =
            File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        let metadata = file.metadata()?;
        if metadata.is_file() && metadata.len() < size.0 {
            file.set_len(size.0)?;
        }
        Ok(())
    };
    create().at("create disk", path)
}

/// Returns the UUID (`s_uuid`) of the ext4 filesystem in a file, or `None` if the file has no such filesystem.
pub fn filesystem_id(path: &Path) -> Option<[u8; 16]> {
    let mut superblock = [0; 120];
    File::open(path).ok()?.read_exact_at(&mut superblock, SUPERBLOCK).ok()?;
    (superblock[56..58] == EXT4_MAGIC).then(|| superblock[104..].try_into().ok())?
}

/// Returns whether a file is safe to pass to [`ensure_filesystem`]: it is missing, empty, entirely sparse, or holds a
/// filesystem with this label.
pub fn may_keep(path: &Path, label: &str) -> bool {
    let file = match File::open(path) {
        Err(e) => return e.kind() == io::ErrorKind::NotFound && path.symlink_metadata().is_err(),
        Ok(file) => file,
    };
    if !file.metadata().is_ok_and(|metadata| metadata.is_file()) {
        return false;
    }
    if matches!(rustix::fs::seek(&file, SeekFrom::Data(0)), Err(Errno::NXIO)) {
        return true;
    }
    let mut superblock = [0; 136];
    let name =
        |superblock: &[u8]| superblock[120..].split(|byte| *byte == 0).next() == Some(label.as_bytes());
    file.read_exact_at(&mut superblock, SUPERBLOCK).is_ok()
        && superblock[56..58] == EXT4_MAGIC
        && name(&superblock)
}

/// Creates a disk file with an empty ext4 filesystem if the file is missing or empty. Existing content is never
/// changed.
///
/// If `mkfs.ext4` fails on the host, the file stays blank and the machine formats it.
pub fn ensure_filesystem(path: &Path, size: Bytes, label: &str, id: [u8; 16]) -> Result<(), PathError> {
    let has_content = |path: &Path| path.metadata().is_ok_and(|metadata| metadata.len() > 0);
    if has_content(path) {
        return Ok(());
    }
    // Build the file under a temporary name. A half-formatted file at the final path would be used as it is.
    let new = path.parent().map_or_else(NamedTempFile::new, NamedTempFile::new_in).at("create disk", path)?;
    new.as_file().set_len(size.0).at("create disk", path)?;
    let id = id.iter().enumerate().fold(String::new(), |text, (at, byte)| {
        format!("{text}{}{byte:02x}", if [4, 6, 8, 10].contains(&at) { "-" } else { "" })
    });
    let options =
        ["-q", "-F", "-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1", "-L", label, "-U", &id];
    if Program::new("mkfs.ext4").args(options).arg(new.path()).run().is_err() {
        // Leave formatting to the machine. Wipe the partial result so that it does not look like a filesystem.
        new.as_file().set_len(0).and_then(|()| new.as_file().set_len(size.0)).at("create disk", path)?;
    }
    // Replace an existing file only if it is empty.
    match new.persist_noclobber(path) {
        Err(e) if e.error.kind() == io::ErrorKind::AlreadyExists && !has_content(path) => {
            e.file.persist(path).map(drop).map_err(|e| e.error).at("create disk", path)
        }
        Err(e) if e.error.kind() != io::ErrorKind::AlreadyExists => Err(e.error).at("create disk", path),
        _ => Ok(()),
    }
}

/// Checks that a block device is safe to write to. The device must not be mounted or claimed by another device. If it
/// is a loop device, no machine may be writing to its backing file.
pub fn check_unused(device: &Path) -> io::Result<()> {
    let exclusive = OFlags::EXCL.bits() as i32;
    File::options().read(true).write(true).custom_flags(exclusive).open(device)?;
    let name = device.canonicalize()?.file_name().unwrap_or_default().to_owned();
    match fs::read_to_string(Path::new("/sys/block").join(name).join("loop/backing_file")) {
        // A deleted backing file cannot be in use by another machine.
        Ok(file) => lock_drive(Path::new(file.trim_end())).map(drop).or_else(|e| match e.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(e),
        }),
        Err(_) => Ok(()),
    }
}

/// Locks a machine's writable drives, as QEMU does, because two kernels writing one filesystem corrupt it.
///
/// These are POSIX locks: closing any descriptor of a locked file in this process releases its lock.
pub(crate) fn lock<'a>(drives: impl IntoIterator<Item = &'a Drive>) -> Result<Vec<File>, PathError> {
    let written = drives.into_iter().filter(|drive| !drive.read_only);
    written.map(|Drive { path, .. }| lock_drive(path).at("use disk", path)).collect()
}

fn lock_drive(path: &Path) -> io::Result<File> {
    let drive = File::options().read(true).write(true).open(path)?;
    match fcntl_lock(&drive, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::AGAIN | Errno::ACCESS) => {
            Err(io::Error::new(io::ErrorKind::ResourceBusy, "in use by another machine"))
        }
        // Some filesystems do not support locks.
        _ => Ok(drive),
    }
}

/// Returns the loop device that `file` is attached to, if any. Waits briefly first, because a machine that just exited
/// may still be detaching it.
pub fn loop_device_of(file: &Path) -> Option<PathBuf> {
    let poller = Poller::new(DETACH_TIMEOUT, DETACH_TIMEOUT / 50);
    loop {
        let found = loop_device::find(file).ok()?.into_iter().next()?;
        if !poller.wait_blocking() {
            return Some(found.device);
        }
    }
}

/// Creates or enlarges a drive's file if the drive has a size.
pub(crate) fn ensure(drive: &Drive) -> Result<(), PathError> {
    drive.size.map_or(Ok(()), |size| ensure_file(&drive.path, size))
}

/// Attaches a drive to a loop device that detaches automatically when it is no longer used.
pub(crate) fn attach(drive: &Drive) -> Result<LoopDevice, PathError> {
    ensure(drive)?;
    LoopDevice::attach(
        &drive.path,
        &Options { read_only: drive.read_only, autoclear: true, ..Options::default() },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_disk_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("d.img");
        ensure_file(&disk, Bytes::mib(1)).unwrap();
        assert_eq!(disk.metadata().unwrap().len(), 1 << 20);
        fs::write(&disk, "content").unwrap();
        ensure_file(&disk, Bytes(9)).unwrap();
        assert_eq!(fs::read_to_string(&disk).unwrap(), "content\0\0");
        fs::write(&disk, "content").unwrap();
        ensure_file(&disk, Bytes(2)).unwrap();
        assert_eq!(fs::read_to_string(&disk).unwrap(), "content");
        ensure_filesystem(&disk, Bytes::mib(2), "x", [1; 16]).unwrap();
        assert_eq!(fs::read_to_string(&disk).unwrap(), "content");
        assert!(!may_keep(&disk, "x") && !may_keep(dir.path(), "x"));
        let other = dir.path().join("e.img");
        assert!(may_keep(&other, "kept"));
        File::create(&other).unwrap();
        assert!(may_keep(&other, "kept"));
        ensure_filesystem(&other, Bytes::mib(8), "kept", [7; 16]).unwrap();
        assert_eq!(other.metadata().unwrap().len(), 8 << 20);
        assert_eq!((filesystem_id(&other), filesystem_id(&disk)), (Some([7; 16]), None));
        assert!(may_keep(&other, "kept") && !may_keep(&other, "kep"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
