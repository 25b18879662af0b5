//! Decides how each pod is stopped, from the annotations of its containers and the last known pod specs.

use crate::{
    api::objects::{ContainerPort, Pod, decode},
    runtime::cri::Container,
};
use serde::Deserialize;
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};

/// The lowest priority of a critical pod, which is that of `system-cluster-critical`.
const CRITICAL_PRIORITY: i64 = 2_000_000_000;
/// The default of `terminationGracePeriodSeconds`.
const DEFAULT_GRACE_S: u32 = 30;

/// A pod's namespace and name. A static pod shares these with its mirror pod, but not its UID.
pub type PodName = (String, String);

/// The parts of a pod's spec that order its termination. The runtime does not have them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Order {
    pub is_critical: bool,
    /// The names of the sidecar containers, in the order in which they start.
    sidecars: Vec<String>,
}

/// Returns the name and the order of a Pod object.
pub fn order(pod: &Pod) -> (PodName, Order) {
    let init = pod.spec.init_containers.iter();
    let order = Order {
        is_critical: pod.spec.priority >= CRITICAL_PRIORITY,
        sidecars: init.filter(|c| c.restart_policy == "Always").map(|c| c.name.clone()).collect(),
    };
    ((pod.metadata.namespace.clone(), pod.metadata.name.clone()), order)
}

/// A `LifecycleHandler`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Hook {
    Exec { command: Vec<String> },
    HttpGet(HttpGet),
    Sleep { seconds: u32 },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HttpGet {
    /// Empty for the pod's address.
    pub host: String,
    /// A number, or a name that the container does not define.
    pub port: Value,
    pub path: String,
    pub scheme: String,
    pub http_headers: Vec<Header>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Header {
    pub name: String,
    pub value: String,
}

/// How one container is stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerStop {
    pub id: String,
    pub name: String,
    pub pre_stop: Option<Hook>,
    pub grace: Duration,
    /// The container gets its stop signal once the pod's containers with lower ranks have exited.
    pub rank: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodStop {
    pub name: PodName,
    pub sandbox: String,
    pub is_critical: bool,
    pub containers: Vec<ContainerStop>,
}

fn annotation<T: serde::de::DeserializeOwned>(container: &Container, key: &str) -> Option<T> {
    serde_json::from_str(container.annotations.get(&format!("io.kubernetes.{key}"))?).ok()
}

fn pre_stop(container: &Container) -> Option<Hook> {
    let mut hook = annotation(container, "container.preStopHandler")?;
    if let Hook::HttpGet(get) = &mut hook
        && let Some(name) = get.port.as_str()
    {
        let ports: Vec<ContainerPort> = decode(&annotation(container, "container.ports").unwrap_or_default());
        if let Some(named) = ports.iter().find(|port| port.name.as_deref() == Some(name)) {
            get.port = named.container_port.into();
        }
    }
    Some(hook)
}

/// Groups the running containers by pod.
pub fn plan(containers: &[Container], orders: &BTreeMap<PodName, Order>) -> Vec<PodStop> {
    let mut pods = BTreeMap::new();
    for container in containers {
        let label = |key: &str| container.labels.get(&format!("io.kubernetes.pod.{key}")).cloned();
        let name = (label("namespace").unwrap_or_default(), label("name").unwrap_or_default());
        // A static pod is unknown until the API server has its mirror pod.
        let unknown = Order { is_critical: name.0 == "kube-system", ..Order::default() };
        let order = orders.get(&name).unwrap_or(&unknown);
        let pod = pods.entry(&container.sandbox).or_insert_with(|| PodStop {
            name,
            sandbox: container.sandbox.clone(),
            is_critical: order.is_critical,
            containers: Vec::new(),
        });
        let grace_s: Option<u64> = annotation(container, "pod.terminationGracePeriod");
        let grace_s = grace_s.map_or(DEFAULT_GRACE_S, |seconds| seconds.try_into().unwrap_or(u32::MAX));
        pod.containers.push(ContainerStop {
            id: container.id.clone(),
            name: container.name.clone(),
            pre_stop: pre_stop(container),
            grace: Duration::from_secs(grace_s.into()),
            rank: order.sidecars.iter().rev().position(|name| *name == container.name).map_or(0, |at| at + 1),
        });
    }
    pods.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn container(namespace: &str, name: &str, annotations: &[(&str, &str)]) -> Container {
        let prefixed = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(key, value)| (format!("io.kubernetes.{key}"), (*value).to_owned())).collect()
        };
        Container {
            sandbox: namespace.into(),
            name: name.into(),
            labels: prefixed(&[("pod.namespace", namespace), ("pod.name", "p")]),
            annotations: prefixed(annotations),
            ..Container::default()
        }
    }

    #[test]
    fn sidecars_stop_last_and_in_reverse_order() {
        let sidecar = |name: &str| json!({ "name": name, "restartPolicy": "Always" });
        let pod = json!({
            "metadata": { "namespace": "a", "name": "p" },
            "spec": { "priority": CRITICAL_PRIORITY, "initContainers": [sidecar("first"), { "name": "init" }, sidecar("second")] },
        });
        let containers = ["first", "second", "main"].map(|name| container("a", name, &[]));
        let pods = plan(&containers, &BTreeMap::from([order(&decode(&pod))]));
        assert!(pods[0].is_critical);
        assert_eq!(Vec::from_iter(pods[0].containers.iter().map(|c| c.rank)), [2, 1, 0]);
    }

    #[test]
    fn hooks_and_grace_periods_need_no_api_server() {
        let annotations = [
            ("pod.terminationGracePeriod", "40"),
            ("container.preStopHandler", r#"{"httpGet":{"path":"/quit","port":"web","scheme":"HTTP"}}"#),
            ("container.ports", r#"[{"containerPort":1},{"name":"web","containerPort":8080}]"#),
        ];
        let sleeps = [("container.preStopHandler", r#"{"sleep":{"seconds":3}}"#)];
        let containers = [container("a", "c", &annotations), container("kube-system", "c", &sleeps)];
        let [ordinary, system] = &plan(&containers, &BTreeMap::new())[..] else { panic!() };
        assert!(!ordinary.is_critical && system.is_critical);
        assert_eq!((ordinary.containers[0].grace.as_secs(), system.containers[0].grace.as_secs()), (40, 30));
        assert!(matches!(&ordinary.containers[0].pre_stop, Some(Hook::HttpGet(get)) if get.port == 8080));
        assert_eq!(system.containers[0].pre_stop, Some(Hook::Sleep { seconds: 3 }));
    }
}
