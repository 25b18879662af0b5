//! Background tasks that run while the node is a member: pod routes, load balancer addresses, certificates and
//! manifests.

use super::{
    APPLY_TIMEOUT, FAST_POLL_INTERVAL, Member, READY_TIMEOUT, RENEWAL_POLL, RENEWAL_RETRY, RETRY_INTERVAL,
    STATUS_TIMEOUT,
    bootstrap::api_targets,
    client,
    client::{ApiClient, Items, Patch},
    components, credentials, csr, drain,
    error::{KubernetesError, api as failed},
    load_balancer, manifests,
    membership::{Membership, Phase},
    now, paths, pki, pod_network,
};
use crate::{
    chain,
    init::network::netlink::{Netlink, NetworkError},
    sys::{blocking::blocking, command::run},
};
use ipnet::IpNet;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};
use stead_model::{
    agent::EventKind,
    kubernetes::{API_PORT, PodNetwork, ProxyMode},
    names::MacAddress,
};
use stead_os::Program;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// Maximum size of kube-proxy's health response, in bytes.
const MAX_HEALTH: u64 = 64 << 10;
/// Timeout for notifying the other nodes that this one is stopping.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

impl Member {
    /// Keeps the pod network in sync with the cluster's Nodes.
    pub(super) async fn sync_pod_network(&self, mut nodes: watch::Receiver<Vec<Value>>) {
        let link = self.handle.spec().network.interfaces.first().map(|i| i.name.clone()).unwrap_or_default();
        let mut network = pod_network::PodNetworkState::default();
        loop {
            let planned = pod_network::plan(&nodes.borrow_and_update(), &self.node);
            let mut desired = match self.spec.pod_network {
                PodNetwork::Bridge => planned,
                // A network plugin manages the routes.
                PodNetwork::None => pod_network::PodNetworkPlan::default(),
            };
            // A node on another network cannot be a next hop, so skip its routes.
            desired.retain_on_link(&self.node_addresses().collect::<Vec<_>>());
            desired.add_service_routes(&self.spec);
            let done = network.apply(&desired, &self.context(true), &link, &self.handle).await;
            if let Err(e) = &done {
                self.handle.warn(pod_network::describe(e));
            }
            let changed = async { nodes.changed().await.is_ok() };
            match done {
                Ok(()) => {
                    if !changed.await {
                        return;
                    }
                }
                Err(_) => drop(timeout(RETRY_INTERVAL, changed).await),
            }
        }
    }

    /// Holds this node's share of the load balancer addresses. On the leader, also assigns them to Services.
    pub(super) async fn run_load_balancer(&self, api: ApiClient, mut nodes: watch::Receiver<Vec<Value>>) {
        let (services, mut seen) = watch::channel(Vec::new());
        let follow =
            api.list_and_watch("/api/v1/services", "", |items| drop(services.send(items.all.clone())));
        // EndpointSlices are numerous, so only watch them once a Service needs them.
        let (slices, mut pods) = watch::channel(Vec::new());
        let mut local = seen.clone();
        let follow_pods = async {
            let _ = local.wait_for(|all: &Vec<Value>| all.iter().any(load_balancer::is_local)).await;
            let list = "/apis/discovery.k8s.io/v1/endpointslices";
            api.list_and_watch(list, "", |items| drop(slices.send(items.all.clone()))).await;
        };
        let ranges = self.ranges();
        let mut can_forward = self.can_forward.subscribe();
        let answer = async {
            let mut own = BTreeSet::new();
            loop {
                tokio::select! {
                    changed = seen.changed() => if changed.is_err() { return },
                    changed = nodes.changed() => if changed.is_err() { return },
                    changed = pods.changed() => if changed.is_err() { return },
                    changed = can_forward.changed() => if changed.is_err() { return },
                }
                let plan = {
                    let (services, nodes) = (seen.borrow_and_update(), nodes.borrow_and_update());
                    load_balancer::plan(&services, &nodes, &pods.borrow_and_update(), &self.node, &ranges)
                };
                // The annotation may be left over from before a reboot, so also check the local state.
                let desired = if *can_forward.borrow_and_update() { plan.own } else { BTreeSet::new() };
                if let Err(e) = self.sync_addresses(&mut own, &desired).await {
                    self.handle.warn(format!(
                        "kubernetes: cannot update the load balancer addresses: {}",
                        chain(&e)
                    ));
                }
                if plan.assignments.is_empty() {
                    continue;
                }
                let Ok(admin) = self.admin() else { continue };
                for (path, change) in &plan.assignments {
                    if let Err(e) = admin.patch(path, Patch::Merge, change).await {
                        self.handle.warn(format!("kubernetes: {}", chain(&e)));
                    }
                }
            }
        };
        tokio::join!(follow, follow_pods, answer);
    }

