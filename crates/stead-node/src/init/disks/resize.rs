//! Grows mounted filesystems when the host enlarges their disks at run time.
//!
//! This applies to every filesystem mounted from an unpartitioned disk, including an engine's storage pool.

use crate::{
    handle::Handle,
    sys::{blocking::blocking, command::run, mounts},
};
use std::{
    collections::BTreeMap,
    fs,
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_model::{Bytes, agent::EventKind};
use stead_os::{Program, mountinfo::Mount};

/// Resizing a disk is not latency-sensitive, so polling is infrequent.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Unused space below this size is ignored, because filesystems are created slightly smaller than their disk.
const SLACK: u64 = 16 << 20;
/// Timeout for a resize, which writes little but can be slow on a busy disk.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of bytes to read from a superblock, enough for all the fields that this module uses.
const SUPERBLOCK_BYTES: usize = 0x160;

/// A mounted filesystem that is smaller than its disk.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Growable {
    mount: Mount,
    disk: PathBuf,
    size: u64,
}

/// Polls forever and grows filesystems. A namespace node skips the host's disks, although they are visible to it.
pub async fn monitor(handle: Handle, in_namespace: bool) {
    // A disk is only checked again after its size changes.
    let mut seen = BTreeMap::new();
    loop {
        let scan = blocking(move || {
            let mut mounts = mounts::current();
            if in_namespace {
                let attached = attached_disks();
                mounts.retain(|mount| {
                    fs::canonicalize(&mount.source).is_ok_and(|disk| attached.contains(&disk))
                });
            }
            let growable = find_growable(&mounts, Path::new("/sys/block"), &mut seen);
            (growable, seen)
        });
        let (growable, sizes) = scan.await;
        seen = sizes;
        for Growable { mount, disk, size } in growable {
            let Some(program) = resize_command(&mount, &disk) else { continue };
            let what = format!("growing {} to {} to fill its disk", mount.at.display(), Bytes(size));
            match run(&program, RESIZE_TIMEOUT, handle.reaper()).await {
                Ok(()) => handle.event(EventKind::Disk, what),
                Err(e) => handle.warn(format!("{what} failed: {}", crate::chain(&e))),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the disks attached to this node.
fn attached_disks() -> Vec<PathBuf> {
    let links = fs::read_dir("/dev/disk/by-serial").into_iter().flatten().flatten();
    links.filter_map(|link| fs::canonicalize(link.path()).ok()).collect()
}

/// Returns the growable filesystems on disks whose size differs from the one in `seen`, and updates `seen`.
fn find_growable(mounts: &[Mount], sys_block: &Path, seen: &mut BTreeMap<PathBuf, u64>) -> Vec<Growable> {
    let mut found = Vec::new();
    for mount in mounts.iter().filter(|mount| !mount.is_read_only() && mount.source.starts_with("/dev")) {
        let Ok(disk) = fs::canonicalize(&mount.source) else { continue };
        // Partitions have no entry in /sys/block. They are skipped, because the partition table fixes their size.
        let Some(size) = disk.file_name().and_then(|name| size_of(&sys_block.join(name))) else { continue };
        if seen.insert(disk.clone(), size) == Some(size) {
            continue;
        }
        let fs_size = File::open(&disk).and_then(|disk| filesystem_size(&disk, &mount.filesystem));
        if fs_size.is_ok_and(|fs_size| fs_size.is_some_and(|fs_size| fs_size + SLACK <= size)) {
            found.push(Growable { mount: mount.clone(), disk, size });
        }
    }
    found
}

/// Returns a disk's size in bytes. sysfs always counts 512-byte sectors.
fn size_of(disk: &Path) -> Option<u64> {
    Some(fs::read_to_string(disk.join("size")).ok()?.trim().parse::<u64>().ok()? * 512)
}

/// Reads a filesystem's size in bytes from its superblock (the kernel's ext4.h, xfs_format.h and btrfs_tree.h).
fn filesystem_size(disk: &impl FileExt, filesystem: &str) -> io::Result<Option<u64>> {
    let at = match filesystem {
        "ext4" => 1024,
        "xfs" => 0,
        "btrfs" => 64 << 10,
        _ => return Ok(None),
    };
    let mut block = [0; SUPERBLOCK_BYTES];
    disk.read_exact_at(&mut block, at)?;
    let bytes = |at: usize| block[at..at + 4].first_chunk::<4>().copied().unwrap_or_default();
    let (little, big) =
        (|at| u64::from(u32::from_le_bytes(bytes(at))), |at| u64::from(u32::from_be_bytes(bytes(at))));
    Ok(match filesystem {
        // s_blocks_count in two parts, and s_log_block_size.
        "ext4" => (little(0x150) << 32 | little(4)).checked_shl(10 + little(0x18) as u32),
        // sb_dblocks and sb_blocksize.
        "xfs" => (big(8) << 32 | big(12)).checked_mul(big(4)),
        // total_bytes.
        _ => Some(little(0x74) << 32 | little(0x70)),
    })
}

/// Returns the command that grows a mounted filesystem to fill its disk.
fn resize_command(mount: &Mount, disk: &Path) -> Option<Program> {
    let program = |name: &str, package| Program::new(name).package(package).timeout(RESIZE_TIMEOUT);
    Some(match mount.filesystem.as_str() {
        "ext4" => program("resize2fs", "e2fsprogs").arg(disk),
        "xfs" => program("xfs_growfs", "xfsprogs").arg(&mount.at),
        "btrfs" => program("btrfs", "btrfs-progs").args(["filesystem", "resize", "max"]).arg(&mount.at),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use stead_testkit::{
        skip::{Skip, skip},
        stead_test,
    };

    #[stead_test(files)]
    fn filesystem_size_is_read_from_the_superblock() {
        let dir = tempfile::tempdir().unwrap();
        let size = 400 << 20;
        for (filesystem, program, args) in [
            ("ext4", "mkfs.ext4", &["-q"][..]),
            ("xfs", "mkfs.xfs", &["-q"]),
            ("btrfs", "mkfs.btrfs", &["-q"]),
        ] {
            let path = dir.path().join(filesystem);
            File::create(&path).unwrap().set_len(size).unwrap();
            let Ok(made) = Command::new(program).args(args).arg(&path).status() else {
                skip(Skip::MissingProgram(program.into()));
            };
            assert!(made.success());
            let fs_size = filesystem_size(&File::open(&path).unwrap(), filesystem).unwrap().unwrap();
            assert!(fs_size <= size && fs_size + SLACK > size, "{filesystem}: {fs_size}");
        }
        assert_eq!(filesystem_size(&File::open("/dev/zero").unwrap(), "tmpfs").unwrap(), None);
    }
}
