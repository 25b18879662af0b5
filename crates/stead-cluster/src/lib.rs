//! Clusters made by Stead: turns a cluster file into machines, networks and one engine, and keeps them so.
//!
//! observe -> plan -> check -> execute: [`desired`] computes what should be, [`observe`] what is, [`plan`] (pure) the
//! steps and their order, [`check`] (pure and independent) whether the plan is sound, and [`up`] executes it. State is
//! files under one directory ([`layout`]), written atomically and guarded by a lock; whatever is killed at whatever
//! moment, `up` can continue and `down` can clean up.
//!
//! A machine without a cluster is made in [`alone`].
//!
//! Does not own machines and networks (`stead-machine`), nodes (`stead-node`) or images (`stead-image`).

pub mod alone;
pub mod backup;
pub mod bare;
mod blocking;
mod bystanders;
pub mod check;
mod claim;
pub mod client_env;
mod compat;
pub mod containers;
pub mod desired;
pub mod dial;
pub mod down;
pub mod error;
pub mod event;
mod execute;
pub mod files;
#[cfg(test)]
mod fixtures;
mod formats;
mod health;
mod identities;
pub mod kubeconfig;
pub mod lab;
pub mod layout;
pub mod lost;
mod machines;
mod manifests;
mod members;
pub mod observe;
pub mod parcel;
pub mod plan;
pub mod power;
mod prepare;
mod quorum;
pub mod record;
pub mod remote;
#[cfg(test)]
mod scenarios;
mod site;
mod starts;
pub mod status;
pub mod token;
pub mod up;
mod upgrade;
pub mod vm_config;
mod wait;

pub use error::ClusterError;
pub use event::{Event, Events};
pub use layout::Layout;
pub use plan::Plan;
pub use record::Record;

use std::path::PathBuf;
use stead_image::Store;

/// Paths on this host: everything a verb needs besides its arguments.
#[derive(Debug, Clone)]
pub struct Host {
    /// State directory, e.g. `/var/lib/stead`.
    pub state_dir: PathBuf,
    /// Where clusters are kept: the same, or an ordinary user's own directory.
    pub own: PathBuf,
    /// The `stead` binary, from which supervisors are started.
    pub exe: PathBuf,
}

impl Host {
    /// Where machines without a cluster are kept.
    pub fn machines(&self) -> PathBuf {
        self.own.join("machines")
    }
    /// The store with the images that clusters and machines are started from: the usual one, or the user's own.
    pub fn own_images(&self) -> PathBuf {
        self.own.join("images")
    }
    /// Where keys, journals and backups of other people's clusters are kept.
    pub fn fleet(&self) -> PathBuf {
        self.state_dir.join("fleet")
    }
    /// Where the templates are kept that machines go on from.
    pub fn templates(&self) -> PathBuf {
        self.own.join("templates")
    }
    /// The image store.
    ///
    /// # Errors
    /// It cannot be opened or made.
    pub fn store(&self) -> Result<Store, ClusterError> {
        Ok(Store::open(&self.state_dir.join("images"))?)
    }
    /// This user's own store, with all of an image in it: what is started from there needs nobody else's.
    ///
    /// # Errors
    /// The image is in neither store, or cannot be copied.
    pub fn own_image(&self, image: &stead_model::Digest) -> Result<Store, ClusterError> {
        let usual = self.store()?;
        if self.own == self.state_dir {
            return Ok(usual);
        }
        let own = Store::open(&self.own_images())?;
        own.take(&usual, image)?;
        Ok(own)
    }
    /// The files of one cluster.
    pub fn layout(&self, cluster: &stead_model::ClusterName) -> Layout {
        Layout::new(&self.own, cluster)
    }
    /// Names of the clusters that have a record here, sorted.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn clusters(&self) -> Result<Vec<stead_model::ClusterName>, ClusterError> {
        Layout::list(&self.own)
    }
}
