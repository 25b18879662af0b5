//! Replaces files atomically, so that they survive a power loss.

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    fs::{DirBuilder, File, OpenOptions},
    io,
    io::Write as _,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    panic::resume_unwind,
    path::{Path, PathBuf},
    thread,
};

/// Replaces a file atomically and syncs it to disk. The file gets mode 0600, and missing parent directories get 0755.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with(path, |file| file.write_all(content))
}

/// Like [`replace`], but lets `write` produce the content.
pub fn replace_with(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    fs::rename(stage(temporary_name(path), write)?, path)?;
    File::open(directory(path))?.sync_all()
}

/// Like [`replace`] for a few dozen files, each with its content and mode. They are synced concurrently, so that they
/// share commits of the filesystem's journal. No file is replaced unless all could be written.
pub fn replace_all(all: &BTreeMap<&Path, (&[u8], u32)>) -> Result<(), (PathBuf, io::Error)> {
    let failed = |path: &Path, e| (path.to_owned(), e);
    let staged: Vec<PathBuf> = thread::scope(|scope| {
        let mut threads = Vec::new();
        for (&path, &(content, mode)) in all {
            let write = move |file: &mut File| {
                file.write_all(content).and_then(|()| file.set_permissions(fs::Permissions::from_mode(mode)))
            };
            let work = move || stage(staged_name(path), write).map_err(|e| failed(path, e));
            threads.push(thread::Builder::new().spawn_scoped(scope, work).map_err(|e| failed(path, e))?);
        }
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .collect::<Result<_, _>>()
    })
    .inspect_err(|_| all.keys().for_each(|path| drop(fs::remove_file(staged_name(path)))))?;
    for (temporary, path) in staged.iter().zip(all.keys()) {
        fs::rename(temporary, path).map_err(|e| failed(path, e))?;
    }
    let dirs: BTreeSet<&Path> = all.keys().map(|path| directory(path)).collect();
    dirs.into_iter()
        .try_for_each(|dir| File::open(dir).and_then(|it| it.sync_all()).map_err(|e| failed(dir, e)))
}

fn directory(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

/// Differs from [`temporary_name`], because [`replace`] may write one of the same files meanwhile.
fn staged_name(path: &Path) -> PathBuf {
    path.with_added_extension("all.new")
}

fn temporary_name(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

/// Writes and syncs a temporary file next to `path`, and returns its name.
fn stage(temporary: PathBuf, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<PathBuf> {
    DirBuilder::new().recursive(true).mode(0o755).create(directory(&temporary))?;
    // A temporary file left by a power loss may have different permissions.
    stead_os::ignore_missing(fs::remove_file(&temporary))?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    if let Err(e) = write(&mut file).and_then(|()| file.sync_all()) {
        // Remove the partial file, which would hold on to space on a full disk.
        let _ = fs::remove_file(&temporary);
        return Err(e);
    }
    Ok(temporary)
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

    #[test]
    fn several_files_are_replaced_only_if_all_can_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let [key, below_a_file] = ["pki/key", "pki/key/x"].map(|name| dir.path().join(name));
        replace_all(&[(&*key, (&b"old"[..], 0o640))].into()).unwrap();
        let both = [&*key, &*below_a_file].map(|path| (path, (&b"new"[..], 0o600)));
        assert_eq!(replace_all(&both.into()).unwrap_err().0, below_a_file);
        assert_eq!(fs::read(&key).unwrap(), b"old");
        assert!(!staged_name(&key).exists());
        assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    }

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
