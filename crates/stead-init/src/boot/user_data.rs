//! Reads the node spec from the user data on a cloud's configuration drive.
//!
//! The formats are those of cloud-init's NoCloud and ConfigDrive data sources: an ISO 9660 or FAT filesystem on a whole
//! device, recognised by its label. Devices with any other label are never mounted.

use super::BootError;
use crate::sys::mounts::{Flag, mount_filesystem};
use rustix::mount::{UnmountFlags, unmount};
use std::{
    fs,
    fs::File,
    io,
    io::Read,
    path::{Path, PathBuf},
};
use stead_core::text::MAX_TEXT_BYTES;

const MOUNT_POINT: &str = "/user-data";
/// Each data source's label, and the path of its user data.
const SOURCES: [(&str, &str); 2] = [("cidata", "user-data"), ("config-2", "openstack/latest/user_data")];
/// For each filesystem: its type, the offset and text of its signature, and the offset and length of its label. The
/// offsets are from ECMA-119, section 8.4, and from the boot sectors of FAT12/16 and FAT32.
const FILESYSTEMS: [(&str, usize, &str, usize, usize); 3] = [
    ("iso9660", 0x8001, "CD001", 0x8028, 32),
    ("vfat", 0x36, "FAT", 0x2b, 11),
    ("vfat", 0x52, "FAT32", 0x47, 11),
];
const HEAD_BYTES: u64 = 0x8800;

/// A configuration drive.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Drive {
    device: PathBuf,
    filesystem: &'static str,
    file: &'static str,
}

/// Returns the only configuration drive among `devices`, if there is one.
pub(super) fn find(devices: &[PathBuf]) -> Result<Option<Drive>, BootError> {
    let mut drives = devices.iter().filter_map(|device| {
        let mut head = Vec::new();
        File::open(device).ok()?.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
        identify(device, &head)
    });
    match (drives.next(), drives.next()) {
        (Some(one), Some(other)) => Err(BootError::DuplicateUserData(one.device, other.device)),
        (drive, _) => Ok(drive),
    }
}

fn identify(device: &Path, head: &[u8]) -> Option<Drive> {
    FILESYSTEMS.into_iter().find_map(|(filesystem, signature_at, signature, at, length)| {
        let has_signature = head.get(signature_at..)?.starts_with(signature.as_bytes());
        let label = str::from_utf8(head.get(at..at + length)?).ok()?.trim_end_matches([' ', '\0']);
        let (_, file) =
            SOURCES.into_iter().find(|(name, _)| has_signature && name.eq_ignore_ascii_case(label))?;
        Some(Drive { device: device.to_owned(), filesystem, file })
    })
}

impl Drive {
    /// Returns the kernel modules that mounting the drive needs.
    pub(super) fn modules(&self) -> &'static [&'static str] {
        if self.filesystem == "vfat" { &["vfat", "nls_cp437", "nls_ascii"] } else { &["isofs"] }
    }

    /// Returns the user data. The drive is mounted read-only, and only during this call.
    pub(super) fn read(self) -> Result<String, BootError> {
        let Self { device, filesystem, file } = self;
        let _ = fs::create_dir_all(MOUNT_POINT);
        mount_filesystem(&device.display().to_string(), Path::new(MOUNT_POINT), filesystem, &[Flag::Ro], "")
            .map_err(|source| BootError::Mount { filesystem, device: device.clone(), source })?;
        // The spec's parser rejects a text that exceeds the limit.
        let text = File::open(Path::new(MOUNT_POINT).join(file))
            .and_then(|file| io::read_to_string(file.take(MAX_TEXT_BYTES as u64 + 1)));
        let _ = unmount(MOUNT_POINT, UnmountFlags::DETACH);
        text.map_err(|source| BootError::UserData { device, file, source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_labels_of_the_two_data_sources_are_recognised() {
        let found = |fields: [(usize, &str); 2]| {
            let mut head = vec![0; HEAD_BYTES as usize];
            for (at, text) in fields {
                head[at..at + text.len()].copy_from_slice(text.as_bytes());
            }
            identify(Path::new("/dev/sr0"), &head).map(|drive| (drive.filesystem, drive.file))
        };
        assert_eq!(found([(0x8001, "CD001"), (0x8028, "cidata  ")]), Some(("iso9660", "user-data")));
        assert_eq!(
            found([(0x52, "FAT32"), (0x47, "CONFIG-2   ")]),
            Some(("vfat", "openstack/latest/user_data"))
        );
        assert_eq!(found([(0x36, "FAT16"), (0x2b, "CIDATA2    ")]), None);
        assert_eq!(found([(0x36, "NTFS"), (0x2b, "CIDATA     ")]), None);
        assert_eq!(identify(Path::new("/dev/sda"), b"short"), None);
    }
}
