//! Detects the filesystems and partitions on a disk with blkid and partx from util-linux. Both tools read the disk
//! directly, so they also work on regular files.

use super::{DiskError, program};
use serde::Serialize;
use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};
use stead_os::PathContext;

/// A disk counts as blank if this many leading bytes are zero. All signatures known to blkid lie within the first tenth
/// of this range.
const BLANK_BYTES: u64 = 1 << 20;
/// The exit code of blkid when it finds no signature.
const NOTHING_FOUND: i32 = 2;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Filesystem {
    /// The filesystem type, such as `ext4` or `xfs`.
    pub kind: String,
    pub label: Option<String>,
    pub uuid: Option<String>,
    /// The size of an unpartitioned, writable filesystem that the driver cannot grow.
    pub fixed_size_bytes: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Partition {
    pub number: u32,
    pub offset_bytes: u64,
    pub length_bytes: u64,
    /// The PARTUUID.
    pub uuid: Option<String>,
    pub filesystem: Option<Filesystem>,
}

/// The contents of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Layout {
    /// The disk has no signature and starts with zeros.
    Blank,
    /// A single filesystem spans the disk.
    Filesystem(Filesystem),
    Partitions(Vec<Partition>),
    /// Any other contents. Holds the type that blkid reports, or "data".
    Other(String),
}

/// Probes a file or device with blkid and partx.
pub fn layout(bytes: &Path) -> Result<Layout, DiskError> {
    let mut found = blkid(bytes, None)?;
    if found.table && found.filesystem.is_none() {
        let mut partitions = partitions(bytes)?;
        for partition in &mut partitions {
            partition.filesystem =
                blkid(bytes, Some((partition.offset_bytes, partition.length_bytes)))?.filesystem;
        }
        return Ok(Layout::Partitions(partitions));
    }
    match found.filesystem.take() {
        Some(filesystem) if found.is_filesystem => {
            let fixed_size_bytes = fixed_size(bytes, &filesystem.kind).at("read", bytes)?;
            Ok(Layout::Filesystem(Filesystem { fixed_size_bytes, ..filesystem }))
        }
        Some(other) => Ok(Layout::Other(other.kind)),
        None if is_zero(bytes)? => Ok(Layout::Blank),
        None => Ok(Layout::Other("data".to_owned())),
    }
}

/// Returns the size of a file or device.
pub(super) fn size(bytes: &Path) -> Result<u64, DiskError> {
    Ok(File::open(bytes).and_then(|mut file| file.seek(SeekFrom::End(0))).at("read", bytes)?)
}

/// Reads the size of a FAT or f2fs filesystem from its superblock. blkid reports it only from util-linux 2.39 on.
fn fixed_size(bytes: &Path, kind: &str) -> std::io::Result<Option<u64>> {
    let file = File::open(bytes)?;
    let field = |offset: u64, length: usize| {
        let mut value = [0; 8];
        file.read_exact_at(&mut value[..length], offset).map(|()| u64::from_le_bytes(value))
    };
    Ok(match kind {
        "vfat" => {
            // These are BPB_TotSec16, BPB_TotSec32 and BPB_BytsPerSec.
            let sectors = match field(19, 2)? {
                0 => field(32, 4)?,
                sectors => sectors,
            };
            Some(sectors * field(11, 2)?)
        }
        // These are block_count and log_blocksize of `struct f2fs_super_block`, which starts at byte 1024.
        "f2fs" => Some(field(1024 + 36, 8)?.saturating_mul(1 << field(1024 + 16, 4)?.min(16))),
        _ => None,
    })
}

#[derive(Default)]
struct BlkidOutput {
    filesystem: Option<Filesystem>,
    is_filesystem: bool,
    table: bool,
}

fn blkid(bytes: &Path, window: Option<(u64, u64)>) -> Result<BlkidOutput, DiskError> {
    let mut arguments: Vec<String> = ["--probe", "--output", "export"].map(str::to_owned).to_vec();
    if let Some((offset, length)) = window {
        arguments.extend([format!("--offset={offset}"), format!("--size={length}")]);
    }
    arguments.push(bytes.display().to_string());
    Ok(parse_blkid(&program("blkid").args(arguments).accept(NOTHING_FOUND).run()?.text()))
}

