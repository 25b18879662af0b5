//! Saves a stopped cluster as one archive, and loads it again.
//!
//! The archive is a zstd-compressed tar with sparse disks:
//! ```text
//! cluster.json  pki/  nodes/<node>/{spec,disks}/  *backup.tar    copied from the cluster's directory
//! shared.tar                                                     the volumes that several nodes share
//! files/                                                         files that the cluster file refers to
//! blobs/sha256/  images/                                         an image store with the cluster's images
//! ```
//! Unpacking it creates a stopped cluster, which `up` can start.

pub(crate) mod contents;
pub(crate) mod files;
mod logins;
mod scan;

pub use contents::resolve_shared_paths;

use crate::rotate::{self, Keys};
use contents::{COPY_TIMEOUT, FILES, command};
use files::Files;
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::{ffi::OsStrExt, fs::PermissionsExt},
    path::{Path, PathBuf},
};
use stead_cluster::{
    Capability, Cluster, ClusterError, Host, Layout, LockedCluster, Record,
    access::backup_file,
    blocking::blocking,
    damage,
    error::{FileProblem, RequestError},
    sites,
    state::shared_volumes,
};
use stead_core::{Digest, ImageName, NodeName};
use stead_files::{
    partial::{PartialFile, descriptor_path},
    state,
};
use stead_image::{Store, store::artifacts};
use stead_machine::supervise;
use stead_os::Program;
use tempfile::TempDir;

pub use scan::{ScanError, entries as check_entries};

/// Prefix of the temporary files and directories used while packing or unpacking.
const SCRATCH_PREFIX: &str = ".parcel-";

/// Packs a stopped cluster into a new file. Returns the file size in bytes.
///
/// # Errors
/// Fails if the cluster is running, the file exists, or a file that the cluster file refers to cannot be copied.
pub async fn pack(handle: &LockedCluster, file: &Path) -> Result<u64, ClusterError> {
    let Cluster { host, layout, .. } = &**handle;
    let cluster = handle.name();
    if !handle.site.controls(Capability::Disks) {
        return Err(RequestError::MetalDisks(cluster.clone()).into());
    }
    let record = handle.record()?;
    record.check_not_restoring()?;
    if let Some(remote) = &record.spec.machine.remote {
        return Err(
            RequestError::SaveOnRemote { cluster: cluster.clone(), remote: remote.to_string() }.into()
        );
    }
    let files = Files::plan(&record)?;
    let nodes = layout.existing_nodes()?;
    if nodes.iter().any(|node| supervise::observe(&layout.node(node)).is_some()) {
        return Err(RequestError::SaveWhileRunning(cluster.clone()).into());
    }
    if file.exists() {
        return Err(FileProblem::Exists.at(file).into());
    }
    damage::check(handle).await?;
    let (store, images) = (host.store()?, contents::images(host, &record)?);
    let (layout, file) = (layout.clone(), file.to_owned());
    blocking("pack the cluster", move || write(&layout, &files, &store, &images, &file)).await?
}

/// Returns a tar command, after checking that zstd is installed.
fn tar(action: &'static str, path: &Path) -> Result<Program, ClusterError> {
    command(action, path, &Program::new("zstd").package("zstd").arg("--version"))?;
    Ok(Program::new("tar").package("tar").arg("--zstd"))
}

