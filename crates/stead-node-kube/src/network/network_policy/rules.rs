//! Compiles NetworkPolicies into the nftables rules of one node.
//!
//! Each direction has a base chain, so a packet must be accepted by both. The base chain sends the first packet of a
//! connection to the chain of the isolated local pod that it concerns. That chain tries the chains of the pod's policies,
//! and drops the packet if none accepts it. The hook is postrouting, before source NAT: there a Service's address has
//! been replaced by a pod's in every kube-proxy mode, and the client's address is still intact.

use super::objects::{Namespace, Peer, Pod, Policy, Port, Rule};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

const TABLE: &str = "inet stead-policies";
/// Rules that come first in both base chains. They accept replies, the node's own traffic such as probes, and IPv6
/// neighbour discovery. Link-local addresses are then blocked, because pods on one bridge could use them to bypass policies.
const PREAMBLE: [&str; 4] = [
    "ct state established,related accept",
    "meta mark & 0x1000 != 0 accept",
    "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
    "oifname \"cni0\" ip6 daddr { fe80::/10, ff02::/16 } drop",
];
/// Marks the node's own packets. A `fib` match would need modules that some kernels lack. The kernel clears the mark of a
/// packet that enters or leaves a pod, and neither kube-proxy nor portmap uses this bit.
const MARK_OWN_PACKETS: [&str; 2] =
    ["type filter hook output priority filter;", "meta mark & 0x800 == 0 meta mark set meta mark | 0x1000"];
/// IPVS takes a Service's packets from the input hook and passes them to the output hook, although they are not the
/// node's own.
const MARK_RECEIVED_PACKETS: [&str; 2] =
    ["type filter hook input priority filter;", "meta mark set meta mark | 0x800"];
const FAMILIES: [&str; 2] = ["ip", "ip6"];

fn family(address: &IpAddr) -> &'static str {
    FAMILIES[usize::from(address.is_ipv6())]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Egress,
    Ingress,
}

impl Direction {
    const ALL: [Self; 2] = [Self::Egress, Self::Ingress];

    fn name(self) -> &'static str {
        if self == Self::Egress { "egress" } else { "ingress" }
    }

    /// Returns the header fields with the address of the local pod and with that of its peer.
    fn fields(self) -> (&'static str, &'static str) {
        if self == Self::Egress { ("saddr", "daddr") } else { ("daddr", "saddr") }
    }

    fn rules(self, policy: &Policy) -> Option<&[Rule]> {
        if self == Self::Egress { policy.egress.as_deref() } else { policy.ingress.as_deref() }
    }

    fn base_chain(self, rules: impl IntoIterator<Item = String>) -> String {
        let priority = if self == Self::Egress { 6 } else { 5 };
        let hook = format!("type filter hook postrouting priority srcnat - {priority};");
        chain(self.name(), [hook].into_iter().chain(PREAMBLE.map(str::to_owned)).chain(rules))
    }
}

fn chain(name: &str, rules: impl IntoIterator<Item = String>) -> String {
    let body: String = rules.into_iter().map(|rule| format!("    {rule}\n")).collect();
    format!("  chain {name} {{\n{body}  }}\n")
}

/// Returns a script that atomically replaces the table with one that has these chains.
fn table(chains: &str) -> String {
    format!("table {TABLE}\ndelete table {TABLE}\ntable {TABLE} {{\n{chains}}}\n")
}

/// Like [`table`], with the chains that set the marks for [`PREAMBLE`].
fn marking_table(chains: &str) -> String {
    let received = chain("received", MARK_RECEIVED_PACKETS.map(str::to_owned));
    table(&(received + &chain("own", MARK_OWN_PACKETS.map(str::to_owned)) + chains))
}

pub fn allow_all() -> String {
    table("")
}

