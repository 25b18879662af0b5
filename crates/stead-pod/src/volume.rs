//! The places of a pod's data: devices, or files in its folders. They grow with their volumes.

use crate::{error::PodError, facts::Access, preflight::OWNERSHIP};
use ipnet::Ipv4Net;
use rustix::fs::statvfs;
use serde::{Deserialize, Serialize};
use std::{
    fs::{self, File},
    io::{self, Seek, SeekFrom},
    os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};
use stead_files::Durability;
use stead_machine::disks::filesystem_id;
use stead_model::format::{Format, Stored};
use stead_model::{Bytes, NodeName, pod::Volume};
use stead_os::PathContext;

/// The file beside the engine's disk in which a pod notes that its node was a member.
const RECORD: &str = "member.json";

/// A filesystem with less room than this is full: some refuse to write before their last block is taken.
const FULL: Bytes = Bytes::mib(1);

/// What a pod has noted beside its data: how large its disks were when its node was a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    data: u64,
    storage: u64,
    /// Absent in old records.
    #[serde(default)]
    owner: Option<Owner>,
}

impl Stored for Record {
    const FORMAT: Format = Format::new("pod volume record");
}

/// Whose disks they are. An engine does not start under another name, or at another address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The member's name.
    pub member: NodeName,
    /// Its LAN.
    pub lan: Ipv4Net,
}

/// What is known of a pod's past, by its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Past {
    /// Its node was a member.
    Member,
    /// There is a filesystem on the device, and no place for a record.
    Unknown,
    /// Its node was none.
    None,
}

impl Record {
    /// That of a volume with the engine's state; `None` if there is none.
    fn read(data: &Volume) -> Result<Option<Self>, PodError> {
        let path = data.path.join(RECORD);
        if !data.path.is_dir() {
            return Ok(None);
        }
        Ok(stead_files::read_json(&path).at("read", &path)?)
    }

    /// Notes the present sizes of the disks, if there is a folder for that.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write(data: &Volume, [engine, storage]: [&Path; 2], owner: Owner) -> Result<(), PodError> {
        if !data.path.is_dir() {
            return Ok(());
        }
        let size = |disk: &Path| sizes(disk).map(|(size, _)| size).at("read", disk);
        let record = Self { data: size(engine)?, storage: size(storage)?, owner: Some(owner) };
        let path = data.path.join(RECORD);
        stead_files::write_json(&path, &record, Durability::Durable).at("write", &path)?;
        share(&path);
        Ok(())
    }
}

/// The disks of a pod: that of the engine's state and that of its instances, and what they say of its past.
///
/// # Errors
/// One cannot be made; or one is gone or was cut off that a member had; or they are another member's. Nothing is changed then.
pub fn both(
    volumes: [&Volume; 2],
    names: [&str; 2],
    new: [Bytes; 2],
    own: &Owner,
) -> Result<([Disk; 2], Past), PodError> {
    let record = Record::read(volumes[0])?;
    if let Some(Record { data, storage, owner }) = record.clone() {
        if let Some(Owner { member, lan }) = owner.filter(|owner| owner != own) {
            return Err(PodError::Refused(format!(
                "{} has the member {member} of the LAN {lan}, and this pod is {} of {}: neither can change; give the pod that host name and `lan`, or other volumes",
                volumes[0].path.display(),
                own.member,
                own.lan
            )));
        }
        for ((volume, name), before) in volumes.into_iter().zip(names).zip([data, storage]) {
            let path = if volume.path.is_dir() {
                volume.path.join(format!("{name}.raw"))
            } else {
                volume.path.clone()
            };
            let now = sizes(&path).map_or(0, |(size, _)| size);
            if now < before {
                let what =
                    if now == 0 { "is gone or empty".to_owned() } else { format!("has only {}", Bytes(now)) };
                return Err(PodError::Refused(format!(
                    "{} {what}, and had {} when this pod's node was a member of its cluster: restore it. If it cannot be restored, empty {} as well: that deletes this member's database, and the pod starts without its instances",
                    path.display(),
                    Bytes(before),
                    volumes[0].path.display()
                )));
            }
        }
    }
    let [data, storage] = [0, 1].map(|at| find(volumes[at], names[at], new[at]));
    let disks = [data?, storage?];
    let past = match record {
        Some(_) => Past::Member,
        None if !volumes[0].path.is_dir() && filesystem_id(&disks[0].path).is_some() => Past::Unknown,
        None => Past::None,
    };
    Ok((disks, past))
}