    /// Returns the address ranges that Services may use on the cluster network.
    fn ranges(&self) -> load_balancer::Ranges {
        let spec = &self.handle.spec().network;
        let gateways = spec.interfaces.iter().flat_map(|i| i.routes.iter().filter_map(|r| r.via));
        let machines = spec.hosts.values().flatten().chain(&spec.nameservers).copied().chain(gateways);
        let network: Vec<IpNet> = self.node_addresses().map(|a| a.trunc()).collect();
        // The host has the first address.
        let hosts = network.iter().filter_map(|n| match n {
            IpNet::V4(v4) => v4.hosts().next().map(IpAddr::from),
            IpNet::V6(v6) => Some(Ipv6Addr::from(u128::from(v6.network()) + 1).into()),
        });
        let machines = machines.chain(hosts).collect();
        load_balancer::Ranges { pool: self.spec.load_balancer_cidrs.clone(), network, machines }
    }

    /// Marks this node as able to hold load balancer addresses once kube-proxy has written its rules. The Node becomes
    /// Ready before that.
    pub(super) async fn advertise_when_ready(&self) {
        self.can_forward.send_replace(false);
        let api = self.node_client();
        // Clear an annotation that may be left over from before a power loss.
        while self.set_serves_annotation(&api, false).await.is_err_and(|e| !e.is_not_found()) {
            sleep(FAST_POLL_INTERVAL).await;
        }
        // Give up eventually, because the cluster file may have moved kube-proxy's health endpoint.
        let deadline = Instant::now() + READY_TIMEOUT;
        while self.spec.proxy != ProxyMode::None && Instant::now() < deadline {
            let proxies = proxy_health().await;
            let family = |range: &IpNet| if range.addr().is_ipv4() { "IPv4" } else { "IPv6" };
            if self.spec.service_cidrs.iter().all(|range| proxies[family(range)].is_object()) {
                break;
            }
            sleep(FAST_POLL_INTERVAL).await;
        }
        self.can_forward.send_replace(true);
        // The Node does not exist until the kubelet has registered.
        while self.set_serves_annotation(&api, true).await.is_err() {
            sleep(FAST_POLL_INTERVAL).await;
        }
    }

    /// Hands this node's load balancer addresses over to other nodes before it stops.
    pub(super) async fn hand_over(&self) {
        let api = self.node_client();
        // If this fails, the others take over once the Node is no longer Ready.
        let _ = timeout(HANDOVER_TIMEOUT, self.set_serves_annotation(&api, false)).await;
    }

    /// Returns a client that may modify this node's Node object.
    fn node_client(&self) -> ApiClient {
        self.admin().unwrap_or_else(|_| {
            ApiClient::new((Ipv4Addr::LOCALHOST, components::LOCAL_API_PORT).into(), credentials::kubelet)
        })
    }

    async fn set_serves_annotation(&self, api: &ApiClient, serves: bool) -> Result<(), client::ApiError> {
        let change = json!({ "metadata": { "annotations": { load_balancer::SERVES: serves.to_string() } } });
        api.patch(&drain::node_path(&self.node), Patch::Merge, &change).await.map(drop)
    }

    /// Returns this node's addresses on the cluster network, with their prefix lengths.
    pub(super) fn node_addresses(&self) -> impl Iterator<Item = IpNet> {
        self.handle.spec().network.interfaces.first().into_iter().flat_map(|i| i.addresses.iter().copied())
    }

    /// Adds and removes load balancer addresses on the first interface so that `own` matches `desired`.
    pub(super) async fn sync_addresses(
        &self,
        own: &mut BTreeSet<IpAddr>,
        desired: &BTreeSet<IpAddr>,
    ) -> Result<(), NetworkError> {
        if own == desired {
            return Ok(());
        }
        let name = self.handle.spec().network.interfaces.first().map(|i| i.name.clone()).unwrap_or_default();
        let netlink = Netlink::open()?;
        let links = netlink.links().await?;
        let link = links.iter().find(|l| l.name == name).ok_or(NetworkError::NoLink(name))?;
        for address in own.difference(desired) {
            netlink.remove_address(link.index, IpNet::from(*address)).await;
        }
        for address in desired.difference(own) {
            netlink.add_service_address(link.index, *address).await?;
            // The last address of a network is rarely assigned to a host.
            let unused = self.node_addresses().find_map(|n| match n {
                IpNet::V4(v4) if n.contains(address) => {
                    Some(IpAddr::from((u32::from(v4.broadcast()) - 1).to_be_bytes()))
                }
                _ => None,
            });
            let (address, index, mac) = (*address, link.index, link.mac.unwrap_or(MacAddress([0; 6])));
            if let Err(e) = blocking(move || load_balancer::announce(address, unused, mac, index)).await {
                self.handle.warn(format!("kubernetes: cannot announce {address}: {e}"));
            }
        }
        own.clone_from(desired);
        Ok(())
    }

