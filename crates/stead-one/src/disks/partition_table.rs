//! Changes a disk's partition table with sfdisk. [`super::growth`] decides what to change.

use super::{DiskError, probe, program};
use std::{io::Write, path::Path};

/// Sets the length of a partition in the table of the file or device `bytes`. Its start, type and UUID stay the same.
pub(super) fn extend(bytes: &Path, number: u32, length_bytes: u64) -> Result<(), DiskError> {
    // The other partitions may be mounted, but only through loop devices.
    let sfdisk = program("sfdisk")
        .package("fdisk")
        .args(["--quiet", "--no-reread", "--no-tell-kernel", "--wipe=never", "--wipe-partitions=never"])
        .arg(format!("--partno={number}"))
        .arg(bytes);
    let script = std::io::pipe().and_then(|(reader, mut writer)| {
        writeln!(writer, "size={}", length_bytes / 512)?;
        Ok(reader)
    });
    let script = script.map_err(|error| sfdisk.io_error("start", error))?;
    sfdisk.run_with(|command| {
        command.stdin(script);
    })?;
    // A filesystem that outgrew its partition would be corrupt.
    let is_written =
        probe::partitions(bytes)?.iter().any(|p| p.number == number && p.length_bytes == length_bytes);
    if is_written { Ok(()) } else { Err(DiskError::PartitionSize) }
}