/// A disk for the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// A device or a file.
    pub path: PathBuf,
    /// There was no volume for it: it is gone with the pod.
    pub is_lost: bool,
}

/// Finds the disk of a volume, and makes its file in a folder, or makes that larger. Never changes what is in it.
///
/// # Errors
/// The file cannot be made.
fn find(volume: &Volume, name: &str, size: Bytes) -> Result<Disk, PodError> {
    let found = fs::metadata(&volume.path);
    if found.as_ref().is_ok_and(|found| found.file_type().is_block_device() || found.is_file()) {
        if let Access::Mode { group } = Access::of(&volume.path) {
            return Err(PodError::Refused(format!(
                "{name}: the pod's user may not open {}: give it the group {group}, or for a block device {OWNERSHIP}",
                volume.path.display()
            )));
        }
        return Ok(Disk { path: volume.path.clone(), is_lost: volume.ephemeral });
    }
    fs::create_dir_all(&volume.path).at("make", &volume.path)?;
    let path = volume.path.join(format!("{name}.raw"));
    let new = File::options().write(true).create_new(true).mode(0o600).open(&path);
    match new {
        Ok(file) => file.set_len(size.0).at("make", &path)?,
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
            if fs::metadata(&path).at("read", &path)?.len() < size.0 {
                stretch(&path, size.0).at("make larger", &path)?;
            }
        }
        Err(e) => Err(e).at("make", &path)?,
    }
    share(&path);
    Ok(Disk { path, is_lost: volume.ephemeral || found.is_err() })
}

/// Gives a file to the volume's group, too: in another mode the pod is another user. Only its owner can; for others that was done.
fn share(file: &Path) {
    let _ = fs::set_permissions(file, fs::Permissions::from_mode(0o660));
}

/// Whether a disk is a file in a filesystem that has no room left.
pub fn is_full(disk: &Path) -> bool {
    disk.is_file()
        && statvfs(disk).is_ok_and(|volume| volume.f_bavail.saturating_mul(volume.f_frsize) < FULL.0)
}

fn stretch(file: &Path, bytes: u64) -> io::Result<()> {
    File::options().write(true).open(file)?.set_len(bytes)
}

/// A disk that is watched: its volume may be made larger while the pod runs.
#[derive(Debug)]
pub struct Growing {
    /// The disk.
    pub path: PathBuf,
    /// Its size, bytes.
    size: u64,
    /// That of the filesystem with its file; 0 for a device.
    volume: u64,
}

impl Growing {
    /// Begins to watch a disk. What its volume has gained since the last pod looked counts at the first look.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn new(path: &Path) -> io::Result<Self> {
        let (size, volume) = sizes(path)?;
        let mut watched = Self { path: path.to_owned(), size, volume };
        match fs::read_to_string(watched.note()).ok().and_then(|text| text.parse().ok()) {
            Some(noted) => watched.volume = noted,
            // A volume that is full is still watched.
            None if volume > 0 => drop(watched.write_note()),
            None => {}
        }
        Ok(watched)
    }

    /// The file beside the disk with the last size of its volume.
    fn note(&self) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(".volume");
        name.into()
    }

    fn write_note(&self) -> io::Result<()> {
        stead_files::write(&self.note(), self.volume.to_string().as_bytes(), Durability::Durable)?;
        share(&self.note());
        Ok(())
    }

    /// The disk's new size, if it has grown. A file grows by nine tenths of what its volume has: the rest is the filesystem's own.
    ///
    /// # Errors
    /// It cannot be read, or its file not be made larger.
    pub fn look(&mut self) -> io::Result<Option<Bytes>> {
        let (mut size, volume) = sizes(&self.path)?;
        let more = volume.saturating_sub(self.volume) / 10 * 9 / Bytes::mib(1).0 * Bytes::mib(1).0;
        if more > 0 {
            // First: a disk that grew twice for one reason could be larger than its volume.
            Self { path: self.path.clone(), size, volume }.write_note()?;
            size += more;
            stretch(&self.path, size)?;
        }
        self.volume = self.volume.max(volume);
        let has_grown = size > self.size;
        self.size = size;
        Ok(has_grown.then_some(Bytes(size)))
    }
}

