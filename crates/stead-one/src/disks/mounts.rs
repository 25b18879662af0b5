//! Mounts and unmounts filesystems, and opens paths inside an untrusted image without following symlinks out of it.

use super::DiskError;
use rustix::{
    fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags, openat2, statx},
    mount::{MountFlags, UnmountFlags, mount, unmount},
};
use std::{
    collections::BTreeSet,
    fs,
    fs::File,
    io,
    io::Read,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{PathContext, mountinfo, mountinfo::Mount, poll::Poller};

/// How long to retry a busy unmount. A stopped instance can take a moment to release its mounts.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of processes to list in a "busy" error.
const MAX_USERS: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    ReadWrite,
    ReadOnly,
    /// Read-only, and without the changes that are only in the filesystem's journal.
    WithoutRecovery,
}

/// Mounts a filesystem with `nodev`, because its contents are untrusted.
pub(super) fn attach(device: &Path, filesystem: &str, at: &Path, access: Access) -> Result<(), DiskError> {
    let mut flags = MountFlags::NODEV;
    if access != Access::ReadWrite {
        flags |= MountFlags::RDONLY;
    }
    let skip_recovery = access == Access::WithoutRecovery;
    let data = match filesystem {
        "ext3" | "ext4" | "f2fs" if skip_recovery => Some(c"norecovery"),
        "xfs" if skip_recovery => Some(c"nouuid,norecovery"),
        "btrfs" if skip_recovery => Some(c"rescue=nologreplay"),
        // Clones of an image share a UUID, and XFS rejects duplicates unless nouuid is set.
        "xfs" => Some(c"nouuid"),
        // The files on a context CD belong to a user that is not mapped in the instance. Make the files world-readable
        // so that root in the instance can read them.
        "iso9660" => Some(c"overriderockperm,mode=0555,dmode=0555"),
        _ => None,
    };
    mount(device, at, filesystem, flags, data).map_err(|e| DiskError::Mount {
        device: device.to_owned(),
        filesystem: filesystem.to_owned(),
        at: at.to_owned(),
        source: e.into(),
    })
}

/// Bind-mounts a root filesystem onto itself, unless that has already been done. LXD 5.0 unmounts an instance's root
/// once during start, and then removes this extra mount instead of the real one. Undoing the original mount removes both.
///
/// The extra mount hides the other partitions while LXD shifts the owners. LXD would shift only some of their files,
/// because it recognises hard links by their inode numbers alone.
pub(crate) fn add_guard_mount(at: &Path) -> Result<(), DiskError> {
    if mountinfo::read()?.iter().filter(|m| m.at == at).count() != 1 {
        return Ok(());
    }
    rustix::mount::mount_bind(at, at).map_err(|e| DiskError::Mount {
        device: at.to_owned(),
        filesystem: "bind".to_owned(),
        at: at.to_owned(),
        source: e.into(),
    })
}

/// Removes the bind mount created by [`add_guard_mount`], which may be hiding submounts.
pub(super) fn remove_guard_mount(at: &Path) -> Result<(), DiskError> {
    while mountinfo::read()?.iter().filter(|m| m.at == at).count() > 1 {
        unmount(at, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH).map_err(|e| DiskError::Unmount {
            at: at.to_owned(),
            users: Vec::new(),
            source: e.into(),
        })?;
    }
    Ok(())
}

/// Unmounts every filesystem stacked on `at`. Succeeds if nothing is mounted there.
///
/// Fails if a mount stays busy. A lazy unmount would be unsafe, because the filesystem could keep writing to a disk
/// that the next deploy mounts or that OpenNebula copies.
pub(super) fn detach(at: &Path) -> Result<(), DiskError> {
    let poller = Poller::new(BUSY_TIMEOUT, POLL_INTERVAL);
    // Flush explicitly: another mount namespace may hold a copy of the mount, in which case unmounting does not write
    // the VM's data to disk.
    if is_mountpoint(at)?
        && let Ok(file) = File::open(at)
    {
        rustix::fs::syncfs(&file).at("sync", at)?;
    }
    while is_mountpoint(at)? {
        match unmount(at, UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(rustix::io::Errno::BUSY) if poller.wait_blocking() => {}
            Err(e) => {
                return Err(DiskError::Unmount { at: at.to_owned(), users: users(at), source: e.into() });
            }
        }
    }
    Ok(())
}

