//! Bare-metal clusters. They use the same planner, checker and membership steps as other clusters, and the usual
//! [`crate::Layout`] under `metal` in the state directory.
//!
//! Stead cannot create these machines or power them on. To start a node, `up` *publishes* its configuration in the state
//! directory, waits until `stead serve` has loaded it, and reboots the node through its agent. The server labels each
//! boot on the kernel command line, so the node itself reports what it runs.
//!
//! `stead serve` also applies the plans that only add members, so that a rack forms a cluster without `up`.

mod boot;
mod joins;
mod netboot;
pub(crate) mod nodes;
mod prepare;
mod published;
mod target;
#[cfg(test)]
mod tests;

pub use netboot::{Netboot, NetbootOptions, Source};
pub use published::images_in_use;
pub(crate) use target::MetalCluster;

use crate::{ClusterError, Events, Layout};
use std::time::Duration;
use stead_files::Lock;

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Takes the cluster's lock. Waits for it, because `stead serve` holds it whenever a node joins.
pub(crate) async fn lock(layout: &Layout, events: &Events) -> Result<Lock, ClusterError> {
    let mut has_reported = false;
    loop {
        if let Some(lock) = try_lock(layout)? {
            return Ok(lock);
        }
        if !std::mem::replace(&mut has_reported, true) {
            events.warning(format!(
                "waiting for another command that is changing cluster {}",
                layout.cluster()
            ));
        }
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
    }
}

/// Takes the cluster's lock if it is free.
fn try_lock(layout: &Layout) -> Result<Option<Lock>, ClusterError> {
    // `take_lock` blocks for seconds before it gives up, which would stall the server.
    if Lock::is_held(&layout.lock()).unwrap_or(false) {
        return Ok(None);
    }
    match layout.take_lock() {
        Err(ClusterError::Busy(_)) => Ok(None),
        lock => lock.map(Some),
    }
}
