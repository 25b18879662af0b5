//! Gives each process of a service or a command its own file for the assertions of Antithesis's SDKs.

use std::{
    fs,
    fs::Permissions,
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::LazyLock,
};
use stead_os::separate_opens::SeparateOpens;
use stead_spec::faults::Watch;

/// A service may drop its privileges before it creates its file.
const DIRECTORY_MODE: u32 = 0o1777;

/// The SDKs truncate their file when they start.
static OPENS: LazyLock<io::Result<SeparateOpens>> = LazyLock::new(SeparateOpens::start);

/// Returns the path for all runs of a service.
pub(super) fn new_file(service: &str) -> io::Result<PathBuf> {
    let path = Path::new(Watch::ASSERTIONS_DIRECTORY).join(format!("{service}.0.log"));
    protect_assertions(&path)?;
    Ok(path)
}

/// Does nothing for a path outside the directory of assertions.
pub fn protect_assertions(path: &Path) -> io::Result<()> {
    let directory = Path::new(Watch::ASSERTIONS_DIRECTORY);
    if path.parent() == Some(directory) {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(DIRECTORY_MODE))?;
        OPENS.as_ref().map_err(io::Error::kind)?.protect(path);
    }
    Ok(())
}
