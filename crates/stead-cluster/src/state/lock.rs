//! The lock that serialises commands on one cluster.

use crate::{
    ClusterError, Layout,
    state::{files, formats},
};
use stead_files::Lock;

impl Layout {
    /// Takes the cluster's lock and deletes any trash left by an interrupted `down`.
    ///
    /// # Errors
    /// Fails with [`ClusterError::Busy`] if another command holds the lock. Also fails if a newer Stead wrote the
    /// cluster's state.
    pub fn take_lock(&self) -> Result<Lock, ClusterError> {
        files::private_dir(self.parent())?;
        let lock =
            files::try_lock(&self.lock())?.ok_or_else(|| ClusterError::Busy(self.cluster().clone()))?;
        formats::check_cluster(self)?;
        let trash = self.trash();
        if trash.exists() {
            files::remove_tree(&trash)?;
        }
        Ok(lock)
    }
}
