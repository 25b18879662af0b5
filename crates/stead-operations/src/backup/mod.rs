//! Backs up and restores a Kubernetes cluster. A backup is one file on this host that contains the cluster's database
//! and keys.
//!
//! This module orders the steps of a restore. The contents of a backup are created and read by a control plane node.

mod access;

use access::Access;
use futures_util::future::join_all;
use std::path::Path;
use stead_agent::{Client, ClientError};
use stead_cluster::{
    Cluster, ClusterError, Events, Host, Layout, LockedCluster, Record,
    access::{backup_file, client_env, remote},
    error::{FileProblem, RequestError},
    state::retired::Retired,
    up,
    up::UpReport,
};
use stead_cluster_file::Kubernetes;
use stead_core::{ClusterName, NodeName};
use stead_spec::agent::{EngineState, ResetRequest};
use tokio::fs::File;

/// Writes a backup of a cluster to a new file with mode 0600. Returns the file size in bytes.
///
/// # Errors
/// Fails if the file exists, the cluster does not run Kubernetes, or no control plane can create a backup.
pub async fn save(host: &Host, cluster: &ClusterName, file: &Path) -> Result<u64, ClusterError> {
    let record = load_kubernetes_record(host, cluster)?;
    if file.symlink_metadata().is_ok() {
        return Err(FileProblem::Exists.at(file).into());
    }
    let dir = file.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !dir.is_dir() {
        return Err(RequestError::NoDirectory(dir.to_owned()).into());
    }
    let (_, agent) = client_env::api_node(host, cluster, &record).await?;
    backup_file::fetch(&host.any_layout(cluster), &agent, file).await
}

/// Checks that a cluster can be restored from a file. Returns its record, the control plane that would be reset to the
/// backup, and the other members.
pub async fn check_restore(
    cluster: &Cluster,
    file: &Path,
) -> Result<(Record, Client, Vec<Client>), ClusterError> {
    let record = load_kubernetes_record(&cluster.host, cluster.name())?;
    if record.spec.kubernetes.as_ref().is_some_and(Kubernetes::has_separate_wal) {
        let key = "kubernetes.components.etcd.arguments.wal-dir".to_owned();
        let reason =
            "etcd would replay its old log over the backup; restore into a cluster without this argument";
        return Err(RequestError::Key { key, reason: reason.to_owned() }.into());
    }
    if record.resetting.is_some() || record.restoring_cluster.as_ref() != record.spec.selected() {
        record.check_not_restoring()?;
    }
    backup_file::check(file)?;
    let (first, agent) = client_env::api_node(&cluster.host, cluster.name(), &record).await?;
    let others = other_members(&cluster.host, &record, &first).await?;
    Ok((record, agent, others))
}

/// Restores a locked cluster from a backup, which may come from another cluster.
///
/// The current database is first saved in the cluster's state directory. One control plane is reset to the backup, then
/// all other nodes rejoin it. Access that has been revoked since the backup is revoked again.
///
/// # Errors
/// Nothing is changed if the file is not a backup, a node is unreachable, or the control plane rejects the backup.
/// After a later failure, rerun `up`, or the restore if a revocation has failed.
pub async fn restore(
    cluster: &LockedCluster,
    file: &Path,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let layout = &cluster.layout;
    let (selected, agent, others) = check_restore(cluster, file).await?;
    let mut record = cluster.record()?;
    let first = agent.node().clone();
    // A rerun would save a half-restored database. This must precede the upload, which uses the same directory on the node.
    if record.restoring.is_none() {
        backup_file::save_before_restore(layout, &agent, events).await?;
    }
    events.node(&first, "engine", "restoring from the backup");
    let mut from = File::open(file).await.map_err(ClusterError::file("read", file))?;
    agent.put_files(backup_file::ENGINE_DIR, &mut from).await?;
    let had_revocations = Access::is_stored(layout);
    let before = Access::before_restore(layout, &agent, record.restoring.is_some(), events).await?;
    // Until all other nodes have been reset, the nodes may belong to two different clusters.
    let unfinished = record.restoring.replace(file.to_owned());
    record.restoring_cluster = selected.spec.selected().cloned();
    record.save(layout)?;
    Retired::mark_keys_restored(layout)?;
    let begin = ResetRequest { from_backup: true, new_keys: false };
    if let Err(e) = agent.reset(&begin).await {
        // The node validates the backup before it changes anything, so after an error it may still be running as
        // before. Without a response, it may instead be online with the restored database.
        if !e.is_unreachable()
            && agent
                .engine()
                .await
                .is_ok_and(|e| matches!(e.state, EngineState::Online | EngineState::Evacuated))
        {
            record.restoring_cluster.take_if(|_| unfinished.is_none());
            record.restoring = unfinished;
            record.save(layout)?;
            if !had_revocations {
                Access::forget(layout)?;
            }
        }
        return Err(e.into());
    }
    let mut revocations = before.revocations(&agent, events).await?;
    // An admission webhook can reject changes until its pods run, which may need the other nodes.
    let is_revoked = revocations.apply(&agent, events).await.is_ok();
    reset_others(layout, &mut record, first, &others).await?;
    record.restoring = None;
    record.restoring_cluster = None;
    record.save(layout)?;
    if is_revoked {
        Access::forget(layout)?;
        return up::resume(cluster, events).await;
    }
    let report = up::resume(cluster, events).await;
    revocations.finish(&agent, events).await?;
    Access::forget(layout)?;
    report
}

/// Connects to every member except `first`, and fails unless they all respond. Nodes without an engine are left out.
pub(crate) async fn other_members(
    host: &Host,
    record: &Record,
    first: &NodeName,
) -> Result<Vec<Client>, ClusterError> {
    let nodes = record.spec.resolve().into_iter().filter(|node| node.is_member && node.name != *first);
    let others: Vec<Client> = nodes
        .map(|node| remote::connect(host, &record.spec.name, node.name.as_str()))
        .collect::<Result<_, _>>()?;
    ClusterError::all(failures(join_all(others.iter().map(Client::status)).await))?;
    Ok(others)
}

/// Makes `others` leave the old cluster after `first` has been restored. The next `up` joins them again.
pub(crate) async fn reset_others(
    layout: &Layout,
    record: &mut Record,
    first: NodeName,
    others: &[Client],
) -> Result<(), ClusterError> {
    let own = record.select(record.cluster_of(&first).as_ref())?;
    record.members = &record.members - &own.members;
    record.members.insert(first);
    record.leaving.retain(|node, _| !own.leaving.contains_key(node));
    record.save(layout)?;
    let leave = ResetRequest { from_backup: false, new_keys: false };
    ClusterError::all(failures(join_all(others.iter().map(|other| other.reset(&leave))).await))
}

fn failures<T>(results: Vec<Result<T, ClientError>>) -> Vec<ClusterError> {
    results.into_iter().filter_map(|r| Some(r.err()?.into())).collect()
}

fn load_kubernetes_record(host: &Host, cluster: &ClusterName) -> Result<Record, ClusterError> {
    let record = Record::require(&host.any_layout(cluster))?;
    record.require_kubernetes("backups")?;
    record.select_one(host.selected.as_ref())
}
