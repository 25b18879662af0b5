//! Maps guest memory, and maintains the dirty page log that QEMU uses to save a running VM.

use super::{
    VhostError,
    message::{MAX_REGIONS, Region},
};
use rustix::fs::{FsWord, SealFlags, fcntl_get_seals, fstat, fstatfs};
use std::{
    fs::File,
    os::fd::OwnedFd,
    sync::atomic::{AtomicU8, Ordering},
};
use vm_memory::{
    Bytes, FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestRegionMmap, MmapRegion,
    VolatileMemory,
};

/// The log has one bit per page of this size.
const VHOST_LOG_PAGE: u64 = 4096;
/// The statfs(2) type of a memfd without huge pages.
const TMPFS_MAGIC: FsWord = 0x0102_1994;

/// Guest memory, accessed by guest physical address.
#[derive(Debug, Default)]
pub struct GuestMemory {
    map: GuestMemoryMmap,
    regions: Vec<Region>,
    log: Option<MmapRegion>,
    /// Whether VHOST_F_LOG_ALL was negotiated, in which case all writes are logged.
    pub log_all: bool,
}

impl GuestMemory {
    /// Creates `bytes` of private memory at guest address 0.
    pub fn anonymous(bytes: usize) -> Result<Self, VhostError> {
        let map = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), bytes)])
            .map_err(|_| VhostError::Memory("cannot map a region"))?;
        let regions = vec![Region { guest_address: 0, size: bytes as u64, user_address: 0, mmap_offset: 0 }];
        Ok(Self { map, regions, ..Self::default() })
    }

    /// Replaces the memory table.
    pub fn set_mem_table(&mut self, regions: Vec<Region>, files: Vec<OwnedFd>) -> Result<(), VhostError> {
        if regions.len() != files.len() || regions.len() > MAX_REGIONS {
            return Err(VhostError::Memory("each region needs a file descriptor"));
        }
        let mut parts: Vec<(Region, OwnedFd)> = regions.iter().copied().zip(files).collect();
        parts.sort_by_key(|(region, _)| region.guest_address);
        let map = |(region, file): (Region, OwnedFd)| {
            let size = usize::try_from(region.size).map_err(|_| VhostError::Memory("region is too large"))?;
            let file = sealed(file, region.mmap_offset, region.size)?;
            GuestRegionMmap::from_range(GuestAddress(region.guest_address), size, Some(file))
                .map_err(|_| VhostError::Memory("cannot map a region"))
        };
        let parts = parts.into_iter().map(map).collect::<Result<_, _>>()?;
        self.map = GuestMemoryMmap::from_regions(parts).map_err(|_| VhostError::Memory("regions overlap"))?;
        self.regions = regions;
        Ok(())
    }

    /// Maps the dirty page log.
    pub fn set_log_base(&mut self, file: OwnedFd, size: u64, offset: u64) -> Result<(), VhostError> {
        let bytes = usize::try_from(size).map_err(|_| VhostError::Memory("dirty log is too large"))?;
        let log = MmapRegion::from_file(sealed(file, offset, size)?, bytes);
        self.log = Some(log.map_err(|_| VhostError::Memory("cannot map the dirty log"))?);
        Ok(())
    }

    /// Translates a range in QEMU's address space to a guest physical address.
    pub fn guest_address(&self, user: u64, bytes: usize) -> Result<u64, VhostError> {
        let has = |region: &&Region| {
            user.checked_sub(region.user_address).is_some_and(|offset| offset < region.size)
        };
        let region =
            self.regions.iter().find(has).ok_or(VhostError::Virtqueue("ring is outside guest memory"))?;
        let address = region.guest_address + (user - region.user_address);
        match self.map.check_range(GuestAddress(address), bytes) {
            true => Ok(address),
            false => Err(VhostError::Virtqueue("ring is outside guest memory")),
        }
    }

    pub fn read(&self, address: u64, bytes: &mut [u8]) -> Result<(), VhostError> {
        self.map.read_slice(bytes, GuestAddress(address)).map_err(|_| OUT_OF_RANGE)
    }

    /// Writes `bytes`, and marks the pages dirty if logging is enabled.
    pub fn write(&self, address: u64, bytes: &[u8]) -> Result<(), VhostError> {
        self.map.write_slice(bytes, GuestAddress(address)).map_err(|_| OUT_OF_RANGE)?;
        if self.log_all { self.mark_dirty(address, bytes.len()) } else { Ok(()) }
    }

    /// Loads a `u16` with acquire ordering, so that the guest's earlier writes are visible.
    pub fn load(&self, address: u64) -> Result<u16, VhostError> {
        self.map.load(GuestAddress(address), Ordering::Acquire).map(u16::from_le).map_err(|_| OUT_OF_RANGE)
    }

    /// Stores a `u16` with release ordering, so that the guest sees all earlier writes.
    pub fn store(&self, address: u64, number: u16) -> Result<(), VhostError> {
        self.map.store(number.to_le(), GuestAddress(address), Ordering::Release).map_err(|_| OUT_OF_RANGE)
    }

    /// Marks a range as dirty in the log.
    pub fn mark_dirty(&self, address: u64, bytes: usize) -> Result<(), VhostError> {
        let Some(log) = self.log.as_ref().filter(|_| bytes > 0) else { return Ok(()) };
        for page in address / VHOST_LOG_PAGE..=address.saturating_add(bytes as u64 - 1) / VHOST_LOG_PAGE {
            // The log should cover this page, because QEMU grows the log before it grows guest memory.
            let byte = log.get_atomic_ref::<AtomicU8>((page / 8) as usize);
            byte.map_err(|_| VhostError::Memory("dirty log is too short"))?
                .fetch_or(1 << (page % 8), Ordering::SeqCst);
        }
        Ok(())
    }
}

/// The error for a guest address outside guest memory.
const OUT_OF_RANGE: VhostError = VhostError::Virtqueue("buffer is outside guest memory");

/// Checks that `file` cannot shrink and covers the range. Accessing a truncated mapping would kill the switch with
/// SIGBUS.
fn sealed(file: OwnedFd, offset: u64, size: u64) -> Result<FileOffset, VhostError> {
    let seals = fcntl_get_seals(&file).unwrap_or(SealFlags::empty());
    let length = fstat(&file).map(|found| found.st_size as u64).unwrap_or(0);
    // Reject huge pages, which can fail to allocate on first write.
    let is_ordinary = fstatfs(&file).is_ok_and(|found| found.f_type == TMPFS_MAGIC);
    if !seals.contains(SealFlags::SHRINK) || !is_ordinary {
        return Err(VhostError::Memory("not a memfd sealed against shrinking"));
    }
    match offset.checked_add(size).is_some_and(|end| end <= length) {
        true => Ok(FileOffset::new(File::from(file), offset)),
        false => Err(VhostError::Memory("backing file is too short")),
    }
}
