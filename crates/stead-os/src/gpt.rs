//! Reads and writes GUID partition tables (UEFI specification, chapter 5) of the conventional layout.
//!
//! The two copies of a table are written separately, so that the caller can sync one before it changes the other.

use gptman::{GPT, GPTHeader, GPTPartitionEntry};
use std::io::{self, Read, Seek, SeekFrom, Write};

/// The conventional number of partition entries.
const ENTRIES: u32 = 128;
/// Size of a partition entry, in bytes.
const ENTRY: u32 = 128;

/// The logical sector size of a disk, which is the unit of all LBAs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SectorSize {
    #[default]
    Bytes512 = 512,
    Bytes4096 = 4096,
}

impl SectorSize {
    pub const fn bytes(self) -> u64 {
        self as u64
    }

    /// Returns the number of sectors in the partition entry array.
    const fn entry_sectors(self) -> u64 {
        (ENTRIES * ENTRY) as u64 / self.bytes()
    }
}

impl std::str::FromStr for SectorSize {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "512" => Ok(Self::Bytes512),
            "4096" => Ok(Self::Bytes4096),
            _ => Err("expected 512 or 4096"),
        }
    }
}

/// A GUID in on-disk byte order, where the first three fields are little-endian.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Guid(pub [u8; 16]);

impl Guid {
    /// The EFI system partition type: C12A7328-F81F-11D2-BA4B-00A0C93EC93B.
    pub const EFI_SYSTEM: Self =
        Self([0x28, 0x73, 0x2a, 0xc1, 0x1f, 0xf8, 0xd2, 0x11, 0xba, 0x4b, 0, 0xa0, 0xc9, 0x3e, 0xc9, 0x3b]);
    /// The BIOS boot partition type, which holds GRUB's core image: 21686148-6449-6E6F-744E-656564454649.
    pub const BIOS_BOOT: Self = Self(*b"Hah!IdontNeedEFI");
    /// The Linux filesystem partition type: 0FC63DAF-8483-4772-8E79-3D69D8477DE4.
    pub const LINUX: Self = Self([
        0xaf, 0x3d, 0xc6, 0x0f, 0x83, 0x84, 0x72, 0x47, 0x8e, 0x79, 0x3d, 0x69, 0xd8, 0x47, 0x7d, 0xe4,
    ]);

    /// Builds a version 8 (custom) UUID from random or hashed bytes; see RFC 9562.
    pub fn from_random(bytes: [u8; 16]) -> Self {
        let mut guid = bytes;
        // The version is in the top bits of the third field, which is little-endian on disk.
        guid[7] = guid[7] & 0x0f | 0x80;
        guid[8] = guid[8] & 0x3f | 0x80;
        Self(guid)
    }
}

/// A GPT partition entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// The partition number, starting at 1.
    pub number: u32,
    /// The partition type GUID.
    pub kind: Guid,
    /// The unique partition GUID.
    pub id: Guid,
    /// The starting LBA.
    pub first: u64,
    /// The ending LBA, inclusive.
    pub last: u64,
    /// The attribute bits, such as "legacy BIOS bootable".
    pub attributes: u64,
    /// The partition name, truncated to 36 UTF-16 code units on disk.
    pub name: String,
}

/// A GUID partition table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// The disk GUID.
    pub disk: Guid,
    pub sector_size: SectorSize,
    /// The size of the disk in sectors when the table was written.
    pub sectors: u64,
    /// The partitions, sorted by number.
    pub partitions: Vec<Partition>,
}

/// One of the two copies of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// Starts at LBA 1.
    Primary,
    /// Ends with the disk.
    Backup,
}

impl Table {
    /// Reads the primary GPT or, if that is damaged, the backup. Returns `None` if the disk has no usable table.
    pub fn read(disk: &mut (impl Read + Seek), sector_size: SectorSize) -> Option<Self> {
        match Self::read_at(disk, SeekFrom::Start(sector_size.bytes()), sector_size) {
            Ok(table) => Some(table),
            // The table was erased on purpose, or never existed.
            Err(gptman::Error::InvalidSignature) => None,
            Err(_) => Self::read_at(disk, SeekFrom::End(-(sector_size as i64)), sector_size).ok(),
        }
    }

    fn read_at(disk: &mut (impl Read + Seek), at: SeekFrom, sector_size: SectorSize) -> gptman::Result<Self> {
        let own_lba = disk.seek(at)? / sector_size.bytes();
        let header = GPTHeader::read_from(disk)?;
        let last_lba = own_lba.max(header.backup_lba);
        let entries_lba = if own_lba == 1 { 2 } else { own_lba.saturating_sub(sector_size.entry_sectors()) };
        // With another layout, gptman can panic, or allocate as much as the header says.
        let layout =
            (header.number_of_partition_entries, header.size_of_partition_entry, header.partition_entry_lba);
        if layout != (ENTRIES, ENTRY, entries_lba) || last_lba == u64::MAX {
            return Err(gptman::Error::InvalidHeaderSize);
        }
        let entries = (1..).zip(header.read_partitions(disk, sector_size.bytes())?);
        let partitions = entries.filter(|(_, entry)| entry.is_used()).map(|(number, entry)| Partition {
            number,
            kind: Guid(entry.partition_type_guid),
            id: Guid(entry.unique_partition_guid),
            first: entry.starting_lba,
            last: entry.ending_lba,
            attributes: entry.attribute_bits,
            name: entry.partition_name.to_string(),
        });
        Ok(Self {
            disk: Guid(header.disk_guid),
            sector_size,
            sectors: last_lba + 1,
            partitions: partitions.collect(),
        })
    }

