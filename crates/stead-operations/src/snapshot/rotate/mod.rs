//! Replaces the engine's keys in a cluster that has just been made from a snapshot.
//!
//! Such a cluster has no data of its own yet. An interrupted rotation is therefore not resumed, but repeated from the
//! snapshot.

mod incus;
mod kubernetes;

use super::Snapshot;
use std::{fs, time::Duration};
use stead_cluster::{
    Cluster, ClusterError, Events, Host, Layout, LockedCluster, Record, down, down::DownMode, up,
    up::UpReport,
};
use stead_machine::node::compat::ImageNode;
use stead_model::{kubernetes::Bootstrap, node::NodeRevision};

/// How long admission webhooks may take to start.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns why the keys of a snapshot's copies cannot be rotated.
pub(super) fn obstacle(
    host: &Host,
    snapshot: &Snapshot,
    record: &Record,
) -> Result<Option<&'static str>, ClusterError> {
    if !snapshot.memory.is_empty() {
        return Ok(Some("its nodes have their keys in memory; take a snapshot without --memory"));
    }
    if !record.engine.has_control_planes() {
        return Ok(record.engine.is_none().then_some("its cluster has no engine"));
    }
    if record.spec.kubernetes.as_ref().is_some_and(|settings| settings.bootstrap == Bootstrap::Kubeadm) {
        return Ok(Some("kubeadm manages its cluster"));
    }
    if record.spec.kubernetes.as_ref().is_some_and(stead_model::cluster::Kubernetes::has_separate_wal) {
        return Ok(Some("its cluster sets etcd's `wal-dir`"));
    }
    let store = host.store()?;
    let manifest = store.manifest_of(snapshot.images.get(&record.spec.image).unwrap_or(&record.image))?;
    let is_old = ImageNode::read(&manifest, |digest| store.blob(digest))?.revision < NodeRevision::NEW_KEYS;
    Ok(is_old.then_some("its image is too old; rebuild the image and take a new snapshot"))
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
        kubernetes::install_keys(host, &mut record).await?;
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
