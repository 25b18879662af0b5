//! Makes the write of one dirty page really fail, by shrinking the node's loop device for that moment.
//!
//! The kernel then does what it does after an error of a disk: it marks the page as clean, keeps the old data on the
//! disk, and reports the error once to each open file. An error from seccomp would leave the page dirty.

use super::{PAGE_BYTES, Storage, commit_journal, random_below};
use rustix::fs::{FallocateFlags, fallocate};
use std::{fs::File, io, ops::Range, path::Path};
use stead_os::{
    loop_device::Attached,
    page_cache::{self, extents},
};

/// Fails if the kernel cannot tell which pages are dirty.
pub fn check_kernel() -> io::Result<()> {
    match dirty_pages(&File::open("/proc/self/exe")?, 0..1) {
        Err(e) if e.kind() == io::ErrorKind::Unsupported => {
            Err(io::Error::other("failing a write needs Linux 6.5 or later"))
        }
        _ => Ok(()),
    }
}

/// Returns the offset of the page whose write has failed, or `None` if these bytes have no dirty page. Blocks.
pub fn fail_one_write(storage: &Storage, path: &Path, bytes: &Range<u64>) -> io::Result<Option<u64>> {
    let Some(mount) = storage.mount_of(path).filter(|_| path.is_file()) else { return Ok(None) };
    if !storage.can_fail_writes(path) {
        return Err(io::Error::other(format!(
            "it needs ext4, but {} is on {}",
            path.display(),
            mount.filesystem
        )));
    }
    let device = Attached::read(&mount.source).map_err(io::Error::other)?;
    device.require_harmless_errors().map_err(io::Error::other)?;
    let file = File::options().write(true).open(path)?;

    let Some(page) = random_dirty_page(&file, bytes)?.filter(|_| device.limit_bytes == 0) else {
        return Ok(None);
    };
    let offset = page * PAGE_BYTES;

    // Nothing but the page may need the device while it is small, or ext4 would stop all writes. So allocate the file's
    // blocks and empty the journal first, and keep the blocks before the page's extent, which have most of the metadata.
    for extent in extents(&file, offset)?.iter().filter(|extent| extent.is_delayed()) {
        fallocate(&file, FallocateFlags::KEEP_SIZE, extent.logical, extent.length)?;
    }
    let first_block = extents(&file, offset)?.first().map(|extent| extent.physical);
    let Some(first_block) = first_block.filter(|block| *block > 0) else { return Ok(None) };
    commit_journal(&mount.at)?;

    device.set_limit(first_block).map_err(io::Error::other)?;
    // The device refuses the write at once. Waiting for it would take the error from programs that open the file later.
    let fail = |count| page_cache::start_writes(&file, offset..offset + PAGE_BYTES).map(|()| count > 0);
    let has_failed = dirty_pages(&file, page..page + 1).and_then(fail);
    device.set_limit(0).map_err(io::Error::other)?;
    Ok(has_failed?.then_some(offset))
}

/// Finds the page by bisection, because a file can have millions.
fn random_dirty_page(file: &File, bytes: &Range<u64>) -> io::Result<Option<u64>> {
    let mut pages = bytes.start / PAGE_BYTES..bytes.end.min(file.metadata()?.len()).div_ceil(PAGE_BYTES);
    let count = if pages.is_empty() { 0 } else { dirty_pages(file, pages.clone())? };
    if count == 0 {
        return Ok(None);
    }
    let mut skipped = random_below(count)?;
    while pages.end - pages.start > 1 {
        let middle = pages.start.midpoint(pages.end);
        match skipped.checked_sub(dirty_pages(file, pages.start..middle)?) {
            Some(rest) => (skipped, pages.start) = (rest, middle),
            None => pages.end = middle,
        }
    }
    Ok(Some(pages.start))
}

fn dirty_pages(file: &File, pages: Range<u64>) -> io::Result<u64> {
    page_cache::dirty_pages(file, pages.start * PAGE_BYTES..pages.end * PAGE_BYTES)
}