/// Returns rules that drop all forwarded packets of the pods in `ranges`, except those of `free`. They need no connection
/// tracking, so they load on a kernel that rejects the others.
pub fn block_except(ranges: &[IpNet], free: &[&Pod]) -> String {
    let drops = ranges.iter().flat_map(|range| {
        let of = family(&range.addr());
        ["saddr", "daddr"].map(|field| {
            let except = address_match(of, &format!("{field} !="), free.iter().copied()).unwrap_or_default();
            format!("{of} {field} {range} {except}drop")
        })
    });
    let hook = "type filter hook forward priority filter;".to_owned();
    table(&chain("blocked", [hook].into_iter().chain(drops)))
}

/// Returns the expression that matches the pods' addresses of one family, or `None` if they have none.
fn address_match<'a>(of: &str, field: &str, pods: impl IntoIterator<Item = &'a Pod>) -> Option<String> {
    let addresses = pods.into_iter().flat_map(|pod| &pod.addresses).filter(|address| family(address) == of);
    let addresses: Vec<String> = addresses.collect::<BTreeSet<_>>().iter().map(ToString::to_string).collect();
    (!addresses.is_empty()).then(|| format!("{of} {field} {{ {} }} ", addresses.join(", ")))
}

fn drop_ranges(direction: Direction, ranges: &[IpNet]) -> impl Iterator<Item = String> {
    ranges.iter().map(move |range| format!("{} {} {range} drop", family(&range.addr()), direction.fields().0))
}

/// Returns the rules that block new connections from and to all pods in `ranges`.
pub fn deny_all(ranges: &[IpNet]) -> String {
    marking_table(
        &Direction::ALL.map(|direction| direction.base_chain(drop_ranges(direction, ranges))).concat(),
    )
}

/// The objects that the rules depend on.
#[derive(Debug, Clone, Copy)]
pub struct Cluster<'a> {
    pub policies: &'a [Policy],
    pub pods: &'a [Pod],
    pub namespaces: &'a [Namespace],
}

