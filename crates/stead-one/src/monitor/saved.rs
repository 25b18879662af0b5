//! Stores a probe's data for its next run. A probe works without this data, so errors are ignored.

use serde::{Serialize, de::DeserializeOwned};
use std::{fs, io, path::Path, time::Duration};

/// Returns the time since boot. The files are in `/run`, so they are never from an earlier boot.
pub(super) fn uptime() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// Returns the default value if the file is missing or invalid.
pub(super) fn load<T: DeserializeOwned + Default>(file: &Path) -> T {
    fs::read(file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

pub(super) fn save(file: &Path, data: &impl Serialize) {
    if let Err(error) = write(file, data) {
        tracing::debug!("cannot write {}: {error}", file.display());
    }
}

fn write(file: &Path, data: &impl Serialize) -> io::Result<()> {
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    // Include the PID in the temporary name, because two probes may run concurrently.
    let temporary = file.with_extension(format!("{}", std::process::id()));
    fs::write(&temporary, serde_json::to_vec(data)?)?;
    fs::rename(temporary, file)
}