/// Parses blkid's `KEY=value` lines, in which special characters are escaped with a backslash.
fn parse_blkid(text: &str) -> BlkidOutput {
    let mut found = BlkidOutput::default();
    let (mut label, mut uuid, mut kind) = (None, None, None);
    for (key, value) in text.lines().filter_map(|l| l.split_once('=')) {
        let value = value.replace('\\', "");
        match key {
            "TYPE" => kind = Some(value),
            "LABEL" => label = Some(value),
            "UUID" => uuid = Some(value),
            "USAGE" => found.is_filesystem = value == "filesystem",
            "PTTYPE" => found.table = true,
            _ => {}
        }
    }
    found.filesystem = kind.map(|kind| Filesystem { kind, label, uuid, fixed_size_bytes: None });
    found
}

pub(super) fn partitions(bytes: &Path) -> Result<Vec<Partition>, DiskError> {
    let path = bytes.display().to_string();
    let arguments = ["--raw", "--noheadings", "--output", "NR,START,SECTORS,UUID", path.as_str()];
    Ok(parse_partx(&program("partx").args(arguments).run()?.text()))
}

/// Parses partx lines such as `1 2048 20480 0d9c…-01`. Offsets and lengths are in 512-byte sectors. A DOS extended
/// partition has no filesystem, so it needs no special handling.
fn parse_partx(text: &str) -> Vec<Partition> {
    let line = |line: &str| {
        let mut fields = line.split_whitespace();
        let mut number = || fields.next()?.parse::<u64>().ok();
        let (nr, start, sectors) = (number()?, number()?, number()?);
        Some(Partition {
            number: u32::try_from(nr).ok()?,
            offset_bytes: start.checked_mul(512)?,
            length_bytes: sectors.checked_mul(512)?,
            uuid: fields.next().map(str::to_owned),
            filesystem: None,
        })
    };
    text.lines().filter_map(line).collect()
}

fn is_zero(bytes: &Path) -> Result<bool, DiskError> {
    let mut start = Vec::new();
    File::open(bytes).and_then(|f| f.take(BLANK_BYTES).read_to_end(&mut start)).at("read", bytes)?;
    Ok(start.iter().all(|b| *b == 0))
}

/// Reads the first 512 bytes of a file.
pub(super) fn read_first_sector(bytes: &Path) -> Result<Vec<u8>, DiskError> {
    let mut start = Vec::new();
    let file = File::open(bytes).at("open", bytes)?;
    file.take(512).read_to_end(&mut start).at("read", bytes)?;
    Ok(start)
}

impl Partition {
    /// Returns the filesystem type, or an empty string if the partition has none.
    pub(super) fn kind(&self) -> &str {
        self.filesystem.as_ref().map_or("", |f| f.kind.as_str())
    }

    /// Returns the partition's byte range in the disk `bytes`.
    pub(super) fn extent(&self, bytes: &Path) -> Extent {
        Extent { bytes: bytes.to_owned(), part: Some((self.offset_bytes, self.length_bytes)) }
    }
}

impl std::fmt::Display for Partition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "partition {}", self.number)
    }
}

/// A file or device, or a byte range within it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Extent {
    /// The path of the file or device.
    pub bytes: PathBuf,
    /// The offset and length in bytes, or `None` for the entire file.
    pub part: Option<(u64, u64)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_the_tools_is_parsed() {
        let found = parse_blkid(
            "DEVNAME=x\nLABEL=my\\ disk\nUUID=aa\nVERSION=1.0\nTYPE=ext4\nUSAGE=filesystem\nBLOCK_SIZE=1024\n",
        );
        assert!(found.is_filesystem && !found.table);
        assert_eq!(
            found.filesystem,
            Some(Filesystem {
                kind: "ext4".into(),
                label: Some("my disk".into()),
                uuid: Some("aa".into()),
                fixed_size_bytes: None
            })
        );
        assert!(parse_blkid("PTUUID=0d9c\nPTTYPE=dos\n").table);
        let parts = parse_partx("1 2048 20480 0d9c31f2-01\n2 22528 1000 \nbroken\n");
        assert_eq!(parts.len(), 2);
        assert_eq!((parts[0].offset_bytes, parts[0].length_bytes), (1 << 20, 20480 * 512));
        assert_eq!(parts[0].uuid.as_deref(), Some("0d9c31f2-01"));
    }
}
