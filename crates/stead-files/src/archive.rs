//! Reads a tar archive with the crate `tar`, which buffers long names and sparse maps in memory without a limit of its own.

use std::{
    cell::Cell,
    io::{self, Read, Seek, SeekFrom},
    rc::Rc,
};

/// Maximum size of one entry's headers. A sparse disk needs 24 bytes per extent.
const MAX_HEADER_BYTES: u64 = 64 << 20;

/// An archive whose entries fail to read if their headers are too large.
pub struct BoundedArchive<R: Read> {
    archive: tar::Archive<Limited<R>>,
    allowed: Rc<Cell<u64>>,
}

pub type Entry<'a, R> = tar::Entry<'a, Limited<R>>;

impl<R: Read> BoundedArchive<R> {
    pub fn new(from: R) -> Self {
        let allowed = Rc::new(Cell::new(MAX_HEADER_BYTES));
        Self { archive: tar::Archive::new(Limited { from, allowed: Rc::clone(&allowed) }), allowed }
    }

    pub fn entries(&mut self) -> io::Result<impl Iterator<Item = io::Result<Entry<'_, R>>>> {
        Ok(with_allowance(self.archive.entries()?, &self.allowed))
    }

    /// Like [`Self::entries`], but skips unread contents by seeking.
    pub fn entries_with_seek(&mut self) -> io::Result<impl Iterator<Item = io::Result<Entry<'_, R>>>>
    where
        R: Seek,
    {
        Ok(with_allowance(self.archive.entries_with_seek()?, &self.allowed))
    }

    /// Reads what follows the entries, so that a decompressor verifies its checksum.
    pub fn finish(self) -> io::Result<()> {
        io::copy(&mut self.archive.into_inner(), &mut io::sink()).map(drop)
    }
}

/// Returns the size of an entry's contents in the archive, in which the holes of a sparse file take no space.
pub fn stored_size(entry: &tar::Entry<'_, impl Read>) -> io::Result<u64> {
    if entry.header().entry_type().is_gnu_sparse() { entry.header().entry_size() } else { Ok(entry.size()) }
}

/// After each entry, allows reading its contents and the headers of the next one.
fn with_allowance<'a, R: Read>(
    entries: tar::Entries<'a, Limited<R>>,
    allowed: &'a Cell<u64>,
) -> impl Iterator<Item = io::Result<Entry<'a, R>>> {
    entries.map(|entry| {
        let entry = entry?;
        allowed.set(stored_size(&entry)?.saturating_add(MAX_HEADER_BYTES));
        Ok(entry)
    })
}

/// A reader that fails after `allowed` bytes.
#[derive(Debug)]
pub struct Limited<R> {
    from: R,
    allowed: Rc<Cell<u64>>,
}

impl<R: Read> Read for Limited<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        let left = self.allowed.get().checked_sub(count as u64);
        self.allowed.set(left.ok_or_else(|| io::Error::other("a header is too large"))?);
        Ok(count)
    }
}

impl<R: Seek> Seek for Limited<R> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.from.seek(position)
    }
}
