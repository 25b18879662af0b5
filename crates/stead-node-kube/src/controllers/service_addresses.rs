//! Assigns addresses to LoadBalancer Services, and configures the addresses that belong to this node on its interface.
//! The `load_balancer` module computes the plan.

use super::kubelet_client;
use crate::{
    FAST_POLL_INTERVAL, Member, READY_TIMEOUT, STATUS_TIMEOUT,
    api::{
        client::{ApiClient, ApiError, Patch},
        drain,
        objects::{Node, Service, decode},
    },
    config::{components, host_ports},
    health::warnings::Warnings,
    network::{addresses, load_balancer},
};
use http_body_util::Full;
use hyper::{Request, header};
use ipnet::IpNet;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};
use stead_core::names::MacAddress;
use stead_http::client::Connection;
use stead_init::{network::announcement, sys::blocking::blocking};
use stead_netlink::{Link, Netlink, NetlinkError};
use stead_os::chain;
use stead_os::poll::{Poller, backoff};
use stead_spec::{
    agent::EventKind,
    kubernetes::{PodNetwork, ProxyMode},
};
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{sleep, timeout},
};

/// Maximum size of kube-proxy's health response, in bytes.
const MAX_HEALTH: usize = 64 << 10;
/// Timeout for notifying the other nodes that this one is stopping.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

