//! Turns a cluster file into machines, networks and an engine cluster, and reconciles them when the file changes.
//!
//! A command opens a [`Cluster`] once. Every change follows four stages: observe the current state, plan the steps that lead to the desired state, verify
//! the plan with an independent checker, and apply it. Planning and checking have no side effects. State is stored as
//! files in one directory, written atomically under a lock. If a command is killed at any point, `up` can resume and
//! `down` can clean up.
//!
//! Machines and networks are implemented in `stead-machine`, the node's software in `stead-node`, and images in
//! `stead-image`. The commands for faults are in `stead-faults`, and the other operations on a cluster in `stead-operations`.

pub mod access;
pub mod apply;
pub mod blocking;
mod cluster;
pub mod create;
pub mod damage;
mod domain;
pub mod downloads;
pub mod error;
mod event;
pub mod faults;
#[cfg(test)]
mod fixtures;
pub mod metal;
pub mod migrate;
mod ops;
pub mod plan;
pub mod preflight;
#[cfg(test)]
mod scenarios;
pub mod sites;
pub mod state;

pub use cluster::{Agents, Capability, Cluster, LockedCluster, Site, WhenBusy};
pub use error::ClusterError;
pub use event::{Event, Events};
pub use ops::{down, power, up};
pub use plan::Plan;
pub use state::{layout::Layout, record::Record};

use std::path::PathBuf;
use stead_image::{Store, Stores};

/// What the operations on clusters need from this host.
#[derive(Debug, Clone)]
pub struct Host {
    /// The state directory, such as `/var/lib/stead`.
    pub state_dir: PathBuf,
    /// The directory that holds this user's clusters. For root it equals `state_dir`; rootless users have their own.
    pub user_dir: PathBuf,
    /// The `stead` binary, used to start supervisors.
    pub exe: PathBuf,
    /// The proxy variables, and the locations of the user's registry logins.
    pub registry: stead_image::transfer::Access,
    /// The builds that image names stand for during a test.
    pub pins: stead_image::store::Pins,
    /// The Kubernetes cluster that the command concerns, in a lab with several.
    pub selected: Option<stead_core::NodeName>,
}

impl Host {
    pub fn selecting(&self, cluster: Option<&stead_core::NodeName>) -> Self {
        Self { selected: cluster.cloned(), ..self.clone() }
    }

    /// Returns the path of this release's `stead-node`.
    pub fn stead_node(&self) -> PathBuf {
        self.exe.with_file_name("stead-node")
    }

    pub fn stores(&self) -> Stores {
        Stores::new(&self.state_dir, &self.user_dir).with_pins(&self.pins)
    }
    /// Returns the directory of keys, journals and backups for `stead fleet`. An ordinary user has their own, unless
    /// they have been given write access to the host's.
    pub fn fleet(&self) -> PathBuf {
        let shared = self.state_dir.join("fleet");
        let is_writable = rustix::fs::access(&shared, rustix::fs::Access::WRITE_OK).is_ok();
        if is_writable { shared } else { self.user_dir.join("fleet") }
    }
    /// Returns the directory of boot snapshots.
    pub fn templates(&self) -> PathBuf {
        self.user_dir.join("templates")
    }
    /// Opens the image store that this user writes to, and that their clusters boot from.
    pub fn store(&self) -> Result<Store, ClusterError> {
        Ok(self.stores().own()?)
    }
    pub fn layout(&self, cluster: &stead_core::ClusterName) -> Layout {
        Layout::new(&self.user_dir, cluster)
    }
    /// Returns the directory that holds bare-metal clusters and the records of which node specs have been delivered.
    pub(crate) fn metal(&self) -> PathBuf {
        self.user_dir.join("metal")
    }
    pub(crate) fn metal_layout(&self, cluster: &stead_core::ClusterName) -> Layout {
        Layout::new(&self.metal(), cluster)
    }
    pub(crate) fn metal_cluster(&self, name: &stead_core::ClusterName) -> Result<Cluster, ClusterError> {
        Cluster::at(self, name, &sites::BareMetal)
    }
    /// Returns the site that has a record of the cluster. A name that exists at both sites, or at neither, is local.
    pub fn site(&self, cluster: &stead_core::ClusterName) -> Result<&'static dyn Site, ClusterError> {
        if Record::load(&self.layout(cluster))?.is_none()
            && Record::load(&self.metal_layout(cluster))?.is_some()
        {
            return Ok(&sites::BareMetal);
        }
        Ok(&sites::Local)
    }
    /// Like [`Self::site`], but also works if the record is missing or damaged.
    fn site_of_directory(&self, cluster: &stead_core::ClusterName) -> &'static dyn Site {
        if !self.layout(cluster).dir().exists() && self.metal_layout(cluster).dir().exists() {
            return &sites::BareMetal;
        }
        &sites::Local
    }
    /// Returns the site that a cluster file selects, or else that of the existing cluster with its name.
    pub fn site_for(&self, spec: &stead_cluster_file::ClusterSpec) -> &'static dyn Site {
        if spec.is_bare_metal() {
            return &sites::BareMetal;
        }
        // The caller reports a damaged record when it reads it.
        self.site(&spec.name).unwrap_or(&sites::Local)
    }
    /// Returns the names of this user's local and bare-metal clusters, sorted.
    pub fn all_clusters(&self) -> Result<Vec<stead_core::ClusterName>, ClusterError> {
        let mut names = [self.clusters()?, Layout::list(&self.metal())?].concat();
        names.sort();
        names.dedup();
        Ok(names)
    }
    /// Returns the layout of a local or bare-metal cluster. A cluster with a damaged record counts as local.
    pub fn any_layout(&self, cluster: &stead_core::ClusterName) -> Layout {
        self.site_of_directory(cluster).layout(self, cluster)
    }
    /// Returns the names of this user's clusters, sorted.
    pub fn clusters(&self) -> Result<Vec<stead_core::ClusterName>, ClusterError> {
        Layout::list(&self.user_dir)
    }
}
