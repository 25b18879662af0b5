//! Drains a node like `kubectl drain`: cordons it, then evicts its pods while respecting PodDisruptionBudgets.

use super::{
    client::{ApiClient, ApiError, Patch},
    objects::{Lease, LeaseSpec, NodeSelectorTerm, PersistentVolume, Pod},
};
use serde_json::{Value, json};
use std::{collections::BTreeSet, path::Path, time::Duration};
use stead_model::NodeName;
use stead_os::poll::Poller;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The controller manager's leader lease, which is renewed every two seconds.
const CONTROLLER_LEASE: &str =
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager";
/// How long to wait for a controller manager to become leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(40);
/// Time that a new leader needs to sync its caches.
const LEADER_SETTLE_TIME: Duration = Duration::from_secs(3);

/// The longest termination grace period that a drain waits for. Clients allow for it in their timeout.
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// Host paths through which pods use the node itself. They hold no data of a workload.
const SYSTEM_PATHS: [&str; 11] = [
    "/dev",
    "/etc",
    "/lib",
    "/opt/cni",
    "/proc",
    "/run",
    "/sys",
    "/usr",
    "/var/lib/kubelet",
    "/var/log",
    "/var/run",
];

/// A node could not be drained.
#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    #[error("cannot drain {node}")]
    Api {
        node: NodeName,
        #[source]
        source: ApiError,
    },
    /// A disruption budget or slow termination kept pods on the node.
    #[error("{node} is cordoned but still has pods after {} s: {pods}{}", timeout.as_secs(), because(reason))]
    Timeout {
        node: NodeName,
        timeout: Duration,
        /// The names of up to five remaining pods.
        pods: String,
        /// The API server's reason for rejecting an eviction, if any.
        reason: Option<String>,
    },
}

fn because(reason: &Option<String>) -> String {
    reason.as_ref().map(|w| format!(" ({w})")).unwrap_or_default()
}

/// Returns the API path of a Node.
pub fn node_path(node: &NodeName) -> String {
    format!("/api/v1/nodes/{node}")
}

/// Cordons or uncordons a node. Succeeds if the node does not exist.
pub async fn set_schedulable(api: &ApiClient, node: &NodeName, allowed: bool) -> Result<(), ApiError> {
    let change = json!({ "spec": { "unschedulable": if allowed { Value::Null } else { true.into() } } });
    match api.patch(&node_path(node), Patch::Merge, &change).await {
        Err(e) if e.is_not_found() => Ok(()),
        done => done,
    }
}

/// Lists the pods that are scheduled to a node.
pub async fn pods_on(api: &ApiClient, node: &NodeName) -> Result<Vec<Pod>, ApiError> {
    api.list(&format!("/api/v1/pods?fieldSelector=spec.nodeName={node}")).await
}

/// Lists what would be lost if a node were removed: PersistentVolumeClaims whose volume exists only on that node, the
/// host paths of pods that would continue elsewhere, and pods without a controller.
pub async fn node_local_data(api: &ApiClient, node: &NodeName) -> Result<Vec<String>, ApiError> {
    let volumes = api.list("/api/v1/persistentvolumes").await?;
    let pods = pods_on(api, node).await?;
    Ok(lost_with(node, &volumes, &pods))
}

fn lost_with(node: &NodeName, volumes: &[PersistentVolume], pods: &[Pod]) -> Vec<String> {
    // Selector terms are ORed and their conditions ANDed. A volume is node-local if every term has a condition that
    // matches only this node.
    let only_here = |term: &NodeSelectorTerm| {
        let mut conditions = term.match_expressions.iter().chain(&term.match_fields);
        conditions.any(|c| c.operator == "In" && c.values == [node.as_str()])
    };
    let mounted: BTreeSet<(&String, &String)> = pods
        .iter()
        .flat_map(|pod| {
            let claims = pod.spec.volumes.iter().filter_map(|v| v.persistent_volume_claim.as_ref());
            claims.map(|claim| (&pod.metadata.namespace, &claim.claim_name))
        })
        .collect();
    let claims = volumes.iter().filter_map(|PersistentVolume { spec }| {
        let claim = spec.claim_ref.as_ref()?;
        let terms = &spec.node_affinity.required.node_selector_terms;
        let is_local = !terms.is_empty() && terms.iter().all(only_here);
        // A host path has no affinity, and its data is wherever its pods run. ReadWriteMany declares that all nodes
        // share it.
        let is_used_here = spec.host_path.is_some()
            && !spec.access_modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
            && mounted.contains(&(&claim.namespace, &claim.name));
        (is_local || is_used_here).then(|| format!("volume of {}/{}", claim.namespace, claim.name))
    });
    let unmanaged = pods.iter().filter(|pod| should_evict(pod, false) && !should_evict(pod, true));
    let host_paths = pods.iter().filter(|pod| should_evict(pod, true)).flat_map(|pod| {
        let paths = pod.spec.volumes.iter().filter_map(|volume| Some(&volume.host_path.as_ref()?.path));
        let data = paths
            .filter(|path| *path != "/" && !SYSTEM_PATHS.iter().any(|it| Path::new(path).starts_with(it)));
        data.map(|path| format!("hostPath {path} of pod {}/{}", pod.metadata.namespace, pod.metadata.name))
    });
    claims
        .chain(host_paths)
        .chain(unmanaged.map(|pod| format!("pod {}/{}", pod.metadata.namespace, pod.metadata.name)))
        .collect()
}

