//! Checks the ext4 superblock in a disk file. The fields are those of the kernel's fs/ext4/ext4.h.
//!
//! An unreplayed journal, which a power cut leaves, is not damage.

use std::{fs::File, os::unix::fs::FileExt as _, path::Path};
use stead_spec::node::{DATA_LABEL, GROWTH_MARK, GROWTH_MARK_OFFSET};

const PRIMARY: u64 = 1024;
/// The offsets of the first backup superblock, with blocks of 1 KiB and of 4 KiB.
const BACKUPS: [u64; 2] = [8193 << 10, 128 << 20];
const EXT4_ERROR_FS: u8 = 0x2;
const RO_COMPAT_METADATA_CSUM: u32 = 0x400;

/// A filesystem that fills its disk is smaller by less than this many bytes.
const SLACK: u64 = 16 << 20;

/// A resize of an unmounted filesystem that has not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnfinishedResize {
    /// The node is working on it, or resumes it at its next boot.
    Resumable,
    /// The resize has failed, moves blocks, or was started by an older image.
    NeedsRepair,
}

struct Superblock([u8; 1024]);

impl Superblock {
    fn read(file: &File, offset: u64) -> Option<Self> {
        let mut bytes = [0; 1024];
        file.read_exact_at(&mut bytes, offset).ok()?;
        (bytes[0x38..0x3a] == [0x53, 0xef]).then_some(Self(bytes))
    }

    fn u32_at(&self, offset: usize) -> u32 {
        self.0[offset..].first_chunk().copied().map_or(0, u32::from_le_bytes)
    }

    fn has_errors(&self) -> bool {
        self.0[0x3a] & EXT4_ERROR_FS != 0
    }

    /// Returns whether the filesystem has been mounted since its last check, which resets `s_mnt_count`.
    fn is_mounted_since_check(&self) -> bool {
        self.0[0x34..0x36] != [0, 0]
    }

    /// In bytes.
    fn size(&self) -> Option<u64> {
        let blocks = u64::from(self.u32_at(0x150)) << 32 | u64::from(self.u32_at(0x4));
        blocks.checked_mul(1024u64.checked_shl(self.u32_at(0x18))?)
    }

    fn has_wrong_checksum(&self) -> bool {
        self.u32_at(0x64) & RO_COMPAT_METADATA_CSUM != 0 && self.u32_at(0x3fc) != crc32c(&self.0[..0x3fc])
    }

    fn is_of_data_disk(&self) -> bool {
        self.0[0x78..0x88].split(|byte| *byte == 0).next() == Some(DATA_LABEL.as_bytes())
    }
}

/// CRC-32C without the final inversion, as ext4 uses it.
fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

/// Returns whether a file holds a damaged ext4 filesystem. While `is_in_use`, the superblock may be half written, so
/// only the errors that it records count.
pub(super) fn is_damaged(path: &Path, is_in_use: bool) -> bool {
    let Ok(file) = File::open(path) else { return false };
    match Superblock::read(&file, PRIMARY) {
        Some(primary) => primary.has_errors() || !is_in_use && primary.has_wrong_checksum(),
        None if is_in_use => false,
        None => BACKUPS.into_iter().filter_map(|at| Superblock::read(&file, at)).any(|b| b.is_of_data_disk()),
    }
}

/// Returns the resize that explains a filesystem's error flag. resize2fs runs right after a check, and keeps the flag set
/// until the filesystem has its new size.
pub(super) fn unfinished_resize(path: &Path) -> Option<UnfinishedResize> {
    let file = File::open(path).ok()?;
    let superblock = Superblock::read(&file, PRIMARY)?;
    if superblock.is_mounted_since_check() {
        return None;
    }
    let mut mark = [0; GROWTH_MARK.len()];
    file.read_exact_at(&mut mark, GROWTH_MARK_OFFSET).ok()?;
    if mark == GROWTH_MARK {
        return Some(UnfinishedResize::Resumable);
    }
    let is_smaller = superblock.size()?.saturating_add(SLACK) <= file.metadata().ok()?.len();
    (superblock.has_errors() && is_smaller).then_some(UnfinishedResize::NeedsRepair)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_os::Program;
    use stead_testkit::stead_test;

    #[stead_test(files, programs("mkfs.ext4", "debugfs", "e2fsck"))]
    fn damage_is_found_until_e2fsck_has_repaired_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data.raw");
        let file = File::create(&path).unwrap();
        file.set_len(32 << 20).unwrap();
        assert!(!is_damaged(&path, false), "the disk is blank");
        let run = |program: &str, args: &[&str]| {
            drop(Program::new(program).args(args).arg(&path).accept(1).run().unwrap())
        };
        run("mkfs.ext4", &["-q", "-O", "metadata_csum", "-L", DATA_LABEL]);
        let causes: [&dyn Fn(); 3] = [
            &|| run("debugfs", &["-w", "-R", "ssv state 3"]),
            &|| file.write_all_at(b"garbage", PRIMARY + 0x88).unwrap(),
            &|| file.write_all_at(&[0; 2048], 0).unwrap(),
        ];
        for (n, cause) in causes.into_iter().enumerate() {
            assert!(!is_damaged(&path, false), "{n}");
            cause();
            assert_eq!((is_damaged(&path, false), is_damaged(&path, true)), (true, n == 0), "{n}");
            run("e2fsck", &["-fy"]);
        }
        assert!(!is_damaged(&path, false));
    }
}
