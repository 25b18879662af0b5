//! Flips bits in a file, or cuts off its end.

use super::{Storage, random_below};
use std::{collections::BTreeSet, fs::File, io, os::unix::fs::FileExt};
use stead_spec::faults::{Damage, FilePattern};

const CHUNK_BYTES: usize = 64 << 10;

/// Damages a random one of the matching files, and describes the result. Returns `None` if no file matches. Blocks.
pub fn damage(storage: &Storage, pattern: &FilePattern, damage: Damage) -> io::Result<Option<String>> {
    let mut files = storage.files();
    files.retain(|(path, _)| pattern.matches(path));
    if files.is_empty() {
        return Ok(None);
    }
    let (path, metadata) = files.swap_remove(random_below(files.len() as u64)? as usize);
    let file = File::options().read(true).write(true).open(&path)?;
    let used = used_bytes(&file, metadata.len())?;
    let result = match damage {
        Damage::FlipBits(count) => {
            format!("flipped bits at the offsets {:?}", flip_bits(&file, used, count)?)
        }
        Damage::Truncate(bytes) => {
            let length = used.saturating_sub(bytes.0);
            file.set_len(length)?;
            format!("truncated from {} to {length} bytes", metadata.len())
        }
    };
    // Failing hardware does not update a file's time.
    file.set_modified(metadata.modified()?)?;
    file.sync_all()?;
    Ok(Some(format!("{}: {result}", path.display())))
}

/// Returns the length without the zeros at the end, unless there is nothing else. Logs are often allocated ahead, and
/// damage to that part would test nothing.
fn used_bytes(file: &File, length: u64) -> io::Result<u64> {
    let mut buffer = vec![0; CHUNK_BYTES];
    for chunk in (0..length.div_ceil(CHUNK_BYTES as u64)).rev() {
        let offset = chunk * CHUNK_BYTES as u64;
        let count = file.read_at(&mut buffer, offset)?;
        if let Some(index) = buffer[..count].iter().rposition(|byte| *byte != 0) {
            return Ok(offset + index as u64 + 1);
        }
    }
    Ok(length)
}

/// Flips different bits among the first `length` bytes, and returns the offsets of their bytes.
fn flip_bits(file: &File, length: u64, count: u32) -> io::Result<Vec<u64>> {
    let mut bits = BTreeSet::new();
    while (bits.len() as u64) < u64::from(count).min(length * 8) {
        bits.insert(random_below(length * 8)?);
    }
    for bit in &bits {
        let mut byte = [0];
        file.read_exact_at(&mut byte, bit / 8)?;
        file.write_all_at(&[byte[0] ^ (1 << (bit % 8))], bit / 8)?;
    }
    Ok(bits.into_iter().map(|bit| bit / 8).collect())
}
