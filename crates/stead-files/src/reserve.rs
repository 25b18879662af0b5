//! Keeps some space for the state files of a directory, so that a cluster can be healed and stopped on a full filesystem.

use rustix::fs::{FallocateFlags, fallocate};
use std::{fs::File, io, os::unix::fs::OpenOptionsExt, path::Path};

const NAME: &str = ".reserve";
const BYTES: u64 = 4 << 20;
/// Space is released in parts, because whatever has filled the filesystem may take it first.
const PART_BYTES: u64 = 128 << 10;

/// Reserves space for the files in and below `directory`, or restores what has been released.
pub fn fill(directory: &Path) -> io::Result<()> {
    let file =
        File::options().write(true).create(true).truncate(false).mode(0o600).open(directory.join(NAME))?;
    if file.metadata()?.len() < BYTES {
        fallocate(&file, FallocateFlags::empty(), 0, BYTES)?;
    }
    Ok(())
}

/// Repeats `write` while the filesystem is full and a reserve for `path` has space to release.
pub(crate) fn using(path: &Path, mut write: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    loop {
        match write() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull && release(path).is_some() => {}
            result => return result,
        }
    }
}

fn release(path: &Path) -> Option<()> {
    let open = |directory: &Path| File::options().write(true).open(directory.join(NAME)).ok();
    let file = path.ancestors().find_map(open)?;
    file.set_len(file.metadata().ok()?.len().checked_sub(PART_BYTES)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_released_until_the_write_fits_or_none_is_left() {
        let directory = tempfile::tempdir().unwrap();
        let left = || directory.path().join(NAME).metadata().unwrap().len();
        let needing = |bytes: u64| {
            let write =
                || if BYTES - left() >= bytes { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) };
            using(&directory.path().join("nodes/a/file"), write).is_ok()
        };
        fill(directory.path()).unwrap();
        assert_eq!((needing(PART_BYTES + 1), left()), (true, BYTES - 2 * PART_BYTES));
        assert_eq!((needing(BYTES + 1), left()), (false, 0));
        fill(directory.path()).unwrap();
        assert_eq!(left(), BYTES);
    }
}
