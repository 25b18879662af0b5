//! Checks that a member can run workloads: its components run, its Node is Ready, and cluster DNS answers.
//!
//! The DNS query goes to the address of the DNS Service, so one answer proves that this node's Service rules, the pod
//! network and CoreDNS all work. The host decides which results are acceptable for a cluster.

use crate::{
    Member,
    api::{
        drain,
        objects::{Deployment, Event, Node, Pod},
    },
    config::components,
    now, requests,
};
use futures_util::{FutureExt as _, future::select_ok};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};
use stead_os::chain;
use stead_spec::{
    agent::{Readiness, ReadinessCheck, ServiceState, Unready},
    kubernetes::{API_PORT, Component, PodNetwork},
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::{
    net::{TcpStream, UdpSocket},
    time::{sleep, timeout},
};

/// The ports on which the control plane components listen by default.
const PORTS: [(&str, Component, u16); 3] = [
    (components::API_SERVER, Component::Apiserver, API_PORT),
    (components::CONTROLLER_MANAGER, Component::ControllerManager, 10257),
    (components::SCHEDULER, Component::Scheduler, 10259),
];
/// How long a component must run before it counts as started. One that rejects its configuration exits sooner.
const STARTED_MS: u64 = 2000;
/// After this time, the Node's status is current even if the kubelet found no reason to update it.
const STATUS_CURRENT_MS: u64 = 25_000;
/// A query is sent this many times, from different ports. A port whose first packet preceded the Service's rules stays
/// unusable, because its conntrack entry has no translation.
const DNS_QUERIES: u32 = 3;
const DNS_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for a query while the node is young and DNS is about to start, and the later one, which suits slow links.
const DNS_TIMEOUTS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(1500));
const YOUNG_MS: u64 = 30_000;
const DNS_DEPLOYMENT: &str = "/apis/apps/v1/namespaces/kube-system/deployments/coredns";
const DNS_PODS: &str = "/api/v1/namespaces/kube-system/pods?labelSelector=k8s-app%3Dkube-dns";

fn unready(check: ReadinessCheck, reason: impl Into<String>) -> Unready {
    Unready { check, reason: reason.into(), stuck: false }
}

impl Member {
    /// Runs the checks in order, and reports the first one that fails.
    pub async fn readiness(&self) -> Readiness {
        let checks = async {
            self.check_components().await.map_err(|reason| unready(ReadinessCheck::Components, reason))?;
            self.check_node().await?;
            self.check_dns().await
        };
        Readiness { unready: checks.await.err() }
    }

    async fn check_components(&self) -> Result<(), String> {
        if let Some(found) = self.crash_loop() {
            return Err(found.to_string());
        }
        let names = components::ALL.into_iter().chain([self.spec.runtime.kind.name()]);
        for service in names.filter_map(|name| self.handle.service(name)) {
            let ran_ms = self.handle.uptime_ms().saturating_sub(service.since_ms);
            if service.state != ServiceState::Ready || ran_ms < STARTED_MS {
                let exit = service.last_exit.map(|exit| format!(" (last exit: {exit})")).unwrap_or_default();
                return Err(format!("{} is starting{exit}", service.name));
            }
        }
        self.closed_component().await.map_or(Ok(()), |name| Err(format!("{name} is not listening")))
    }