impl Member {
    /// Keeps this node's share of the load balancer addresses configured on its interface. On the leader, also assigns
    /// addresses to Services.
    pub async fn run_load_balancer(&self, api: ApiClient, mut nodes: watch::Receiver<Vec<Node>>) {
        let (services, mut seen) = watch::channel(Vec::new());
        let follow = api.list_and_watch("/api/v1/services", "", |items| drop(services.send(items.to_vec())));
        // EndpointSlices are numerous, so only watch them once a Service needs them.
        let (slices, mut pods) = watch::channel(Vec::new());
        let mut local = seen.clone();
        let follow_pods = async {
            let _ = local.wait_for(|all: &Vec<Service>| all.iter().any(load_balancer::is_local)).await;
            let list = "/apis/discovery.k8s.io/v1/endpointslices";
            api.list_and_watch(list, "", |items| drop(slices.send(items.to_vec()))).await;
        };
        let ranges = self.ranges();
        let mut can_forward = self.can_forward.subscribe();
        let reconcile = async {
            let (mut own, mut marked) = (BTreeSet::new(), BTreeSet::new());
            let mut warnings = Warnings::new(&self.handle);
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
                let mut errors = Vec::new();
                if self.spec.pod_network == PodNetwork::Bridge
                    && self.facts.portmap_has_nftables()
                    && marked != desired
                {
                    match host_ports::mark(&desired, self.handle.reaper()).await {
                        Ok(()) => marked.clone_from(&desired),
                        Err(e) => errors.push(chain(&e)),
                    }
                }
                errors.extend(self.sync_addresses(&mut own, &desired).await.err().map(|e| chain(&e)));
                if let Ok(admin) = self.admin() {
                    for (path, change) in &plan.assignments {
                        errors.extend(admin.patch(path, Patch::Merge, change).await.err().map(|e| chain(&e)));
                    }
                    for (path, event) in &plan.events {
                        // An Event is only informative.
                        let _ = admin.post::<()>(path, event).await;
                    }
                }
                let describe = |e| format!("kubernetes: cannot update the load balancer addresses: {e}");
                warnings.set(errors.into_iter().map(describe));
            }
        };
        tokio::join!(follow, follow_pods, reconcile);
    }

    /// Returns the address ranges that Services may use.
    fn ranges(&self) -> load_balancer::Ranges {
        let spec = &self.handle.spec().network;
        let gateways = spec.interfaces.iter().flat_map(|i| i.routes.iter().filter_map(|r| r.via));
        let machines = spec.hosts.values().flatten().chain(&spec.nameservers).copied().chain(gateways);
        let network: Vec<IpNet> = self.node_addresses().map(|a| a.trunc()).collect();
        // The host uses the first address of each network.
        let hosts = network.iter().filter_map(|n| match n {
            IpNet::V4(v4) => v4.hosts().next().map(IpAddr::from),
            IpNet::V6(v6) => Some(Ipv6Addr::from(u128::from(v6.network()) + 1).into()),
        });
        let machines = machines.chain(hosts).chain(self.spec.api_address).collect();
        load_balancer::Ranges { pool: self.spec.load_balancer_cidrs.clone(), network, machines }
    }

    /// Annotates this node as able to take load balancer addresses, once kube-proxy has written its rules. The Node's
    /// Ready condition is not sufficient, because it is set before the rules exist.
    pub async fn advertise_when_ready(&self) {
        self.can_forward.send_replace(false);
        let api = self.node_client();
        let began = Instant::now();
        let pause = || sleep(backoff(FAST_POLL_INTERVAL, began.elapsed()));
        // Clear an annotation that may be left over from before a power loss.
        while self.set_serves_annotation(&api, false).await.is_err_and(|e| !e.is_not_found()) {
            pause().await;
        }
        // Give up eventually, because the cluster file may have moved kube-proxy's health endpoint.
        if self.spec.proxy != ProxyMode::None {
            let has_rules = || async {
                let health = proxy_health().await;
                let family = |range: &IpNet| if range.addr().is_ipv4() { "IPv4" } else { "IPv6" };
                self.spec.service_cidrs.iter().all(|range| health.status.contains_key(family(range)))
            };
            let poller = Poller::with_backoff(READY_TIMEOUT, FAST_POLL_INTERVAL);
            while !has_rules().await && poller.wait().await {}
        }
        self.can_forward.send_replace(true);
        // The Node does not exist until the kubelet has registered.
        while self.set_serves_annotation(&api, true).await.is_err() {
            pause().await;
        }
    }

    /// Hands this node's load balancer addresses and the API address over to other nodes before it stops.
    pub async fn hand_over(&self) {
        let api = self.node_client();
        // If this fails, the other nodes take over the addresses once this Node is no longer Ready.
        let release =
            async { tokio::join!(self.set_serves_annotation(&api, false), self.release_api_address()) };
        let _ = timeout(HANDOVER_TIMEOUT, release).await;
    }

    /// Returns a client that may modify this node's Node object.
    fn node_client(&self) -> ApiClient {
        self.admin().unwrap_or_else(|_| kubelet_client())
    }

    async fn set_serves_annotation(&self, api: &ApiClient, serves: bool) -> Result<(), ApiError> {
        let own = addresses::join(self.node_addresses());
        let annotations = json!({ load_balancer::SERVES: serves.to_string(), addresses::OWN: own });
        let change = json!({ "metadata": { "annotations": annotations } });
        api.patch(&drain::node_path(&self.node), Patch::Merge, &change).await
    }

    /// Adds and removes load balancer addresses so that `own` matches `desired`.
    async fn sync_addresses(
        &self,
        own: &mut BTreeSet<IpAddr>,
        desired: &BTreeSet<IpAddr>,
    ) -> Result<(), NetlinkError> {
        if own == desired {
            return Ok(());
        }
        let netlink = Netlink::open()?;
        for address in own.difference(desired) {
            let link = self.link_for(&netlink, *address).await?;
            netlink.remove_address(link.index, IpNet::from(*address)).await;
        }
        for address in desired.difference(own) {
            let link = self.link_for(&netlink, *address).await?;
            netlink.add_service_address(link.index, *address, None).await?;
            self.announce(*address, &link).await;
        }
        own.clone_from(desired);
        Ok(())
    }

    /// Returns the link on which this node holds a load balancer address or the API address.
    pub(super) async fn link_for(&self, netlink: &Netlink, address: IpAddr) -> Result<Link, NetlinkError> {
        netlink.link(self.interface_for(address).map_or("", |interface| &interface.name)).await
    }

    /// Updates the neighbours' caches after an address has moved to this node.
    pub(super) async fn announce(&self, address: IpAddr, link: &Link) {
        let (index, mac) = (link.index, link.mac.unwrap_or(MacAddress([0; 6])));
        if let Err(e) = blocking(move || announcement::announce(address, mac, index)).await {
            self.handle.event(EventKind::Engine, format!("kubernetes: cannot announce {address}: {e}"));
        }
    }
}

#[derive(Default, Deserialize)]
struct ProxyHealth {
    /// Has an `IPv4` or `IPv6` entry once kube-proxy has written the rules for that family.
    status: BTreeMap<String, IgnoredAny>,
}

/// Returns kube-proxy's health report, which is empty if kube-proxy does not respond.
async fn proxy_health() -> ProxyHealth {
    let fetch = async {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, components::PROXY_HEALTH_PORT));
        let request =
            Request::get("/livez").header(header::HOST, address.to_string()).body(Full::default()).ok()?;
        let stream = TcpStream::connect(address).await.ok()?;
        let mut connection: Connection = Connection::open(address, stream).await.ok()?;
        let (_, body) = connection.fetch(request, MAX_HEALTH).await.ok()?;
        serde_json::from_slice::<Value>(&body).ok()
    };
    decode(&timeout(STATUS_TIMEOUT, fetch).await.ok().flatten().unwrap_or_default())
}
