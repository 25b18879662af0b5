//! Replaces files atomically, so that they survive a power loss.

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::{
    fs,
    fs::{DirBuilder, File, OpenOptions},
    io,
    io::Write as _,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::Path,
};

/// Replaces a file atomically and syncs it to disk. The file gets mode 0600, and missing parent directories get 0755.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with(path, |file| file.write_all(content))
}

/// Like [`replace`], but lets `write` produce the content.
pub fn replace_with(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let temporary = dir.join(name);
    // A temporary file left by a power loss may have different permissions.
    stead_os::ignore_missing(fs::remove_file(&temporary))?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    if let Err(e) = write(&mut file).and_then(|()| file.sync_all()) {
        // Remove the partial file, which would hold on to space on a full disk.
        let _ = fs::remove_file(&temporary);
        return Err(e);
    }
    fs::rename(&temporary, path)?;
    File::open(dir)?.sync_all()
}

/// Syncs the filesystem that contains a directory, including the files that other programs have written.
pub fn sync_filesystem(dir: &Path) -> io::Result<()> {
    let flags = rustix::fs::OFlags::DIRECTORY.bits() as i32;
    Ok(rustix::fs::syncfs(OpenOptions::new().read(true).custom_flags(flags).open(dir)?)?)
}

/// Sets whether the files that are created in a directory from now on are written synchronously, as with `chattr +S`.
/// Does nothing on a filesystem without this attribute.
pub fn sync_new_files(dir: &Path, is_on: bool) {
    let Ok(dir) = File::open(dir) else { return };
    if let Ok(flags) = ioctl_getflags(&dir)
        && flags.contains(IFlags::SYNC) != is_on
    {
        let _ = ioctl_setflags(&dir, flags ^ IFlags::SYNC);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn replaced_file_is_complete_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/c.json");
        replace(&path, b"one").unwrap();
        fs::write(dir.path().join("a/b/c.json.new"), "half").unwrap();
        replace(&path, b"two").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path().join("a/b")).unwrap().count(), 1);
    }
}
