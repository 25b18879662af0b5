//! Finds and probes the storage disk, and creates the by-uuid link that the engine expects.
//!
//! The engine formats the disk. This module only distinguishes a blank disk, a pool and other data, and wipes a pool
//! that was never used.

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::{
    fs,
    fs::{File, OpenOptions},
    io,
    io::{Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_init::disks::probe as signatures;
use stead_os::poll::Poller;

/// How long to wait for the kernel to finish unmounting a killed node's pool.
pub const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(20);
pub const UNMOUNT_POLL: Duration = Duration::from_millis(30);

/// The number of bytes to probe at each end of a device. The signatures of btrfs, ext4, LVM, LUKS and GPT are in the
/// first MiB. The backup GPT and md superblocks are in the last MiB.
const EDGE: u64 = 1 << 20;
/// Offsets of the primary btrfs superblock and its first mirror; see btrfs(5).
const BTRFS_SUPERBLOCKS: [u64; 2] = [64 << 10, 64 << 20];
const BTRFS_SUPERBLOCK_LENGTH: usize = 4096;
/// Where partitioning tools start the first partition.
const FIRST_PARTITION: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// The first and last MiB are zero, and there is no signature at 1 MiB and no btrfs superblock at 64 MiB.
    Blank,
    Btrfs {
        uuid: String,
        /// The pool's name, if an engine created the filesystem.
        label: String,
    },
    /// A btrfs filesystem whose mkfs was interrupted, so it was never used.
    Unfinished,
    /// The data disk of a node, or a disk that is mounted or has a mounted partition.
    System,
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The device path that is passed to the engine.
    pub device: PathBuf,
    pub content: Content,
}

/// Finds a device by serial, first in `dev/disk/by-serial` and then in `sys/block/*/serial`.
pub fn find(serial: &str, dev: &Path, sys: &Path) -> Option<PathBuf> {
    let link = dev.join("disk/by-serial").join(serial);
    if link.exists() {
        return Some(link);
    }
    fs::read_dir(sys.join("block")).ok()?.flatten().find_map(|entry| {
        let found = fs::read_to_string(entry.path().join("serial")).ok()?;
        (found.trim() == serial).then(|| dev.join(entry.file_name()))
    })
}

/// Identifies the device's content without modifying it.
pub fn probe(device: &Path) -> io::Result<Content> {
    let mut file = File::open(device)?;
    let length = file.seek(SeekFrom::End(0))?;
    signatures::require_working(length)?;
    let [primary, mirror] = BTRFS_SUPERBLOCKS;
    let mut read = |start: u64, count: u64| {
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(start.min(length)))?;
        (&file).take(count).read_to_end(&mut bytes).map(|_| bytes)
    };
    if let Some(found) = btrfs(&read(primary, BTRFS_SUPERBLOCK_LENGTH as u64)?) {
        return Ok(found);
    }
    let edges = [read(0, EDGE)?, read(length.saturating_sub(EDGE), EDGE)?];
    // These signatures survive when the start of a disk is overwritten. Their areas cannot be required to be zero,
    // because mkfs.btrfs writes there before it writes a superblock.
    let is_damaged_pool =
        matches!(btrfs(&read(mirror, BTRFS_SUPERBLOCK_LENGTH as u64)?), Some(Content::Btrfs { .. }));
    let has_lost_partition = signatures::identify(&read(FIRST_PARTITION, signatures::IDENTIFIED)?).is_some();
    let blank = edges.iter().flatten().all(|b| *b == 0) && !is_damaged_pool && !has_lost_partition;
    Ok(match blank {
        true => Content::Blank,
        false if is_system_disk(device) => Content::System,
        false => Content::Other,
    })
}

/// Returns whether the node itself uses the device. Linux rejects an exclusive open of a block device that is in use.
fn is_system_disk(device: &Path) -> bool {
    use signatures::Content::Filesystem;
    let exclusive =
        OpenOptions::new().read(true).custom_flags(rustix::fs::OFlags::EXCL.bits() as i32).open(device);
    exclusive.is_err_and(|e| e.kind() == io::ErrorKind::ResourceBusy)
        || matches!(stead_init::disks::probe_device(device), Ok(Filesystem { label, .. }) if label == stead_spec::node::DATA_LABEL)
}

/// Returns the UUID of the btrfs filesystem on the device, if any. Reads only 4 KiB.
pub fn btrfs_uuid(device: &Path) -> Option<String> {
    let mut file = File::open(device).ok()?;
    let mut block = [0; BTRFS_SUPERBLOCK_LENGTH];
    file.seek(SeekFrom::Start(BTRFS_SUPERBLOCKS[0])).ok()?;
    file.read_exact(&mut block).ok()?;
    match btrfs(&block)? {
        Content::Btrfs { uuid, .. } => Some(uuid),
        _ => None,
    }
}

