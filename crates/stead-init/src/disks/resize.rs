//! Grows filesystems whose disks the host has enlarged, at boot and at run time.
//!
//! This applies to every filesystem mounted from an unpartitioned disk, including an engine's storage pool. A filesystem
//! is grown while it is mounted if possible, because the journal then protects the change. `offline_growth` handles the
//! other cases.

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
    time::{Duration, Instant},
};
use stead_core::Bytes;
use stead_os::{Program, mountinfo::Mount};
use stead_spec::agent::EventKind;

/// Resizing a disk is not latency-sensitive, so polling is infrequent.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Unused space below this size is ignored, because filesystems are created slightly smaller than their disk.
pub(super) const SLACK: u64 = 16 << 20;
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

/// Grows mounted filesystems. A namespace node skips the host's disks, although they are visible to it.
#[derive(Debug)]
pub struct Resizer {
    handle: Handle,
    in_namespace: bool,
    /// The last known size of each disk. A disk is only checked again after its size changes.
    seen: BTreeMap<PathBuf, u64>,
}

impl Resizer {
    pub fn new(handle: Handle, in_namespace: bool) -> Self {
        Self { handle, in_namespace, seen: BTreeMap::new() }
    }

    pub async fn grow_all(&mut self) {
        let in_namespace = self.in_namespace;
        let mut seen = std::mem::take(&mut self.seen);
        let scan = blocking(move || {
            let mut mounts = mounts::current();
            if in_namespace {
                let attached = super::attached();
                mounts.retain(|mount| {
                    fs::canonicalize(&mount.source)
                        .is_ok_and(|disk| attached.iter().any(|(_, own)| *own == disk))
                });
            }
            let growable = find_growable(&mounts, Path::new("/sys/block"), &mut seen);
            (growable, seen)
        });
        let growable;
        (growable, self.seen) = scan.await;
        for Growable { mount, disk, size } in growable {
            let Some(program) = resize_command(&mount, &disk) else { continue };
            let what = format!("growing {} to {} to fill its disk", mount.at.display(), Bytes(size));
            match run(&program, RESIZE_TIMEOUT, self.handle.reaper()).await {
                Ok(()) => self.handle.event(EventKind::Disk, what),
                Err(e) => self.handle.warn_unmet(format!("{what} failed: {}", stead_os::chain(&e))),
            }
        }
    }

    /// Polls forever. It polls more often at first, because that is when an engine mounts its pools.
    pub async fn monitor(mut self) {
        let began = Instant::now();
        loop {
            tokio::time::sleep((began.elapsed() / 10).clamp(MIN_POLL_INTERVAL, POLL_INTERVAL)).await;
            self.grow_all().await;
        }
    }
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
pub(super) fn filesystem_size(disk: &impl FileExt, filesystem: &str) -> io::Result<Option<u64>> {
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
