//! Finds the crashes of control plane components that run as static pods.
//!
//! The API server may be the component that is down, so the containers are listed through the runtime. That starts a
//! process, so it only happens while a component is not listening on its port.

use super::{Activity, Crash, log};
use crate::{
    Member, READY_TIMEOUT,
    api::objects::{Labels, decode},
    config::components,
    now, paths,
};
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};
use stead_init::sys::{blocking::blocking, command::output};
use stead_os::Program;
use tokio::time::sleep;

const COMPONENTS: [&str; 3] = [components::API_SERVER, components::CONTROLLER_MANAGER, components::SCHEDULER];
/// The limit is lower than for services, because the kubelet waits ten seconds before the third start.
const CRASHES: u32 = 2;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One run of a component.
#[derive(Debug, PartialEq, Eq)]
struct Container {
    /// Unix time, in milliseconds.
    created_ms: u64,
    id: String,
    component: String,
    exited: bool,
    log: PathBuf,
}

/// The CRI's `ListContainersResponse`, as JSON.
#[derive(Default, Deserialize)]
struct Listing {
    containers: Vec<ListedContainer>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListedContainer {
    id: String,
    metadata: ContainerMetadata,
    state: String,
    /// Unix time, in nanoseconds.
    created_at: String,
    labels: Labels,
}

#[derive(Default, Deserialize)]
struct ContainerMetadata {
    name: String,
    attempt: u32,
}

/// Parses the output of `crictl ps --output=json`. Returns the containers of static pods, oldest first.
fn containers(list: &Value, node: &str) -> Vec<Container> {
    let parse = |container: &ListedContainer| {
        let label = |key: &str| container.labels.get(&format!("io.kubernetes.pod.{key}"));
        let ContainerMetadata { name: component, attempt } = &container.metadata;
        let pod = label("name").filter(|pod| **pod == format!("{component}-{node}"))?;
        Some(Container {
            created_ms: container.created_at.parse::<u64>().ok()? / 1_000_000,
            id: container.id.clone(),
            component: component.clone(),
            exited: container.state == "CONTAINER_EXITED",
            log: format!("/var/log/pods/kube-system_{pod}_{}/{component}/{attempt}.log", label("uid")?)
                .into(),
        })
    };
    let mut all: Vec<Container> = decode::<Listing>(list).containers.iter().filter_map(parse).collect();
    all.sort_by_key(|container| container.created_ms);
    all
}

/// Returns when a file was last written, as Unix time in milliseconds.
fn modified_ms(path: &Path) -> Option<u64> {
    Some(fs::metadata(path).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
}

impl Member {
    /// Records the crashes of static pods, and links their logs into the node's log directory for `stead logs`.
    pub async fn watch_static_pods(&self) {
        let (mut recorded, mut was_down) = (BTreeSet::new(), true);
        loop {
            sleep(POLL_INTERVAL).await;
            let is_down = self.closed_component().await.is_some();
            if !(is_down || was_down) || self.handle.service(components::KUBELET).is_none() {
                continue;
            }
            let Some(mut all) = self.list_containers().await else { continue };
            was_down = is_down;
            let uptime_ms = self.handle.uptime_ms();
            let boot_ms = ((now().unix_timestamp_nanos() / 1_000_000) as u64).saturating_sub(uptime_ms);
            all.retain(|container| container.created_ms >= boot_ms);
            for container in all.iter().filter(|c| c.exited && !recorded.contains(&c.id)) {
                let path = container.log.clone();
                let (error, ended_ms) =
                    blocking(move || (log::container_error(&log::tail(&path)), modified_ms(&path))).await;
                let crash = Crash {
                    at_ms: uptime_ms,
                    ran_ms: ended_ms.unwrap_or(0).saturating_sub(container.created_ms),
                    error: error.unwrap_or_else(|| "its container exited without output".to_owned()),
                };
                self.record_crash(&container.component, crash, CRASHES).await;
            }
            recorded = all.iter().filter(|c| c.exited).map(|c| c.id.clone()).collect();
            for component in COMPONENTS {
                let latest = all.iter().rfind(|container| container.component == component);
                let activity = match latest {
                    Some(container) if container.exited => Activity::AwaitingRestart,
                    Some(container) => Activity::Running { since_ms: container.created_ms - boot_ms },
                    None => Activity::Stopped,
                };
                self.crashes().static_pods.insert(component.to_owned(), activity);
                let link = self.handle.log_dir().join(format!("{component}.log"));
                if let Some(container) = latest.filter(|c| fs::read_link(&link).ok().as_ref() != Some(&c.log))
                {
                    let _ = fs::remove_file(&link);
                    let _ = symlink(&container.log, &link);
                }
            }
        }
    }

    async fn list_containers(&self) -> Option<Vec<Container>> {
        let list = Program::new("crictl")
            .args(["ps", "--all", "--output=json", "--label=io.kubernetes.pod.namespace=kube-system"])
            .arg(format!("--name=^({})$", COMPONENTS.join("|")))
            .env("CONTAINER_RUNTIME_ENDPOINT", format!("unix://{}", paths::RUNTIME));
        let text = output(&list, READY_TIMEOUT, self.handle.reaper()).await.ok()?;
        Some(containers(&serde_json::from_str(&text).ok()?, self.node.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_containers_of_static_pods_are_listed() {
        let container = |pod: &str| {
            json!({
                "id": "c", "metadata": { "name": "kube-scheduler", "attempt": 2 }, "state": "CONTAINER_EXITED",
                "createdAt": "5000000", "labels": { "io.kubernetes.pod.name": pod, "io.kubernetes.pod.uid": "u" },
            })
        };
        let list = json!({ "containers": [container("kube-scheduler-n1"), container("second-scheduler")] });
        let log = "/var/log/pods/kube-system_kube-scheduler-n1_u/kube-scheduler/2.log".into();
        let only = Container {
            created_ms: 5,
            id: "c".into(),
            component: "kube-scheduler".into(),
            exited: true,
            log,
        };
        assert_eq!(containers(&list, "n1"), [only]);
    }
}
