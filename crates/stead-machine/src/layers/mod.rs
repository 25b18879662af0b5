//! Mounts squashfs layers on the host. Each layer is mounted once and shared by all namespace machines of a cluster.
//!
//! This module manages only the mount points, which are all under one directory. The layer files belong to the image
//! store, and each node combines the mounted layers into its own root filesystem.

mod plain;

use crate::TeardownError;
use rustix::{
    io::Errno,
    mount::{MountFlags, UnmountFlags},
};
use sha2::{Digest, Sha256};
use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use stead_os::{LoopDevice, PathError, loop_device::Options, mountinfo};
use stead_spec::node::LAYER_KEY_LENGTH;
use stead_supervisor::{files, files::Lock, teardown::Failures};

/// A failure to mount or unmount a layer.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    #[error("cannot read layer {}", .path.display())]
    Open {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The directory that holds the mount points is unusable.
    #[error("cannot use directory {} for layers", .path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The layer could not be attached to a loop device.
    #[error(transparent)]
    Loop(PathError),
    /// The mount table could not be read.
    #[error(transparent)]
    Mounts(PathError),
    #[error("cannot mount layer {} at {}", .path.display(), .at.display())]
    Mount {
        path: PathBuf,
        at: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot decompress layer {} for this kernel, whose squashfs lacks zstd", .path.display())]
    Convert {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot unmount layer at {}", .at.display())]
    Unmount {
        at: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Does the slow part of [`mount_all`] in advance, if this kernel needs uncompressed copies of the layers.
pub(crate) fn prepare<'a>(dir: &Path, layers: impl Iterator<Item = &'a PathBuf>) -> Result<(), LayerError> {
    layers.filter(|layer| plain::is_needed(layer)).try_for_each(|layer| plain::ensure(dir, layer).map(drop))
}

/// Mounts each layer at `<dir>/<key>` unless it is already mounted, and returns the mount points in order.
///
/// For a content-addressed file, the key is the digest in the file's name. For other files, it is a hash of the inode,
/// size and timestamps, so a replaced file counts as a new layer.
///
/// # Errors
/// Fails at the first layer that cannot be mounted. Earlier layers stay mounted.
pub fn mount_all(dir: &Path, layers: &[PathBuf]) -> Result<Vec<PathBuf>, LayerError> {
    let directory = |source| LayerError::Directory { path: dir.to_owned(), source };
    files::private_dir(dir).map_err(directory)?;
    let dir = &dir.canonicalize().map_err(directory)?;
    let points = layers
        .iter()
        .map(|layer| Ok(dir.join(key(layer)?)))
        .collect::<io::Result<Vec<PathBuf>>>()
        .map_err(directory);
    let points = match points {
        Ok(points) => points,
        Err(_) => {
            // Find the unreadable layer so that the error can name it.
            for path in layers {
                fs::File::open(path).map_err(|source| LayerError::Open { path: path.clone(), source })?;
            }
            points?
        }
    };
    // Fast path: usually all layers are already mounted, so no lock is needed.
    if mounted_under(dir)?.is_superset(&points.iter().cloned().collect()) {
        return Ok(points);
    }
    let _lock = Lock::wait(&dir.join("lock")).map_err(directory)?;
    let mounted = mounted_under(dir)?;
    for (path, at) in layers.iter().zip(&points).filter(|(_, at)| !mounted.contains(*at)) {
        match mount(path, at) {
            Err(LayerError::Mount { .. }) if plain::is_needed(path) => mount(&plain::ensure(dir, path)?, at)?,
            other => other?,
        }
    }
    Ok(points)
}

fn mount(path: &Path, at: &Path) -> Result<(), LayerError> {
    let failed = |source| LayerError::Mount { path: path.to_owned(), at: at.to_owned(), source };
    let options = Options { read_only: true, autoclear: true, ..Options::default() };
    let device = LoopDevice::attach(path, &options).map_err(LayerError::Loop)?;
    files::private_dir(at).map_err(failed)?;
    // These flags apply only to processes on the host. A node's overlay mount has its own flags.
    let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount(device.path(), at, "squashfs", flags, None).map_err(|e| failed(e.into()))
}

/// Unmounts everything under `dir` except the layers in `keep`, which running machines use.
///
/// # Errors
/// Reports every mount point that could not be unmounted.
pub fn prune(dir: &Path, keep: &[PathBuf]) -> Result<(), TeardownError> {
    let keep: BTreeSet<String> = keep.iter().filter_map(|layer| key(layer).ok()).collect();
    unmount(dir, |name| !keep.contains(name))
}

/// Unmounts everything under `dir` and removes the mount points. Idempotent.
///
/// # Errors
/// Reports every mount point that could not be unmounted.
pub fn unmount_all(dir: &Path) -> Result<(), TeardownError> {
    unmount(dir, |_| true)
}

fn unmount(dir: &Path, selected: impl Fn(&str) -> bool) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    let Ok(dir) = dir.canonicalize() else { return Ok(()) };
    let directory = |source| LayerError::Directory { path: dir.clone(), source };
    let locked = Lock::wait(&dir.join("lock")).map_err(directory);
    let mounts = locked.and_then(|lock| Ok((lock, mountinfo::read().map_err(LayerError::Mounts)?)));
    match mounts {
        Ok((_lock, mounts)) => {
            let points: Vec<PathBuf> =
                mounts.into_iter().rev().map(|m| m.at).filter(|at| at.parent() == Some(&*dir)).collect();
            for at in points.iter().filter(|at| selected(&name(at))) {
                failures.record(detach(at).map_err(|source| LayerError::Unmount { at: at.clone(), source }));
            }
        }
        Err(e) => failures.record(Err(e)),
    }
    match fs::read_dir(&dir) {
        Ok(entries) => {
            for at in entries.filter_map(|entry| Some(entry.ok()?.path())) {
                let removed = match at.extension() {
                    None if at.is_dir() && selected(&name(&at)) => fs::remove_dir(&at),
                    Some(extension)
                        if extension == plain::EXTENSION && selected(&name(&at.with_extension(""))) =>
                    {
                        fs::remove_file(&at)
                    }
                    _ => continue,
                };
                failures.record(removed.map_err(|source| LayerError::Unmount { at, source }));
            }
        }
        Err(e) => failures.record(Err(directory(e))),
    }
    failures.into_result()
}

/// Unmounts `at`, lazily if it is busy, for example because a shell's working directory is inside it.
fn detach(at: &Path) -> io::Result<()> {
    match rustix::mount::unmount(at, UnmountFlags::NOFOLLOW) {
        Err(Errno::BUSY) => Ok(rustix::mount::unmount(at, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)?),
        Err(Errno::INVAL) => Ok(()),
        other => Ok(other?),
    }
}

fn name(at: &Path) -> String {
    at.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn mounted_under(dir: &Path) -> Result<BTreeSet<PathBuf>, LayerError> {
    Ok(mountinfo::read()
        .map_err(LayerError::Mounts)?
        .into_iter()
        .filter(|m| m.filesystem == "squashfs" && m.at.parent() == Some(dir))
        .map(|m| m.at)
        .collect())
}

/// Returns the digest in the name of a content-addressed file.
pub(crate) fn digest_of(layer: &Path) -> Option<&str> {
    let hex = layer.file_stem()?.to_str()?.rsplit(['-', '_', ':', '.']).next()?;
    (hex.len() == 64 && hex.bytes().all(|b| b.is_ascii_hexdigit())).then_some(hex)
}

/// Returns the name of a layer's mount point, by which a persistent root also recognises the layer.
pub(crate) fn key(layer: &Path) -> io::Result<String> {
    if let Some(hex) = digest_of(layer) {
        // Half of a SHA-256 digest is enough to avoid collisions. The shorter name keeps the overlay mount options
        // within their limit of one memory page, even with many layers.
        return Ok(hex[..LAYER_KEY_LENGTH].to_ascii_lowercase());
    }
    let meta = fs::metadata(layer)?;
    let identity = (
        meta.dev(),
        meta.ino(),
        meta.size(),
        meta.mtime(),
        meta.mtime_nsec(),
        meta.ctime(),
        meta.ctime_nsec(),
    );
    let digest = Sha256::digest(format!("{identity:?}"));
    Ok(digest[..16].iter().map(|b| format!("{b:02x}")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_the_digest_or_the_identity() {
        let hex = "0123456789abcdef".repeat(4);
        assert_eq!(key(Path::new(&format!("/store/{hex}.squashfs"))).unwrap(), hex[..32]);
        assert_eq!(key(Path::new(&format!("/store/sha256-{hex}"))).unwrap(), hex[..32]);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("root.squashfs");
        fs::write(&file, "a").unwrap();
        let before = key(&file).unwrap();
        assert_eq!(key(&file).unwrap(), before);
        fs::remove_file(&file).unwrap();
        fs::write(&file, "ab").unwrap();
        assert_ne!(key(&file).unwrap(), before);
        assert!(key(&dir.path().join("none")).is_err());
    }

    #[test]
    fn error_names_the_missing_layer() {
        let dir = tempfile::tempdir().unwrap();
        let error = mount_all(dir.path(), &[dir.path().join("gone")]).unwrap_err();
        assert!(error.to_string().starts_with("cannot read layer") && error.to_string().ends_with("gone"));
    }
}
