//! Downloads a Kubernetes backup from a control plane, and checks that a backup file is complete.

use crate::{ClusterError, Events, Layout, blocking::blocking, error::FileProblem};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
};
use stead_agent::Client;
use stead_core::{EngineFacts, NodeName};
use stead_files::partial::PartialFile;
use stead_spec::agent::{BACKUP, EngineState};
use tokio::fs::File;

/// Kubernetes' state directory on a node.
pub const ENGINE_DIR: &str = EngineFacts::KUBERNETES.directory;

/// The files that a complete backup contains.
const BACKUP_PARTS: [&str; 2] = ["keys.json", "snapshot.db"];

/// Saves a backup in the cluster's state directory, and returns its path. The previous one gets a number, because it may
/// be the only one from before a failed upgrade.
pub(crate) async fn save_automatic(
    layout: &Layout,
    selected: Option<&NodeName>,
    agent: &Client,
) -> Result<PathBuf, ClusterError> {
    let file =
        selected.map_or_else(|| layout.backup(), |name| layout.dir().join(format!("{name}.backup.tar")));
    keep_previous(&file).map_err(ClusterError::file("keep", &file))?;
    fetch(layout, agent, &file).await?;
    Ok(file)
}

/// Returns whether a file in a cluster's state directory is the latest automatic backup of a Kubernetes cluster.
pub fn is_latest(file_name: &OsStr) -> bool {
    let name = file_name.to_str().unwrap_or_default();
    name == "backup.tar" || name.strip_suffix(".backup.tar").is_some_and(|of| of.parse::<NodeName>().is_ok())
}

/// Copies the database that a restore is about to replace to a new file in the cluster's state directory. If the control
/// plane cannot create a backup, the file has etcd's data directory instead. If it cannot send that either, this only
/// warns, so that a broken cluster can still be restored.
pub async fn save_before_restore(
    layout: &Layout,
    agent: &Client,
    events: &Events,
) -> Result<(), ClusterError> {
    let (dir, node) = (layout.dir(), agent.node());
    let new_file = |stem| next_numbered(&dir, stem).map_err(ClusterError::file("read", &dir));
    // etcdctl would wait for a stopped etcd until its timeout.
    let is_serving = agent.engine().await.is_ok_and(|engine| {
        matches!(engine.state, EngineState::Online | EngineState::Evacuated | EngineState::Serving)
    });
    let file = new_file("before-restore")?;
    if is_serving && fetch(layout, agent, &file).await.is_ok() {
        events.node(node, "engine", format!("saved the current database to {}", file.display()));
        return Ok(());
    }
    let file = new_file("etcd-before-restore")?;
    let part = PartialFile::next_to(&file, 0o600).map_err(ClusterError::file("create", &file))?;
    let mut to = File::from_std(part.file.try_clone().map_err(ClusterError::file("create", &file))?);
    if let Err(e) = agent.get_files(&format!("{ENGINE_DIR}/etcd"), &mut to).await {
        events.warning(format!("cannot save the current database: {}", stead_os::chain(&e)));
        return Ok(());
    }
    let failed = || ClusterError::file("write", &file);
    to.sync_all().await.map_err(failed())?;
    part.persist(&file).and_then(|()| stead_files::sync_entry(&file)).map_err(failed())?;
    events.warning(format!("{node} cannot create a backup; saved etcd's files to {}", file.display()));
    Ok(())
}

/// Gives `file` a second, numbered name, if it exists.
fn keep_previous(file: &Path) -> io::Result<()> {
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let kept = next_numbered(file.parent().unwrap_or(file), &stem)?;
    stead_os::ignore_missing(fs::hard_link(file, &kept))?;
    stead_files::sync_entry(&kept)
}

/// Returns `dir/STEM-N.tar`, with a higher number than any such file in `dir` has.
fn next_numbered(dir: &Path, stem: &str) -> io::Result<PathBuf> {
    let number = |name: &str| name.strip_prefix(stem)?.strip_prefix('-')?.strip_suffix(".tar")?.parse().ok();
    let mut last: u32 = 0;
    for entry in fs::read_dir(dir)? {
        last = last.max(entry?.file_name().to_str().and_then(number).unwrap_or(0));
    }
    Ok(dir.join(format!("{stem}-{}.tar", u64::from(last) + 1)))
}

