//! The directories and image stores that standalone machines use.

use crate::error::Result;
use std::path::PathBuf;
use stead_core::Digest;
use stead_files::state;
use stead_image::{Store, Stores};

/// Where standalone machines keep their files. The caller supplies the parts that they share with clusters.
#[derive(Debug, Clone)]
pub struct Host {
    /// The state directory, such as `/var/lib/stead`.
    pub state_dir: PathBuf,
    /// The directory that holds this user's machines.
    pub user_dir: PathBuf,
    pub stores: Stores,
    /// The directory of boot snapshots.
    pub templates: PathBuf,
    /// The `stead` binary, used to start supervisors.
    pub exe: PathBuf,
}

impl Host {
    pub(crate) fn machines(&self) -> PathBuf {
        self.user_dir.join("machines")
    }

    /// Opens the store for images built from containers. Only the store's owner can read it, because the container
    /// images may be private.
    pub fn container_store(&self) -> Result<Store> {
        let dir = self.user_dir.join("containers");
        state::private_dir(&dir)?;
        Ok(Store::open(&dir)?)
    }

    /// Opens the store that contains `image`. The user's own stores take precedence over the shared one.
    pub(crate) fn store_containing(&self, image: &Digest) -> Result<Store> {
        let containers =
            self.user_dir.join("containers").exists().then(|| self.container_store()).transpose()?;
        let own = self.stores.own()?;
        let stores = [containers, Some(own.clone()), self.stores.shared()?];
        Ok(stores.into_iter().flatten().find(|store| store.blob(image).exists()).unwrap_or(own))
    }
}
