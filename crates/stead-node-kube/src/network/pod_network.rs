//! Configures the pod network on a node: its CNI file, routes to other nodes' pod CIDRs, and masquerading of egress
//! traffic.
//!
//! [`plan`] computes the desired state from the cluster's Nodes, and [`PodNetworkState`] applies the differences.

use super::{addresses, tunnel};
use crate::{
    api::objects::Node,
    config::components::{self, ConfigFile, Context},
    paths,
    setup::host_setup,
};
use ipnet::IpNet;
use std::{collections::BTreeSet, fmt::Write as _, fs, io, net::IpAddr, path::Path, time::Duration};
use stead_core::NodeName;
use stead_init::{
    handle::Handle,
    sys::{command::run, files, reaper::Reaper, sysctl},
};
use stead_netlink::{Netlink, NetlinkError};
use stead_os::chain;
use stead_os::{CommandError, Program};
use stead_spec::{
    kubernetes::{API_PORT, KubernetesSpec, ProxyMode, TUNNEL_PORT},
    node::Route,
};

/// Path of the generated nftables ruleset.
const RULES: &str = "/run/stead/pods.nft";
const DEFAULT_MTU: u32 = 1500;
/// Timeout for `nft`, which normally takes only milliseconds.
const NFT_TIMEOUT: Duration = Duration::from_secs(20);