pub async fn fetch(layout: &Layout, agent: &Client, file: &Path) -> Result<u64, ClusterError> {
    // The control plane stores only one backup at a time, so concurrent backups must be serialised.
    let lock = layout.dir().join("backup.lock");
    let path = lock.clone();
    let guard = blocking("wait for another backup", move || stead_files::Lock::wait(&path)).await?;
    let _guard = guard.map_err(ClusterError::file("lock", lock))?;
    agent.back_up().await?;
    let part = PartialFile::next_to(file, 0o600).map_err(ClusterError::file("create", file))?;
    let mut to = File::from_std(part.file.try_clone().map_err(ClusterError::file("create", file))?);
    let size = agent.get_files(&format!("{ENGINE_DIR}/{BACKUP}"), &mut to).await?;
    to.sync_all().await.map_err(ClusterError::file("write", file))?;
    check_content(&part.path(), file)?;
    part.replace(file).map_err(ClusterError::file("create", file))?;
    // An upgrade relies on this backup, so its name must survive a power cut too.
    stead_files::sync_entry(file).map_err(ClusterError::file("write", file))?;
    Ok(size)
}

/// Checks that the file is a complete backup.
pub fn check(file: &Path) -> Result<(), ClusterError> {
    check_content(file, file)
}

/// Like [`check`], for a file that errors call `name`.
fn check_content(file: &Path, name: &Path) -> Result<(), ClusterError> {
    let refused = |problem: FileProblem| Err(problem.at(name).into());
    let mut sizes = BTreeMap::new();
    let mut read = || -> io::Result<()> {
        let length = fs::metadata(file)?.len();
        let mut archive = tar::Archive::new(fs::File::open(file)?);
        for entry in archive.entries_with_seek()? {
            let entry = entry?;
            // A truncated entry can only be detected by comparing its end with the file length.
            let complete = entry.raw_file_position() + entry.size() <= length;
            sizes.insert(entry.path()?.into_owned(), if complete { entry.size() } else { 0 });
        }
        Ok(())
    };
    let done = read();
    match done {
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {
            return refused(FileProblem::Unreadable(e));
        }
        // The file is not a tar archive, or is truncated inside a header.
        _ if !sizes.keys().any(|path| path.starts_with(BACKUP)) => {
            return refused(FileProblem::NotBackup);
        }
        _ => {}
    }
    match BACKUP_PARTS
        .iter()
        .find(|part| sizes.get(&Path::new(BACKUP).join(part)).is_none_or(|size| *size == 0))
    {
        Some(part) => refused(FileProblem::IncompleteBackup(part)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_backup_keeps_the_earlier_ones_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let save = |text: &str| {
            keep_previous(&at("backup.tar")).unwrap();
            let part = PartialFile::next_to(&at("backup.tar"), 0o600).unwrap();
            fs::write(part.path(), text).unwrap();
            part.replace(&at("backup.tar")).unwrap();
        };
        let read = |name| fs::read_to_string(at(name)).unwrap();
        ["a", "b", "c"].into_iter().for_each(save);
        assert_eq!(["backup-1.tar", "backup-2.tar", "backup.tar"].map(read), ["a", "b", "c"]);
        fs::remove_file(at("backup-1.tar")).unwrap();
        save("d");
        assert_eq!(["backup-2.tar", "backup-3.tar", "backup.tar"].map(read), ["b", "c", "d"]);
    }

    #[test]
    fn other_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("x");
        assert!(check(&file).unwrap_err().to_string().contains("cannot be read"));
        for content in [vec![], vec![0; 1024], b"backup".repeat(100)] {
            fs::write(&file, content).unwrap();
            assert!(check(&file).unwrap_err().to_string().ends_with("is not a cluster backup"));
        }
    }

    #[test]
    fn truncated_backup_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("x");
        let archive = |parts: &[(&str, usize)]| {
            let mut tar = tar::Builder::new(Vec::new());
            for (name, size) in parts {
                let mut header = tar::Header::new_gnu();
                header.set_size(*size as u64);
                let path = Path::new(BACKUP).join(name);
                tar.append_data(&mut header, path, vec![7; *size].as_slice()).unwrap();
            }
            tar.into_inner().unwrap()
        };
        let error_of = |content: &[u8]| {
            fs::write(&file, content).unwrap();
            check(&file).err().map(|e| e.to_string()).unwrap_or_default()
        };
        let complete = archive(&[("keys.json", 9), ("snapshot.db", 5000)]);
        assert_eq!(error_of(&complete), "");
        assert!(error_of(&archive(&[("keys.json", 9)])).ends_with("snapshot.db is missing or truncated"));
        assert!(error_of(&archive(&[("keys.json", 9), ("snapshot.db", 0)])).ends_with("truncated"));
        for cut in (0..complete.len() - 1024).step_by(512) {
            assert_ne!(error_of(&complete[..cut]), "", "truncated after {cut} bytes");
        }
    }
}
