//! The directories and image stores that standalone machines use.

use crate::error::Result;
use std::path::PathBuf;
use stead_files::state;
use stead_image::Store;
use stead_model::Digest;

/// The paths on this host that standalone machines need.
#[derive(Debug, Clone)]
pub struct Host {
    /// The state directory, such as `/var/lib/stead`.
    pub state_dir: PathBuf,
    /// The directory that holds this user's machines. For root it equals `state_dir`.
    pub user_dir: PathBuf,
    /// The `stead` binary, used to start supervisors.
    pub exe: PathBuf,
}

impl Host {
    pub(crate) fn machines(&self) -> PathBuf {
        self.user_dir.join("machines")
    }

    /// Returns the directory of boot snapshots, which is shared with this user's clusters.
    pub(crate) fn templates(&self) -> PathBuf {
        self.user_dir.join("templates")
    }

    /// Opens the shared image store, creating it if necessary.
    pub fn store(&self) -> Result<Store> {
        Ok(Store::open(&self.state_dir.join("images"))?)
    }

    /// Opens the store for images built from containers. Only the store's owner can read it, because the container
    /// images may be private.
    pub fn container_store(&self) -> Result<Store> {
        let dir = self.user_dir.join("containers");
        state::private_dir(&dir)?;
        Ok(Store::open(&dir)?)
    }

    /// Copies `image` into a rootless user's own store, so that the machine does not depend on the shared store.
    pub(crate) fn import_to_user_store(&self, image: &Digest) -> Result<()> {
        let shared = self.store()?;
        if self.user_dir != self.state_dir {
            Store::open(&self.user_dir.join("images"))?.import_from(&shared, image)?;
        }
        Ok(())
    }

    /// Opens the store that contains `image`. The user's own stores take precedence over the shared one.
    pub(crate) fn store_containing(&self, image: &Digest) -> Result<Store> {
        for dir in ["containers", "images"].map(|name| self.user_dir.join(name)) {
            if dir.exists() {
                let store = Store::open(&dir)?;
                if store.blob(image).exists() {
                    return Ok(store);
                }
            }
        }
        self.store()
    }
}
