//! Drains a node like `kubectl drain`: cordons it, then evicts its pods while respecting PodDisruptionBudgets.

use super::{
    client::{ApiClient, ApiError, Patch},
    objects::{Lease, LeaseSpec, NodeSelectorTerm, PersistentVolume, Pod},
};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::NodeName;
use stead_os::poll::Poller;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const VOLUMES: &str = "/api/v1/persistentvolumes";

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
/// host paths of pods that would continue elsewhere, and pods without a controller. All nodes have the same files below
/// the paths in `shared`.
pub async fn node_local_data(
    api: &ApiClient,
    node: &NodeName,
    shared: &[PathBuf],
) -> Result<Vec<String>, ApiError> {
    let volumes = api.list(VOLUMES).await?;
    let pods = pods_on(api, node).await?;
    Ok(lost_with(node, &volumes, &pods, shared))
}

fn lost_with(node: &NodeName, volumes: &[PersistentVolume], pods: &[Pod], shared: &[PathBuf]) -> Vec<String> {
    // Selector terms are ORed and their conditions ANDed. A volume is node-local if every term has a condition that
    // matches only this node.
    let only_here = |term: &NodeSelectorTerm| {
        let mut conditions = term.match_expressions.iter().chain(&term.match_fields);
        conditions.any(|c| c.operator == "In" && c.values == [node.as_str()])
    };
    let claims = volumes.iter().filter_map(|volume| {
        let claim = volume.spec.claim_ref.as_ref()?;
        let terms = &volume.spec.node_affinity.required.node_selector_terms;
        let is_local = !terms.is_empty() && terms.iter().all(only_here);
        let is_used_here = pods.iter().any(|pod| claims_host_path(pod, volume, shared));
        (is_local || is_used_here).then(|| format!("volume of {}/{}", claim.namespace, claim.name))
    });
    let unmanaged = pods.iter().filter(|pod| should_evict(pod, false) && !should_evict(pod, true));
    let host_paths = pods.iter().filter(|pod| should_evict(pod, true)).flat_map(|pod| {
        let data = host_data(pod, shared);
        data.map(|path| format!("hostPath {path} of pod {}/{}", pod.metadata.namespace, pod.metadata.name))
    });
    claims
        .chain(host_paths)
        .chain(unmanaged.map(|pod| format!("pod {}/{}", pod.metadata.namespace, pod.metadata.name)))
        .collect()
}

fn is_below(path: &str, dirs: &[impl AsRef<Path>]) -> bool {
    dirs.iter().any(|dir| Path::new(path).starts_with(dir))
}

/// Returns the pod's own `hostPath` volumes that may hold data which no other node has.
fn host_data<'a>(pod: &'a Pod, shared: &'a [PathBuf]) -> impl Iterator<Item = &'a String> {
    let paths = pod.spec.volumes.iter().filter_map(|volume| Some(&volume.host_path.as_ref()?.path));
    paths.filter(move |path| *path != "/" && !is_below(path, &SYSTEM_PATHS) && !is_below(path, shared))
}

/// Returns whether the pod claims this volume, and it is a host path whose data is only where the pod runs.
/// ReadWriteMany declares that all nodes share it.
fn claims_host_path(pod: &Pod, volume: &PersistentVolume, shared: &[PathBuf]) -> bool {
    let spec = &volume.spec;
    let (Some(source), Some(claim)) = (&spec.host_path, &spec.claim_ref) else { return false };
    let mut claims = pod.spec.volumes.iter().filter_map(|volume| volume.persistent_volume_claim.as_ref());
    !is_below(&source.path, shared)
        && !spec.access_modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
        && claim.namespace == pod.metadata.namespace
        && claims.any(|own| own.claim_name == claim.name)
}

/// Returns whether the pod's replacement could start on another node, and would find an empty host path there.
fn needs_its_node(pod: &Pod, volumes: &[PersistentVolume], shared: &[PathBuf]) -> bool {
    let mut unpinned =
        volumes.iter().filter(|it| it.spec.node_affinity.required.node_selector_terms.is_empty());
    host_data(pod, shared).next().is_some() || unpinned.any(|volume| claims_host_path(pod, volume, shared))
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
    post_eviction(api, pod, json!({})).await
}

/// Fails like [`evict`], but leaves the pod running.
async fn check_eviction(api: &ApiClient, pod: &Pod) -> Result<(), ApiError> {
    post_eviction(api, pod, json!({ "dryRun": ["All"] })).await
}