    /// Returns the first sector after the primary GPT and all partitions.
    pub fn free_from(&self) -> u64 {
        let ends = self.partitions.iter().map(|p| p.last.saturating_add(1));
        ends.max().unwrap_or_default().max(2 + self.sector_size.entry_sectors())
    }

    /// Returns the last usable LBA.
    pub fn last_usable(&self) -> u64 {
        self.sectors.saturating_sub(2 + self.sector_size.entry_sectors())
    }

    pub fn write(&self, disk: &mut (impl Write + Seek), place: Place) -> io::Result<()> {
        let last_lba = self.sectors.saturating_sub(1);
        let (own_lba, other_lba, entries_lba) = match place {
            Place::Primary => (1, last_lba, 2),
            Place::Backup => (last_lba, 1, self.last_usable() + 1),
        };
        let mut header = GPTHeader {
            signature: *b"EFI PART",
            revision: [0, 0, 1, 0],
            header_size: 92,
            crc32_checksum: 0,
            reserved: [0; 4],
            primary_lba: own_lba,
            backup_lba: other_lba,
            first_usable_lba: 2 + self.sector_size.entry_sectors(),
            last_usable_lba: self.last_usable(),
            disk_guid: self.disk.0,
            partition_entry_lba: entries_lba,
            number_of_partition_entries: ENTRIES,
            size_of_partition_entry: ENTRY,
            partition_entry_array_crc32: 0,
        };
        let entries = Vec::from_iter((1..=ENTRIES).map(|number| self.entry(number)));
        header.write_into(disk, self.sector_size.bytes(), &entries).map_err(io::Error::other)
    }

    /// Writes a single MBR partition that covers the whole disk, and leaves the boot code unchanged.
    pub fn write_protective_mbr(&self, disk: &mut (impl Write + Seek)) -> io::Result<()> {
        GPT::write_protective_mbr_into(disk, self.sector_size.bytes()).map_err(io::Error::other)
    }

    fn entry(&self, number: u32) -> GPTPartitionEntry {
        let partition = self.partitions.iter().find(|partition| partition.number == number);
        partition.map_or_else(GPTPartitionEntry::empty, |partition| GPTPartitionEntry {
            partition_type_guid: partition.kind.0,
            unique_partition_guid: partition.id.0,
            starting_lba: partition.first,
            ending_lba: partition.last,
            attribute_bits: partition.attributes,
            partition_name: partition.name.as_str().into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use io::Cursor;

    fn table(sector_size: SectorSize) -> Table {
        let part = |number, first, last, name: &str| Partition {
            number,
            kind: Guid::LINUX,
            id: Guid([number as u8; 16]),
            first,
            last,
            attributes: 1 << 63 | u64::from(number),
            name: name.into(),
        };
        let partitions = vec![part(1, 40, 59, "one"), part(3, 60, 99, "drei ü")];
        Table { disk: Guid::from_random([7; 16]), sector_size, sectors: 200, partitions }
    }

    fn disk(table: &Table) -> Cursor<Vec<u8>> {
        let mut disk = Cursor::new(vec![0; (table.sectors * table.sector_size.bytes()) as usize]);
        table.write(&mut disk, Place::Backup).unwrap();
        table.write(&mut disk, Place::Primary).unwrap();
        disk
    }

    #[test]
    fn round_trips() {
        for (sector_size, last_usable) in [(SectorSize::Bytes512, 166), (SectorSize::Bytes4096, 194)] {
            let table = table(sector_size);
            assert_eq!((table.free_from(), table.last_usable()), (100, last_usable));
            assert_eq!(Table::read(&mut disk(&table), sector_size), Some(table));
        }
    }

    #[test]
    fn the_backup_replaces_a_damaged_table_but_not_an_erased_one() {
        let table = table(SectorSize::Bytes512);
        for at in [521, 552, 572, 1100, 34 * 512 - 1] {
            let mut disk = disk(&table);
            disk.get_mut()[at] ^= 1;
            assert_eq!(Table::read(&mut disk, table.sector_size).as_ref(), Some(&table), "byte {at}");
            disk.get_mut()[198 * 512] ^= 1;
            assert_eq!(Table::read(&mut disk, table.sector_size), None, "byte {at}");
        }
        let mut disk = disk(&table);
        disk.get_mut()[512..1024].fill(0);
        assert_eq!(Table::read(&mut disk, table.sector_size), None);
    }

    #[test]
    fn guids_have_version_8() {
        let Guid(bytes) = Guid::from_random([0xff; 16]);
        assert_eq!((bytes[7], bytes[8]), (0x8f, 0xbf));
    }
}
