//! Replaces the CAs and the service account key of Kubernetes, by restoring the cluster's own backup with new keys.

use crate::backup;
use futures_util::future::join_all;
use std::time::Duration;
use stead_cluster::{
    ClusterError, Host, Record,
    access::{backup_file::ENGINE_DIR, client_env, remote},
    apply::kubernetes::keys::{FORGET_CAS, RENEW_TOKENS},
};
use stead_os::poll::Poller;
use stead_spec::agent::{BACKUP, ResetRequest};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Removes what the old CA left in the database. Kubernetes would update the copies of `kube-root-ca.crt`, but a pod could
/// start before that.
const FORGET_ROOT_CA: &str = "
kubectl delete configmaps --all-namespaces --field-selector=metadata.name=kube-root-ca.crt --wait=false
kubectl --namespace=kube-system delete secrets --field-selector=type=bootstrap.kubernetes.io/token --wait=false
";

/// Restarts one control plane with new keys, and resets the other members so that the next `up` joins them to it. `record`
/// describes one cluster of the `lab`.
pub(super) async fn install_keys(host: &Host, record: &Record, lab: &mut Record) -> Result<(), ClusterError> {
    let layout = host.layout(&record.spec.name);
    let (first, agent) = client_env::api_node(host, layout.cluster(), record).await?;
    let others = backup::other_members(host, record, &first).await?;
    agent.back_up().await?;
    agent.reset(&ResetRequest { from_backup: true, new_keys: true }).await?;
    backup::reset_others(&layout, lab, first, &others).await?;
    // Both directories have the snapshot's private keys.
    let [backup, replaced] = [BACKUP, "replaced"].map(|name| format!("{ENGINE_DIR}/{name}"));
    remote::run(&agent, &["rm", "-r", &backup, &replaced], "").await.map(drop)
}

/// Removes what the old keys left in each cluster's database. Tries at least once, and retries until `timeout`.
pub(super) async fn clean_up(host: &Host, lab: &Record, timeout: Duration) -> Result<(), ClusterError> {
    let clusters = lab.split();
    let results = join_all(clusters.iter().map(|record| clean_up_cluster(host, record, timeout))).await;
    results.into_iter().collect()
}

async fn clean_up_cluster(host: &Host, record: &Record, timeout: Duration) -> Result<(), ClusterError> {
    let (_, agent) = client_env::api_node(host, &record.spec.name, record).await?;
    let poller = Poller::new(timeout, RETRY_INTERVAL);
    let script = [FORGET_CAS, FORGET_ROOT_CA, RENEW_TOKENS].concat();
    loop {
        let result = remote::run(&agent, &["sh", "-e"], &script).await;
        if result.is_ok() || !poller.wait().await {
            return result.map(drop);
        }
    }
}
