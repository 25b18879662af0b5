//! Checks for free disk space up front, so that a long build does not fail at the end.

use crate::error::{ImageError, IoContext, Result};
use std::path::Path;
use stead_core::Bytes;

/// Bytes to always leave free, because a full disk also breaks other programs.
const RESERVE: u64 = 64 << 20;

/// Fails with [`ImageError::Space`] unless the filesystem of `dir` has `needed` bytes available, plus a reserve.
pub fn check(dir: &Path, needed: u64) -> Result<()> {
    let stat = rustix::fs::statvfs(dir).at("stat", dir)?;
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    let needed = needed.saturating_add(RESERVE);
    if free >= needed {
        return Ok(());
    }
    // Round down to MiB for readability.
    let mib = |b: u64| Bytes(b >> 20 << 20);
    Err(ImageError::Space { path: dir.to_owned(), free: mib(free), needed: mib(needed) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::Failure;

    #[test]
    fn checks_free_space() {
        let dir = std::env::temp_dir();
        check(&dir, 0).unwrap();
        let e = check(&dir, 1 << 60).unwrap_err();
        assert!(matches!(e, ImageError::Space { .. }) && !e.is_bad_input(), "{e}");
    }
}