fn write(
    layout: &Layout,
    files: &Files,
    store: &Store,
    images: &BTreeMap<ImageName, Digest>,
    file: &Path,
) -> Result<u64, ClusterError> {
    let scratch = scratch(&layout.dir())?;
    files.write(scratch.path())?;
    // Write the digests explicitly, because the names in the store may now refer to newer images.
    let names = scratch.path().join("images");
    state::private_dir(&names)?;
    let mut blobs: Vec<String> = Vec::new();
    for (name, digest) in images {
        let path = names.join(name.as_str());
        fs::write(&path, format!("{digest}\n")).map_err(ClusterError::file("write", &path))?;
        let manifest = store.manifest_of(digest)?;
        blobs.push(digest.hex().to_owned());
        blobs.extend(artifacts(&manifest).iter().map(|(_, artifact)| artifact.digest.hex().to_owned()));
    }
    blobs.sort();
    blobs.dedup();
    // The archive contains the cluster's keys.
    let part = PartialFile::next_to(file, 0o600).map_err(ClusterError::file("create", file))?;
    let (mut specs, mut disks) = (Vec::new(), Vec::new());
    for node in layout.existing_nodes()? {
        let dir = Path::new("nodes").join(node.as_str());
        if layout.node_spec_dir(&node).exists() {
            logins::copy_spec(&layout.node_spec_dir(&node), &scratch.path().join(&dir).join("spec"))?;
            specs.push(dir.join("spec"));
        }
        disks.push(dir.join("disks"));
    }
    shared_volumes::pack(&layout.dir(), scratch.path())?;
    specs.extend(
        Some(PathBuf::from(shared_volumes::ARCHIVE)).filter(|name| scratch.path().join(name).exists()),
    );
    let backups = latest_backups(&layout.dir())?;
    let more = disks.into_iter().chain(backups).chain([Layout::LOADED_IMAGES.into()]);
    logins::copy_pki(layout, &scratch.path().join("pki"))?;
    let tar = tar("write", file)?
        .args(["--create", "--sparse", "--file"])
        .arg(part.path())
        .arg("--directory")
        .arg(scratch.path())
        .args(["cluster.json", "pki"])
        .args(specs)
        .arg("--directory")
        .arg(layout.dir())
        .args(more.filter(|path| layout.dir().join(path).exists()))
        .arg("--directory")
        .arg(scratch.path())
        .args([FILES, "images"])
        .arg("--directory")
        .arg(store.dir())
        .args(blobs.iter().map(|blob| format!("blobs/sha256/{blob}")));
    // tar exits 1 with "file changed as we read it" if another store hard-links a blob meanwhile. The content is
    // unchanged.
    command("write", file, &tar.accept(1).timeout(COPY_TIMEOUT))?;
    part.persist(file).map_err(ClusterError::file("write", file))?;
    // The user may delete the cluster next, which makes this file the only copy.
    stead_files::sync_entry(file).map_err(ClusterError::file("write", file))?;
    Ok(file.metadata().map_err(ClusterError::file("read", file))?.len())
}

