//! Creates kernel source trees in the store: from a tarball, or as hard links to another tree.

use crate::{
    archive::{
        compression::decompressed,
        tarball::{Devices, Kind, TarError, TarPolicy, Tree, walk},
    },
    error::{ImageError, IoContext, Result},
};
use std::{
    ffi::OsStr,
    fmt::Display,
    fs,
    fs::File,
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{OpenOptionsExt, symlink},
    },
    path::{Path, PathBuf},
};

/// Files at the top of every kernel source tree.
const TOP_FILES: [&str; 2] = ["Makefile", "Kconfig"];
/// kbuild refuses to build out of tree if the source has one of these.
const BUILD_OUTPUTS: [&str; 3] = [".config", "include/config", "arch/x86/include/generated"];

/// Returns the error for an unusable source, which is named as the user gave it.
pub(super) fn invalid(source: impl Display, reason: impl Into<String>) -> ImageError {
    ImageError::input(format!("kernel source {source}"), reason)
}

/// Checks that `dir` is the top of a kernel source tree. `source` names it in the error.
pub(super) fn check(dir: &Path, source: &str) -> Result<()> {
    match TOP_FILES.into_iter().find(|name| !dir.join(name).is_file()) {
        Some(name) => Err(invalid(source, format!("not a Linux source tree: it has no top-level {name}"))),
        None => Ok(()),
    }
}

/// Returns whether a kernel has been configured or built in the tree itself.
pub(super) fn is_configured(dir: &Path) -> bool {
    BUILD_OUTPUTS.iter().any(|name| dir.join(name).exists())
}

pub(super) fn create_file(path: &Path, executable: bool) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(if executable { 0o755 } else { 0o644 }).open(path)
}

/// Extracts a tarball into the new directory `to`, and returns the top of the source tree: `to` or its only
/// subdirectory. `source` names the tarball in errors.
pub(super) fn extract(tarball: &Path, source: &str, to: &Path) -> Result<PathBuf> {
    let failed = |error| ImageError::Archive { archive: source.to_owned(), source: error };
    let reader =
        decompressed(File::open(tarball).at("open", tarball)?).map_err(TarError::Read).map_err(failed)?;
    fs::create_dir(to).at("create", to)?;
    let mut seen = Tree::default();
    let policy = TarPolicy { devices: Devices::Refuse, ..TarPolicy::BASE };
    walk(reader, &policy, |entry, data| {
        // Joining is safe: `walk` and `seen` reject paths that leave the root or pass through a symlink.
        let replaces = seen.add(&entry)?;
        let path = to.join(OsStr::from_bytes(&entry.path));
        let mut write = || {
            if replaces && !fs::symlink_metadata(&path).is_ok_and(|meta| meta.is_dir()) {
                fs::remove_file(&path)?;
            }
            fs::create_dir_all(path.parent().unwrap_or(to))?;
            match &entry.kind {
                Kind::Directory => fs::create_dir_all(&path),
                Kind::File(_) => io::copy(data, &mut create_file(&path, entry.mode & 0o100 != 0)?).map(drop),
                Kind::Symlink(target) => symlink(OsStr::from_bytes(target), &path),
                Kind::Hardlink(target) => fs::hard_link(to.join(OsStr::from_bytes(target)), &path),
                Kind::Fifo | Kind::Whiteout | Kind::Opaque => Ok(()),
            }
        };
        // Errors without an errno come from a truncated or corrupt archive.
        write().map_err(TarError::of_copy)
    })
    .map_err(failed)?;
    let entries = fs::read_dir(to).and_then(Iterator::collect::<io::Result<Vec<_>>>).at("list", to)?;
    let top = match &entries[..] {
        [only] if only.file_type().is_ok_and(|kind| kind.is_dir()) => only.path(),
        _ => to.to_owned(),
    };
    check(&top, source)?;
    Ok(top)
}

/// Recreates the tree `from` at `to`, with hard links to its files. They must be replaced, never edited in place.
pub(super) fn link(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to).at("create", to)?;
    for entry in fs::read_dir(from).at("list", from)? {
        let entry = entry.at("list", from)?;
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        let kind = entry.file_type().at("stat", &path)?;
        if kind.is_dir() {
            link(&path, &target)?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(&path).at("read", &path)?, &target).at("create", &target)?;
        } else if fs::hard_link(&path, &target).is_err() {
            // Some filesystems have no hard links.
            fs::copy(&path, &target).at("copy", &path)?;
        }
    }
    Ok(())
}
