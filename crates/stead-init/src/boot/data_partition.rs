//! On the first boot of a bare-metal machine, creates the data partition in the free space after the boot disk's image
//! slots.
//!
//! The partition table is updated in an order that always leaves one valid copy. Formatting is left to the image's disk
//! rules.

use crate::disks::{
    Decision, decide,
    probe::{self, Content},
};
use std::{
    fs::File,
    io,
    io::{Read, Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::Path,
};
use stead_os::{
    gpt,
    gpt::{Guid, Table},
    loop_device,
};
use stead_spec::{metal::Partition, node::DATA_LABEL, recipe::Filesystem};

const ALIGNMENT_BYTES: u64 = 1 << 20;
/// Minimum size of the data partition.
const MIN_BYTES: u64 = 256 << 20;
/// Number of samples read from the free space, in addition to the signature offsets. They detect a previously used disk
/// whose partition table was overwritten. On a hard disk this takes a few seconds, on first boot only.
const SAMPLES: u64 = 500;
/// Size of each sample, in bytes.
const SAMPLE_BYTES: u64 = 64 << 10;

/// Creates the data partition if it is missing and its space is blank or holds a Stead data filesystem. Returns a
/// warning for the operator if the space cannot be used.
///
/// # Errors
/// Fails if the disk cannot be read or written. The table is then either unchanged or fully updated.
pub(super) fn ensure_exists(disk: &Path, table: &Table) -> io::Result<Option<String>> {
    if table.partitions.iter().any(|partition| partition.number == Partition::Data.number()) {
        return Ok(None);
    }
    let mut file = File::open(disk)?;
    let sector = table.sector_size.bytes();
    let sectors = file.seek(SeekFrom::End(0))? / sector;
    let Some(grown) = with_data(table, sectors) else {
        return Ok(Some(format!(
            "{} has no free space for a data partition: state will be lost at reboot",
            disk.display()
        )));
    };
    let (first, last) = grown.partitions.last().map_or((0, 0), |data| (data.first, data.last));
    let mut room = Region { file, start: first * sector, size: (last + 1 - first) * sector, at: 0 };
    let content = probe_region(&mut room)?;
    if !is_usable(&content) {
        return Ok(Some(format!(
            "the free space on {} contains {content} and was left unchanged, so state will be lost at \
             reboot. It may hold the state of an earlier node whose disk image used a different \
             --slot-size. To use the space, run `blkdiscard -f -z -o {} {}`, which permanently erases that \
             data",
            disk.display(),
            room.start,
            disk.display()
        )));
    }
    write(disk, &grown)?;
    Ok(None)
}

/// Returns whether the space is blank or holds node state. Damaged state is accepted too, so that it gets a partition
/// and can be repaired.
fn is_usable(content: &Content) -> bool {
    matches!(content, Content::Filesystem { label, .. } if label == DATA_LABEL)
        || decide(content, Filesystem::Ext4, DATA_LABEL) != Decision::Refuse
}

/// Returns the table with a data partition added for a disk of `sectors` sectors, or `None` if there is too little free
/// space.
fn with_data(table: &Table, sectors: u64) -> Option<Table> {
    let sector = table.sector_size.bytes();
    let alignment = ALIGNMENT_BYTES / sector;
    let mut grown = Table { sectors: sectors.max(table.sectors), ..table.clone() };
    // If the disk is larger than the image, skip the image's backup GPT.
    let used_end = if sectors > table.sectors { table.sectors } else { table.free_from() };
    let first = used_end.next_multiple_of(alignment);
    // Align the end too, so that the partition holds a whole number of filesystem blocks.
    let last = (grown.last_usable() + 1) / alignment * alignment;
    if last < first + MIN_BYTES / sector {
        return None;
    }
    let Guid(mut id) = table.disk;
    // Derive a unique partition GUID from the disk GUID. The other partitions' GUIDs come from a digest.
    id[0] ^= 0xff;
    grown.partitions.push(gpt::Partition {
        number: Partition::Data.number(),
        kind: Guid::LINUX,
        id: Guid(id),
        first,
        last: last - 1,
        attributes: 0,
        name: Partition::Data.label().to_owned(),
    });
    Some(grown)
}

/// Replaces a disk's partition table in such a way that a valid copy survives a power loss. The backup GPT is synced
/// before the primary GPT is changed, and the `gpt` kernel argument makes the kernel fall back to the backup.
fn write(disk: &Path, table: &Table) -> io::Result<()> {
    let mut file = File::options().read(true).write(true).open(disk)?;
    for place in [gpt::Place::Backup, gpt::Place::Primary] {
        table.write(&mut file, place)?;
        file.sync_all()?;
    }
    drop(file);
    loop_device::reread_partitions(disk).map_err(io::Error::other)
}

/// Probes the free space for known signatures. Also reads samples from it, because it may hold data that has no known
/// signature.
fn probe_region(region: &mut Region) -> io::Result<Content> {
    let size = region.size;
    let content = probe::probe(region, size)?;
    if content != Content::Blank {
        return Ok(content);
    }
    let mut bytes = vec![0; SAMPLE_BYTES as usize];
    for at in samples(size) {
        region.file.read_exact_at(&mut bytes, region.start + at)?;
        if bytes.iter().any(|byte| *byte != 0) {
            return Ok(Content::Other("data from earlier use"));
        }
    }
    Ok(Content::Blank)
}

/// Returns ascending sample offsets spread over `size` bytes.
fn samples(size: u64) -> impl Iterator<Item = u64> {
    let step = (size / SAMPLES).max(SAMPLE_BYTES).next_multiple_of(SAMPLE_BYTES);
    (0..SAMPLES).map(move |n| n * step).take_while(move |at| at + SAMPLE_BYTES <= size)
}

/// A byte range of a disk, readable as if it were a separate device.
#[derive(Debug)]
struct Region {
    file: File,
    start: u64,
    size: u64,
    at: u64,
}

impl Read for Region {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.size.saturating_sub(self.at)).unwrap_or(usize::MAX);
        let limit = buffer.len().min(left);
        let n = self.file.read_at(&mut buffer[..limit], self.start + self.at)?;
        self.at += n as u64;
        Ok(n)
    }
}