/// Returns whether a pod must be evicted. DaemonSet pods, static pods and finished pods stay. A pod without a
/// controller would not be recreated, so it also stays if the node `comes_back`.
fn should_evict(pod: &Pod, comes_back: bool) -> bool {
    let owners = &pod.metadata.owner_references;
    if comes_back && owners.is_empty() {
        return false;
    }
    let of_daemon = owners.iter().any(|owner| owner.kind == "DaemonSet");
    let mirror = pod.metadata.annotations.contains_key("kubernetes.io/config.mirror");
    let finished = matches!(pod.status.phase.as_str(), "Succeeded" | "Failed");
    !of_daemon && !mirror && !finished
}

/// Returns whether a drain evicts this pod and thereby deletes an `emptyDir` volume.
pub fn deletes_empty_dir(pod: &Pod) -> bool {
    should_evict(pod, true) && pod.spec.volumes.iter().any(|volume| volume.empty_dir.is_some())
}

/// Returns whether a rejected eviction can succeed later or become unnecessary. That is the case while a disruption
/// budget forbids it, and while the pod's namespace is being deleted.
fn is_postponed(code: u16, message: &str) -> bool {
    code == 429 || (code == 403 && message.contains("is being terminated"))
}

/// When a drain gives up. Each pod that starts to terminate postpones that.
struct Deadline {
    at: Instant,
    timeout: Duration,
    terminating: BTreeSet<String>,
}

impl Deadline {
    fn extend_for(&mut self, pod: &Pod, now: Instant) {
        if let Some(grace) = pod.metadata.deletion_grace_period_seconds
            && self.terminating.insert(pod.metadata.uid.clone())
        {
            self.at = self.at.max(now + Duration::from_secs(grace).min(MAX_GRACE_PERIOD) + self.timeout);
        }
    }
}

/// Requests a pod's eviction. Fails with status 429 while a disruption budget forbids it.
pub async fn evict(api: &ApiClient, pod: &Pod) -> Result<(), ApiError> {
    let namespace = &pod.metadata.namespace;
    let name = &pod.metadata.name;
    let eviction = json!({
        "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "namespace": namespace, "name": name },
    });
    api.post(&format!("/api/v1/namespaces/{namespace}/pods/{name}/eviction"), &eviction).await
}

/// Waits until a controller manager holds and renews the leader lease, or until a timeout.
///
/// After the leader's node stops, failover takes about 15 s. Services are not updated in that time and would keep
/// routing to evicted pods.
pub async fn await_controllers(api: &ApiClient) {
    let poller = Poller::new(LEADER_TIMEOUT, POLL_INTERVAL);
    let mut before = LeaseSpec::default();
    let mut since = Instant::now();
    loop {
        if let Ok(Lease { spec: now, .. }) = api.get(CONTROLLER_LEASE).await {
            if before.holder_identity != now.holder_identity {
                since = Instant::now();
            } else if before.renew_time != now.renew_time && since.elapsed() > LEADER_SETTLE_TIME {
                return;
            }
            before = now;
        }
        if !poller.wait().await {
            return;
        }
    }
}

