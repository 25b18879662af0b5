//! Reads the optional configuration files of other container tools.

use super::error::{RegistryError, Result};
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_files::input;

/// Size limit for an auth, configuration or certificate file. CA bundles are about 250 KiB.
pub(super) const MAX_BYTES: u64 = 4 << 20;

/// Returns a file's text, or `None` if the file is empty or does not exist. A file in a directory that this user
/// cannot enter, such as root's /run/containers, counts as missing.
pub(super) fn read_optional(path: &Path) -> Result<Option<String>> {
    if !path.exists() {
        return Ok(None);
    }
    let text = input::read_text(path, MAX_BYTES).map_err(|e| RegistryError::file(path, e))?;
    Ok(Some(text).filter(|text| !text.trim().is_empty()))
}

/// Returns the sorted files with this extension. A missing or inaccessible directory has none.
pub(super) fn list(dir: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    let entries = match fs::read_dir(dir) {
        Err(e) if matches!(e.kind(), NotFound | NotADirectory | PermissionDenied) => return Ok(Vec::new()),
        other => other.map_err(|e| RegistryError::file(dir, e))?,
    };
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|found| found == extension) && path.is_file());
    paths.sort();
    Ok(paths)
}
