//! Reconstructs the cluster's database from one member's raft snapshot and log, for use while the cluster has no quorum.
//!
//! The result includes uncommitted entries, just as a member's database does after a recovery from quorum loss. The
//! formats are defined in `src/fsm.c` and `src/command.h` of cowsql and dqlite.

use super::{FORMAT, Position, batch, read_u32, read_u64, segment, snapshot, sqlite::Database};
use std::collections::BTreeMap;

/// The name of the engines' global database.
const DATABASE: &[u8] = b"db.bin";
/// The raft entry type that carries a database command.
const RAFT_COMMAND: u8 = 1;
const COMMAND_FORMAT: u8 = 1;
const COMMAND_FRAMES: u8 = 2;
const SNAPSHOT_FORMAT: u64 = 1;
const LZ4_MAGIC: u32 = 0x184d_2204;
/// Size limit for the log files and for a decompressed snapshot. Even a large cluster needs only tens of MiB.
pub const MAX_BYTES: usize = 2 << 30;

/// Applies the log to the newest snapshot. `files` maps the file names in `database/global` to their contents. Returns
/// `None` if anything is missing or has an unknown format.
pub fn replay(files: &BTreeMap<String, Vec<u8>>) -> Option<Database> {
    Database::from_file(replay_pages(files)?)
}

/// Returns the content of the database's file.
fn replay_pages(files: &BTreeMap<String, Vec<u8>>) -> Option<Vec<u8>> {
    let mut database = Vec::new();
    let complete = files.iter().filter(|(name, _)| files.contains_key(&format!("{name}.meta")));
    let newest = complete.filter_map(|(name, content)| Some((snapshot(name)?, content))).max_by_key(|s| s.0);
    let mut applied = 0;
    if let Some((Position { entry, .. }, content)) = newest {
        match read_u32(content, 0)? {
            LZ4_MAGIC => restore(&mut database, &decompress(content)?)?,
            _ => restore(&mut database, content)?,
        }
        applied = entry;
    }
    let closed: BTreeMap<_, _> =
        files.iter().filter_map(|(name, file)| Some((segment(name)?, file))).collect();
    let open: BTreeMap<u64, _> = files
        .iter()
        .filter_map(|(name, file)| Some((name.strip_prefix("open-")?.parse().ok()?, file)))
        .collect();
    for ((first, last), content) in closed {
        for (index, (kind, data)) in (first..=last).zip(entries(content)?) {
            if index == applied + 1 {
                apply(&mut database, kind, data)?;
                applied = index;
            }
        }
        if applied < last {
            return None;
        }
    }
    for content in open.into_values() {
        entries(content)?.into_iter().try_for_each(|(kind, data)| apply(&mut database, kind, data))?;
    }
    Some(database)
}

/// Returns the type and data of each complete entry in a segment.
fn entries(segment: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut entries = Vec::new();
    let mut rest = match read_u64(segment, 0) {
        // The segment was preallocated but never written.
        None | Some(0) => return Some(entries),
        Some(FORMAT) => &segment[8..],
        Some(_) => return None,
    };
    while let Some((terms, after)) = batch(rest) {
        let (headers, mut data) = rest[16..].split_at(16 * terms.len());
        for header in headers.as_chunks::<16>().0 {
            let (entry, more) = data.split_at_checked(read_u32(header, 12)? as usize)?;
            entries.push((header[8], entry));
            data = more;
        }
        rest = after;
    }
    Some(entries)
}

/// Writes the pages in a log entry to the database. Entries without pages, such as membership changes, are ignored.
fn apply(database: &mut Vec<u8>, kind: u8, entry: &[u8]) -> Option<()> {
    if kind != RAFT_COMMAND {
        return Some(());
    }
    let (header, command) = entry.split_at_checked(8).filter(|(header, _)| header[0] == COMMAND_FORMAT)?;
    if header[1] != COMMAND_FRAMES {
        return Some(());
    }
    let (name, frames) = text(command)?;
    // Only dqlite versions before 1.6 split a transaction across several log entries.
    let is_commit = *frames.get(12)? != 0;
    let (count, page_size) = (read_u32(frames, 16)? as usize, (read_u32(frames, 20)? & 0xffff) as usize);
    let (numbers, pages) = frames.get(24..)?.split_at_checked(8 * count).filter(|_| is_commit)?;
    for index in (0..count).filter(|_| name == DATABASE) {
        let page = pages.get(index * page_size..(index + 1) * page_size)?;
        write_page(database, read_u64(numbers, 8 * index)?, page)?;
    }
    Some(())
}

