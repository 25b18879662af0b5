//! The images and files that a cluster needs besides its own directory. Archives and snapshots both keep them.

use std::{
    collections::BTreeMap,
    path::{Component, Path, PathBuf},
    time::Duration,
};
use stead_cluster::{ClusterError, Host, Layout, Record, error::RequestError};
use stead_cluster_file::ClusterSpec;
use stead_core::{Digest, ImageName};
use stead_files::state;
use stead_os::Program;

/// Timeout for tar and cp. Disks can be very large.
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The directory for files that the cluster file refers to.
pub(crate) const FILES: &str = "files";

/// Returns the images of a cluster, after copying them to the user's own store.
pub(crate) fn images(host: &Host, record: &Record) -> Result<BTreeMap<ImageName, Digest>, ClusterError> {
    host.stores().own_copy(&record.image)?;
    let mut images = BTreeMap::from([(record.spec.image.clone(), record.image.clone())]);
    for name in record.spec.resolve().into_iter().filter_map(|node| node.image) {
        let digest = host.stores().of(&name)?.manifest(&name)?.0;
        host.stores().own_copy(&digest)?;
        images.insert(name, digest);
    }
    Ok(images)
}

/// Makes the names in `record` refer to `images`, which must be in the user's store. An image is renamed if its name
/// already refers to a different image.
pub(crate) fn name_images(
    host: &Host,
    record: &mut Record,
    images: &BTreeMap<ImageName, Digest>,
) -> Result<(), ClusterError> {
    let store = host.store()?;
    let mut renamed: BTreeMap<&ImageName, ImageName> = BTreeMap::new();
    for (name, digest) in images {
        store.manifest_of(digest)?;
        if host.stores().of(name)?.manifest(name).is_ok_and(|(found, _)| found == *digest) {
            continue;
        }
        if store.list()?.iter().any(|other| other.name == *name) {
            let new = format!("{:.30}-{}", name.as_str(), digest.short());
            renamed.insert(name, new.parse().map_err(RequestError::Name)?);
        }
        store.tag(renamed.get(name).unwrap_or(name), digest)?;
    }
    let roles = record.spec.roles.values_mut().filter_map(|role| role.image.as_mut());
    for image in roles.chain([&mut record.spec.image]) {
        if let Some(name) = renamed.get(&*image) {
            image.clone_from(name);
        }
    }
    Ok(())
}

/// Returns the files that the cluster file refers to. They must be inside the cluster file's directory.
pub(crate) fn referenced_files(record: &Record) -> Result<Vec<PathBuf>, ClusterError> {
    let named = record.spec.files().into_iter().map(|(key, path)| match is_inside(&path) {
        true => Ok(PathBuf::from(path)),
        false => Err(RequestError::Key {
            key: key.to_string(),
            reason: format!(
                "{path} is outside the cluster file's directory and cannot be saved with the cluster"
            ),
        }
        .into()),
    });
    named.collect()
}

/// Returns whether a path in the cluster file stays in that file's directory.
pub(super) fn is_inside(path: &str) -> bool {
    Path::new(path).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

pub(super) fn command(action: &'static str, path: &Path, program: &Program) -> Result<(), ClusterError> {
    let failed = |source| ClusterError::Command { action, path: path.to_owned(), source: Box::new(source) };
    program.run().map(drop).map_err(failed)
}

/// Copies the files `named` from the directory `from` to the new directory `to`.
pub(crate) fn copy_files(from: &Path, named: &[PathBuf], to: &Path) -> Result<(), ClusterError> {
    state::private_dir(to)?;
    if named.is_empty() {
        return Ok(());
    }
    let copy = Program::new("cp").args(["--archive", "-H", "--parents", "--"]).args(named).arg(to);
    command("copy files from", from, &copy.directory(from).timeout(COPY_TIMEOUT))
}

/// Makes the paths absolute that a restored cluster still shares with the directory of its file.
pub fn resolve_shared_paths(spec: &mut ClusterSpec, directory: &Path) {
    for path in spec.shared_paths_mut() {
        *path = directory.join(&*path).to_string_lossy().into_owned();
    }
}

/// Makes a record use the copies of its files in the cluster's directory.
pub(crate) fn relocate(record: &mut Record, layout: &Layout) {
    resolve_shared_paths(&mut record.spec, &record.base_dir);
    record.original_dir.get_or_insert_with(|| record.base_dir.clone());
    record.base_dir = layout.dir().join(FILES);
    record.stopped = false;
}
