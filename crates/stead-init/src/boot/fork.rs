//! Resumes a fork, which is a machine restored from a boot snapshot. The snapshot is taken before the machine has an
//! identity.
//!
//! After the restore, the drives have new contents, so cached disk data must be dropped. All forks start with the same
//! memory, so the random number generator must be reseeded.
#![allow(unsafe_code)]

use crate::{disks, entropy, handle::print_console};
use rustix::{
    fs::OFlags,
    io::Errno,
    ioctl::{NoArg, Opcode, ioctl},
    time::{ClockId, Timespec, clock_settime},
};
use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
    thread,
    time::Duration,
};
use stead_spec::node::{Fork, VmBoot};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The largest sector size, in bytes. O_DIRECT reads must be aligned to it.
const SECTOR: usize = 4096;

/// Drops a block device's buffer cache (linux/fs.h).
const BLKFLSBUF: Opcode = 0x1261;
/// Rereads a block device's partition table (linux/fs.h).
const BLKRRPART: Opcode = 0x125F;

/// Waits until the spec drive is no longer blank, which means that the snapshot has been restored as a fork.
pub(super) fn wait(spec_drive: &Path, sys_block: &Path) -> io::Result<()> {
    let drive = OpenOptions::new().read(true).custom_flags(OFlags::DIRECT.bits() as i32).open(spec_drive)?;
    let mut buffer = vec![0; 2 * SECTOR];
    let offset = buffer.as_ptr().align_offset(SECTOR);
    let sector = &mut buffer[offset..offset + SECTOR];
    print_console(format_args!("{}", VmBoot::READY));
    loop {
        drive.read_exact_at(sector, 0)?;
        if sector.iter().any(|byte| *byte != 0) {
            break;
        }
        thread::sleep(POLL_INTERVAL);
    }
    invalidate_cache(&drive)?;
    // A mounted layer is unchanged. Any other layer is not open, so the kernel has no cache for it.
    for (_, drive) in disks::serials(sys_block).iter().filter(|(serial, _)| !disks::is_machine_drive(serial))
    {
        invalidate_cache(&File::open(drive)?)?;
    }
    Ok(())
}

/// Drops the kernel's cached data and partition table for a drive.
fn invalidate_cache(drive: &File) -> io::Result<()> {
    // SAFETY: neither ioctl takes an argument.
    unsafe {
        ioctl(drive, NoArg::<BLKFLSBUF>::new())?;
        match ioctl(drive, NoArg::<BLKRRPART>::new()) {
            // The device does not support partitions.
            Err(Errno::INVAL) => Ok(()),
            other => Ok(other?),
        }
    }
}

/// Sets the fork's clock and reseeds its random number generator.
pub(super) fn reset_clock_and_rng(fork: &Fork) -> io::Result<()> {
    let time = Duration::from_micros(fork.time_us);
    let time = Timespec { tv_sec: time.as_secs() as i64, tv_nsec: i64::from(time.subsec_nanos()) };
    clock_settime(ClockId::Realtime, time)?;
    entropy::reseed(&fork.seed.map(u64::to_ne_bytes).concat())
}