/// Loads a snapshot: first the pages of the main file, then those of its write-ahead log.
fn restore(database: &mut Vec<u8>, snapshot: &[u8]) -> Option<()> {
    let mut rest = snapshot.get(16..).filter(|_| read_u64(snapshot, 0) == Some(SNAPSHOT_FORMAT))?;
    loop {
        let (name, sizes) = text(rest)?;
        let (main, after) = sizes.get(16..)?.split_at_checked(read_u64(sizes, 0)?.try_into().ok()?)?;
        let (wal, after) = after.split_at_checked(read_u64(sizes, 8)?.try_into().ok()?)?;
        if name != DATABASE {
            rest = after;
            continue;
        }
        let page_size = big_endian(main, 16, 2).filter(|size| *size >= 512)? as usize;
        main.clone_into(database);
        // The WAL header takes 32 bytes. Each frame has a 24-byte header that starts with the page number.
        for frame in wal.get(32..).unwrap_or_default().chunks_exact(24 + page_size) {
            write_page(database, big_endian(frame, 0, 4)?, &frame[24..])?;
        }
        return Some(());
    }
}

/// Pages are numbered from 1. Those that were never written stay zero, which SQLite reports as damage.
fn write_page(database: &mut Vec<u8>, number: u64, page: &[u8]) -> Option<()> {
    let end = usize::try_from(number).ok()?.checked_mul(page.len()).filter(|end| *end <= MAX_BYTES)?;
    let start = end.checked_sub(page.len())?;
    database.resize(end.max(database.len()), 0);
    database[start..end].copy_from_slice(page);
    Some(())
}

fn big_endian(bytes: &[u8], at: usize, size: usize) -> Option<u64> {
    Some(bytes.get(at..at + size)?.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
}

/// Splits off a NUL-terminated string that is padded to a multiple of 8 bytes.
fn text(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let length = bytes.iter().position(|byte| *byte == 0)?;
    Some((&bytes[..length], bytes.get((length + 1).next_multiple_of(8)..)?))
}

/// Decompresses an LZ4 frame (`doc/lz4_Frame_format.md` in lz4). Its checksums are not verified.
fn decompress(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = *frame.get(4)?;
    let optional = |flag: u8, size: usize| if flags & flag == 0 { 0 } else { size };
    let (content_size, dictionary_id, block_checksum) = (optional(8, 8), optional(1, 4), optional(16, 4));
    let mut rest = frame.get(7 + content_size + dictionary_id..)?;
    let mut content = Vec::new();
    // The second byte of the descriptor gives the largest block size: 64 KiB to 4 MiB.
    let mut buffer = vec![0; 1 << (8 + 2 * ((frame.get(5)? >> 4) & 7))];
    while content.len() <= MAX_BYTES {
        let header = read_u32(rest, 0)?;
        if header == 0 {
            return Some(content);
        }
        let (block, after) = rest[4..].split_at_checked((header & 0x7fff_ffff) as usize)?;
        if header >> 31 == 1 {
            content.extend_from_slice(block);
        } else {
            // A block may refer to earlier blocks.
            let size = lz4_flex::block::decompress_into_with_dict(block, &mut buffer, &content).ok()?;
            content.extend_from_slice(&buffer[..size]);
        }
        rest = after.get(block_checksum..)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_log_with_missing_entries_or_an_unknown_format_is_not_replayed() {
        let files =
            |name: &str, format: u64| BTreeMap::from([(name.to_owned(), format.to_le_bytes().to_vec())]);
        assert!(replay_pages(&files("open-1", FORMAT)).is_some());
        assert!(replay_pages(&files("open-1", 2)).is_none());
        assert!(replay_pages(&files("5-9", FORMAT)).is_none());
    }

    #[test]
    fn lz4_matches_overlap_and_cross_blocks() {
        let header = [0x04, 0x22, 0x4d, 0x18, 0x40, 0x40, 0];
        let stored = [2, 0, 0, 0x80, b'a', b'b'];
        let compressed = [7, 0, 0, 0, 0x1f, b'c', 3, 0, 2, 0x10, b'!'];
        let frame = [&header[..], &stored, &compressed, &[0; 4]].concat();
        assert_eq!(decompress(&frame).unwrap(), format!("{}!", "abc".repeat(8)).as_bytes());
        assert_eq!(decompress(&frame[..frame.len() - 5]), None);
    }

    proptest! {
        #[test]
        fn malformed_input_is_rejected_without_a_panic(
            bytes in prop::collection::vec(prop_oneof![0..3_u8, any::<u8>()], 0..200),
        ) {
            let mut database = Vec::new();
            let _ = decompress(&bytes);
            let _ = apply(&mut database, RAFT_COMMAND, &[&[1, 2][..], &bytes].concat());
            prop_assert!(restore(&mut database, &[&SNAPSHOT_FORMAT.to_le_bytes()[..], &bytes].concat()).is_none());
        }
    }
}
