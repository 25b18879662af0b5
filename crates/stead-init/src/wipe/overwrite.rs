//! Overwrites disks with zeros. All functions block on I/O.

use super::Disk;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use std::{
    fs::File,
    io::{self, Seek as _, SeekFrom},
    os::unix::fs::FileExt as _,
};
use stead_os::PathError;

/// Progress is reported, and a sample is read back, once for this many bytes.
const CHUNK_BYTES: u64 = 64 << 20;
const SAMPLE_BYTES: u64 = 4096;
const BUFFER_BYTES: usize = 1 << 20;

/// Overwrites every disk, also after one has failed, and returns the first error.
pub(super) fn all(disks: &[Disk], report_percent: impl Fn(u8)) -> Result<(), PathError> {
    let results = disks.iter().enumerate().map(|(index, disk)| {
        let report =
            |fraction: f64| report_percent(((index as f64 + fraction) * 100.0 / disks.len() as f64) as u8);
        let file = File::options().read(true).write(true).open(&disk.device);
        file.and_then(|file| overwrite(file, report)).map_err(PathError::new("wipe", &disk.device))
    });
    Vec::from_iter(results).into_iter().collect()
}

fn overwrite(mut file: File, report: impl Fn(f64)) -> io::Result<()> {
    let size = file.seek(SeekFrom::End(0))?;
    for start in (0..size).step_by(CHUNK_BYTES as usize) {
        zero(&file, start, CHUNK_BYTES.min(size - start))?;
        report(start as f64 / size as f64);
    }
    file.sync_all()?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    verify(&file, size)
}

fn zero(file: &File, start: u64, length: u64) -> io::Result<()> {
    // This lets the device generate the zeros. It fails while a mounted filesystem holds pages of the range.
    if fallocate(file, FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE, start, length).is_ok() {
        return Ok(());
    }
    let zeros = vec![0; BUFFER_BYTES];
    for offset in (0..length).step_by(BUFFER_BYTES) {
        file.write_all_at(&zeros[..BUFFER_BYTES.min((length - offset) as usize)], start + offset)?;
    }
    file.sync_data()
}

/// Fails unless the beginning of each chunk reads as zeros.
fn verify(file: &File, size: u64) -> io::Result<()> {
    for start in (0..size).step_by(CHUNK_BYTES as usize) {
        let mut sample = vec![0; SAMPLE_BYTES.min(size - start) as usize];
        file.read_exact_at(&mut sample, start)?;
        if sample.iter().any(|byte| *byte != 0) {
            return Err(io::Error::other(format!("the disk still has data at byte {start}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_is_overwritten_although_another_disk_fails() {
        let dir = tempfile::tempdir().unwrap();
        let disks = ["missing", "disk"].map(|name| Disk { name: name.into(), device: dir.path().join(name) });
        let file = File::create_new(&disks[1].device).unwrap();
        let places = [0, 5000, CHUNK_BYTES - 1, CHUNK_BYTES + 9000];
        places.iter().for_each(|at| file.write_all_at(b"key", *at).unwrap());
        let size = file.metadata().unwrap().len();
        assert!(verify(&file, size).is_err());

        let error = all(&disks, |percent| assert!((50..100).contains(&percent))).unwrap_err();
        assert!(error.to_string().contains("missing"), "{error}");
        assert!(std::fs::read(&disks[1].device).unwrap() == vec![0; size as usize]);
    }
}