impl Cluster<'_> {
    /// Returns the rules for `node`, whose pod CIDRs are `own`.
    pub fn rules(&self, node: &str, own: &[IpNet]) -> String {
        let local: Vec<&Pod> = self.pods.iter().filter(|pod| pod.node == node).collect();
        marking_table(&Direction::ALL.map(|direction| self.chains(direction, &local, own)).concat())
    }

    /// Returns the fallback for [`Self::rules`], which cuts off every pod that a policy selects.
    pub fn block_selected(&self, node: &str, own: &[IpNet]) -> String {
        let is_free =
            |pod: &&Pod| pod.node == node && !self.policies.iter().any(|policy| policy.selects(pod));
        block_except(own, &Vec::from_iter(self.pods.iter().filter(is_free)))
    }

    fn chains(&self, direction: Direction, local: &[&Pod], own: &[IpNet]) -> String {
        let (name, (own_field, peer_field)) = (direction.name(), direction.fields());
        let mut text = String::new();
        // The jumps to the policies that select each local pod, by the pod's index.
        let mut jumps: BTreeMap<usize, Vec<String>> = BTreeMap::new();
        for (n, policy) in self.policies.iter().enumerate() {
            let Some(rules) = direction.rules(policy) else { continue };
            let selected: Vec<usize> = (0..local.len()).filter(|at| policy.selects(local[*at])).collect();
            if selected.is_empty() {
                continue;
            }
            let destinations: Vec<&Pod> = match direction {
                Direction::Ingress => selected.iter().map(|at| local[*at]).collect(),
                Direction::Egress => self.pods.iter().collect(),
            };
            let accepts = rules.iter().flat_map(|rule| self.accepts(policy, rule, peer_field, &destinations));
            let title = format!("# {}/{}", policy.namespace.escape_default(), policy.name.escape_default());
            text += &chain(&format!("{name}-policy-{n}"), [title].into_iter().chain(accepts));
            selected
                .iter()
                .for_each(|at| jumps.entry(*at).or_default().push(format!("jump {name}-policy-{n}")));
        }
        let mut verdicts: BTreeMap<IpAddr, String> = BTreeMap::new();
        for (at, pod) in local.iter().enumerate() {
            for address in &pod.addresses {
                verdicts.entry(*address).or_insert_with(|| "accept".to_owned());
            }
            let Some(jumps) = jumps.remove(&at) else { continue };
            // A pod can always reach itself, for example through its own Service.
            let itself =
                FAMILIES.iter().filter_map(|of| Some(address_match(of, peer_field, [*pod])? + "accept"));
            text += &chain(&format!("{name}-pod-{at}"), itself.chain(jumps).chain(["drop".to_owned()]));
            verdicts.extend(pod.addresses.iter().map(|address| (*address, format!("goto {name}-pod-{at}"))));
        }
        let dispatch = FAMILIES.iter().filter_map(|of| {
            let entries = verdicts.iter().filter(|(address, _)| family(address) == *of);
            let entries: Vec<String> =
                entries.map(|(address, verdict)| format!("{address} : {verdict}")).collect();
            (!entries.is_empty()).then(|| format!("{of} {own_field} vmap {{ {} }}", entries.join(", ")))
        });
        // Any other local address belongs to a pod that is not known yet, and that a policy may select.
        text + &direction.base_chain(dispatch.chain(drop_ranges(direction, own)))
    }

    /// Returns the nftables rules that accept what one rule of a policy allows. Named ports are looked up in
    /// `destinations`.
    fn accepts(&self, policy: &Policy, rule: &Rule, peer_field: &str, destinations: &[&Pod]) -> Vec<String> {
        let mut accepts = Vec::new();
        for of in FAMILIES {
            let peers = match &rule.peers {
                None => vec![String::new()],
                Some(peers) => {
                    peers.iter().filter_map(|peer| self.peer_match(policy, peer, of, peer_field)).collect()
                }
            };
            let ports = match &rule.ports {
                None => vec![String::new()],
                Some(ports) => ports.iter().flat_map(|port| port_matches(port, of, destinations)).collect(),
            };
            for accept in
                peers.iter().flat_map(|peer| ports.iter().map(move |port| format!("{peer}{port}accept")))
            {
                // A rule without addresses is the same for both families.
                if !accepts.contains(&accept) {
                    accepts.push(accept);
                }
            }
        }
        accepts
    }

    fn peer_match(&self, policy: &Policy, peer: &Peer, of: &str, field: &str) -> Option<String> {
        match peer {
            Peer::Block { cidr, except } => (family(&cidr.addr()) == of).then(|| {
                let except = except.iter().filter(|range| family(&range.addr()) == of);
                except.fold(format!("{of} {field} {cidr} "), |text, range| {
                    format!("{text}{of} {field} != {range} ")
                })
            }),
            Peer::Pods { namespaces, pods } => {
                let names: BTreeSet<&String> = match namespaces {
                    None => BTreeSet::from([&policy.namespace]),
                    Some(selector) => self
                        .namespaces
                        .iter()
                        .filter(|n| selector.matches(&n.labels))
                        .map(|n| &n.name)
                        .collect(),
                };
                let selected = self
                    .pods
                    .iter()
                    .filter(|pod| names.contains(&pod.namespace) && pods.matches(&pod.labels));
                address_match(of, field, selected)
            }
        }
    }
}