    /// Keeps the list of control planes in sync with the endpoints of the `kubernetes` Service.
    pub(super) async fn track_control_planes(&self, api: ApiClient) {
        let list = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
        let selector = "labelSelector=kubernetes.io/service-name%3Dkubernetes";
        let (found, mut seen) = watch::channel(Vec::new());
        let follow = api.list_and_watch(list, selector, |items| drop(found.send(control_planes(items))));
        let keep = async {
            while seen.changed().await.is_ok() {
                let all = seen.borrow_and_update().clone();
                if all.is_empty() {
                    continue;
                }
                self.control_planes.send_replace(api_targets(self.spec.control_plane, &all));
                if let Ok(memory) = self.load_membership().await
                    && memory.phase == Phase::Member
                    && memory.control_planes != all
                {
                    let _ = self.save_membership(Membership { control_planes: all, ..memory }).await;
                }
            }
        };
        tokio::join!(follow, keep);
    }

    /// Sets the labels on this control plane's Node that the kubelet may not set itself.
    pub(super) async fn label_node(&self) {
        let mut labels = json!({ "node-role.kubernetes.io/control-plane": "" });
        for (key, value) in self.spec.labels.iter().filter(|(key, _)| components::is_restricted(key)) {
            labels[key] = value.as_str().into();
        }
        let change = json!({ "metadata": { "labels": labels } });
        loop {
            if let Ok(api) = self.admin()
                && api.patch(&drain::node_path(&self.node), Patch::Merge, &change).await.is_ok()
            {
                return;
            }
            sleep(FAST_POLL_INTERVAL * 4).await;
        }
    }