impl Seek for Region {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let (from, by) = match to {
            SeekFrom::Start(at) => (at, 0),
            SeekFrom::End(by) => (self.size, by),
            SeekFrom::Current(by) => (self.at, by),
        };
        self.at = from.checked_add_signed(by).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MIB: u64 = 2048;

    fn table(sectors: u64) -> Table {
        let b = gpt::Partition {
            number: Partition::B.number(),
            kind: Guid::LINUX,
            id: Guid([2; 16]),
            first: MIB,
            last: 100 * MIB - 1,
            attributes: 0,
            name: Partition::B.label().into(),
        };
        Table { disk: Guid([1; 16]), sector_size: gpt::SectorSize::Bytes512, sectors, partitions: vec![b] }
    }

    #[test]
    fn data_partition_fills_the_free_space() {
        // An image written with `dd` to a 10 GiB disk.
        let grown = with_data(&table(101 * MIB), 10 * 1024 * MIB).unwrap();
        let data = &grown.partitions[1];
        assert_eq!((data.number, data.name.as_str()), (7, "stead-data"));
        assert_eq!((data.first, data.last + 1), (101 * MIB, 10 * 1024 * MIB - MIB));
        assert_eq!(grown.sectors, 10 * 1024 * MIB);
        assert!(data.last <= grown.last_usable());
        // A disk that is no larger than the image.
        assert_eq!(with_data(&table(101 * MIB), 101 * MIB), None);
    }

    /// Probes a file-backed disk with the given bytes written to its free space.
    fn probe_with(written: &[(u64, &[u8])]) -> Content {
        let file = tempfile::tempfile().unwrap();
        let size = 400 << 20;
        file.set_len(size + (1 << 20)).unwrap();
        // Data before the free space is ignored.
        file.write_all_at(&[1; 512], 1 << 19).unwrap();
        for (at, bytes) in written {
            file.write_all_at(bytes, (1 << 20) + at).unwrap();
        }
        probe_region(&mut Region { file, start: 1 << 20, size, at: 0 }).unwrap()
    }

    #[test]
    fn only_blank_space_is_used() {
        assert_eq!(probe_with(&[]), Content::Blank);
        // A filesystem that started before the free space can have data anywhere in it.
        assert_eq!(probe_with(&[(200 << 20, &[7; 2 << 20])]), Content::Other("data from earlier use"));
        // The backup GPT from the disk's previous use.
        assert!(matches!(probe_with(&[((400 << 20) - 512, b"EFI PART")]), Content::Other(_)));
        let kept = probe_with(&[(1024 + 0x38, &[0x53, 0xef]), (1024 + 0x78, DATA_LABEL.as_bytes())]);
        assert_eq!(decide(&kept, Filesystem::Ext4, DATA_LABEL), Decision::Use);
        let damaged =
            |label: &str| Content::Filesystem { kind: Filesystem::Ext4, label: label.into(), damaged: true };
        assert!(is_usable(&damaged(DATA_LABEL)) && !is_usable(&damaged("home")));
    }

    proptest! {
        #[test]
        fn samples_lie_within_the_region(size in 0u64..1 << 44) {
            let all: Vec<u64> = samples(size).collect();
            prop_assert!(all.len() <= SAMPLES as usize && all.is_sorted());
            prop_assert!(all.last().is_none_or(|at| at + SAMPLE_BYTES <= size));
            // The samples cover the entire region.
            prop_assert!(size < SAMPLE_BYTES * SAMPLES * 2 || all.len() as u64 > SAMPLES / 2);
        }
    }
}