/// Parses a btrfs superblock: fsid at 0x20, magic at 0x40, label at 0x12b.
fn btrfs(block: &[u8]) -> Option<Content> {
    match block.get(0x40..0x48)? {
        b"_BHRfS_M" => {}
        // mkfs.btrfs writes this temporary magic first and the real one last (BTRFS_MAGIC_TEMPORARY).
        b"!BHRfS_M" => return Some(Content::Unfinished),
        _ => return None,
    }
    let hex = stead_os::hex(block.get(0x20..0x30)?);
    let uuid = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-");
    let label = block.get(0x12b..0x12b + 256)?;
    let label = label.split(|b| *b == 0).next().unwrap_or_default();
    Some(Content::Btrfs { uuid, label: String::from_utf8_lossy(label).into_owned() })
}

/// Creates the link `dev/disk/by-uuid/UUID`, since a node has no udev. The engine waits ten seconds for this link when
/// it creates a pool, and later mounts the pool through it.
pub fn link_by_uuid(uuid: &str, device: &Path, dev: &Path) -> io::Result<()> {
    let directory = dev.join("disk/by-uuid");
    fs::create_dir_all(&directory)?;
    let target = fs::canonicalize(device)?;
    let link = directory.join(uuid);
    if fs::read_link(&link).is_ok_and(|t| t == target) {
        return Ok(());
    }
    stead_os::ignore_missing(fs::remove_file(&link))?;
    std::os::unix::fs::symlink(target, link)
}

