//! The paths of a cluster's state files.
//!
//! ```text
//! <state>/clusters/.lock-<name>    held by the command that changes the cluster
//! <state>/clusters/<name>/
//!   cluster.json    the record of the desired cluster (written first, removed last)
//!   faults.json     the injected and scheduled faults
//!   pki/            the CA and the operator's certificate, mode 0600
//!   layers/         mounted root layers of namespace machines
//!   network/        host network: network.json, state.json, dnsmasq's files
//!   nodes/<node>/   machine: machine.json, lock, state.json, console.log, spec/node.json, disks/*.raw, previous-logs/
//!   client/         configuration for the engine's standard client
//!   backup.tar      the backup saved before a rolling restart of the control planes; earlier ones are backup-<n>.tar
//!   <cluster>.backup.tar            the same for each of several Kubernetes clusters
//!   [etcd-]before-restore-<n>.tar   the database that a restore replaced
//!   loaded-images/  the archives of `stead image load`
//!   shared/         the volumes that several nodes share
//!   snapshot.json   the snapshot that the cluster was created from
//!   keys-rotating   an empty file that is renamed to keys-rotated once the engine no longer has a snapshot's keys
//! ```

use crate::ClusterError;
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_core::{ClusterName, NodeName};
use stead_files::state;
use stead_network::HostNetworkSpec;

const LOCK_PREFIX: &str = ".lock-";

/// The paths of one cluster's files.
#[derive(Debug, Clone)]
pub struct Layout {
    clusters: PathBuf,
    cluster: ClusterName,
}

impl Layout {
    pub const LOADED_IMAGES: &str = "loaded-images";
    pub const KEYS_ROTATING: &str = "keys-rotating";
    pub const KEYS_ROTATED: &str = "keys-rotated";

    pub fn new(state_dir: &Path, cluster: &ClusterName) -> Self {
        Self { clusters: state_dir.join("clusters"), cluster: cluster.clone() }
    }
    /// Returns the names of the clusters under `state_dir`, sorted.
    pub fn list(state_dir: &Path) -> Result<Vec<ClusterName>, ClusterError> {
        let mut names = Self::list_with_prefix(state_dir, "")?;
        names.retain(|name| !Self::new(state_dir, name).has_only_client());
        Ok(names)
    }
    /// A client that still has the variables of `stead env` recreates its directory after the cluster is deleted.
    fn has_only_client(&self) -> bool {
        fs::read_dir(self.dir())
            .is_ok_and(|entries| entries.flatten().map(|entry| entry.path()).eq([self.client()]))
    }
    /// Returns the names that have a lock file, sorted. They include clusters that a killed command had begun to assemble.
    pub fn list_locks(state_dir: &Path) -> Result<Vec<ClusterName>, ClusterError> {
        Self::list_with_prefix(state_dir, LOCK_PREFIX)
    }
    fn list_with_prefix(state_dir: &Path, prefix: &str) -> Result<Vec<ClusterName>, ClusterError> {
        let dir = state_dir.join("clusters");
        let entries = match fs::read_dir(&dir) {
            Ok(e) => e,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(ClusterError::file("read", dir)(e)),
        };
        let mut names: Vec<ClusterName> = entries
            .flatten()
            .filter_map(|e| ClusterName::new(e.file_name().to_str()?.strip_prefix(prefix)?).ok())
            .collect();
        names.sort();
        Ok(names)
    }
    pub fn cluster(&self) -> &ClusterName {
        &self.cluster
    }
    /// Returns the directory that contains all clusters.
    pub(super) fn parent(&self) -> &Path {
        &self.clusters
    }
    pub fn dir(&self) -> PathBuf {
        self.clusters.join(self.cluster.as_str())
    }
    /// Returns the path that the directory is moved to before deletion, so that a half-deleted cluster is never
    /// visible.
    pub fn trash(&self) -> PathBuf {
        self.clusters.join(format!(".removed-{}", self.cluster))
    }
    /// Returns the lock file. It is outside the cluster's directory so that it outlives the directory.
    pub fn lock(&self) -> PathBuf {
        self.clusters.join(format!("{LOCK_PREFIX}{}", self.cluster))
    }
    pub fn record(&self) -> PathBuf {
        self.dir().join("cluster.json")
    }
    pub fn faults(&self) -> PathBuf {
        self.dir().join("faults.json")
    }
    /// Returns the directory of the standard client for one cluster of the engine.
    pub fn client_of(&self, selected: Option<&NodeName>) -> PathBuf {
        selected.map_or_else(|| self.client(), |name| self.client().join(name.as_str()))
    }
    pub fn pki(&self) -> PathBuf {
        self.dir().join("pki")
    }
    /// Returns the file with the operator's certificate and key.
    pub fn operator(&self) -> PathBuf {
        self.pki().join("operator.json")
    }
    /// Returns the directory where root layers are mounted.
    pub fn layers(&self) -> PathBuf {
        self.dir().join("layers")
    }
    pub fn network(&self) -> PathBuf {
        self.dir().join("network")
    }
    /// Returns the network that was last applied. If there is none, an empty one is enough to find its remains, because
    /// all names derive from the cluster's.
    pub fn last_network(&self) -> HostNetworkSpec {
        let spec = state::read_json(&self.network().join("network.json")).unwrap_or_default();
        // The state directory may have been moved.
        spec.map_or_else(|| self.empty_network(), |spec| HostNetworkSpec { dir: self.network(), ..spec })
    }
    pub(crate) fn empty_network(&self) -> HostNetworkSpec {
        HostNetworkSpec {
            cluster: self.cluster.clone(),
            dns_name: None,
            dir: self.network(),
            bridges: Vec::new(),
            publish: Vec::new(),
            host_routes: Vec::new(),
            services: Vec::new(),
        }
    }
    pub fn nodes(&self) -> PathBuf {
        self.dir().join("nodes")
    }
    pub fn node(&self, node: &NodeName) -> PathBuf {
        self.nodes().join(node.as_str())
    }
    /// Returns the directory that is passed to a node as its config drive.
    pub fn node_spec_dir(&self, node: &NodeName) -> PathBuf {
        self.node(node).join("spec")
    }
    /// Returns the configuration directory for the engine's standard client.
    pub fn client(&self) -> PathBuf {
        self.dir().join("client")
    }
    pub(crate) fn loaded_images(&self) -> PathBuf {
        self.dir().join(Self::LOADED_IMAGES)
    }
    /// Returns the most recent backup that a plan saved.
    pub fn backup(&self) -> PathBuf {
        self.dir().join("backup.tar")
    }
    /// Returns the nodes that have a directory, sorted.
    pub fn existing_nodes(&self) -> Result<Vec<NodeName>, ClusterError> {
        let dir = self.nodes();
        let entries = match fs::read_dir(&dir) {
            Ok(e) => e,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(ClusterError::file("read", dir)(e)),
        };
        let mut names: Vec<NodeName> =
            entries.flatten().filter_map(|e| NodeName::new(e.file_name().to_str()?).ok()).collect();
        names.sort();
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_of_a_client_is_not_a_cluster() {
        let state = tempfile::tempdir().unwrap();
        for dir in ["deleted/client", "damaged/client", "damaged/nodes"] {
            fs::create_dir_all(state.path().join("clusters").join(dir)).unwrap();
        }
        assert_eq!(Layout::list(state.path()).unwrap(), [ClusterName::new("damaged").unwrap()]);
    }
}
