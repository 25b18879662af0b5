//! Replaces the engine's keys in a cluster that has just been made from a snapshot or a saved cluster.
//!
//! A file in the cluster's directory marks the rotation as due until it has finished. An interrupted rotation is repeated
//! from its beginning once the cluster is up. If the members have different keys and cannot start, the cluster must be made
//! again from its source, which loses nothing because it has no data of its own yet.

mod incus;
mod kubernetes;

use std::{fs, path::Path, time::Duration};
use stead_cluster::{
    Cluster, ClusterError, Events, Layout, LockedCluster, Record, down, down::DownMode, up, up::UpReport,
};
use stead_spec::kubernetes::Bootstrap;

/// How long admission webhooks may take to start.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(180);

/// Which keys a cluster should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    /// New ones for a copy, if they can be rotated. The original keeps its keys.
    Default,
    /// Those of the snapshot or the saved cluster.
    Shared,
    /// New ones, or an error.
    Own,
}

impl Keys {
    /// Returns the keys that `--rotate-keys` and `--keep-keys` select.
    pub fn select(rotate: bool, keep: bool) -> Self {
        match (rotate, keep) {
            (true, _) => Self::Own,
            (_, true) => Self::Shared,
            _ => Self::Default,
        }
    }
}

/// Returns the warning for a copy that keeps its keys.
pub(crate) fn sharing_warning(record: &Record, reason: &str) -> String {
    format!(
        "{} keeps the keys of its original and accepts its credentials, because {reason}",
        record.spec.name
    )
}

/// Marks the rotation as due in a cluster's directory, before that directory becomes visible.
pub(crate) fn mark(dir: &Path) -> Result<(), ClusterError> {
    fs::write(dir.join(Layout::KEYS_ROTATING), "").map_err(ClusterError::file("write", dir))
}

/// Returns whether [`rotate_keys`] must follow the cluster's start.
pub fn is_rotating(layout: &Layout) -> bool {
    layout.dir().join(Layout::KEYS_ROTATING).exists()
}

/// Returns why the keys of a stopped cluster cannot be rotated.
pub(crate) fn obstacle(record: &Record) -> Option<&'static str> {
    if !record.engine.has_control_planes() {
        return record.engine.is_none().then_some("its cluster has no engine");
    }
    let settings = record.spec.kubernetes.as_ref()?;
    if settings.bootstrap == Bootstrap::Kubeadm {
        return Some("kubeadm manages its cluster");
    }
    settings.has_separate_wal().then_some("its cluster sets etcd's `wal-dir`")
}

/// Gives a running cluster new keys, and restarts it so that all components and workloads use them.
pub async fn rotate_keys(cluster: &LockedCluster, events: &Events) -> Result<UpReport, ClusterError> {
    let Cluster { host, layout, .. } = &**cluster;
    let mut record = cluster.record()?;
    events.step("rotate the keys");
    let restart = async {
        down::tear_down(cluster, DownMode::KeepDisks, events).await?;
        up::resume(cluster, events).await
    };
    let report;
    if record.engine.has_control_planes() {
        for one in record.split() {
            kubernetes::install_keys(host, &one, &mut record).await?;
        }
        let cleaned = kubernetes::clean_up(host, &record, Duration::ZERO).await;
        report = restart.await?;
        // Admission webhooks may be unreachable until their pods have restarted.
        if cleaned.is_err() {
            kubernetes::clean_up(host, &record, WEBHOOK_TIMEOUT).await?;
        }
    } else {
        let replaced = incus::install_keys(host, &record).await?;
        report = restart.await?;
        incus::revoke(host, cluster.name(), &replaced).await?;
    }
    let [from, to] = [Layout::KEYS_ROTATING, Layout::KEYS_ROTATED].map(|name| layout.dir().join(name));
    fs::rename(&from, to).map_err(ClusterError::file("rename", &from))?;
    up::start_timeline(cluster, report).await
}
