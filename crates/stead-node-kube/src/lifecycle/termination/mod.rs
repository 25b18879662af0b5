//! Terminates the node's pods before it shuts down, by the kubelet's rules.
//!
//! ```text
//! kubelet -> ordinary pods -> critical pods -> the other services
//! each container:  preStop hook -> (a sidecar waits for its turn) -> stop signal -> SIGKILL after the grace period
//! ```
//! The kubelet's own graceful shutdown needs systemd, and marks pods as failed. Here they run again at the next boot.
//! No step depends on the API server.

mod http_hook;
mod plan;

pub use plan::{Order, PodName};

use crate::{
    Member, STOP_TIMEOUT, api::client::Patch, config::components, controllers::kubelet_client,
    runtime::cri::Cri,
};
use futures_util::future::join_all;
use plan::{ContainerStop, Hook, PodStop};
use serde_json::json;
use std::{io, time::Duration};
use stead_os::chain;
use stead_spec::agent::EventKind;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

/// A container gets at least this long after its stop signal, even if its hook has used up the grace period.
const MIN_GRACE: Duration = Duration::from_secs(2);

/// Returns how long after a stop request the ordinary pods and the critical pods must have ended. The rest of the
/// timeout is for the services and the disks.
fn limits(timeout: Duration) -> (Duration, Duration) {
    let reserve = (timeout / 12).min(Duration::from_secs(5));
    (timeout - 3 * reserve, timeout - 2 * reserve)
}

impl Member {
    pub fn cri(&self) -> Cri {
        Cri(self.spec.runtime.kind.socket())
    }

    /// Keeps the termination order of this node's pods up to date, because the API server may be unreachable when the
    /// node stops.
    pub async fn track_pods(&self) {
        let selector = format!("fieldSelector=spec.nodeName%3D{}", self.node);
        let api = kubelet_client();
        api.list_and_watch("/api/v1/pods", &selector, |pods| {
            self.pod_orders.send_replace(pods.iter().map(plan::order).collect());
        })
        .await;
    }

    /// Stops the kubelet, which would restart the containers, and then all pods. `timeout` is that of the node's stop.
    pub async fn terminate_pods(&self, timeout: Duration) {
        let began = Instant::now();
        let Some(services) = self.services.get() else { return };
        if self.handle.service(components::KUBELET).is_none() {
            return;
        }
        services.stop_some(&[components::KUBELET], began.into_std() + STOP_TIMEOUT.min(timeout / 12)).await;
        let containers = match self.cri().running_containers().await {
            Ok(containers) => containers,
            Err(e) => {
                return self.handle.warn(format!("kubernetes: cannot list the pods to stop: {}", chain(&e)));
            }
        };
        let pods = plan::plan(&containers, &self.pod_orders.borrow());
        let (critical, ordinary): (Vec<_>, Vec<_>) = pods.iter().partition(|pod| pod.is_critical);
        let (ordinary_limit, critical_limit) = limits(timeout);
        for (pods, limit, kind) in
            [(ordinary, ordinary_limit, "ordinary"), (critical, critical_limit, "critical")]
        {
            join_all(pods.iter().map(|pod| self.terminate_pod(pod, began + limit))).await;
            self.handle.event(EventKind::Stop, format!("kubernetes: {kind} pods stopped ({})", pods.len()));
        }
    }

    async fn terminate_pod(&self, pod: &PodStop, limit: Instant) {
        tokio::spawn(mark_unready(pod.name.clone()));
        let running = watch::Sender::new(Vec::from_iter(&pod.containers));
        let stops = pod.containers.iter().map(|container| async {
            self.terminate_container(pod, container, limit, running.subscribe()).await;
            running.send_modify(|running| running.retain(|other| other.id != container.id));
        });
        join_all(stops).await;
    }

    /// `running` has the pod's containers that have not exited yet.
    async fn terminate_container(
        &self,
        pod: &PodStop,
        container: &ContainerStop,
        limit: Instant,
        mut running: watch::Receiver<Vec<&ContainerStop>>,
    ) {
        let warn = |what: &str, e: io::Error| {
            let (namespace, name) = &pod.name;
            let subject = format!("container {} of pod {namespace}/{name}", container.name);
            self.handle.warn(format!("kubernetes: {subject}: {what}: {}", chain(&e)));
        };
        let kill_at = limit.min(Instant::now() + container.grace);
        let signal_by = kill_at.min(limit - MIN_GRACE);
        if let Some(hook) = container.pre_stop.as_ref().filter(|_| !container.grace.is_zero()) {
            let ran = timeout_at(signal_by, self.run_hook(pod, container, hook)).await;
            if let Err(e) = ran.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                warn("its preStop hook failed", e);
            }
        }
        let is_next =
            |running: &Vec<&ContainerStop>| running.iter().all(|other| other.rank >= container.rank);
        let _ = timeout_at(signal_by, async { running.wait_for(is_next).await.is_ok() }).await;
        let grace = kill_at.saturating_duration_since(Instant::now()).max(MIN_GRACE);
        if let Err(e) = self.cri().stop(&container.id, grace).await {
            warn("cannot stop it", e);
        }
    }

    async fn run_hook(&self, pod: &PodStop, container: &ContainerStop, hook: &Hook) -> io::Result<()> {
        match hook {
            Hook::Exec { command } => match self.cri().exec(&container.id, command, container.grace).await? {
                0 => Ok(()),
                code => Err(io::Error::other(format!("exit {code}"))),
            },
            Hook::HttpGet(get) if !get.host.is_empty() => http_hook::send(get, &get.host).await,
            Hook::HttpGet(get) => {
                let address = Some(self.cri().pod_address(&pod.sandbox).await?).filter(|a| !a.is_empty());
                let address = address.unwrap_or_else(|| self.context(true).address().to_string());
                http_hook::send(get, &address).await
            }
            Hook::Sleep { seconds } => {
                sleep(Duration::from_secs((*seconds).into())).await;
                Ok(())
            }
        }
    }
}

/// Takes a pod out of its Services, if the API server is reachable. The kubelet corrects the condition when it starts.
async fn mark_unready((namespace, name): PodName) {
    let change = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "namespace": namespace, "name": name },
        "status": { "conditions": [{ "type": "Ready", "status": "False" }] },
    });
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/status");
    let _ = kubelet_client().patch(&path, Patch::Apply, &change).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_get_most_of_the_timeout() {
        let s = Duration::from_secs;
        assert_eq!(limits(s(60)), (s(45), s(50)));
        assert_eq!(limits(s(600)), (s(585), s(590)));
        assert_eq!(limits(s(0)), (s(0), s(0)));
    }
}
