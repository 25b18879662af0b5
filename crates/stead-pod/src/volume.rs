//! Turns a pod's volumes into disks for the node. A disk is either a block device or a disk image in a directory. Disks
//! grow when their volumes are expanded.

use crate::file::Volume;
use crate::{error::PodError, facts::Access, preflight::DEVICE_OWNERSHIP_HINT};
use ipnet::Ipv4Net;
use rustix::fs::statvfs;
use serde::{Deserialize, Serialize};
use std::{
    fs,
    fs::File,
    io,
    io::{Seek, SeekFrom},
    os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};
use stead_core::{
    Bytes, NodeName,
    format::{Format, Stored},
};
use stead_files::Durability;
use stead_machine::disks::filesystem_id;
use stead_os::PathContext;

/// The file on the data volume that records that the node has been a member.
const RECORD_FILE: &str = "member.json";

/// A file system with less free space than this counts as full. Some file systems reject writes before the last block
/// is used.
const MIN_FREE_SPACE: Bytes = Bytes::mib(1);

/// Records that the node has been a member, and the sizes of its disks at that time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    data: u64,
    storage: u64,
    /// The member that the disks belong to, if it is known.
    #[serde(default)]
    owner: Option<Owner>,
}

impl Stored for Record {
    const FORMAT: Format = Format::new("pod volume record");
}

/// The member that the disks belong to. An engine cannot start with a different name or address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub member: NodeName,
    pub lan: Ipv4Net,
}

/// Whether the disks show that the node has been a cluster member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum History {
    Member,
    /// Membership is unknown, because the data volume is a formatted block device and cannot hold a record file.
    Unknown,
    /// The node has never been a member.
    None,
}

impl Record {
    /// Reads the record from the data volume, if there is one.
    fn read(data: &Volume) -> Result<Option<Self>, PodError> {
        let path = data.path.join(RECORD_FILE);
        if !data.path.is_dir() {
            return Ok(None);
        }
        Ok(stead_files::read_json(&path).at("read", &path)?)
    }

    /// Records the current disk sizes. Does nothing unless the data volume is a directory.
    pub fn write(data: &Volume, [engine, storage]: [&Path; 2], owner: Owner) -> Result<(), PodError> {
        if !data.path.is_dir() {
            return Ok(());
        }
        let size = |disk: &Path| sizes(disk).map(|(size, _)| size).at("read", disk);
        let record = Self { data: size(engine)?, storage: size(storage)?, owner: Some(owner) };
        let path = data.path.join(RECORD_FILE);
        stead_files::write_json(&path, &record, Durability::Durable).at("write", &path)?;
        make_group_writable(&path);
        Ok(())
    }
}

/// Prepares the pod's data and storage disks, and returns them with the node's history.
///
/// # Errors
/// Fails without changing anything if the disks belong to another member, or if a member's disk is missing or has
/// shrunk.
pub fn prepare_disks(
    volumes: [&Volume; 2],
    names: [&str; 2],
    new: [Bytes; 2],
    own: &Owner,
) -> Result<([Disk; 2], History), PodError> {
    let record = Record::read(volumes[0])?;
    if let Some(Record { data, storage, owner }) = record.clone() {
        if let Some(Owner { member, lan }) = owner.filter(|owner| owner != own) {
            return Err(PodError::VolumeOfOtherMember {
                path: volumes[0].path.clone(),
                member,
                lan,
                own_member: own.member.clone(),
                own_lan: own.lan,
            });
        }
        for ((volume, name), before) in volumes.into_iter().zip(names).zip([data, storage]) {
            let path = if volume.path.is_dir() {
                volume.path.join(format!("{name}.raw"))
            } else {
                volume.path.clone()
            };
            let now = sizes(&path).map_or(0, |(size, _)| size);
            if now < before {
                return Err(PodError::DiskShrank {
                    path,
                    size: Bytes(now),
                    recorded: Bytes(before),
                    data: volumes[0].path.clone(),
                });
            }
        }
    }
    let [data, storage] = [0, 1].map(|at| prepare_disk(volumes[at], names[at], new[at]));
    let disks = [data?, storage?];
    let history = match record {
        Some(_) => History::Member,
        None if !volumes[0].path.is_dir() && filesystem_id(&disks[0].path).is_some() => History::Unknown,
        None => History::None,
    };
    Ok((disks, history))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// A block device or a disk image.
    pub path: PathBuf,
    /// The disk is not on a persistent volume and is lost with the pod.
    pub is_ephemeral: bool,
}

