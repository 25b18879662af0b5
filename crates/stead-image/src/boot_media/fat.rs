//! Creates reproducible FAT filesystems in memory.

use crate::error::{IoContext, Result};
use fatfs::{FileSystem, FormatVolumeOptions, FsOptions, format_volume};
use std::{
    collections::BTreeSet,
    io,
    io::{Cursor, Write},
};
use stead_os::gpt::SectorSize;

/// Parameters for formatting a FAT filesystem.
#[derive(Debug, Clone, Copy)]
pub(super) struct Params {
    /// Total size in bytes.
    pub size: usize,
    pub sector_size: SectorSize,
    /// Cluster size in bytes. A filesystem with more than 65,525 clusters is FAT32, which UEFI requires on hard disks.
    pub cluster: u32,
    /// The volume label.
    pub label: [u8; 11],
    /// The volume ID.
    pub id: u32,
}

/// Returns a filesystem image that contains `files`, given as (path, contents).
pub(super) fn filesystem(params: Params, files: &[(&str, &[u8])]) -> Result<Vec<u8>> {
    let mut bytes = vec![0; params.size];
    fill(&mut bytes, params, files).at("create", "a FAT filesystem")?;
    Ok(bytes)
}

fn fill(bytes: &mut [u8], params: Params, files: &[(&str, &[u8])]) -> io::Result<()> {
    let mut disk = Cursor::new(bytes);
    let options = FormatVolumeOptions::new()
        .bytes_per_sector(params.sector_size as u16)
        .bytes_per_cluster(params.cluster)
        .volume_label(params.label)
        .volume_id(params.id)
        // Mark even small filesystems as hard disks, not floppies.
        .drive_num(0x80);
    format_volume(&mut disk, options)?;
    // Without the `chrono` feature of fatfs, all timestamps are in 1980.
    let filesystem = FileSystem::new(&mut disk, FsOptions::new())?;
    let root = filesystem.root_dir();
    let mut dirs = BTreeSet::new();
    for (path, content) in files {
        for (end, _) in path.match_indices('/') {
            if dirs.insert(&path[..end]) {
                root.create_dir(&path[..end])?;
            }
        }
        let mut file = root.create_file(path)?;
        file.write_all(content)?;
        file.flush()?;
    }
    drop(root);
    filesystem.unmount()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use stead_spec::metal::BootChoice;

    #[test]
    fn output_is_readable_and_reproducible() {
        let params = Params {
            size: 64 << 20,
            sector_size: SectorSize::Bytes512,
            cluster: 512,
            label: *b"STEAD-ESP  ",
            id: 7,
        };
        let long = vec![7; 100_000];
        let files: [(&str, &[u8]); 2] = [("EFI/BOOT/BOOTX64.EFI", &long), ("EFI/debian/grub.cfg", b"boot\n")];
        let mut image = filesystem(params, &files).unwrap();
        assert!(image == filesystem(params, &files).unwrap(), "the filesystem is not reproducible");
        let mut disk = Cursor::new(&mut image[..]);
        let read = FileSystem::new(&mut disk, FsOptions::new()).unwrap();
        assert_eq!(read.fat_type(), fatfs::FatType::Fat32);
        let mut text = String::new();
        read.root_dir().open_file("efi/DEBIAN/grub.cfg").unwrap().read_to_string(&mut text).unwrap();
        assert_eq!(text, "boot\n");
    }

    /// The node edits this file in place without mounting the filesystem.
    #[test]
    fn small_file_is_contiguous() {
        let params = Params {
            size: 1 << 20,
            sector_size: SectorSize::Bytes512,
            cluster: 1024,
            label: *b"STEAD-STATE",
            id: 7,
        };
        let block = BootChoice::mark_good(stead_spec::metal::Slot::A).to_block();
        let image = filesystem(params, &[(BootChoice::FILE, &block)]).unwrap();
        let at = BootChoice::find(&image).unwrap();
        assert_eq!(image[at..at + block.len()], block);
    }
}
