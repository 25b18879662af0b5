//! Backs up and restores a Kubernetes cluster. A backup is one file on this host that contains the cluster's database
//! and keys.
//!
//! This module manages the file and the order of a restore. A control plane node creates and reads the contents.

use crate::{
    ClusterError, Events, Host, Layout, Record,
    access::{client_env, remote},
    blocking::blocking,
    up,
    up::{UpReport, UpRequest},
};
use futures_util::future::join_all;
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};
use stead_agent::{Client, ClientError};
use stead_model::{
    ClusterName, EngineFacts,
    agent::{BACKUP, EngineState, ResetRequest},
};
use tokio::fs::{File, OpenOptions};

/// Kubernetes' state directory on a node.
const ENGINE_DIR: &str = EngineFacts::KUBERNETES.directory;

/// The files that a complete backup contains.
const BACKUP_PARTS: [&str; 2] = ["keys.json", "snapshot.db"];

/// Writes a backup of a cluster to a new file with mode 0600. Returns the file size in bytes.
///
/// # Errors
/// Fails if the file exists, the cluster does not run Kubernetes, or no control plane can create a backup.
pub async fn save(host: &Host, cluster: &ClusterName, file: &Path) -> Result<u64, ClusterError> {
    let record = load_kubernetes_record(host, cluster)?;
    if file.symlink_metadata().is_ok() {
        return Err(ClusterError::Refused(format!("{} already exists", file.display())));
    }
    let dir = file.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !dir.is_dir() {
        return Err(ClusterError::Refused(format!("directory {} does not exist", dir.display())));
    }
    let (_, agent) = client_env::api_node(host, cluster, &record).await?;
    fetch(&host.layout(cluster), &agent, file).await
}

/// Saves a backup in the cluster's state directory, replacing the previous one. Returns its path.
pub(crate) async fn save_automatic(layout: &Layout, agent: &Client) -> Result<PathBuf, ClusterError> {
    let file = layout.backup();
    fetch(layout, agent, &file).await?;
    Ok(file)
}

async fn fetch(layout: &Layout, agent: &Client, file: &Path) -> Result<u64, ClusterError> {
    // The control plane stores only one backup at a time, so concurrent backups must be serialised.
    let lock = layout.dir().join("backup.lock");
    let path = lock.clone();
    let guard = blocking("wait for another backup", move || stead_files::Lock::wait(&path)).await?;
    let _guard = guard.map_err(ClusterError::file("lock", lock))?;
    agent.back_up().await?;
    let mut part = file.as_os_str().to_owned();
    part.push(".part");
    let PartialFile(part) = &PartialFile(part.into());
    let mut open = OpenOptions::new();
    open.write(true).create(true).truncate(true).mode(0o600);
    let mut to = open.open(part).await.map_err(ClusterError::file("create", part))?;
    let path = format!("{ENGINE_DIR}/{BACKUP}");
    let size = agent.get_files(&path, &mut to).await?;
    to.sync_all().await.map_err(ClusterError::file("write", part))?;
    check(part)?;
    fs::rename(part, file).map_err(ClusterError::file("create", file))?;
    Ok(size)
}

/// A partially written file, removed on drop unless it has been renamed.
struct PartialFile(PathBuf);

impl Drop for PartialFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Restores a cluster from a backup, which may come from another cluster.
///
/// One control plane is reset to the backup, then all other nodes rejoin it. That control plane keeps its previous data
/// in `replaced`, next to the backup, until the next restore.
///
/// # Errors
/// Nothing is changed if the file is not a backup, a node is unreachable, or the control plane rejects the backup.
/// Later failures come from `up`, which can be rerun.
pub async fn restore(
    host: &Host,
    cluster: &ClusterName,
    file: &Path,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let layout = host.layout(cluster);
    let lock = layout.take_lock()?;
    let mut record = load_kubernetes_record(host, cluster)?;
    check(file)?;
    let (first, agent) = client_env::api_node(host, cluster, &record).await?;
    let nodes = record.spec.node_names();
    let others: Vec<Client> = nodes
        .iter()
        .filter(|node| **node != first)
        .map(|node| remote::connect(host, cluster, node.as_str()))
        .collect::<Result<_, _>>()?;
    let answers = join_all(others.iter().map(Client::status)).await;
    ClusterError::all(failures(answers))?;

    events.node(&first, "engine", "restoring from the backup");
    let mut from = File::open(file).await.map_err(ClusterError::file("read", file))?;
    agent.put_files(ENGINE_DIR, &mut from).await?;
    // Until all other nodes have been reset, the nodes may belong to two different clusters.
    record.restoring = Some(file.to_owned());
    record.save(&layout)?;
    let begin = ResetRequest { from_backup: true };
    if let Err(e) = agent.reset(&begin).await {
        // The node validates the backup first, so it may still be running unchanged.
        if agent.engine().await.is_ok_and(|e| matches!(e.state, EngineState::Online | EngineState::Evacuated))
        {
            record.restoring = None;
            record.save(&layout)?;
        }
        return Err(e.into());
    }
    // All other nodes are still members of the old cluster.
    record.members = [first.clone()].into();
    record.leaving.clear();
    record.save(&layout)?;
    let leave = ResetRequest { from_backup: false };
    let left = join_all(others.iter().map(|other| other.reset(&leave))).await;
    ClusterError::all(failures(left))?;
    record.restoring = None;
    record.save(&layout)?;
    drop(lock);
    up::up(host, UpRequest { spec: record.spec, base_dir: record.base_dir }, events).await
}

fn failures<T>(results: Vec<Result<T, ClientError>>) -> Vec<ClusterError> {
    results.into_iter().filter_map(|r| Some(r.err()?.into())).collect()
}

fn load_kubernetes_record(host: &Host, cluster: &ClusterName) -> Result<Record, ClusterError> {
    let record = Record::require(&host.layout(cluster))?;
    match record.engine.has_control_planes() {
        true => Ok(record),
        false => Err(ClusterError::Refused(format!(
            "cluster {cluster} runs {}; backups are only supported for Kubernetes",
            record.engine
        ))),
    }
}

/// Checks that the file is a complete backup.
fn check(file: &Path) -> Result<(), ClusterError> {
    let refused = |reason: String| Err(ClusterError::Refused(format!("{} {reason}", file.display())));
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
            return refused(format!("cannot be read: {e}"));
        }
        // The file is not a tar archive, or is truncated inside a header.
        _ if !sizes.keys().any(|path| path.starts_with(BACKUP)) => {
            return refused("is not a cluster backup".to_owned());
        }
        _ => {}
    }
    match BACKUP_PARTS
        .iter()
        .find(|part| sizes.get(&Path::new(BACKUP).join(part)).is_none_or(|size| *size == 0))
    {
        Some(part) => refused(format!("is an incomplete backup: {part} is missing or truncated")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