    /// Returns a control plane component that is not listening. Skips components that the user has moved elsewhere.
    pub async fn closed_component(&self) -> Option<&'static str> {
        for (name, component, port) in PORTS.into_iter().filter(|_| self.spec.control_plane) {
            let options = self.spec.components.get(&component);
            let is_set = |argument: &str| options.is_some_and(|o| o.arguments.contains_key(argument));
            if !is_set("secure-port")
                && !is_set("bind-address")
                && TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_err()
            {
                return Some(name);
            }
        }
        None
    }

    async fn check_node(&self) -> Result<(), Unready> {
        let pending = |reason: String| unready(ReadinessCheck::Node, reason);
        let node: Node =
            self.viewer.get(&drain::node_path(&self.node)).await.map_err(|e| pending(chain(&e)))?;
        let ready = node.ready_condition().cloned().unwrap_or_default();
        // After a reboot or a restore, the Node has the status that an earlier kubelet reported.
        let kubelet_since_ms = self.handle.service(components::KUBELET).map_or(0, |kubelet| kubelet.since_ms);
        let ran_ms = self.handle.uptime_ms().saturating_sub(kubelet_since_ms);
        let started = (now() - Duration::from_millis(ran_ms)).unix_timestamp();
        let heartbeat = OffsetDateTime::parse(&ready.last_heartbeat_time, &Rfc3339).ok();
        if ran_ms < STATUS_CURRENT_MS && heartbeat.is_none_or(|at| at.unix_timestamp() < started) {
            return Err(pending("the kubelet has not reported its status yet".into()));
        }
        let message = ready.message.as_deref().unwrap_or_default();
        match ready.status == "True" {
            true => Ok(()),
            false if requests::lacks_network_plugin(message) && self.spec.pod_network == PodNetwork::None => {
                Err(unready(ReadinessCheck::NetworkPlugin, requests::NO_NETWORK_PLUGIN))
            }
            false => Err(pending(format!("the Node is not Ready: {message}"))),
        }
    }

    async fn check_dns(&self) -> Result<(), Unready> {
        let mut servers = self.context(true).dns();
        // A network plugin may support only the primary address family.
        if self.spec.pod_network == PodNetwork::None {
            servers.truncate(1);
        }
        let limit = if self.handle.uptime_ms() < YOUNG_MS { DNS_TIMEOUTS.0 } else { DNS_TIMEOUTS.1 };
        for server in servers {
            let attempt = |n: u32| async move {
                sleep(DNS_INTERVAL * n).await;
                let answered = timeout(limit, query((server, 53).into(), self.spec.domain())).await;
                answered.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            };
            let answered = select_ok((0..DNS_QUERIES).map(|n| attempt(n).boxed())).await.map(drop);
            if let Err(e) = answered {
                let reason = format!("cluster DNS does not answer at {server}: {e}");
                return Err(self
                    .diagnose_dns()
                    .await
                    .unwrap_or_else(|| unready(ReadinessCheck::Dns, reason)));
            }
        }
        Ok(())
    }

    /// Returns the message of a DNS pod's latest warning, such as a failure of the network plugin. Warnings are normal
    /// while the node is young.
    async fn latest_warning(&self, pod: Option<&Pod>) -> Option<String> {
        let uid = &pod.filter(|_| self.handle.uptime_ms() >= YOUNG_MS)?.metadata.uid;
        let path = format!(
            "/api/v1/namespaces/kube-system/events?fieldSelector=type%3DWarning,involvedObject.uid%3D{uid}"
        );
        let events: Vec<Event> = self.admin().ok()?.list(&path).await.ok()?;
        events.iter().max_by_key(|event| &event.last_timestamp)?.message.clone()
    }

    /// Explains why no DNS pod is ready. Returns `None` on a worker, and if one is ready.
    async fn diagnose_dns(&self) -> Option<Unready> {
        let api = self.admin().ok()?;
        let pods: Vec<Pod> = api.list(DNS_PODS).await.ok()?;
        if pods.iter().any(Pod::is_ready) {
            return None;
        }
        if api.get::<Deployment>(DNS_DEPLOYMENT).await.ok()?.spec.replicas == Some(0) {
            return Some(unready(ReadinessCheck::DnsDisabled, "the Deployment coredns has no replicas"));
        }
        let problems: Option<Vec<String>> = pods.iter().map(pod_problem).collect();
        let Some((pod, mut problem)) = pods.first().zip(problems.and_then(|all| all.into_iter().next()))
        else {
            let warning = self.latest_warning(pods.first()).await.map(|text| format!(": {text}"));
            return Some(unready(
                ReadinessCheck::Dns,
                format!("no DNS pod is ready{}", warning.unwrap_or_default()),
            ));
        };
        let name = &pod.metadata.name;
        if pod.spec.node_name.is_empty() {
            // The control plane taints nodes that are starting, and removes these taints by itself.
            let nodes: Vec<Node> = api.list("/api/v1/nodes").await.ok()?;
            let starting = ["not-ready", "unreachable", "network-unavailable"]
                .map(|t| format!("node.kubernetes.io/{t}"));
            if nodes.iter().flat_map(|node| &node.spec.taints).any(|taint| starting.contains(&taint.key)) {
                return Some(unready(ReadinessCheck::Dns, format!("DNS pod {name} {problem}")));
            }
        } else if let Ok(log) =
            api.get_text(&format!("/api/v1/namespaces/kube-system/pods/{name}/log?tailLines=1")).await
        {
            problem = format!("{problem}: {}", log.trim());
        }
        Some(Unready { stuck: true, ..unready(ReadinessCheck::Dns, format!("DNS pod {name} {problem}")) })
    }
}