fn port_matches(port: &Port, of: &str, destinations: &[&Pod]) -> Vec<String> {
    match port {
        Port::Range(protocol, first, last) if first == last => vec![format!("{protocol} dport {first} ")],
        Port::Range(protocol, first, last) => vec![format!("{protocol} dport {first}-{last} ")],
        Port::Named(protocol, name) => {
            // The same name may stand for another number in each pod.
            let mut by_number: BTreeMap<u16, Vec<&Pod>> = BTreeMap::new();
            for pod in destinations {
                for (.., number) in pod.ports.iter().filter(|port| port.0 == *name && port.1 == *protocol) {
                    by_number.entry(*number).or_default().push(pod);
                }
            }
            let expression = |(number, pods): (u16, Vec<&Pod>)| {
                Some(format!("{}{protocol} dport {number} ", address_match(of, "daddr", pods)?))
            };
            by_number.into_iter().filter_map(expression).collect()
        }
    }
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

    fn ranges() -> Vec<IpNet> {
        ["10.244.1.0/24", "fd00:1::/64"].map(|range| range.parse().unwrap()).into()
    }

    /// Returns the rules and their fallback.
    fn rules(specs: &[Value]) -> [String; 2] {
        let pod = |namespace: &str, app: &str, node: u32, n: u32, port: u16| {
            Pod::new(&decode(&json!({
                "metadata": { "namespace": namespace, "name": format!("{app}{n}"), "labels": { "app": app } },
                "spec": { "nodeName": format!("node{node}"), "containers": [{ "ports": [{ "name": "http", "containerPort": port }] }] },
                "status": { "podIPs": [{ "ip": format!("10.244.{node}.{n}") }, { "ip": format!("fd00:{node}::{n}") }] },
            })))
        };
        let pods = [
            pod("a", "web", 1, 2, 80),
            pod("a", "web", 1, 3, 8080),
            pod("a", "db", 1, 4, 81),
            pod("b", "web", 2, 5, 82),
        ];
        let namespaces = ["a", "b"].map(|name| {
            Namespace::new(&decode(&json!({ "metadata": { "name": name, "labels": { "team": name } } })))
        });
        let policy = |spec: &Value| {
            Policy::new(&decode(&json!({ "metadata": { "namespace": "a", "name": "p" }, "spec": spec })))
        };
        let policies: Vec<Policy> = specs.iter().map(policy).collect();
        let cluster =
            Cluster { policies: &policies, pods: &pods.map(Option::unwrap), namespaces: &namespaces };
        [cluster.rules("node1", &ranges()), cluster.block_selected("node1", &ranges())]
    }

    /// Policies that use every kind of peer and port.
    fn example() -> String {
        let [web, db] = ["web", "db"].map(|app| json!({ "matchLabels": { "app": app } }));
        let team = json!({ "matchLabels": { "team": "b" } });
        let [rules, _] = rules(&[
            json!({ "podSelector": web, "policyTypes": ["Ingress"], "ingress": [
                { "from": [{ "podSelector": db }], "ports": [{ "port": "http" }] },
                { "from": [{ "ipBlock": { "cidr": "0.0.0.0/0", "except": ["10.0.0.0/8", "10.1.0.0/16"] } }] },
                { "from": [{ "podSelector": { "matchLabels": { "app": "absent" } } }] },
            ] }),
            json!({ "podSelector": db, "policyTypes": ["Ingress", "Egress"], "egress": [
                { "ports": [{ "protocol": "UDP", "port": 53 }, { "protocol": "SCTP" }, { "port": 100, "endPort": 200 }] },
                { "to": [{ "namespaceSelector": team, "podSelector": web }], "ports": [{ "port": "http" }] },
            ] }),
        ]);
        rules
    }

    fn fallback_for_web() -> String {
        let [_, fallback] = rules(&[
            json!({ "podSelector": { "matchLabels": { "app": "web" } }, "policyTypes": ["Ingress"] }),
        ]);
        fallback
    }

    #[test]
    fn the_fallback_spares_only_pods_without_a_policy() {
        let text = fallback_for_web();
        assert!(text.contains("ip daddr 10.244.1.0/24 ip daddr != { 10.244.1.4 } drop"), "{text}");
        assert!(text.contains("ip6 saddr fd00:1::/64 ip6 saddr != { fd00:1::4 } drop"), "{text}");
    }

    #[test]
    fn policies_become_chains() {
        insta::assert_snapshot!(example());
    }

    #[stead_test(files, programs("nft", "unshare"))]
    fn nft_accepts_the_rules() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rules.nft");
        std::fs::write(&path, [deny_all(&ranges()), example(), fallback_for_web(), allow_all()].concat())
            .unwrap();
        let mut nft = Command::new("unshare");
        let done = nft.args(["--user", "--map-root-user", "--net", "nft", "-f"]).arg(&path).output().unwrap();
        let stderr = String::from_utf8_lossy(&done.stderr);
        if stderr.starts_with("unshare:") {
            skip(Skip::Other(stderr.into_owned()));
        }
        assert!(done.status.success(), "{stderr}");
    }
}
