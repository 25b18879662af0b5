//! Decides whether the workloads of a Kubernetes cluster are ready.
//!
//! After a node has booted, the API server still has the old status of its pods, which says that they are ready. A pod
//! therefore counts only if the containers in its status are running on its node.

use crate::status::{ClusterStatus, NodeLine};
use futures_util::future::try_join_all;
use serde::{Deserialize, de::IgnoredAny};
use std::collections::BTreeMap;
use stead_cluster::{
    ClusterError, Host, Record,
    access::{client_env, remote},
    error::chain,
};
use stead_spec::agent::ReadinessCheck;

const KINDS: &str = "deployments,statefulsets,daemonsets,pods";
/// The runtimes name a container's cgroup after its ID.
const LIST_CONTAINERS: &str = r"grep -hso '[0-9a-f]\{64\}' /proc/[0-9]*/cgroup | sort -u";

#[derive(Debug, Deserialize)]
struct List {
    items: Vec<Object>,
}

/// The fields of all [`KINDS`] that readiness depends on.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Object {
    kind: String,
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: String,
    name: String,
    labels: BTreeMap<String, String>,
    generation: u64,
    deletion_timestamp: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    replicas: u32,
    selector: Selector,
    paused: bool,
    update_strategy: UpdateStrategy,
    node_name: String,
    runtime_class_name: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Selector {
    match_labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct UpdateStrategy {
    r#type: String,
    rolling_update: RollingUpdate,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RollingUpdate {
    partition: u32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    observed_generation: u64,
    replicas: u32,
    #[serde(alias = "numberAvailable")]
    available_replicas: u32,
    #[serde(alias = "updatedNumberScheduled")]
    updated_replicas: u32,
    desired_number_scheduled: u32,
    phase: String,
    conditions: Vec<Condition>,
    init_container_statuses: Vec<Container>,
    container_statuses: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
    reason: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Container {
    #[serde(rename = "containerID")]
    id: String,
    ready: bool,
    state: ContainerState,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ContainerState {
    waiting: Option<Reason>,
    running: Option<IgnoredAny>,
    terminated: Option<Reason>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Reason {
    reason: String,
}

impl Container {
    fn has_completed(&self) -> bool {
        self.state.terminated.as_ref().is_some_and(|end| end.reason == "Completed")
    }
}

impl Object {
    fn describe(&self, problem: &str) -> String {
        format!("{} {}/{} {problem}", self.kind.to_lowercase(), self.metadata.namespace, self.metadata.name)
    }

    /// Returns false for what is being deleted, and for a pod that has ended.
    fn is_wanted(&self) -> bool {
        self.metadata.deletion_timestamp.is_none() && !["Succeeded", "Failed"].contains(&&*self.status.phase)
    }

    fn problem(&self) -> Option<String> {
        if self.kind == "Pod" { self.pod_problem() } else { self.rollout_problem() }
    }

    fn pod_problem(&self) -> Option<String> {
        let Status { conditions, init_container_statuses, container_statuses, .. } = &self.status;
        // A Job's pod is never ready again if one container has completed and another runs on.
        let is_partly_done = container_statuses.iter().any(Container::has_completed)
            && container_statuses.iter().all(|one| one.ready || one.has_completed());
        if is_partly_done || conditions.iter().any(|one| one.r#type == "Ready" && one.status == "True") {
            return None;
        }
        let containers = init_container_statuses.iter().chain(container_statuses);
        let of_containers = containers.filter_map(|one| Some(&one.state.waiting.as_ref()?.reason));
        let mut reasons = of_containers.chain(conditions.iter().map(|condition| &condition.reason));
        let reason = reasons.find(|reason| !reason.is_empty()).unwrap_or(&self.status.phase);
        Some(format!("is not ready: {reason}"))
    }

    fn desired_pods(&self) -> u32 {
        self.spec.replicas.max(self.status.desired_number_scheduled)
    }

    /// Returns whether a controller has fewer pods than its status says, which is old until the controller has started.
    fn lacks_pods(&self, all: &[Self]) -> bool {
        let is_own = |pod: &&Self| {
            let mut labels = self.spec.selector.match_labels.iter();
            pod.kind == "Pod"
                && pod.metadata.namespace == self.metadata.namespace
                && labels.all(|(key, value)| pod.metadata.labels.get(key) == Some(value))
        };
        let desired = self.desired_pods() as usize;
        all.iter().filter(is_own).take(desired).count() < desired
    }

    fn rollout_problem(&self) -> Option<String> {
        let Self { metadata, spec, status, .. } = self;
        let desired = self.desired_pods();
        let is_manual = spec.paused || spec.update_strategy.r#type == "OnDelete";
        let to_update = desired.saturating_sub(spec.update_strategy.rolling_update.partition);
        if status.observed_generation < metadata.generation {
            Some("has not been seen by its controller".to_owned())
        } else if status.available_replicas < desired {
            Some(format!("has {} of {desired} pods available", status.available_replicas))
        } else if !is_manual && (status.updated_replicas < to_update || status.replicas > desired) {
            Some("is replacing its pods".to_owned())
        } else {
            None
        }
    }

    /// `running` has the IDs of the containers on the pod's node. Those of a sandboxed runtime are not visible there.
    fn is_stale(&self, running: &str) -> bool {
        let containers = self.status.container_statuses.iter().filter(|one| one.state.running.is_some());
        let mut ids = containers.filter_map(|one| one.id.rsplit('/').next());
        self.spec.runtime_class_name.is_none() && ids.any(|id| !running.contains(id))
    }
}

pub(super) async fn find_unready(
    host: &Host,
    record: &Record,
    status: &ClusterStatus,
) -> Result<Vec<String>, ClusterError> {
    let cluster = &status.cluster;
    let (_, agent) = client_env::api_node(host, cluster, record).await?;
    let command = [&remote::KUBECTL[..], &["get", KINDS, "--all-namespaces", "--output=json"]].concat();
    let mut objects = match serde_json::from_str::<List>(&remote::run(&agent, &command, "").await?) {
        Ok(list) => list.items,
        Err(e) => return Ok(vec![format!("cannot read the list of workloads: {e}")]),
    };
    objects.retain(Object::is_wanted);
    let problem =
        |one: &Object| one.problem().or_else(|| one.lacks_pods(&objects).then(|| "lacks a pod".to_owned()));
    let unready = Vec::from_iter(objects.iter().filter_map(|one| Some(one.describe(&problem(one)?))));
    let selected = record.spec.selected();
    if !unready.is_empty() {
        let place = selected.map(|name| format!("{name}: ")).unwrap_or_default();
        return Ok(unready.iter().map(|text| format!("{place}{text}")).collect());
    }
    let members = status
        .nodes
        .iter()
        .filter(|node| node.engine.part.is_some() && node.engine.cluster.as_ref() == selected);
    Ok(try_join_all(members.map(|node| check_node(host, status, node, &objects))).await?.concat())
}

/// Checks that a node runs its pods, and that it gets an answer from cluster DNS.
async fn check_node(
    host: &Host,
    status: &ClusterStatus,
    node: &NodeLine,
    objects: &[Object],
) -> Result<Vec<String>, ClusterError> {
    let name = node.name.as_str();
    let agent = remote::connect(host, &status.cluster, name)?;
    let running = remote::run(&agent, &["sh", "-c", LIST_CONTAINERS], "").await?;
    let stale = objects.iter().filter(|one| one.spec.node_name == name && one.is_stale(&running));
    let reason = match agent.readiness().await {
        Ok(readiness) => {
            readiness.unready.filter(|one| one.check != ReadinessCheck::DnsDisabled).map(|one| one.reason)
        }
        Err(e) if stead_cluster::apply::kubernetes::is_unsupported(&e) => None,
        Err(e) => Some(chain(&e)),
    };
    let of_node = reason.map(|reason| format!("node {name} is not ready: {reason}"));
    Ok(stale.map(|pod| pod.describe("has a container that is not running")).chain(of_node).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn object(kind: &str, spec: Value, status: Value) -> Object {
        let object = json!({"kind": kind, "metadata": {"generation": 2}, "spec": spec, "status": status});
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn a_rollout_ends_when_only_new_pods_remain() {
        let problem = |spec: &Value, generation, all, available, updated| {
            let status = json!({
                "observedGeneration": generation,
                "replicas": all,
                "availableReplicas": available,
                "updatedReplicas": updated,
            });
            object("Deployment", spec.clone(), status).problem().unwrap_or_default()
        };
        let three = json!({"replicas": 3});
        assert_eq!(problem(&three, 2, 3, 3, 3), "");
        assert_eq!(problem(&three, 1, 3, 3, 3), "has not been seen by its controller");
        assert_eq!(problem(&three, 2, 3, 2, 3), "has 2 of 3 pods available");
        assert_eq!(problem(&three, 2, 4, 3, 3), "is replacing its pods");
        assert_eq!(problem(&three, 2, 3, 3, 1), "is replacing its pods");
        for strategy in [json!({"type": "OnDelete"}), json!({"rollingUpdate": {"partition": 2}})] {
            assert_eq!(problem(&json!({"replicas": 3, "updateStrategy": strategy}), 2, 3, 3, 1), "");
        }
        let status = json!({"observedGeneration": 2, "desiredNumberScheduled": 2, "numberAvailable": 1});
        assert_eq!(object("DaemonSet", json!({}), status).problem().unwrap(), "has 1 of 2 pods available");
    }

    #[test]
    fn a_pod_must_be_ready_and_have_its_containers() {
        let pod = |ready: &str, state: Value| {
            let status = json!({
                "phase": "Running",
                "conditions": [{"type": "Ready", "status": ready}],
                "containerStatuses": [{"containerID": "containerd://abc", "state": state}],
            });
            object("Pod", json!({}), status)
        };
        let crashing = pod("False", json!({"waiting": {"reason": "CrashLoopBackOff"}}));
        assert_eq!(crashing.problem().unwrap(), "is not ready: CrashLoopBackOff");
        let ready = pod("True", json!({"running": {}}));
        assert!(ready.problem().is_none() && !ready.is_stale("abc\ndef\n") && ready.is_stale("def\n"));
        assert!(!object("Pod", json!({}), json!({"phase": "Succeeded"})).is_wanted());
        let completed = pod("False", json!({"terminated": {"reason": "Completed"}}));
        assert!(completed.problem().is_none() && !completed.is_stale(""));

        let owner = |labels| {
            object("StatefulSet", json!({"replicas": 1, "selector": {"matchLabels": labels}}), json!({}))
        };
        let pods = [ready];
        assert!(!owner(json!({})).lacks_pods(&pods) && owner(json!({"app": "other"})).lacks_pods(&pods));
    }
}