/// Returns why a pod cannot start, or `None` if it may just need more time.
fn pod_problem(pod: &Pod) -> Option<String> {
    if let Some(condition) = pod.status.conditions.iter().find(|c| c.reason == "Unschedulable") {
        return Some(format!("cannot be scheduled: {}", condition.message.as_deref().unwrap_or_default()));
    }
    let container = pod.status.container_statuses.first()?;
    let waiting = container.state.waiting.as_ref();
    match container.state.waiting_reason() {
        Some("ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName") => {
            Some(format!("cannot pull the image {}", container.image))
        }
        Some("CreateContainerConfigError" | "CreateContainerError") => {
            Some(format!("cannot start: {}", waiting?.message))
        }
        // A container that was lost in a reboot has exit code 255, and one that was stopped has 0.
        _ => {
            let ended = if waiting.is_some() { &container.last_state } else { &container.state };
            let code = ended.terminated.as_ref()?.exit_code;
            let has_crashed = ![0, 255].contains(&code) && container.restart_count > 0;
            has_crashed.then(|| format!("keeps crashing (exit {code})"))
        }
    }
}

/// Looks up the `kubernetes` Service (RFC 1035, section 4.1).
async fn query(server: SocketAddr, domain: &str) -> io::Result<()> {
    const NAME_ERROR: u8 = 3;
    let any =
        if server.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    // The header has an ID, the flag "recursion desired" and one question.
    let mut message = vec![0x53, 0x74, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in ["kubernetes", "default", "svc"].into_iter().chain(domain.split('.')) {
        message.push(label.len() as u8);
        message.extend(label.bytes());
    }
    // The root label, type A and class IN.
    message.extend([0, 0, 1, 0, 1]);
    socket.send(&message).await?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response).await?;
    // A server that the user has configured for another domain reports that the name does not exist.
    match response[..length].get(3).map(|flags| flags & 0x0f) {
        Some(0 | NAME_ERROR) => Ok(()),
        Some(code) => Err(io::Error::other(format!("response code {code}"))),
        None => Err(io::Error::other("truncated response")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;
    use serde_json::{Value, json};

    #[test]
    fn only_pods_that_cannot_start_have_a_problem() {
        let of = |container: Value| {
            pod_problem(&decode(&json!({ "status": { "containerStatuses": [container] } })))
        };
        let after_exit = |code: i32, state: Value| {
            of(
                json!({ "restartCount": 1, "state": state, "lastState": { "terminated": { "exitCode": code } } }),
            )
        };
        let waiting = |reason: &str| json!({ "waiting": { "reason": reason } });
        assert_eq!(of(json!({ "state": waiting("ContainerCreating") })), None);
        assert_eq!(
            of(json!({ "image": "x", "state": waiting("ErrImagePull") })).unwrap(),
            "cannot pull the image x"
        );
        assert_eq!(after_exit(1, waiting("CrashLoopBackOff")).unwrap(), "keeps crashing (exit 1)");
        assert_eq!(after_exit(255, waiting("CrashLoopBackOff")), None);
        assert_eq!(after_exit(1, json!({ "running": {} })), None);
    }
}