/// Cordons a node and evicts its pods. `comes_back` means that the node is only being restarted. `timeout` starts again
/// at the end of each pod's grace period. On failure the node stays cordoned.
pub async fn drain(
    api: &ApiClient,
    node: &NodeName,
    comes_back: bool,
    timeout: Duration,
) -> Result<(), DrainError> {
    let failed = |source| DrainError::Api { node: node.clone(), source };
    set_schedulable(api, node, false).await.map_err(failed)?;
    let began = Instant::now();
    let mut deadline = Deadline { at: began + timeout, timeout, terminating: BTreeSet::new() };
    loop {
        let mut pods = pods_on(api, node).await.map_err(failed)?;
        pods.retain(|pod| should_evict(pod, comes_back));
        if pods.is_empty() {
            return Ok(());
        }
        let mut reason = None;
        for pod in pods.iter().filter(|p| p.metadata.deletion_timestamp.is_none()) {
            match evict(api, pod).await {
                Ok(()) => {}
                Err(e) if e.is_not_found() => {}
                Err(ApiError::Status { code, message, .. }) if is_postponed(code, &message) => {
                    reason = Some(message)
                }
                Err(e) => return Err(failed(e)),
            }
        }
        pods.iter().for_each(|pod| deadline.extend_for(pod, Instant::now()));
        if Instant::now() > deadline.at {
            let names = pods.iter().map(|pod| pod.metadata.name.as_str());
            let pods = names.take(5).collect::<Vec<_>>().join(", ");
            return Err(DrainError::Timeout { node: node.clone(), timeout: began.elapsed(), pods, reason });
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::kubernetes::api::objects::decode;

    #[test]
    fn node_local_volumes_and_unmanaged_pods_are_listed() {
        let volume = |claim: &str, node: &str| {
            let term = json!({ "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] }] });
            json!({ "spec": {
                "claimRef": { "namespace": "default", "name": claim },
                "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } },
            } })
        };
        let shared = json!({ "spec": { "claimRef": { "namespace": "default", "name": "nfs" } } });
        let mut either = volume("either", "node3");
        let elsewhere =
            volume("either", "node2")["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0].take();
        let terms = &mut either["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
        terms.as_array_mut().unwrap().push(elsewhere);
        let pod = |name: &str, owners: Value| json!({ "metadata": { "namespace": "a", "name": name, "ownerReferences": owners } });
        let volumes = [volume("here", "node3"), volume("there", "node2"), shared, either];
        let pods = [pod("lone", Value::Null), pod("replica", json!([{ "kind": "ReplicaSet" }]))];
        let node = NodeName::new("node3").unwrap();
        let lost = lost_with(&node, &volumes.each_ref().map(decode), &pods.each_ref().map(decode));
        assert_eq!(lost, ["volume of default/here", "pod a/lone"]);

        let host_path = |claim: &str, mode: &str| json!({ "spec": { "claimRef": { "namespace": "a", "name": claim }, "hostPath": {}, "accessModes": [mode] } });
        let volumes = [("db", "ReadWriteOnce"), ("shared", "ReadWriteMany"), ("elsewhere", "ReadWriteOnce")];
        let mut user = pod("user", json!([{ "kind": "ReplicaSet" }]));
        user["spec"]["volumes"] = ["db", "shared"]
            .iter()
            .map(|claim| json!({ "persistentVolumeClaim": { "claimName": claim } }))
            .collect();
        let volumes = volumes.map(|(claim, mode)| decode(&host_path(claim, mode)));
        assert_eq!(lost_with(&node, &volumes, &[decode(&user)]), ["volume of a/db"]);
        assert!(!deletes_empty_dir(&decode(&user)));
        user["spec"]["volumes"] = json!([{ "emptyDir": {} }]);
        assert!(deletes_empty_dir(&decode(&user)));
    }

    #[test]
    fn host_paths_with_data_are_listed() {
        let lost = |owner: &str| {
            let volumes =
                ["/", "/dev/net/tun", "/library"].map(|path| json!({ "hostPath": { "path": path } }));
            let metadata = json!({ "namespace": "a", "name": "db", "ownerReferences": [{ "kind": owner }] });
            let pod = decode(&json!({ "metadata": metadata, "spec": { "volumes": volumes } }));
            lost_with(&NodeName::new("node3").unwrap(), &[], &[pod])
        };
        assert_eq!(lost("StatefulSet"), ["hostPath /library of pod a/db"]);
        assert!(lost("DaemonSet").is_empty());
    }

    #[test]
    fn a_drain_waits_for_grace_periods_and_terminating_namespaces() {
        let (start, s) = (Instant::now(), Duration::from_secs);
        let mut deadline = Deadline { at: start + s(120), timeout: s(120), terminating: BTreeSet::new() };
        deadline.extend_for(&decode(&json!({ "metadata": { "uid": "running" } })), start + s(100));
        assert_eq!(deadline.at, start + s(120));
        let slow = decode(&json!({ "metadata": { "uid": "slow", "deletionGracePeriodSeconds": 690 } }));
        deadline.extend_for(&slow, start + s(1));
        deadline.extend_for(&slow, start + s(500));
        assert_eq!(deadline.at, start + s(811));
        assert!(is_postponed(
            403,
            "unable to create new content in namespace a because it is being terminated"
        ));
        assert!(!is_postponed(403, "denied by a policy"));
    }

    #[test]
    fn daemonset_static_and_finished_pods_are_not_evicted() {
        let should_evict = |pod: &Value, comes_back| should_evict(&decode(pod), comes_back);
        let pod = |owner: &str, phase: &str| json!({ "metadata": { "ownerReferences": [{ "kind": owner }] }, "status": { "phase": phase } });
        let unmanaged = json!({ "status": { "phase": "Pending" } });
        assert!(should_evict(&pod("ReplicaSet", "Running"), true) && should_evict(&unmanaged, false));
        assert!(!should_evict(&unmanaged, true), "an unmanaged pod would be lost");
        assert!(!should_evict(&pod("DaemonSet", "Running"), false));
        assert!(!should_evict(&pod("Job", "Succeeded"), false));
        let own = json!({ "metadata": { "annotations": { "kubernetes.io/config.mirror": "x" } } });
        assert!(!should_evict(&own, false));
    }
}