async fn post_eviction(api: &ApiClient, pod: &Pod, options: Value) -> Result<(), ApiError> {
    let namespace = &pod.metadata.namespace;
    let name = &pod.metadata.name;
    let eviction = json!({
        "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "namespace": namespace, "name": name },
        "deleteOptions": options,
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
///
/// If the node comes back, a pod with a host path outside `shared` stays and restarts with it. The drain still waits
/// until the pod's disruption budget allows that.
pub async fn drain(
    api: &ApiClient,
    node: &NodeName,
    comes_back: bool,
    shared: &[PathBuf],
    timeout: Duration,
) -> Result<(), DrainError> {
    let failed = |source| DrainError::Api { node: node.clone(), source };
    let volumes: Vec<PersistentVolume> = api.list(VOLUMES).await.map_err(failed)?;
    set_schedulable(api, node, false).await.map_err(failed)?;
    let began = Instant::now();
    let mut deadline = Deadline { at: began + timeout, timeout, terminating: BTreeSet::new() };
    loop {
        let mut pods = Vec::new();
        let mut reason = None;
        for pod in pods_on(api, node).await.map_err(failed)? {
            let stays = comes_back && needs_its_node(&pod, &volumes, shared);
            let answer = match pod.metadata.deletion_timestamp {
                _ if !should_evict(&pod, comes_back) => continue,
                Some(_) => Ok(()),
                None if stays => match check_eviction(api, &pod).await {
                    Ok(()) => continue,
                    refused => refused,
                },
                None => evict(api, &pod).await,
            };
            match answer {
                Ok(()) => {}
                Err(e) if e.is_not_found() => {}
                Err(ApiError::Status { code, message, .. }) if is_postponed(code, &message) => {
                    reason = Some(message)
                }
                Err(e) => return Err(failed(e)),
            }
            pods.push(pod);
        }
        if pods.is_empty() {
            return Ok(());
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
    use crate::api::objects::decode;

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
        let lost = lost_with(&node, &volumes.each_ref().map(decode), &pods.each_ref().map(decode), &[]);
        assert_eq!(lost, ["volume of default/here", "pod a/lone"]);

        let host_path = |claim: &str, mode: &str| json!({ "spec": { "claimRef": { "namespace": "a", "name": claim }, "hostPath": {}, "accessModes": [mode] } });
        let volumes = [("db", "ReadWriteOnce"), ("shared", "ReadWriteMany"), ("elsewhere", "ReadWriteOnce")];
        let mut user = pod("user", json!([{ "kind": "ReplicaSet" }]));
        user["spec"]["volumes"] = ["db", "shared"]
            .iter()
            .map(|claim| json!({ "persistentVolumeClaim": { "claimName": claim } }))
            .collect();
        let volumes = volumes.map(|(claim, mode)| decode(&host_path(claim, mode)));
        assert_eq!(lost_with(&node, &volumes, &[decode(&user)], &[]), ["volume of a/db"]);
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
            lost_with(&NodeName::new("node3").unwrap(), &[], &[pod], &[])
        };
        assert_eq!(lost("StatefulSet"), ["hostPath /library of pod a/db"]);
        assert!(lost("DaemonSet").is_empty());
    }

    #[test]
    fn a_host_path_ties_a_pod_to_its_node_unless_all_nodes_mount_it() {
        let node = NodeName::new("node3").unwrap();
        let metadata =
            json!({ "namespace": "a", "name": "db", "ownerReferences": [{ "kind": "ReplicaSet" }] });
        let pod_with = |volume: Value| -> Pod {
            decode(&json!({ "metadata": metadata, "spec": { "volumes": [volume] } }))
        };
        let source = json!({ "path": "/srv/db" });
        let claimant = pod_with(json!({ "persistentVolumeClaim": { "claimName": "db" } }));
        let mut volume =
            json!({ "spec": { "claimRef": { "namespace": "a", "name": "db" }, "hostPath": source } });
        let volumes: [PersistentVolume; 1] = [decode(&volume)];
        for pods in [[pod_with(json!({ "hostPath": source }))], [claimant.clone()]] {
            for (mount, is_tied) in
                [("/srv", false), ("/srv/db", false), ("/srv/d", true), ("/srv/db/a", true)]
            {
                let shared = [PathBuf::from(mount)];
                assert_eq!(needs_its_node(&pods[0], &volumes, &shared), is_tied, "{mount}");
                assert_eq!(lost_with(&node, &volumes, &pods, &shared).len(), usize::from(is_tied), "{mount}");
            }
        }

        // The scheduler returns the pod to the node of a local volume, and to no other even if that is a mount.
        let term =
            json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": ["node3"] }] });
        volume["spec"]["nodeAffinity"] = json!({ "required": { "nodeSelectorTerms": [term] } });
        let volumes = [decode(&volume)];
        assert!(!needs_its_node(&claimant, &volumes, &[]));
        assert_eq!(lost_with(&node, &volumes, &[claimant], &["/srv".into()]), ["volume of a/db"]);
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