/// Sizes of a disk, and of the filesystem with its file.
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
    fn a_folder_gets_a_file_once() {
        let dir = tempfile::tempdir().unwrap();
        let volume = Volume { path: dir.path().join("data"), size: None, ephemeral: false };
        let first = find(&volume, "data", Bytes::mib(1)).unwrap();
        assert!(first.is_lost);
        fs::write(&first.path, "mine").unwrap();
        let again = find(&volume, "data", Bytes(2)).unwrap();
        assert!(!again.is_lost);
        assert!(find(&Volume { ephemeral: true, ..volume.clone() }, "data", Bytes(2)).unwrap().is_lost);
        assert_eq!(fs::read_to_string(&again.path).unwrap(), "mine");
        let mut watched = Growing::new(&again.path).unwrap();
        assert_eq!(watched.look().unwrap(), None);
        // It only ever grows, and keeps what it has.
        let larger = find(&volume, "data", Bytes::mib(2)).unwrap();
        assert_eq!(watched.look().unwrap(), Some(Bytes::mib(2)));
        assert!(fs::read(&larger.path).unwrap().starts_with(b"mine\0"));
        // As if its volume had grown by 10 MiB.
        watched.volume -= Bytes::mib(10).0;
        assert_eq!(watched.look().unwrap(), Some(Bytes::mib(11)));
        assert_eq!(fs::metadata(&larger.path).unwrap().len(), Bytes::mib(11).0);
        assert_eq!(watched.look().unwrap(), None);
        // The same while no pod ran.
        fs::write(watched.note(), (watched.volume - Bytes::mib(10).0).to_string()).unwrap();
        assert_eq!(Growing::new(&larger.path).unwrap().look().unwrap(), Some(Bytes::mib(20)));
        assert_eq!(Growing::new(&larger.path).unwrap().look().unwrap(), None);
        assert_eq!(fs::metadata(&larger.path).unwrap().permissions().mode() & 0o777, 0o660);
    }

    #[test]
    fn a_member_misses_its_disks() {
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
            both([&volumes[0], &volumes[1]], ["engine", "pool"], [Bytes::mib(1), Bytes::mib(2)], owner)
        };
        let own = owner("a-0", "10.1.0.0/16");
        let open = || open_as(&own);
        let (disks, past) = open().unwrap();
        assert_eq!(past, Past::None);
        // Whatever was begun: until it was a member, it was none.
        assert_eq!(open().unwrap().1, Past::None);
        Record::write(&volumes[0], [&disks[0].path, &disks[1].path], own.clone()).unwrap();
        for other in [owner("a-1", "10.1.0.0/16"), owner("a-0", "10.2.0.0/16")] {
            assert!(open_as(&other).unwrap_err().to_string().contains("member a-0 of the LAN 10.1.0.0/16"));
        }
        assert_eq!(open().unwrap().1, Past::Member);
        stretch(&disks[1].path, Bytes::mib(1).0).unwrap();
        assert!(open().unwrap_err().to_string().contains("pool.raw has only 1MiB, and had 2MiB"));
        fs::remove_file(&disks[1].path).unwrap();
        assert!(open().unwrap_err().to_string().contains("pool.raw is gone"));
        assert!(!disks[1].path.exists(), "a refused pod has made a disk");
        fs::remove_file(volumes[0].path.join(RECORD)).unwrap();
        assert_eq!(open().unwrap().1, Past::None);
    }
}
