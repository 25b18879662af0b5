//! The handles through which commands read and change a cluster.

mod site;

pub use site::{Agents, Capability, Site, UpGoal, UpReport, UpRequest};

pub(crate) use site::Outcome;

use crate::{
    ClusterError, Events, Host, Layout, Record,
    state::{
        claim,
        faults::take_precedence,
        formats,
        lock::{ClusterLock, INHERITED_LOCK_TIMEOUT, LockMode},
    },
};
use std::{
    ops::Deref,
    sync::Arc,
    time::{Duration, Instant},
};
use stead_cluster_file::ClusterSpec;
use stead_core::ClusterName;
use stead_files::Lock;

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A local or bare-metal cluster, which another command may be changing.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub host: Host,
    pub layout: Layout,
    pub site: &'static dyn Site,
}

/// A cluster that this command may change. Clones share the lock, which is released with the last one.
#[derive(Debug, Clone)]
pub struct LockedCluster {
    cluster: Cluster,
    _lock: Arc<ClusterLock>,
}

/// What to do if another command is changing the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenBusy {
    Fail,
    Wait,
}

impl Cluster {
    /// Locks an existing cluster.
    pub async fn open(
        host: &Host,
        name: &ClusterName,
        events: &Events,
    ) -> Result<LockedCluster, ClusterError> {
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

    /// The cluster need not exist.
    ///
    /// # Errors
    /// Fails if a newer Stead wrote the cluster's state.
    pub fn inspect(host: &Host, name: &ClusterName) -> Result<Self, ClusterError> {
        Self::at(host, name, host.site_of_directory(name))
    }

    /// Like [`Self::inspect`], for the cluster that a file describes.
    pub fn for_spec(host: &Host, spec: &ClusterSpec) -> Result<Self, ClusterError> {
        Self::at(host, &spec.name, host.site_for(spec))
    }

    pub fn at(host: &Host, name: &ClusterName, site: &'static dyn Site) -> Result<Self, ClusterError> {
        let layout = site.layout(host, name);
        formats::check_cluster(&layout)?;
        Ok(Self { host: host.clone(), layout, site })
    }

    /// Takes the lock. Waits for reboots, and for other commands if [`Site::when_busy`] says so.
    ///
    /// # Errors
    /// Otherwise fails with [`ClusterError::Busy`] if another command is changing the cluster.
    pub async fn lock(&self, events: &Events) -> Result<LockedCluster, ClusterError> {
        self.lock_as(LockMode::Exclusive, self.site.when_busy(), events).await
    }

    pub(crate) async fn lock_as(
        &self,
        mode: LockMode,
        when_busy: WhenBusy,
        events: &Events,
    ) -> Result<LockedCluster, ClusterError> {
        let began = Instant::now();
        let mut has_reported = false;
        let mut precedence = None;
        loop {
            if let Some(locked) = self.try_lock_as(mode)? {
                return Ok(locked);
            }
            precedence = precedence.or_else(|| take_precedence(&self.layout));
            if began.elapsed() > INHERITED_LOCK_TIMEOUT {
                // `is_held` ignores shared locks.
                if when_busy == WhenBusy::Fail && Lock::is_held(&self.layout.lock()).unwrap_or(true) {
                    return Err(ClusterError::Busy(self.name().clone()));
                }
                if !has_reported {
                    has_reported = true;
                    events.warning(format!(
                        "waiting for another command that is changing cluster {}",
                        self.name()
                    ));
                }
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
    }

    /// Returns `None` if another command has the lock.
    pub fn try_lock(&self) -> Result<Option<LockedCluster>, ClusterError> {
        self.try_lock_as(LockMode::Exclusive)
    }

    fn try_lock_as(&self, mode: LockMode) -> Result<Option<LockedCluster>, ClusterError> {
        let lock = ClusterLock::try_take(&self.layout, mode)?;
        Ok(lock.map(|lock| LockedCluster { cluster: self.clone(), _lock: Arc::new(lock) }))
    }

    pub fn name(&self) -> &ClusterName {
        self.layout.cluster()
    }

    /// Reads the record, or fails with [`ClusterError::NoCluster`].
    pub fn record(&self) -> Result<Record, ClusterError> {
        Record::require(&self.layout)
    }
}

impl Deref for LockedCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}
