//! The room behind the images on a bare machine's disk: the node takes it at its first boot, for what it keeps, if it is blank.
//!
//! Changes the partition table in an order in which one of its copies is always whole. Formats nothing: a partition that is made here is
//! blank, and the image's rules say what becomes of it.

use crate::disks::{
    Decision, decide,
    probe::{self, Content},
};
use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::Path,
};
use stead_model::{metal::Part, node::DATA_LABEL, recipe::Filesystem};
use stead_os::{
    gpt::{Guid, Partition, SECTOR, Table},
    loops,
};

/// Sectors to whose multiples partitions begin: 1 MiB.
const ALIGNMENT: u64 = 2048;
/// The least room that is taken, in sectors: 256 MiB.
const LEAST: u64 = 512 << 10;
/// How many places of the room are looked at besides those where signatures are. A disk that was in use before has something in some of
/// them, though its old partition table was overwritten. On a disk with heads that takes some seconds, once.
const SAMPLES: u64 = 500;
/// Bytes that are read at each of them.
const SAMPLE: u64 = 64 << 10;

/// Makes the partition for data, if there is none and its place is blank, or has what a node of ours kept there. Returns what a person should
/// know of it.
///
/// # Errors
/// The disk cannot be read or written. The table is then as it was, or has the partition.
pub(super) fn take(disk: &Path, table: &Table) -> io::Result<Option<String>> {
    if table.partitions.iter().any(|partition| partition.number == Part::Data.number()) {
        return Ok(None);
    }
    let mut file = File::open(disk)?;
    let sectors = file.seek(SeekFrom::End(0))? / SECTOR;
    let Some(grown) = with_data(table, sectors) else {
        return Ok(Some(format!("{} has no room left for data: state is lost at reboot", disk.display())));
    };
    let (first, last) = grown.partitions.last().map_or((0, 0), |data| (data.first, data.last));
    let mut room = Window { file, start: first * SECTOR, size: (last + 1 - first) * SECTOR, at: 0 };
    let content = look(&mut room)?;
    if !is_usable(&content) {
        return Ok(Some(format!(
            "the rest of {} contains {content} and was left unchanged, so state is lost at reboot. It may be the state of an earlier node \
             whose disk image had another --slot-size. `blkdiscard -f -z -o {} {}` frees the space and permanently erases that data",
            disk.display(),
            room.start,
            disk.display()
        )));
    }
    write(disk, &grown)?;
    Ok(None)
}

/// Whether the space is blank or has a node's state. Damaged state also gets its partition, so that it can be repaired.
fn is_usable(content: &Content) -> bool {
    matches!(content, Content::Filesystem { label, .. } if label == DATA_LABEL)
        || decide(content, Filesystem::Ext4, DATA_LABEL) != Decision::Refuse
}

/// The table with a partition for data, on a disk of so many sectors. `None` if there is no room.
fn with_data(table: &Table, sectors: u64) -> Option<Table> {
    let mut grown = Table { sectors: sectors.max(table.sectors), ..table.clone() };
    // On a disk that is larger than the image, the image's second copy of the table lies before the room.
    let behind = if sectors > table.sectors { table.sectors } else { table.free_from() };
    let first = behind.next_multiple_of(ALIGNMENT);
    // The end is aligned, too, so that a filesystem has whole blocks.
    let last = (grown.last_usable() + 1) / ALIGNMENT * ALIGNMENT;
    if last < first + LEAST {
        return None;
    }
    let Guid(mut id) = table.disk;
    // One of its own on this disk: the others are made of a digest.
    id[0] ^= 0xff;
    grown.partitions.push(Partition {
        number: Part::Data.number(),
        kind: Guid::LINUX,
        id: Guid(id),
        first,
        last: last - 1,
        name: Part::Data.label().to_owned(),
    });
    Some(grown)
}

/// Writes a table to a disk that has an older one. A power cut leaves one that is whole: the second copy is at the disk's end before the first
/// one changes, and the kernel is told to look there (`gpt` on its command line).
fn write(disk: &Path, table: &Table) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(disk)?;
    let (at, second) = table.second_copy();
    file.write_all_at(&second, at * SECTOR)?;
    file.sync_all()?;
    file.write_all_at(&table.first_copy(), SECTOR)?;
    file.sync_all()?;
    drop(file);
    loops::reread_partitions(disk).map_err(io::Error::other)
}