/// Returns whether a tree contains only directories, as an unused pool does.
pub fn only_directories(tree: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(tree)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() || !only_directories(&entry.path())? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Mounts the btrfs pool on the device read-only, and returns whether it contains only empty directories.
pub fn is_unused_pool(device: &Path, scratch: &Path) -> io::Result<bool> {
    let point = scratch.join("stead-pool-check");
    fs::create_dir_all(&point)?;
    mount(device, &point, "btrfs", MountFlags::RDONLY, None)?;
    let result = only_directories(&point);
    unmount(&point, UnmountFlags::empty())?;
    let _ = fs::remove_dir(&point);
    result
}

/// Returns whether the storage disk is blank or holds a pool that was never used. If the node was just killed and the
/// kernel is still unmounting the disk, waits for the unmount to finish.
pub fn has_no_data(device: &Path, scratch: &Path) -> io::Result<bool> {
    let poller = Poller::new(UNMOUNT_TIMEOUT, UNMOUNT_POLL);
    loop {
        let found = match probe(device)? {
            Content::Blank | Content::Unfinished => return Ok(true),
            Content::Other | Content::System => return Ok(false),
            Content::Btrfs { .. } => is_unused_pool(device, scratch),
        };
        match found {
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy && poller.wait_blocking() => {}
            found => return found,
        }
    }
}

/// Wipes the filesystem's signatures so that the device is blank.
///
/// # Errors
/// Fails with `ResourceBusy` while the device is mounted anywhere, because a filesystem that is still being unmounted
/// would write its superblock back. Also fails if the path is not a block device.
pub fn wipe(device: &Path) -> io::Result<()> {
    let exclusive = rustix::fs::OFlags::EXCL.bits() as i32;
    let mut file = OpenOptions::new().read(true).write(true).custom_flags(exclusive).open(device)?;
    if !file.metadata()?.file_type().is_block_device() {
        return Err(io::Error::other("not a block device"));
    }
    let length = file.seek(SeekFrom::End(0))?;
    wipe_signatures(&mut file, length)
}

fn wipe_signatures(file: &mut File, length: u64) -> io::Result<()> {
    // Erase the mirror first. If only the mirror remained after a crash, the disk would count as other data.
    for at in BTRFS_SUPERBLOCKS.into_iter().rev() {
        if at + BTRFS_SUPERBLOCK_LENGTH as u64 <= length {
            file.seek(SeekFrom::Start(at))?;
            file.write_all(&[0; BTRFS_SUPERBLOCK_LENGTH])?;
            file.sync_data()?;
        }
    }
    file.seek(SeekFrom::Start(0))?;
    file.write_all(&vec![0; EDGE.min(length) as usize])?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::{
        skip::{Skip, skip},
        stead_test,
    };

    #[test]
    fn blank_and_data_are_distinguished() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("disk");
        let disk = File::create(&file).unwrap();
        disk.set_len(200 << 20).unwrap();
        assert_eq!(probe(&file).unwrap(), Content::Blank);
        for at in [0, 1080, (200 << 20) - 512] {
            let mut disk = OpenOptions::new().write(true).open(&file).unwrap();
            disk.seek(SeekFrom::Start(at)).unwrap();
            disk.write_all(b"x").unwrap();
            assert_eq!(probe(&file).unwrap(), Content::Other, "{at}");
            disk.seek(SeekFrom::Start(at)).unwrap();
            disk.write_all(&[0]).unwrap();
        }
        let tiny = dir.path().join("tiny");
        fs::write(&tiny, [0; 100]).unwrap();
        assert_eq!(probe(&tiny).unwrap(), Content::Blank);
        assert!(wipe(&tiny).is_err(), "a plain file was wiped");
    }

    #[stead_test(files)]
    fn filesystems_of_mkfs_are_recognised() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("disk");
        File::create(&file).unwrap().set_len(200 << 20).unwrap();
        let uuid = "0f0e0d0c-0b0a-0908-0706-050403020100";
        let made = std::process::Command::new("mkfs.btrfs")
            .args(["-q", "-L", "default", "-U", uuid])
            .arg(&file)
            .status();
        if !made.is_ok_and(|s| s.success()) {
            skip(Skip::MissingProgram("mkfs.btrfs".into()));
        }
        assert_eq!(probe(&file).unwrap(), Content::Btrfs { uuid: uuid.into(), label: "default".into() });
        let mut disk = OpenOptions::new().read(true).write(true).open(&file).unwrap();
        disk.seek(SeekFrom::Start(BTRFS_SUPERBLOCKS[0] + 0x40)).unwrap();
        disk.write_all(b"!").unwrap();
        assert_eq!(probe(&file).unwrap(), Content::Unfinished);
        assert_eq!(btrfs_uuid(&file), None);
        wipe_signatures(&mut disk, 200 << 20).unwrap();
        assert_eq!(probe(&file).unwrap(), Content::Blank);
    }

    #[stead_test(files, programs("mkfs.btrfs", "mkfs.ext4"))]
    fn data_behind_an_overwritten_first_mib_is_not_blank() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("disk");
        for (mkfs, size) in [("mkfs.btrfs -q", ""), ("mkfs.ext4 -q -E offset=1048576", "100M")] {
            File::create(&file).unwrap().set_len(200 << 20).unwrap();
            let script =
                format!("{mkfs} \"$0\" {size} && dd if=/dev/zero of=\"$0\" bs=1M count=1 conv=notrunc");
            stead_os::Program::new("sh").args(["-c", &script]).arg(&file).run().unwrap();
            assert_eq!(probe(&file).unwrap(), Content::Other, "{mkfs}");
        }
    }

    #[stead_test(files)]
    fn a_data_disk_is_not_mistaken_for_foreign_data() {
        let dir = tempfile::tempdir().unwrap();
        for (label, content) in [(stead_spec::node::DATA_LABEL, Content::System), ("photos", Content::Other)]
        {
            let file = dir.path().join(label);
            File::create(&file).unwrap().set_len(16 << 20).unwrap();
            let made = std::process::Command::new("mkfs.ext4").args(["-q", "-L", label]).arg(&file).status();
            if !made.is_ok_and(|s| s.success()) {
                skip(Skip::MissingProgram("mkfs.ext4".into()));
            }
            assert_eq!(probe(&file).unwrap(), content);
        }
    }

    #[test]
    fn finds_by_link_and_by_sysfs() {
        let dir = tempfile::tempdir().unwrap();
        let (dev, sys) = (dir.path().join("dev"), dir.path().join("sys"));
        fs::create_dir_all(dev.join("disk/by-serial")).unwrap();
        fs::create_dir_all(sys.join("block/vdb")).unwrap();
        fs::create_dir_all(sys.join("block/vdc")).unwrap();
        fs::write(sys.join("block/vdb/serial"), "pool\n").unwrap();
        assert_eq!(find("pool", &dev, &sys), Some(dev.join("vdb")));
        assert_eq!(find("other", &dev, &sys), None);
        fs::write(dev.join("loop7"), "").unwrap();
        std::os::unix::fs::symlink(dev.join("loop7"), dev.join("disk/by-serial/pool")).unwrap();
        assert_eq!(find("pool", &dev, &sys), Some(dev.join("disk/by-serial/pool")));
        link_by_uuid("u-1", &dev.join("disk/by-serial/pool"), &dev).unwrap();
        link_by_uuid("u-1", &dev.join("loop7"), &dev).unwrap();
        assert_eq!(
            fs::canonicalize(dev.join("disk/by-uuid/u-1")).unwrap(),
            fs::canonicalize(dev.join("loop7")).unwrap()
        );
    }

    #[test]
    fn one_file_makes_a_pool_used() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("containers/a")).unwrap();
        assert!(only_directories(dir.path()).unwrap());
        fs::write(dir.path().join("containers/a/f"), "").unwrap();
        assert!(!only_directories(dir.path()).unwrap());
    }
}