/// Returns the disk for a volume. If the volume is a directory, creates the disk image there or grows the existing
/// image to `size`, keeping its contents.
fn prepare_disk(volume: &Volume, name: &str, size: Bytes) -> Result<Disk, PodError> {
    let found = fs::metadata(&volume.path);
    if found.as_ref().is_ok_and(|found| found.file_type().is_block_device() || found.is_file()) {
        if let Access::Mode { group } = Access::probe(&volume.path) {
            return Err(PodError::VolumeDenied {
                name: name.to_owned(),
                path: volume.path.clone(),
                group,
                hint: DEVICE_OWNERSHIP_HINT,
            });
        }
        return Ok(Disk { path: volume.path.clone(), is_ephemeral: volume.ephemeral });
    }
    fs::create_dir_all(&volume.path).at("create", &volume.path)?;
    let path = volume.path.join(format!("{name}.raw"));
    let new = File::options().write(true).create_new(true).mode(0o600).open(&path);
    match new {
        Ok(file) => file.set_len(size.0).at("create", &path)?,
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
            if fs::metadata(&path).at("read", &path)?.len() < size.0 {
                resize(&path, size.0).at("resize", &path)?;
            }
        }
        Err(e) => Err(e).at("create", &path)?,
    }
    make_group_writable(&path);
    Ok(Disk { path, is_ephemeral: volume.ephemeral || found.is_err() })
}

/// Makes a file group-writable, because the pod's user depends on the mode and the mode may change. Errors are ignored:
/// if another user owns the file, it is already shared.
fn make_group_writable(file: &Path) {
    let _ = fs::set_permissions(file, fs::Permissions::from_mode(0o660));
}

/// Returns whether `disk` is an image on a full file system.
pub fn is_full(disk: &Path) -> bool {
    disk.is_file()
        && statvfs(disk)
            .is_ok_and(|volume| volume.f_bavail.saturating_mul(volume.f_frsize) < MIN_FREE_SPACE.0)
}

fn resize(file: &Path, bytes: u64) -> io::Result<()> {
    File::options().write(true).open(file)?.set_len(bytes)
}

/// Watches a disk whose volume may be expanded while the pod runs.
#[derive(Debug)]
pub struct DiskWatcher {
    pub path: PathBuf,
    /// The disk's size in bytes.
    size: u64,
    /// The size in bytes of the file system that holds the image, or 0 for a block device.
    volume: u64,
}

impl DiskWatcher {
    /// Starts watching a disk. The first poll includes any expansion that happened while no pod was running.
    pub fn new(path: &Path) -> io::Result<Self> {
        let (size, volume) = sizes(path)?;
        let mut watched = Self { path: path.to_owned(), size, volume };
        match fs::read_to_string(watched.size_file()).ok().and_then(|text| text.parse().ok()) {
            Some(noted) => watched.volume = noted,
            // Ignore errors, so that a full volume is still watched.
            None if volume > 0 => drop(watched.save_volume_size()),
            None => {}
        }
        Ok(watched)
    }

    /// Returns the file next to the disk that stores the last known volume size.
    fn size_file(&self) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(".volume");
        name.into()
    }

    fn save_volume_size(&self) -> io::Result<()> {
        stead_files::write(&self.size_file(), self.volume.to_string().as_bytes(), Durability::Durable)?;
        make_group_writable(&self.size_file());
        Ok(())
    }

    /// Grows the disk if its volume was expanded, and returns the new size.
    ///
    /// An image grows by 90% of the added space, leaving the rest for file system overhead.
    pub fn poll(&mut self) -> io::Result<Option<Bytes>> {
        let (mut size, volume) = sizes(&self.path)?;
        let more = volume.saturating_sub(self.volume) / 10 * 9 / Bytes::mib(1).0 * Bytes::mib(1).0;
        if more > 0 {
            // Save the new volume size before growing the disk. If the disk grew twice for one expansion, it could
            // become larger than its volume.
            Self { path: self.path.clone(), size, volume }.save_volume_size()?;
            size += more;
            resize(&self.path, size)?;
        }
        self.volume = self.volume.max(volume);
        let has_grown = size > self.size;
        self.size = size;
        Ok(has_grown.then_some(Bytes(size)))
    }
}