/// What is in the room. [`probe::probe`] knows where signatures are; what has none there may still be somebody's.
fn look(room: &mut Window) -> io::Result<Content> {
    let size = room.size;
    let content = probe::probe(room, size)?;
    if content != Content::Blank {
        return Ok(content);
    }
    let mut bytes = vec![0; SAMPLE as usize];
    for at in samples(size) {
        room.file.read_exact_at(&mut bytes, room.start + at)?;
        if bytes.iter().any(|byte| *byte != 0) {
            return Ok(Content::Other("data of an earlier use"));
        }
    }
    Ok(Content::Blank)
}

/// Places spread over a room, in ascending order.
fn samples(size: u64) -> impl Iterator<Item = u64> {
    let step = (size / SAMPLES).max(SAMPLE).next_multiple_of(SAMPLE);
    (0..SAMPLES).map(move |n| n * step).take_while(move |at| at + SAMPLE <= size)
}

/// A part of a disk as if it were one.
#[derive(Debug)]
struct Window {
    file: File,
    start: u64,
    size: u64,
    at: u64,
}

impl Read for Window {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.size.saturating_sub(self.at)).unwrap_or(usize::MAX);
        let most = buffer.len().min(left);
        let n = self.file.read_at(&mut buffer[..most], self.start + self.at)?;
        self.at += n as u64;
        Ok(n)
    }
}

impl Seek for Window {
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
        let b = Partition {
            number: Part::B.number(),
            kind: Guid::LINUX,
            id: Guid([2; 16]),
            first: MIB,
            last: 100 * MIB - 1,
            name: Part::B.label().into(),
        };
        Table { disk: Guid([1; 16]), sectors, partitions: vec![b] }
    }

    #[test]
    fn data_get_what_is_left() {
        // As `dd` leaves it on a disk of 10 GiB.
        let grown = with_data(&table(101 * MIB), 10 * 1024 * MIB).unwrap();
        let data = &grown.partitions[1];
        assert_eq!((data.number, data.name.as_str()), (7, "stead-data"));
        assert_eq!((data.first, data.last + 1), (101 * MIB, 10 * 1024 * MIB - MIB));
        let (at, copy) = table(101 * MIB).second_copy();
        assert!(data.first >= at + copy.len() as u64 / SECTOR, "the room is not blank");
        assert_eq!(grown.sectors, 10 * 1024 * MIB);
        assert!(data.last <= grown.last_usable());
        // On a disk that is no larger than the image.
        assert_eq!(with_data(&table(101 * MIB), 101 * MIB), None);
    }

    /// A disk in a file: what `take` decides, up to the kernel's part.
    fn room(written: &[(u64, &[u8])]) -> Content {
        let file = tempfile::tempfile().unwrap();
        let size = 400 << 20;
        file.set_len(size + (1 << 20)).unwrap();
        // What is before the room does not count.
        file.write_all_at(&[1; 512], 1 << 19).unwrap();
        for (at, bytes) in written {
            file.write_all_at(bytes, (1 << 20) + at).unwrap();
        }
        look(&mut Window { file, start: 1 << 20, size, at: 0 }).unwrap()
    }

    #[test]
    fn only_a_blank_room_is_taken() {
        assert_eq!(room(&[]), Content::Blank);
        // A filesystem that began before the room has its data anywhere.
        assert_eq!(room(&[(200 << 20, &[7; 2 << 20])]), Content::Other("data of an earlier use"));
        // The second copy of the table that the disk had before.
        assert!(matches!(room(&[((400 << 20) - 512, b"EFI PART")]), Content::Other(_)));
        let kept = room(&[(1024 + 0x38, &[0x53, 0xef]), (1024 + 0x78, DATA_LABEL.as_bytes())]);
        assert_eq!(decide(&kept, Filesystem::Ext4, DATA_LABEL), Decision::Use);
        let damaged =
            |label: &str| Content::Filesystem { kind: Filesystem::Ext4, label: label.into(), damaged: true };
        assert!(is_usable(&damaged(DATA_LABEL)) && !is_usable(&damaged("home")));
    }

    proptest! {
        #[test]
        fn samples_lie_within_the_room(size in 0u64..1 << 44) {
            let all: Vec<u64> = samples(size).collect();
            prop_assert!(all.len() <= SAMPLES as usize && all.is_sorted());
            prop_assert!(all.last().is_none_or(|at| at + SAMPLE <= size));
            // Nothing larger than two steps escapes.
            prop_assert!(size < SAMPLE * SAMPLES * 2 || all.len() as u64 > SAMPLES / 2);
        }
    }
}