/// Lists up to [`MAX_USERS`] processes, including those in instances, that have files open at or under `at`. Entries
/// look like `sleep (1234)`.
pub(super) fn users(at: &Path) -> Vec<String> {
    let mounts = mountinfo::read().unwrap_or_default();
    let filesystems: BTreeSet<(u32, u32)> =
        mounts.iter().filter(|m| m.at.starts_with(at)).filter_map(|m| device_number(&m.at)).collect();
    if filesystems.is_empty() {
        return Vec::new();
    }
    let is_on_disk = |link: PathBuf| device_number(&link).is_some_and(|f| filesystems.contains(&f));
    let uses = |process: &Path| {
        ["cwd", "root", "exe"].iter().any(|link| is_on_disk(process.join(link)))
            || fs::read_dir(process.join("fd"))
                .is_ok_and(|mut all| all.any(|f| f.is_ok_and(|f| is_on_disk(f.path()))))
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    let named = processes.filter(|p| uses(p)).filter_map(|process| {
        let id: u32 = process.file_name()?.to_str()?.parse().ok()?;
        Some(format!("{} ({id})", fs::read_to_string(process.join("comm")).ok()?.trim_end()))
    });
    named.take(MAX_USERS).collect()
}

/// Returns the device number of the filesystem that contains `path`, without contacting a network file server that may
/// be down.
fn device_number(path: &Path) -> Option<(u32, u32)> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    Some((found.stx_dev_major, found.stx_dev_minor))
}

pub(super) fn is_mountpoint(at: &Path) -> Result<bool, DiskError> {
    Ok(mountinfo::read()?.iter().any(|m| m.at == at))
}

/// Returns the topmost mount on `at`, ignoring mounts under it.
pub(super) fn topmost(at: &Path) -> Result<Option<Mount>, DiskError> {
    Ok(mountinfo::read()?.into_iter().rev().find(|m| m.at == at))
}

/// Opens `inside` as if `root` were `/`, so that symlinks in the image cannot escape it.
fn open_in_root(root: &Path, inside: &Path, flags: OFlags) -> io::Result<OwnedFd> {
    let directory = rustix::fs::openat(
        CWD,
        root,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::NOFOLLOW,
        Mode::empty(),
    )?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    Ok(openat2(&directory, inside, flags | OFlags::CLOEXEC, Mode::empty(), resolve)?)
}

/// Reads up to `limit` bytes from a regular file in an image. Returns `None` if there is no such file.
pub(super) fn read_in_root(root: &Path, inside: &Path, limit: usize) -> Option<String> {
    // Use O_NONBLOCK, because opening a FIFO would otherwise block.
    let fd = open_in_root(root, inside, OFlags::RDONLY | OFlags::NONBLOCK).ok()?;
    let file = File::from(fd);
    if !file.metadata().ok()?.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    file.take(limit as u64).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Resolves a directory in an image to its host path. Symlinks cannot lead out of the image. Returns `None` if the
/// directory does not exist.
pub(super) fn resolve_dir_in_root(root: &Path, inside: &Path) -> Option<PathBuf> {
    let fd = open_in_root(root, inside, OFlags::PATH | OFlags::DIRECTORY).ok()?;
    let path = fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd())).ok()?;
    path.starts_with(root).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn symlinks_cannot_escape_the_image() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap().join("root");
        fs::create_dir_all(root.join("etc")).unwrap();
        fs::write(root.join("etc/real"), "inside").unwrap();
        symlink("/etc/real", root.join("etc/fstab")).unwrap();
        symlink("/etc", root.join("boot")).unwrap();
        symlink("../../../../../../etc", root.join("up")).unwrap();
        assert_eq!(read_in_root(&root, Path::new("/etc/fstab"), 100).as_deref(), Some("inside"));
        for link in ["/boot", "/up", "/../../etc"] {
            assert_eq!(resolve_dir_in_root(&root, Path::new(link)), Some(root.join("etc")), "{link}");
        }
        assert_eq!(read_in_root(&root, Path::new("/etc"), 100), None);
    }
}
