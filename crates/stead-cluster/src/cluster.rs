//! The handle through which a command changes a cluster. It holds the cluster's lock until the command ends.

use crate::{
    ClusterError, Events, Host, Layout, Record,
    state::{
        claim, formats,
        lock::{ClusterLock, INHERITED_LOCK_TIMEOUT, LockMode},
    },
};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use stead_files::Lock;
use stead_model::{ClusterName, ClusterSpec};

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A local or bare-metal cluster. Clones share the lock.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub(crate) host: Host,
    pub(crate) layout: Layout,
    pub is_bare_metal: bool,
    lock: Option<Arc<ClusterLock>>,
}

impl Cluster {
    /// Locks an existing cluster.
    pub async fn open(host: &Host, name: &ClusterName, events: &Events) -> Result<Self, ClusterError> {
        Self::existing(host, name)?.lock(events).await
    }

    /// Like [`Self::inspect`], but fails unless the cluster exists, at least in part.
    pub fn existing(host: &Host, name: &ClusterName) -> Result<Self, ClusterError> {
        let cluster = Self::inspect(host, name)?;
        let layout = &cluster.layout;
        if !layout.dir().exists() && !layout.trash().exists() && !claim::is_held(layout) {
            return Err(ClusterError::NoCluster(name.clone()));
        }
        Ok(cluster)
    }

    /// Returns a handle without the lock, as for a dry run. The cluster need not exist.
    ///
    /// # Errors
    /// Fails if a newer Stead wrote the cluster's state.
    pub fn inspect(host: &Host, name: &ClusterName) -> Result<Self, ClusterError> {
        Self::at(host, name, host.any_layout(name).dir() != host.layout(name).dir())
    }

    /// Like [`Self::inspect`], for the cluster that a file describes.
    pub fn for_spec(host: &Host, spec: &ClusterSpec) -> Result<Self, ClusterError> {
        Self::at(host, &spec.name, host.targets_bare_metal(spec))
    }

    pub(crate) fn at(host: &Host, name: &ClusterName, is_bare_metal: bool) -> Result<Self, ClusterError> {
        let layout = if is_bare_metal { host.metal_layout(name) } else { host.layout(name) };
        formats::check_cluster(&layout)?;
        Ok(Self { host: host.clone(), layout, is_bare_metal, lock: None })
    }

    /// Takes the lock. Waits for reboots, and on bare metal also for other commands, because `stead cluster serve` holds the
    /// lock whenever a node joins.
    ///
    /// # Errors
    /// Fails with [`ClusterError::Busy`] if another command is changing a local cluster.
    pub async fn lock(self, events: &Events) -> Result<Self, ClusterError> {
        let waits = self.is_bare_metal;
        self.lock_as(LockMode::Exclusive, waits, events).await
    }

    pub(crate) async fn lock_as(
        mut self,
        mode: LockMode,
        waits: bool,
        events: &Events,
    ) -> Result<Self, ClusterError> {
        let began = Instant::now();
        let mut has_reported = false;
        let mut precedence = None;
        while !self.try_lock(mode)? {
            precedence = precedence.or_else(|| crate::state::faults::take_precedence(&self.layout));
            if began.elapsed() > INHERITED_LOCK_TIMEOUT {
                // `is_held` ignores shared locks.
                if !waits && Lock::is_held(&self.layout.lock()).unwrap_or(true) {
                    return Err(ClusterError::Busy(self.name().clone()));
                }
                if !std::mem::replace(&mut has_reported, true) {
                    events.warning(format!(
                        "waiting for another command that is changing cluster {}",
                        self.name()
                    ));
                }
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
        Ok(self)
    }

    /// Takes the lock if it is free, and returns whether it was.
    pub(crate) fn try_lock(&mut self, mode: LockMode) -> Result<bool, ClusterError> {
        self.lock = ClusterLock::try_take(&self.layout, mode)?.map(Arc::new);
        Ok(self.is_locked())
    }

    pub(crate) fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    pub fn name(&self) -> &ClusterName {
        self.layout.cluster()
    }

    /// Reads the record, or fails with [`ClusterError::NoCluster`].
    pub fn record(&self) -> Result<Record, ClusterError> {
        Record::require(&self.layout)
    }
}
