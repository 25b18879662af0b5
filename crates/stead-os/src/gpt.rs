//! Parses and serialises GUID partition tables (UEFI specification, chapter 5). Does no I/O.
//!
//! The `gpt` crate is not used because it renumbers partitions when writing and does not move the backup table after a
//! disk has grown.

/// The conventional number of partition entries.
const ENTRIES: usize = 128;
/// Size of a partition entry, in bytes.
const ENTRY: usize = 128;
/// Size of the header without padding, in bytes.
const HEADER: usize = 92;
/// Maximum length of a partition name, in UTF-16 code units.
const NAME: usize = 36;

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

    /// Returns the size in bytes of the primary GPT (header and entries), which starts at LBA 1.
    pub const fn primary_bytes(self) -> usize {
        self as usize + ENTRIES * ENTRY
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

/// An error from parsing a GPT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GptError {
    #[error("no GUID partition table found")]
    Missing,
    /// A checksum does not match, or the table is truncated.
    #[error("the GUID partition table is corrupt")]
    Corrupt,
    /// The header or the entry array has a non-standard size or position.
    #[error("the GUID partition table has an unsupported layout")]
    Unsupported,
}

impl Table {
    /// Parses the primary GPT, given the [`SectorSize::primary_bytes`] that start at LBA 1.
    pub fn parse(copy: &[u8], sector_size: SectorSize) -> Result<Self, GptError> {
        let header = copy.get(..HEADER).ok_or(GptError::Missing)?;
        if !header.starts_with(b"EFI PART") {
            return Err(GptError::Missing);
        }
        if number(header, 12, 4) != HEADER as u64
            || number(header, 80, 4) != ENTRIES as u64
            || number(header, 84, 4) != ENTRY as u64
            || number(header, 72, 8) != 2
        {
            return Err(GptError::Unsupported);
        }
        let mut blank = header.to_vec();
        blank[16..20].fill(0);
        let entries = copy.get(sector_size as usize..sector_size.primary_bytes()).ok_or(GptError::Corrupt)?;
        if u64::from(crc32fast::hash(&blank)) != number(header, 16, 4)
            || u64::from(crc32fast::hash(entries)) != number(header, 88, 4)
        {
            return Err(GptError::Corrupt);
        }
        let partitions = (1..).zip(entries.chunks_exact(ENTRY)).filter(|(_, e)| e[..16] != [0; 16]);
        Ok(Self {
            disk: guid(header, 56),
            sector_size,
            sectors: number(header, 32, 8).checked_add(1).ok_or(GptError::Corrupt)?,
            partitions: partitions.map(|(number, entry)| partition(number, entry)).collect(),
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

    /// Serialises the primary GPT, which starts at LBA 1.
    pub fn primary(&self) -> Vec<u8> {
        let entries = self.entries();
        let mut copy = self.header(&entries, 1, self.sectors.saturating_sub(1), 2);
        copy.extend(entries);
        copy
    }

    /// Serialises the backup GPT at the end of the disk. Also returns its starting LBA.
    pub fn backup(&self) -> (u64, Vec<u8>) {
        let mut copy = self.entries();
        let at = self.last_usable() + 1;
        let header = self.header(&copy, self.sectors.saturating_sub(1), 1, at);
        copy.extend(header);
        (at, copy)
    }

    /// Returns the protective MBR: a single partition that covers the disk. Write it at offset 446 of the first sector.
    pub fn protective_mbr(&self) -> [u8; 66] {
        let mut table = [0; 66];
        let sectors = u32::try_from(self.sectors.saturating_sub(1)).unwrap_or(u32::MAX);
        // Not bootable, type 0xEE, from head 0 sector 2 to the maximum CHS address.
        table[1..8].copy_from_slice(&[0, 2, 0, 0xee, 0xff, 0xff, 0xff]);
        table[8..12].copy_from_slice(&1u32.to_le_bytes());
        table[12..16].copy_from_slice(&sectors.to_le_bytes());
        table[64..].copy_from_slice(&[0x55, 0xaa]);
        table
    }

    fn entries(&self) -> Vec<u8> {
        let mut entries = vec![0; ENTRIES * ENTRY];
        for partition in &self.partitions {
            let at = (partition.number as usize).saturating_sub(1) * ENTRY;
            let Some(entry) = entries.get_mut(at..at + ENTRY) else { continue };
            entry[..16].copy_from_slice(&partition.kind.0);
            entry[16..32].copy_from_slice(&partition.id.0);
            entry[32..40].copy_from_slice(&partition.first.to_le_bytes());
            entry[40..48].copy_from_slice(&partition.last.to_le_bytes());
            for (unit, place) in partition.name.encode_utf16().take(NAME).zip(entry[56..].chunks_exact_mut(2))
            {
                place.copy_from_slice(&unit.to_le_bytes());
            }
        }
        entries
    }

    /// Serialises a header, padded to one sector.
    fn header(&self, entries: &[u8], my_lba: u64, alternate_lba: u64, entries_at: u64) -> Vec<u8> {
        let mut header = vec![0; self.sector_size as usize];
        let mut put = |at: usize, bytes: &[u8]| header[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, b"EFI PART");
        // Revision 1.0.
        put(8, &[0, 0, 1, 0]);
        put(12, &(HEADER as u32).to_le_bytes());
        put(24, &my_lba.to_le_bytes());
        put(32, &alternate_lba.to_le_bytes());
        put(40, &(2 + self.sector_size.entry_sectors()).to_le_bytes());
        put(48, &self.last_usable().to_le_bytes());
        put(56, &self.disk.0);
        put(72, &entries_at.to_le_bytes());
        put(80, &(ENTRIES as u32).to_le_bytes());
        put(84, &(ENTRY as u32).to_le_bytes());
        put(88, &crc32fast::hash(entries).to_le_bytes());
        let sum = crc32fast::hash(&header[..HEADER]);
        header[16..20].copy_from_slice(&sum.to_le_bytes());
        header
    }
}

fn partition(position: u32, entry: &[u8]) -> Partition {
    let units = entry[56..].chunks_exact(2).map(|unit| u16::from_le_bytes([unit[0], unit[1]]));
    let name: Vec<u16> = units.take_while(|unit| *unit != 0).collect();
    Partition {
        number: position,
        kind: guid(entry, 0),
        id: guid(entry, 16),
        first: number(entry, 32, 8),
        last: number(entry, 40, 8),
        name: String::from_utf16_lossy(&name),
    }
}

/// Reads a little-endian integer of `length` bytes.
fn number(bytes: &[u8], at: usize, length: usize) -> u64 {
    bytes[at..at + length].iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

fn guid(bytes: &[u8], at: usize) -> Guid {
    Guid(std::array::from_fn(|i| bytes[at + i]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: SectorSize = SectorSize::Bytes512;
    const PRIMARY_BYTES: usize = SMALL.primary_bytes();

    fn table(sectors: u64) -> Table {
        let part = |number, first, last, name: &str| Partition {
            number,
            kind: Guid::LINUX,
            id: Guid([number as u8; 16]),
            first,
            last,
            name: name.into(),
        };
        let partitions = vec![part(1, 2048, 4095, "one"), part(3, 4096, 8191, "drei ü")];
        Table { disk: Guid::from_random([7; 16]), sector_size: SMALL, sectors, partitions }
    }

    #[test]
    fn round_trips() {
        let table = table(100_000);
        let copy = table.primary();
        assert_eq!(copy.len(), PRIMARY_BYTES);
        assert_eq!(Table::parse(&copy, SMALL).as_ref(), Ok(&table));
        assert_eq!((table.free_from(), table.last_usable()), (8192, 99_966));
        let (at, second) = table.backup();
        assert_eq!((at, at + second.len() as u64 / 512), (99_967, 100_000));
        // The primary and the backup have the same entries.
        assert_eq!(second[..ENTRIES * ENTRY], copy[512..]);
    }

    #[test]
    fn large_sectors_shorten_the_entry_array() {
        let table = Table { sector_size: SectorSize::Bytes4096, ..table(100_000) };
        assert_eq!(Table::parse(&table.primary(), table.sector_size).as_ref(), Ok(&table));
        let (at, backup) = table.backup();
        assert_eq!((table.last_usable(), at, backup.len()), (99_994, 99_995, 5 * 4096));
    }

    #[test]
    fn corruption_is_detected() {
        let copy = table(100_000).primary();
        for at in [9, 40, 60, 600, PRIMARY_BYTES - 1] {
            let mut damaged = copy.clone();
            damaged[at] ^= 1;
            assert_eq!(Table::parse(&damaged, SMALL), Err(GptError::Corrupt), "byte {at}");
        }
        assert_eq!(Table::parse(&[0; PRIMARY_BYTES], SMALL), Err(GptError::Missing));
        assert_eq!(Table::parse(&copy[..600], SMALL), Err(GptError::Corrupt));
    }

    #[test]
    fn guids_have_version_8() {
        let Guid(bytes) = Guid::from_random([0xff; 16]);
        assert_eq!((bytes[7], bytes[8]), (0x8f, 0xbf));
    }
}
