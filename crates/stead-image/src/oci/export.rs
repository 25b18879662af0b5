//! Exports a container image from the store, as a tar archive or as an OCI layout directory.
//!
//! Both are written under a temporary name and then renamed, so a partial export is never visible.

use crate::{
    error::{ImageError, IoContext, Result},
    oci,
    oci::Layout,
    store::access,
};
use std::{
    fs,
    fs::{File, Permissions},
    io,
    io::Read,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};
use stead_files::partial::PartialFile;

/// Offset and value of the tar magic number; see tar(5).
const TAR_MAGIC: (usize, &[u8]) = (257, b"ustar");

/// Copies an archive to `to`. An existing file is replaced only if it is empty or is also a tar archive.
pub fn archive(from: &Path, to: &Path) -> Result<()> {
    write_archive(to, access::is_shared(from), |file| {
        io::copy(&mut File::open(from).at("open", from)?, file).map(drop).at("write", to)
    })
}

/// Like [`archive`], for an archive that `write` produces. Only its owner can read it, unless `is_shared` is set.
pub(crate) fn write_archive<T, E: From<ImageError>>(
    to: &Path,
    is_shared: bool,
    write: impl FnOnce(&mut File) -> Result<T, E>,
) -> Result<T, E> {
    // Replace a symlink's target, not the symlink.
    let to = resolved(to)?;
    if fs::symlink_metadata(&to).is_ok() && !is_replaceable(&to).at("read", &to)? {
        return Err(ImageError::input(
            to.display().to_string(),
            "refusing to overwrite a file that is not an image archive",
        )
        .into());
    }
    let mut partial = PartialFile::next_to(&to, if is_shared { 0o666 } else { 0o600 }).at("create", &to)?;
    let result = write(&mut partial.file)?;
    partial.replace(&to).at("write", &to)?;
    Ok(result)
}

/// Canonicalizes `path` if it exists, and otherwise makes it absolute.
fn resolved(path: &Path) -> Result<PathBuf> {
    fs::canonicalize(path).or_else(|_| std::path::absolute(path)).at("resolve", path)
}

fn is_replaceable(path: &Path) -> io::Result<bool> {
    // Opening a named pipe would block until it has a writer.
    if !fs::metadata(path)?.is_file() {
        return Ok(false);
    }
    let mut first = Vec::new();
    let end = TAR_MAGIC.0 + TAR_MAGIC.1.len();
    File::open(path)?.take(end as u64).read_to_end(&mut first)?;
    // A tar archive starts with the name of its first member.
    let name = first.strip_prefix(b"./").unwrap_or(&first);
    let is_image =
        [&b"oci-layout\0"[..], b"index.json\0", b"blobs/"].iter().any(|member| name.starts_with(member));
    Ok(first.is_empty() || (is_image && first.get(TAR_MAGIC.0..end) == Some(TAR_MAGIC.1)))
}

/// Unpacks an OCI layout archive into a directory, which must be empty or not exist yet.
pub fn directory(from: &Path, to: &Path) -> Result<()> {
    let to = resolved(to)?;
    let shown = || to.display().to_string();
    match fs::read_dir(&to).map(|mut entries| entries.next().is_none()) {
        Ok(true) => {}
        Ok(false) => {
            return Err(ImageError::input(
                shown(),
                "directory is not empty; export to a new or empty directory",
            ));
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) if e.kind() == io::ErrorKind::NotADirectory => {
            return Err(ImageError::input(shown(), "not a directory"));
        }
        Err(e) => return Err(e).at("read", &to),
    }
    let parent = to.parent().unwrap_or(Path::new("/"));
    let staging = tempfile::Builder::new()
        .prefix(".new-")
        .permissions(Permissions::from_mode(if access::is_shared(from) { 0o777 } else { 0o700 }))
        .tempdir_in(parent)
        .at("create a directory in", parent)?;
    oci::with_path(from, || Layout::open(from)?.unpack(staging.path()))?;
    fs::rename(staging.path(), &to).at("create", &to)?;
    // The directory has been renamed, so disable its cleanup.
    let _ = staging.keep();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(dir: &Path) -> PathBuf {
        let path = dir.join("from.tar");
        let mut tar = tar::Builder::new(File::create(&path).unwrap());
        for (name, data) in [("oci-layout", "{}"), ("blobs/sha256/ab", "abc")] {
            let mut header = tar::Header::new_ustar();
            header.set_size(data.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(0);
            tar.append_data(&mut header, name, data.as_bytes()).unwrap();
        }
        tar.finish().unwrap();
        path
    }

    #[test]
    fn only_archives_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let from = layout(dir.path());
        let (to, link, text) = (dir.path().join("to.tar"), dir.path().join("link"), dir.path().join("text"));
        std::os::unix::fs::symlink(&to, &link).unwrap();
        fs::write(&text, "precious").unwrap();
        for target in [&to, &to, &link] {
            archive(&from, target).unwrap();
            assert!(fs::read(&to).unwrap() == fs::read(&from).unwrap());
        }
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        let backup = dir.path().join("backup.tar");
        tar::Builder::new(File::create(&backup).unwrap()).append_path_with_name(&text, "text").unwrap();
        for target in [&text, &backup, dir.path(), Path::new("/dev/null")] {
            assert!(
                archive(&from, target).unwrap_err().to_string().contains("is not an image archive"),
                "{target:?}"
            );
        }
        assert_eq!(fs::read(&text).unwrap(), b"precious");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 5);
    }

    #[test]
    fn layout_requires_an_empty_directory() {
        let dir = tempfile::tempdir().unwrap();
        let from = layout(dir.path());
        let to = dir.path().join("to");
        fs::create_dir(&to).unwrap();
        directory(&from, &to).unwrap();
        assert_eq!(fs::read(to.join("blobs/sha256/ab")).unwrap(), b"abc");
        assert!(directory(&from, &to).unwrap_err().to_string().contains("is not empty"));
        assert!(directory(&from, &from).unwrap_err().to_string().contains("not a directory"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