    /// Applies the built-in manifests and then the user's, retrying until it succeeds.
    pub(super) async fn apply_manifests_with_retry(&self) {
        loop {
            match self.apply_manifests().await {
                Ok(()) => return self.handle.event(EventKind::Engine, "kubernetes: manifests applied"),
                Err(e) => self.handle.warn(format!("kubernetes: {}", chain(&e))),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub(super) async fn apply_manifests(&self) -> Result<(), KubernetesError> {
        let api = self.admin()?;
        for resource in manifests::read(&self.context(true))? {
            manifests::apply(&api, &resource).await?;
        }
        for (name, text) in &self.spec.manifests {
            // Avoid the `manifests` directory, from which a kubeadm kubelet creates static pods.
            let path = format!("{}/applied/{name}", paths::ETC);
            self.write_files(vec![(path.clone(), text.clone())]).await?;
            let apply = Program::new("kubectl")
                .args(["apply", "--server-side", "--force-conflicts", "--filename", path.as_str()])
                .env("KUBECONFIG", format!("{}/admin.conf", paths::ETC));
            let done = run(&apply, APPLY_TIMEOUT, self.handle.reaper()).await;
            done.map_err(|source| KubernetesError::Program { action: "apply a manifest", source })?;
        }
        Ok(())
    }

    /// Approves the nodes' requests for kubelet serving certificates and kube-proxy certificates.
    pub(super) async fn run_csr_approver(&self, api: ApiClient) {
        let (requests, mut seen) = watch::channel(Vec::new());
        let follow = api.list_and_watch(csr::REQUESTS, "", |items| drop(requests.send(items.all.clone())));
        let decide = async {
            while seen.changed().await.is_ok() {
                let all = seen.borrow_and_update().clone();
                if let Err(e) = review_requests(&api, all).await {
                    self.handle.warn(format!("kubernetes: {}", chain(&e)));
                }
            }
        };
        tokio::join!(follow, decide);
    }

    /// Renews this node's certificates after half of their lifetime. The components reload them, and the kubelet
    /// rotates its own.
    pub(super) async fn renew_certificates(&self) {
        loop {
            let due = blocking(|| match credentials::viewer() {
                Ok(identity) => pki::needs_renewal(&identity.certificate_pem, now()),
                Err(_) => true,
            });
            if !due.await {
                sleep(RENEWAL_POLL).await;
                continue;
            }
            let renewed = match self.spec.control_plane {
                true => self.renew_control_plane().await,
                false => self.renew_proxy().await,
            };
            match renewed {
                Ok(()) => self.handle.event(EventKind::Engine, "kubernetes: certificates renewed"),
                // The API server may not be up yet, if the certificate expired while the node was off.
                Err(e) => {
                    self.handle.warn(format!("kubernetes: {}", chain(&e)));
                    sleep(RENEWAL_RETRY).await;
                }
            }
        }
    }

    pub(super) async fn renew_control_plane(&self) -> Result<(), KubernetesError> {
        let keys = blocking(credentials::keys).await?;
        let files = credentials::control_plane(&keys, &self.context(true), self.operator_ca(), now())?;
        let mut files = self.adapt_files(files, self.load_membership().await?.single_control_plane);
        files.extend(credentials::proxy(&credentials::identity(&keys, &self.node, &[], now())?.proxy));
        self.write_files(files).await?;
        self.certificates_changed().await;
        Ok(())
    }

    pub(super) async fn renew_proxy(&self) -> Result<(), KubernetesError> {
        let api =
            ApiClient::new((Ipv4Addr::LOCALHOST, components::LOCAL_API_PORT).into(), credentials::kubelet);
        let (key, request) = csr::proxy_csr(&self.node)?;
        let created = api.post(csr::REQUESTS, &request).await.map_err(failed("request a certificate"))?;
        let path = format!("{}/{}", csr::REQUESTS, created["metadata"]["name"].as_str().unwrap_or_default());
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let seen = api.get(&path).await.map_err(failed("read the certificate signing request"))?;
            if let Some(certificate) = seen["status"]["certificate"].as_str() {
                use base64::{Engine as _, engine::general_purpose::STANDARD};
                let pem = STANDARD.decode(certificate).unwrap_or_default();
                let pair = pki::Pair { certificate: String::from_utf8_lossy(&pem).into_owned(), key };
                return self.write_files(credentials::proxy(&pair)).await;
            }
            if Instant::now() > deadline {
                let what = "the certificate signing request to be signed";
                return Err(KubernetesError::Timeout { what, timeout: READY_TIMEOUT, reason: None });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns kube-proxy's health by address family. It has an `IPv4` or `IPv6` entry once it has written that family's
/// rules.
async fn proxy_health() -> Value {
    let request = async {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, components::PROXY_HEALTH_PORT)).await?;
        stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        stream.take(MAX_HEALTH).read_to_string(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    let response = timeout(STATUS_TIMEOUT, request).await.ok().and_then(Result::ok).unwrap_or_default();
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    serde_json::from_str::<Value>(body).unwrap_or_default()["status"].take()
}

pub(super) async fn review_requests(api: &ApiClient, requests: Vec<Value>) -> Result<(), client::ApiError> {
    let open = |r: &Value| r["status"]["conditions"].as_array().is_none_or(Vec::is_empty);
    let open: Vec<Value> = requests.into_iter().filter(open).collect();
    if open.is_empty() {
        return Ok(());
    }
    let nodes = api.get("/api/v1/nodes").await?;
    let nodes = nodes["items"].as_array().cloned().unwrap_or_default();
    for request in open {
        let path = format!(
            "{}/{}/approval",
            csr::REQUESTS,
            request["metadata"]["name"].as_str().unwrap_or_default()
        );
        let verdict = csr::review(&request, &nodes);
        if let Some(decided) = csr::with_verdict(request, &verdict) {
            match api.put(&path, &decided).await {
                // Another control plane has already handled the request.
                Err(e) if matches!(e.code(), Some(404 | 409)) => {}
                done => drop(done?),
            }
        }
    }
    Ok(())
}

/// Returns the API server addresses in the EndpointSlices of the `kubernetes` Service.
pub(super) fn control_planes(slices: &Items) -> Vec<SocketAddr> {
    let mut all: Vec<SocketAddr> = Vec::new();
    for slice in &slices.all {
        let port = slice["ports"][0]["port"].as_u64().and_then(|p| u16::try_from(p).ok()).unwrap_or(API_PORT);
        let endpoints = slice["endpoints"].as_array().into_iter().flatten();
        let addresses = endpoints.flat_map(|e| e["addresses"].as_array().into_iter().flatten());
        all.extend(addresses.filter_map(|a| Some(SocketAddr::new(a.as_str()?.parse().ok()?, port))));
    }
    all.sort();
    all.dedup();
    all
}
