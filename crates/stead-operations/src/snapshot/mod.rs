//! Named copies of a cluster's disks and settings, from which clusters are created or reset.
//!
//! ```text
//! <state>/clusters/.snapshots/<name>/
//!   snapshot.json                  the description; see [`Snapshot`]
//!   cluster.json                   the cluster's record
//!   nodes/<node>/{spec,disks}/     copied from the cluster's directory
//!   nodes/<node>/memory/, pki/     the saved memory, if any, and the certificates that its agents accept
//!   network/leases                 the instances' DHCP leases
//!   files/                         files that the cluster file refers to
//! ```
//! Snapshots are on the same filesystem as the clusters, so that their disks can share blocks. Their images stay in the
//! store. A snapshot or a cluster is assembled in the cluster's [trash](stead_cluster::Layout::trash), which the next command
//! deletes, and then appears with one rename.

mod added_files;
mod capture;
mod checks;
mod copy;
mod leases;
mod memory;
mod one_cluster;
mod restore;

pub use crate::rotate::{Keys, is_rotating, rotate_keys};
pub use capture::{Captured, Contents, capture};
pub use restore::{Action, Existing, Restoration, rename};
pub use stead_core::names::SnapshotName;

use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::PathBuf,
};
use stead_cluster::{
    ClusterError, Host, Layout,
    error::{RequestError, SnapshotProblem},
};
use stead_core::{
    ClusterName, Digest, EngineKind, ImageName,
    format::{Format, Stored},
};
use stead_files::state;

/// The file that describes a snapshot. A cluster that was created from a snapshot keeps a copy.
const DESCRIPTION: &str = "snapshot.json";
/// Where a snapshot is moved to be deleted.
const TRASH_PREFIX: &str = ".removed-";

/// The description of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Snapshot {
    /// The format version, currently 1.
    pub schema: u32,
    pub name: SnapshotName,
    /// The cluster that the snapshot was taken of.
    pub cluster: ClusterName,
    /// The digest of that cluster's CA certificate, which distinguishes it from later clusters with the same name.
    pub cluster_id: Digest,
    /// When it was taken, in seconds since 1970.
    pub created: i64,
    pub engine: EngineKind,
    pub nodes: usize,
    /// The space that its disks and memory take, including blocks that they share with other files.
    pub size_bytes: u64,
    /// The length of each disk file, by its path in the snapshot.
    pub disks: BTreeMap<PathBuf, u64>,
    /// The same for the files with the nodes' memory. Empty if the snapshot has only disks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub memory: BTreeMap<PathBuf, u64>,
    pub images: BTreeMap<ImageName, Digest>,
}

impl Stored for Snapshot {
    const FORMAT: Format = Format::with_field("cluster snapshot");
}

impl Snapshot {
    /// Returns [`Self::created`] in UTC, such as `2026-01-31 09:05`.
    pub fn created_text(&self) -> String {
        let at = time::OffsetDateTime::from_unix_timestamp(self.created);
        at.map(|at| format!("{} {:02}:{:02}", at.date(), at.hour(), at.minute())).unwrap_or_default()
    }
}

fn root(host: &Host) -> PathBuf {
    host.user_dir.join("clusters/.snapshots")
}

fn dir(host: &Host, name: &SnapshotName) -> PathBuf {
    root(host).join(name.as_str())
}

/// Returns the value for [`Snapshot::cluster_id`], or `None` if the cluster has never been started.
fn cluster_id(layout: &Layout) -> Option<Digest> {
    fs::read(layout.pki().join("ca.pem")).ok().map(|pem| stead_image::digest::of_bytes(&pem))
}

fn refuse(name: &SnapshotName, problem: SnapshotProblem) -> ClusterError {
    RequestError::Snapshot { name: name.clone(), problem }.into()
}

/// Opens a snapshot's directory, which is also its lock. Readers share the lock, and [`remove`] holds it alone.
fn open(host: &Host, name: &SnapshotName) -> Result<File, ClusterError> {
    File::open(dir(host, name)).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => refuse(name, SnapshotProblem::NotFound),
        _ => ClusterError::file("open", dir(host, name))(e),
    })
}

/// Returns the names of this user's snapshots, sorted.
pub fn names(host: &Host) -> Result<Vec<SnapshotName>, ClusterError> {
    let entries = match fs::read_dir(root(host)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(ClusterError::file("read", root(host)))?,
    };
    let mut names: Vec<SnapshotName> =
        entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    names.sort();
    Ok(names)
}

/// Reads a snapshot's description. Its name is that of its directory, which may have been renamed.
pub fn describe(host: &Host, name: &SnapshotName) -> Result<Snapshot, ClusterError> {
    open(host, name)?;
    let path = dir(host, name).join(DESCRIPTION);
    let stored: Snapshot = state::read_json(&path)?
        .ok_or_else(|| ClusterError::Damaged { path, reason: "the file is missing".into() })?;
    Ok(Snapshot { name: name.clone(), ..stored })
}

/// Deletes a snapshot, and what earlier deletions left behind. Clusters that were made from it are not affected.
pub fn remove(host: &Host, name: &SnapshotName) -> Result<(), ClusterError> {
    for entry in fs::read_dir(root(host)).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(TRASH_PREFIX)
            && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok())
        {
            state::remove_tree(&entry.path())?;
        }
    }
    let (lock, path) = (open(host, name)?, dir(host, name));
    // Wait for commands that are copying the snapshot.
    lock.lock().map_err(ClusterError::file("lock", &path))?;
    state::refuse_newer::<Snapshot>(&path.join(DESCRIPTION))?;
    let trash = root(host).join(format!("{TRASH_PREFIX}{name}"));
    fs::rename(&path, &trash).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => refuse(name, SnapshotProblem::NotFound),
        _ => ClusterError::file("remove", &path)(e),
    })?;
    Ok(state::remove_tree(&trash)?)
}