/// Returns the size of a disk and of the file system that holds it.
fn sizes(disk: &Path) -> io::Result<(u64, u64)> {
    let mut file = File::open(disk)?;
    let size = file.seek(SeekFrom::End(0))?;
    if file.metadata()?.file_type().is_block_device() {
        return Ok((size, 0));
    }
    let volume = statvfs(disk)?;
    Ok((size, volume.f_blocks * volume.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_image_is_created_once_and_only_grows() {
        let dir = tempfile::tempdir().unwrap();
        let volume = Volume { path: dir.path().join("data"), size: None, ephemeral: false };
        let first = prepare_disk(&volume, "data", Bytes::mib(1)).unwrap();
        assert!(first.is_ephemeral);
        fs::write(&first.path, "mine").unwrap();
        let again = prepare_disk(&volume, "data", Bytes(2)).unwrap();
        assert!(!again.is_ephemeral);
        assert!(
            prepare_disk(&Volume { ephemeral: true, ..volume.clone() }, "data", Bytes(2))
                .unwrap()
                .is_ephemeral
        );
        assert_eq!(fs::read_to_string(&again.path).unwrap(), "mine");
        let mut watched = DiskWatcher::new(&again.path).unwrap();
        assert_eq!(watched.poll().unwrap(), None);
        // Growing the disk keeps its contents.
        let larger = prepare_disk(&volume, "data", Bytes::mib(2)).unwrap();
        assert_eq!(watched.poll().unwrap(), Some(Bytes::mib(2)));
        assert!(fs::read(&larger.path).unwrap().starts_with(b"mine\0"));
        // Simulate a 10 MiB volume expansion.
        watched.volume -= Bytes::mib(10).0;
        assert_eq!(watched.poll().unwrap(), Some(Bytes::mib(11)));
        assert_eq!(fs::metadata(&larger.path).unwrap().len(), Bytes::mib(11).0);
        assert_eq!(watched.poll().unwrap(), None);
        // Simulate an expansion while no pod was running.
        fs::write(watched.size_file(), (watched.volume - Bytes::mib(10).0).to_string()).unwrap();
        assert_eq!(DiskWatcher::new(&larger.path).unwrap().poll().unwrap(), Some(Bytes::mib(20)));
        assert_eq!(DiskWatcher::new(&larger.path).unwrap().poll().unwrap(), None);
        assert_eq!(fs::metadata(&larger.path).unwrap().permissions().mode() & 0o777, 0o660);
    }

    #[test]
    fn missing_or_shrunken_member_disks_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = ["data", "storage"].map(|name| Volume {
            path: dir.path().join(name),
            size: None,
            ephemeral: false,
        });
        volumes.iter().for_each(|volume| fs::create_dir(&volume.path).unwrap());
        let owner =
            |name: &str, lan: &str| Owner { member: name.parse().unwrap(), lan: lan.parse().unwrap() };
        let open_as = |owner: &Owner| {
            prepare_disks(
                [&volumes[0], &volumes[1]],
                ["engine", "pool"],
                [Bytes::mib(1), Bytes::mib(2)],
                owner,
            )
        };
        let own = owner("a-0", "10.1.0.0/16");
        let open = || open_as(&own);
        let (disks, history) = open().unwrap();
        assert_eq!(history, History::None);
        // Existing disks without a record do not make the node a member.
        assert_eq!(open().unwrap().1, History::None);
        Record::write(&volumes[0], [&disks[0].path, &disks[1].path], own.clone()).unwrap();
        for other in [owner("a-1", "10.1.0.0/16"), owner("a-0", "10.2.0.0/16")] {
            assert!(open_as(&other).unwrap_err().to_string().contains("member a-0 on LAN 10.1.0.0/16"));
        }
        assert_eq!(open().unwrap().1, History::Member);
        resize(&disks[1].path, Bytes::mib(1).0).unwrap();
        assert!(open().unwrap_err().to_string().contains("pool.raw is only 1MiB, but was 2MiB"));
        fs::remove_file(&disks[1].path).unwrap();
        assert!(open().unwrap_err().to_string().contains("pool.raw is missing"));
        assert!(!disks[1].path.exists(), "the failed start created a disk");
        fs::remove_file(volumes[0].path.join(RECORD_FILE)).unwrap();
        assert_eq!(open().unwrap().1, History::None);
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Record>("pod-volume.");
    }
}