/// Creates a temporary directory in `parent`, and removes any temporary directories left by killed commands. The caller
/// must hold the lock for `parent`.
fn scratch(parent: &Path) -> Result<TempDir, ClusterError> {
    for entry in fs::read_dir(parent).map_err(ClusterError::file("read", parent))?.flatten() {
        if entry.file_name().as_bytes().starts_with(SCRATCH_PREFIX.as_bytes()) {
            // A leftover tar process may still be writing here. If so, the next run removes the directory.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    let made = tempfile::Builder::new().prefix(SCRATCH_PREFIX).tempdir_in(parent);
    made.map_err(ClusterError::file("create a directory in", parent))
}

/// Unpacks an archive written by [`pack`] into a stopped cluster, and returns it locked. Unless `keys` is
/// [`Keys::Shared`], the cluster gets a new CA when it starts, and [`rotate_keys`](crate::snapshot::rotate_keys) is due. If the
/// engine's keys cannot be rotated, a warning is returned too.
///
/// # Errors
/// Fails if the archive is invalid or a cluster with the same name exists.
pub async fn unpack(
    host: &Host,
    file: &Path,
    keys: Keys,
) -> Result<(LockedCluster, Option<String>), ClusterError> {
    let (host, file) = (host.clone(), file.to_owned());
    blocking("unpack the cluster", move || read(&host, &file, keys)).await?
}

fn read(host: &Host, file: &Path, keys: Keys) -> Result<(LockedCluster, Option<String>), ClusterError> {
    let clusters = host.user_dir.join("clusters");
    state::private_dir(&clusters)?;
    let lock = host.user_dir.join("unpack.lock");
    let _one_at_a_time = stead_files::Lock::wait(&lock).map_err(ClusterError::file("lock", lock))?;
    let scratch = scratch(&clusters)?;
    let invalid = |reason: &str| ClusterError::from(FileProblem::NotSavedCluster(reason.to_owned()).at(file));
    let copy = scan::check(file, scratch.path()).map_err(|e| match e {
        ScanError::Space(e) => e.into(),
        ScanError::Io(e) => ClusterError::file("unpack", file)(e),
        e => invalid(&e.to_string()),
    })?;
    let archive = copy.as_ref().map_or_else(|| file.to_owned(), descriptor_path);
    let mut tar = tar("unpack", file)?.args(["--extract", "--preserve-permissions"]);
    tar = tar.args(["--no-same-owner", "--file"]).arg(archive).arg("--directory").arg(scratch.path());
    command("unpack", file, &tar.timeout(COPY_TIMEOUT))?;
    // tar replaced the directory's mode with that of the archive's `.` entry.
    fs::set_permissions(scratch.path(), fs::Permissions::from_mode(0o700))
        .map_err(ClusterError::file("unpack", file))?;
    if let Some(unexpected) =
        find_unexpected(scratch.path(), Path::new("")).map_err(ClusterError::file("read", file))?
    {
        return Err(invalid(&ScanError::Entry(unexpected).to_string()));
    }
    let record: Option<Record> = match state::read_json(&scratch.path().join("cluster.json")) {
        // Convert the error, because the hint for `Damaged` refers to state on this host and would be misleading for an
        // archive.
        Err(state::StateError::Damaged { reason, .. }) => {
            return Err(invalid(&format!("cluster.json: {reason}")));
        }
        record => record?,
    };
    let mut record = record.ok_or_else(|| invalid(&ScanError::NoRecord.to_string()))?;
    record
        .spec
        .check()
        .map_err(|stead_core::KeyError { key, reason }| invalid(&format!("{key}: {reason}")))?;
    let layout = host.layout(&record.spec.name);
    let locked = Cluster::at(host, &record.spec.name, &sites::Local)?.try_lock()?;
    let Some(cluster) = locked.filter(|_| !layout.dir().exists()) else {
        return Err(RequestError::AlreadyExists(record.spec.name.clone()).into());
    };
    import_images(host, &mut record, scratch.path())?;
    contents::relocate(&mut record, &layout);
    state::write_json(&scratch.path().join("cluster.json"), &record)?;
    // Remove the images, which are now in the host's store.
    for entry in fs::read_dir(scratch.path()).map_err(ClusterError::file("read", scratch.path()))?.flatten() {
        let name = entry.file_name();
        let kept = ["cluster.json", "pki", "nodes", Layout::LOADED_IMAGES, shared_volumes::ARCHIVE, FILES];
        if !kept.iter().any(|known| name == **known) && !backup_file::is_latest(&name) {
            let path = entry.path();
            let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.map_err(ClusterError::file("remove", &path))?;
        }
    }
    let warning = match keys {
        Keys::Shared => None,
        Keys::Default | Keys::Own => give_up_keys(&record, scratch.path())?,
    };
    let dir = layout.dir();
    // The rename makes the cluster appear atomically.
    fs::rename(scratch.path(), &dir).map_err(ClusterError::file("create", &dir))?;
    Ok((cluster, warning))
}

/// Removes Stead's CA from an unpacked cluster, and marks the engine's keys for rotation. Returns a warning if they stay.
fn give_up_keys(record: &Record, unpacked: &Path) -> Result<Option<String>, ClusterError> {
    let pki = unpacked.join("pki");
    stead_os::ignore_missing(fs::remove_dir_all(&pki)).map_err(ClusterError::file("remove", &pki))?;
    let has_disks = |node: &NodeName| {
        let disks = unpacked.join("nodes").join(node.as_str()).join("disks");
        fs::read_dir(disks).is_ok_and(|mut files| files.next().is_some())
    };
    // Diskless members form a new cluster, which has new keys.
    if !record.members.iter().any(has_disks) {
        return Ok(None);
    }
    match rotate::obstacle(record) {
        Some(reason) => Ok(Some(rotate::sharing_warning(record, reason))),
        None => {
            // Restoring a backup would bring the original's keys back. The archive still has them.
            for name in latest_backups(unpacked)? {
                let backup = unpacked.join(name);
                fs::remove_file(&backup).map_err(ClusterError::file("remove", &backup))?;
            }
            rotate::mark(unpacked).map(|()| None)
        }
    }
}

/// Returns the file name of each Kubernetes cluster's latest automatic backup in `dir`.
fn latest_backups(dir: &Path) -> Result<Vec<PathBuf>, ClusterError> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let names = entries.map_err(ClusterError::file("read", dir))?.into_iter().map(|entry| entry.file_name());
    Ok(names.filter(|name| backup_file::is_latest(name)).map(PathBuf::from).collect())
}

/// Returns the first unpacked entry that [`write`] would not have archived.
///
/// A crafted archive could use a symlink or a supervisor's state file to make root write or delete arbitrary paths.
/// Only the contents of `files/` are unrestricted.
fn find_unexpected(top: &Path, dir: &Path) -> io::Result<Option<PathBuf>> {
    for entry in fs::read_dir(top.join(dir))? {
        let entry = entry?;
        let (path, kind) = (dir.join(entry.file_name()), entry.file_type()?);
        let parts: Vec<&str> = path.iter().map(|part| part.to_str().unwrap_or_default()).collect();
        let is_packed = match parts[..] {
            [FILES] if kind.is_dir() => continue,
            [name] if backup_file::is_latest(name.as_ref()) => kind.is_file(),
            [shared_volumes::ARCHIVE] => kind.is_file(),
            ["cluster.json"] | ["pki" | "images" | "blobs" | Layout::LOADED_IMAGES, ..] => true,
            ["nodes"] | ["nodes", _] | ["nodes", _, "spec" | "disks", ..] => true,
            _ => false,
        };
        if !is_packed || !(kind.is_dir() || kind.is_file()) {
            return Ok(Some(path));
        }
        if kind.is_dir()
            && let Some(unexpected) = find_unexpected(top, &path)?
        {
            return Ok(Some(unexpected));
        }
    }
    Ok(None)
}

/// Imports the archive's images into the host's store. An image is renamed if its name already refers to a different
/// image.
fn import_images(host: &Host, record: &mut Record, unpacked: &Path) -> Result<(), ClusterError> {
    let (store, archived) = (host.store()?, Store::open(unpacked)?);
    if let Some((_, newer)) = archived.newer_images()?.pop() {
        return Err(newer.into());
    }
    for image in archived.list()? {
        archived.native_manifest(&image.name)?;
    }
    let mut images = BTreeMap::new();
    for image in archived.list()? {
        store.import_from(&archived, &image.digest)?;
        images.insert(image.name, image.digest);
    }
    contents::name_images(host, record, &images)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_backup_of_each_cluster_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let latest = ["backup.tar", "east.backup.tar"];
        for name in latest.into_iter().chain(["backup-1.tar", "east.backup-1.tar", "--x=.backup.tar"]) {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let mut found = latest_backups(dir.path()).unwrap();
        found.sort();
        assert_eq!(found, latest.map(PathBuf::from));
    }

    #[test]
    fn unexpected_entries_are_found() {
        let found = |files: &[&str], links: &[&str]| {
            let top = tempfile::tempdir().unwrap();
            let made = |name: &str| {
                let path = top.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                path
            };
            files.iter().for_each(|name| fs::write(made(name), "").unwrap());
            links.iter().for_each(|name| std::os::unix::fs::symlink("/", made(name)).unwrap());
            find_unexpected(top.path(), Path::new("")).unwrap()
        };
        assert_eq!(
            found(&["cluster.json", "nodes/a/disks/d.raw", "blobs/sha256/0"], &["files/ov/link"]),
            None
        );
        for link in
            ["tmp", "nodes", "files", "cluster.json", "nodes/a/spec", "nodes/a/disks/d.raw", "pki/ca.pem"]
        {
            assert_eq!(found(&[], &[link]), Some(link.into()));
        }
        assert_eq!(found(&["backup.tar", "east.backup.tar"], &[]), None);
        assert_eq!(found(&[], &["east.backup.tar"]), Some("east.backup.tar".into()));
        assert_eq!(found(&["nodes/a/machine.json"], &[]), Some("nodes/a/machine.json".into()));
    }
}