/// The pod network could not be configured.
#[derive(Debug, thiserror::Error)]
pub enum PodNetworkError {
    #[error("cannot update the pod routes")]
    Netlink(#[from] NetlinkError),
    #[error("cannot write {0}")]
    File(String, #[source] io::Error),
    #[error("cannot update the pod firewall rules")]
    Rules(#[from] CommandError),
}

/// The desired pod network state of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PodNetworkPlan {
    /// This node's pod CIDRs, one per family. Empty until the controller manager allocates them.
    pub own: Vec<IpNet>,
    /// Routes as pairs of destination and gateway. Routes to other nodes' pod CIDRs have a gateway; routes to the
    /// service CIDRs do not.
    pub routes: BTreeSet<(IpNet, Option<IpAddr>)>,
    /// The pod CIDRs of the nodes on other networks.
    pub tunnelled: tunnel::Peers,
    /// The addresses of the nodes that are not behind the tunnel. Traffic to them is not masqueraded, because they have
    /// routes to the pods.
    pub nodes: BTreeSet<IpAddr>,
    /// Whether to write the CNI file, without which the kubelet starts only pods that use the node's network.
    pub admits_pods: bool,
}

impl PodNetworkPlan {
    /// Adds routes to the service CIDRs, which a control plane needs to call webhooks. On a node without a default
    /// route, the packets would otherwise be rejected before kube-proxy can rewrite them.
    pub fn add_service_routes(&mut self, spec: &KubernetesSpec) {
        if spec.proxy != ProxyMode::None {
            self.routes.extend(spec.service_cidrs.iter().map(|range| (*range, None)));
        }
    }
}

/// Computes the plan from the cluster's Nodes. `networks` has the prefixes of this node's cluster interface. If it is empty,
/// all nodes count as neighbours, because the spec lists no addresses for a DHCP interface.
pub fn plan(nodes: &[Node], own: &NodeName, networks: &[IpNet]) -> PodNetworkPlan {
    let is_on_link = |address: &&IpAddr| networks.is_empty() || networks.iter().any(|n| n.contains(*address));
    let mut plan = PodNetworkPlan::default();
    for node in nodes {
        let ranges: Vec<IpNet> = node.spec.pod_cidrs.iter().filter_map(|range| range.parse().ok()).collect();
        let internal = node.status.addresses.iter().filter(|a| a.kind == "InternalIP");
        let addresses: Vec<IpAddr> = internal.filter_map(|a| a.address.parse().ok()).collect();
        // Only a Stead node has the other end of a tunnel.
        let has_tunnel = node.metadata.annotations.contains_key(addresses::OWN);
        if node.metadata.name == own.as_str() {
            plan.own = ranges;
        } else if let Some(peer) = addresses.first().filter(|first| has_tunnel && !is_on_link(first)) {
            plan.tunnelled.extend(ranges.into_iter().map(|range| (range, *peer)));
            continue;
        } else {
            let gateway = |range: &IpNet| {
                addresses.iter().filter(is_on_link).find(|a| a.is_ipv4() == range.addr().is_ipv4()).copied()
            };
            plan.routes.extend(ranges.iter().filter_map(|range| Some((*range, Some(gateway(range)?)))));
        }
        plan.nodes.extend(addresses);
    }
    plan
}

/// Returns the ruleset that masquerades pod traffic to destinations other than pods and nodes. Such destinations have
/// no route back to the pods.
fn rules(spec: &KubernetesSpec, plan: &PodNetworkPlan) -> String {
    let mut text =
        String::from("table inet stead-pods\ndelete table inet stead-pods\ntable inet stead-pods {\n");
    text.push_str("  chain postrouting {\n    type nat hook postrouting priority srcnat;\n");
    for own in &plan.own {
        let family = if own.addr().is_ipv4() { "ip" } else { "ip6" };
        let same = |a: &IpAddr| a.is_ipv4() == own.addr().is_ipv4();
        let pods = spec.pod_cidrs.iter().filter(|range| same(&range.addr())).map(ToString::to_string);
        let nodes = plan.nodes.iter().filter(|a| same(a)).map(ToString::to_string);
        let known = pods.chain(nodes).collect::<Vec<_>>().join(", ");
        let _ = writeln!(text, "    {family} saddr {own} {family} daddr != {{ {known} }} masquerade");
    }
    text.push_str("  }\n");
    if !plan.tunnelled.is_empty() {
        // With a packet of its own for a tunnel, a pod could claim any source address, and so bypass NetworkPolicies.
        text.push_str("  chain prerouting {\n    type filter hook prerouting priority raw;\n");
        for own in &plan.own {
            let family = if own.addr().is_ipv4() { "ip" } else { "ip6" };
            let _ = writeln!(text, "    {family} saddr {own} udp dport {TUNNEL_PORT} drop");
        }
        text.push_str("  }\n");
    }
    text + "}\n"
}

/// The pod network state that has been applied on this node.
#[derive(Debug, Default)]
pub struct PodNetworkState {
    applied: PodNetworkPlan,
    netlink: Option<Netlink>,
}

impl PodNetworkState {
    /// Applies the differences between `desired` and the current state. `link` is the node's interface on the cluster
    /// network. Whatever fails is retried on the next call.
    pub async fn apply(
        &mut self,
        desired: &PodNetworkPlan,
        context: &Context<'_>,
        link: &str,
        handle: &Handle,
    ) -> Result<(), PodNetworkError> {
        if *desired == self.applied {
            return Ok(());
        }
        if desired.admits_pods
            && (desired.own != self.applied.own || !self.applied.admits_pods)
            && !desired.own.is_empty()
            && let Some((path, text)) = context.pod_network_file(&desired.own, host_setup::has_br_netfilter())
        {
            let file = |source| PodNetworkError::File(path.clone(), source);
            if fs::read(&path).is_ok_and(|old| old != text.as_bytes()) {
                // Delete the bridge. It keeps the address it got when the first pod started, and would reject pods from
                // a new CIDR.
                let remove =
                    Program::new("ip").package("iproute2").args(["link", "delete", components::BRIDGE]);
                let _ = run(&remove, NFT_TIMEOUT, handle.reaper()).await;
            }
            files::replace(Path::new(&path), text.as_bytes()).map_err(file)?;
            let ranges = serde_json::to_vec(&desired.own).unwrap_or_default();
            files::replace(Path::new(paths::POD_RANGES), &ranges).map_err(file)?;
        }
        if desired.routes != self.applied.routes {
            self.route(desired, link).await?;
        }
        let ruleset = rules(context.spec, desired);
        if ruleset != rules(context.spec, &self.applied) {
            load_rules(RULES, &ruleset, handle.reaper()).await?;
        }
        if desired.own != self.applied.own {
            // The tunnel has addresses of the old CIDRs.
            self.applied.tunnelled.clear();
        }
        if desired.tunnelled != self.applied.tunnelled {
            // An IPv6 router does not fragment the tunnel's packets. Linux then learns the path's MTU, but by default ignores
            // it when it forwards IPv4, so the pods would never hear of it.
            let setting = sysctl::path("net.ipv4.ip_forward_use_pmtu");
            fs::write(&setting, "1").map_err(|e| PodNetworkError::File(setting.display().to_string(), e))?;
            let link_mtu = context.facts.mtu.get().copied().unwrap_or(DEFAULT_MTU);
            let end = tunnel::End { address: context.address(), pod_ranges: &desired.own, link_mtu };
            tunnel::update(&self.netlink()?, end, &self.applied.tunnelled, &desired.tunnelled).await?;
        }
        self.applied = desired.clone();
        Ok(())
    }

    fn netlink(&mut self) -> Result<Netlink, NetlinkError> {
        Ok(match &self.netlink {
            Some(netlink) => netlink.clone(),
            None => self.netlink.insert(Netlink::open()?).clone(),
        })
    }

    async fn route(&mut self, desired: &PodNetworkPlan, link: &str) -> Result<(), PodNetworkError> {
        let netlink = self.netlink()?;
        let links = netlink.links().await?;
        let index = links.iter().find(|l| l.name == link).map(|l| l.index);
        let index = index.ok_or_else(|| NetlinkError::no_link(link))?;
        for (to, _) in self.applied.routes.difference(&desired.routes) {
            if !desired.routes.iter().any(|(other, _)| other == to) {
                netlink.remove_route(index, *to).await?;
            }
        }
        for (to, via) in desired.routes.difference(&self.applied.routes) {
            netlink.add_route(index, &Route { to: *to, via: *via }).await?;
        }
        self.applied.routes.clone_from(&desired.routes);
        Ok(())
    }
}

/// Writes an nftables script to `path`, where it stays for inspection, and runs it.
pub async fn load_rules(path: &str, text: &str, reaper: &Reaper) -> Result<(), PodNetworkError> {
    files::replace(Path::new(path), text.as_bytes()).map_err(|e| PodNetworkError::File(path.into(), e))?;
    Ok(run(&Program::new("nft").package("nftables").args(["-f", path]), NFT_TIMEOUT, reaper).await?)
}

/// Returns the CNI file for the pod CIDRs of the previous boot. A kubelet that starts without a CNI file reports
/// NotReady and only checks again after ten seconds. [`PodNetworkState::apply`] updates the file if the CIDRs have
/// changed.
pub fn previous_cni_file(context: &Context<'_>) -> Option<ConfigFile> {
    context.pod_network_file(&previous_ranges()?, host_setup::has_br_netfilter())
}

/// Returns the pod CIDRs that this node last had.
pub fn previous_ranges() -> Option<Vec<IpNet>> {
    serde_json::from_slice(&fs::read(paths::POD_RANGES).ok()?).ok()
}

/// Adds or removes the firewall rule that rejects remote connections to this node's API server.
pub async fn block_api_clients(refuse: bool, reaper: &Reaper) -> Result<(), CommandError> {
    run(&block_command(refuse), NFT_TIMEOUT, reaper).await
}

fn block_command(refuse: bool) -> Program {
    let mut commands = vec!["add table inet stead-api".to_owned(), "delete table inet stead-api".to_owned()];
    if refuse {
        commands.extend([
            "add table inet stead-api".into(),
            "add chain inet stead-api input { type filter hook input priority filter; }".into(),
            format!("add rule inet stead-api input iifname != lo tcp dport {API_PORT} reject with tcp reset"),
        ]);
    }
    Program::new("nft").package("nftables").arg(commands.join("; "))
}

/// Formats an error as a node warning.
pub fn describe(error: &PodNetworkError) -> String {
    format!("kubernetes: {}", chain(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;
    use serde_json::{Value, json};
    use std::process::Command;
    use stead_testkit::{
        skip::{Skip, skip},
        stead_test,
    };

    fn node(name: &str, n: u32) -> Value {
        json!({
            "metadata": { "name": name },
            "spec": { "podCIDRs": [format!("10.244.{n}.0/24"), format!("fd99:244:0:{n}::/64")] },
            "status": { "addresses": [
                { "type": "InternalIP", "address": format!("10.88.0.{n}") },
                { "type": "InternalIP", "address": format!("fd88::{n}") },
                { "type": "Hostname", "address": name },
            ] },
        })
    }

    #[stead_test(files, programs("nft", "unshare"))]
    fn nft_understands_how_clients_are_refused() {
        for refuse in [true, false] {
            let nft = block_command(refuse).argv();
            let mut command = Command::new("unshare");
            let done = command.args(["--user", "--map-root-user", "--net"]).args(&nft).output().unwrap();
            let stderr = String::from_utf8_lossy(&done.stderr);
            if stderr.starts_with("unshare:") {
                skip(Skip::Other(stderr.into_owned()));
            }
            assert!(done.status.success(), "{nft:?}: {stderr}");
        }
    }

    #[test]
    fn only_stead_nodes_on_other_networks_are_behind_the_tunnel() {
        let mut nodes = [1, 2, 3, 4].map(|n| node(&format!("node{n}"), n));
        for stead in &mut nodes[..3] {
            stead["metadata"]["annotations"] = json!({ addresses::OWN: "" });
        }
        nodes[2]["status"]["addresses"][0]["address"] = "10.89.0.3".into();
        nodes[3]["status"]["addresses"][0]["address"] = "10.89.0.4".into();
        let networks = ["10.88.0.1/24".parse().unwrap()];
        let plan = plan(&nodes.each_ref().map(decode), &"node1".parse().unwrap(), &networks);
        let tunnelled = Vec::from_iter(plan.tunnelled.iter().map(|(range, node)| format!("{range} {node}")));
        assert_eq!(tunnelled, ["10.244.3.0/24 10.89.0.3", "fd99:244:0:3::/64 10.89.0.3"]);
        assert_eq!(plan.routes, [("10.244.2.0/24".parse().unwrap(), "10.88.0.2".parse().ok())].into());
        assert!(!plan.nodes.contains(&"10.89.0.3".parse().unwrap()), "its routers do not know the pods");
    }

    #[test]
    fn a_node_routes_to_every_other() {
        let mut nodes = [node("node1", 1), node("node2", 2), node("node3", 3)];
        // node3 has just registered and has no pod CIDR yet.
        nodes[2]["spec"] = json!({});
        let plan_on =
            |networks: &[IpNet]| plan(&nodes.each_ref().map(decode), &"node1".parse().unwrap(), networks);
        let mut plan = plan_on(&[]);
        assert_eq!(
            plan.own.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["10.244.1.0/24", "fd99:244:0:1::/64"]
        );
        let routes: Vec<String> =
            plan.routes.iter().map(|(to, via)| format!("{to} via {}", via.unwrap())).collect();
        assert_eq!(routes, ["10.244.2.0/24 via 10.88.0.2", "fd99:244:0:2::/64 via fd88::2"]);
        let other = plan_on(&["10.88.0.1/24".parse().unwrap(), "fd89::1/64".parse().unwrap()]);
        assert_eq!(other.routes.len(), 1, "the IPv6 gateway is not on one of this node's networks");
        assert_eq!(plan.nodes.len(), 6);
        let spec: KubernetesSpec = serde_json::from_value(json!({
            "control_plane": true, "addresses": [], "service_cidrs": ["10.96.0.0/16"],
            "pod_cidrs": ["10.244.0.0/16", "fd99:244::/56"],
        }))
        .unwrap();
        plan.add_service_routes(&spec);
        assert!(plan.routes.contains(&("10.96.0.0/16".parse().unwrap(), None)));
        insta::assert_snapshot!(rules(&spec, &plan), @r"
        table inet stead-pods
        delete table inet stead-pods
        table inet stead-pods {
          chain postrouting {
            type nat hook postrouting priority srcnat;
            ip saddr 10.244.1.0/24 ip daddr != { 10.244.0.0/16, 10.88.0.1, 10.88.0.2, 10.88.0.3 } masquerade
            ip6 saddr fd99:244:0:1::/64 ip6 daddr != { fd99:244::/56, fd88::1, fd88::2, fd88::3 } masquerade
          }
        }
        ");
    }
}
