//! Copies directories of state files and disks durably.

use rustix::fs::{CWD, RenameFlags, ioctl_ficlone, renameat_with};
use std::{fs, fs::File, io, panic::resume_unwind, path::Path, thread};
use stead_cluster::ClusterError;
use stead_core::NodeName;

/// How many nodes are copied at once.
const THREADS: usize = 4;

/// Copies the specs and disks of `nodes` from one cluster or snapshot directory to another.
pub(super) fn nodes(from: &Path, to: &Path, nodes: &[NodeName]) -> Result<(), ClusterError> {
    let copy = |node: &NodeName| {
        ["spec", "disks"].iter().try_for_each(|part| if_present(from, to, &format!("nodes/{node}/{part}")))
    };
    thread::scope(|scope| {
        let shares = nodes.chunks(nodes.len().div_ceil(THREADS).max(1));
        let threads: Vec<_> =
            shares.map(|share| scope.spawn(move || share.iter().try_for_each(copy))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Fails unless the filesystem of `dir` has space for a copy of `bytes`. With reflinks, a copy needs none.
pub(super) fn check_space(dir: &Path, bytes: u64) -> Result<(), ClusterError> {
    let probe =
        || -> io::Result<()> { Ok(ioctl_ficlone(tempfile::tempfile_in(dir)?, tempfile::tempfile_in(dir)?)?) };
    if probe().is_ok() {
        return Ok(());
    }
    Ok(stead_image::store::space::check(dir, bytes)?)
}

/// Copies the file or directory `name` from one directory to another, unless it is missing.
pub(super) fn if_present(from: &Path, to: &Path, name: &str) -> Result<(), ClusterError> {
    let (from, to) = (from.join(name), to.join(name));
    let copy = || match from.try_exists()? {
        true => stead_files::private_dir(to.parent().unwrap_or(&to)).and_then(|()| tree(&from, &to)),
        false => Ok(()),
    };
    copy().map_err(ClusterError::file("copy", &from))
}

/// Like [`if_present`], for a flat directory of files that never change. They are linked where the filesystem allows it.
pub(super) fn links_if_present(from: &Path, to: &Path, name: &str) -> Result<(), ClusterError> {
    let source = from.join(name);
    let target = to.join(name);
    for file in fs::read_dir(&source).into_iter().flatten().flatten() {
        let copy = target.join(file.file_name());
        let link = || fs::hard_link(file.path(), &copy).or_else(|_| tree(&file.path(), &copy));
        stead_files::private_dir(&target)
            .and_then(|()| link())
            .map_err(ClusterError::file("copy", file.path()))?;
    }
    Ok(())
}

fn tree(from: &Path, to: &Path) -> io::Result<()> {
    let kind = fs::metadata(from)?.file_type();
    if kind.is_dir() {
        stead_files::private_dir(to)?;
        return fs::read_dir(from)?
            .try_for_each(|e| e.and_then(|e| tree(&e.path(), &to.join(e.file_name()))));
    }
    if !kind.is_file() {
        return Err(io::Error::other(format!("{} is not a regular file", from.display())));
    }
    stead_files::copy_sparse(from, to)
}

/// Syncs everything in a directory, so that a power failure cannot leave a visible but incomplete copy.
pub(super) fn sync(path: &Path) -> io::Result<()> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if kind.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| sync(&entry?.path()))?;
    }
    if kind.is_dir() || kind.is_file() { File::open(path)?.sync_all() } else { Ok(()) }
}

/// Renames a directory durably.
pub(super) fn rename(from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
    renameat_with(CWD, from, CWD, to, flags)?;
    stead_files::sync_dir(to.parent().unwrap_or(to))
}
