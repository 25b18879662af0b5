//! Keeps a node from forwarding packets between partitioned pods.
//!
//! Through a NodePort, a load balancer or a host port, neither pod sees the other's address. The node that translates
//! the addresses sees both, after destination NAT and before source NAT. It can be any node of the cluster.

use super::sandbox::TIMEOUT;
use std::{collections::BTreeMap, net::IpAddr, path::Path};
use stead_init::{handle::Handle, sys::command::run};
use stead_os::{CommandError, Program};
use stead_spec::{
    NodeSpec,
    agent::{PodRule, TrafficEffect},
    kubernetes::{PodNetwork, TUNNEL},
};

const TABLE: &str = "inet stead-separations";

/// The source addresses that the packets of one pod can have.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PodSide {
    addresses: Vec<IpAddr>,
    masqueraded_as: Vec<IpAddr>,
}

impl PodSide {
    fn of_peer(rule: &PodRule) -> Option<Self> {
        let TrafficEffect::DropAddresses(addresses) = &rule.effect else { return None };
        Some(Self { addresses: addresses.clone(), masqueraded_as: rule.peer_masqueraded_as.clone() })
    }
}

/// The partitions that this node applies, by the name of their fault.
#[derive(Debug, Default)]
pub(in crate::faults) struct Separations(BTreeMap<String, [PodSide; 2]>);

impl Separations {
    /// Sets or removes one partition. After an error, the previous ones remain.
    pub(in crate::faults) async fn set(
        &mut self,
        handle: &Handle,
        name: &str,
        rules: &[PodRule],
    ) -> Result<(), CommandError> {
        let sides = Vec::from_iter(rules.iter().filter_map(PodSide::of_peer)).try_into().ok();
        // Routers and testers get the request too, but have no Services and may lack nft.
        let is_member = handle.spec().engine.as_ref().is_some_and(|engine| engine.kubernetes.is_some());
        if !is_member || self.0.get(name) == sides.as_ref() {
            return Ok(());
        }
        let mut all = self.0.clone();
        all.remove(name);
        all.extend(sides.map(|sides| (name.to_owned(), sides)));
        let script = script(all.values(), &node_addresses(handle.spec()));
        run(&Program::new("nft").package("nftables").arg(script), TIMEOUT, handle.reaper()).await?;
        self.0 = all;
        Ok(())
    }
}

/// Returns the source addresses that this node may give its pods' packets to other nodes. The built-in pod network keeps
/// the pod's address among the nodes of one network, but many plugins do not.
pub(in crate::faults) fn masquerade_addresses(spec: &NodeSpec) -> Vec<IpAddr> {
    let Some(kubernetes) = spec.engine.as_ref().and_then(|engine| engine.kubernetes.as_ref()) else {
        return Vec::new();
    };
    let keeps_source =
        kubernetes.pod_network == PodNetwork::Bridge && !Path::new("/sys/class/net").join(TUNNEL).exists();
    let is_unused = |address: &IpAddr| keeps_source && kubernetes.addresses.contains(address);
    node_addresses(spec).into_iter().filter(|address| !is_unused(address)).collect()
}

fn node_addresses(spec: &NodeSpec) -> Vec<IpAddr> {
    spec.network.interfaces.iter().flat_map(|interface| &interface.addresses).map(|net| net.addr()).collect()
}

/// Returns an nftables script that replaces the previous one. `own` has this node's addresses.
fn script<'a>(partitions: impl Iterator<Item = &'a [PodSide; 2]>, own: &[IpAddr]) -> String {
    let mut rules = String::new();
    for [one, other] in partitions {
        rules += &drops("", &one.addresses, &other.addresses);
        for (client, server) in [(one, other), (other, one)] {
            // The client's node still sees the pod's address. Its own traffic to the server passes, unless another node
            // translates it.
            let masqueraded =
                Vec::from_iter(client.masqueraded_as.iter().copied().filter(|a| !own.contains(a)));
            rules += &drops("ct status dnat ", &masqueraded, &server.addresses);
        }
    }
    let removal = format!("table {TABLE}\ndelete table {TABLE}\n");
    if rules.is_empty() {
        return removal;
    }
    // IPVS bypasses the forward hook.
    let hook = "type filter hook postrouting priority srcnat - 10;";
    format!("{removal}table {TABLE} {{\nchain separated {{\n{hook}\n{rules}}}\n}}\n")
}

/// Returns the rules for both directions.
fn drops(condition: &str, these: &[IpAddr], those: &[IpAddr]) -> String {
    let pairs = these.iter().flat_map(|this| those.iter().flat_map(move |that| [(this, that), (that, this)]));
    let rule = |(from, to): (&IpAddr, &IpAddr)| {
        let family = if from.is_ipv4() { "ip" } else { "ip6" };
        format!("{condition}{family} saddr {from} {family} daddr {to} drop\n")
    };
    pairs.filter(|(from, to)| from.is_ipv4() == to.is_ipv4()).map(rule).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_directions_of_each_family_are_dropped() {
        let parse = |text: &str| text.split_whitespace().map(|address| address.parse().unwrap()).collect();
        let sides = [
            PodSide { addresses: parse("10.244.1.2 fd00:1::2"), masqueraded_as: parse("10.88.0.2") },
            PodSide { addresses: parse("10.244.2.2 fd00:2::2"), masqueraded_as: parse("") },
        ];
        let text = script([&sides].into_iter(), &[]);
        assert_eq!(
            Vec::from_iter(text.lines().filter(|line| line.ends_with("drop"))),
            [
                "ip saddr 10.244.1.2 ip daddr 10.244.2.2 drop",
                "ip saddr 10.244.2.2 ip daddr 10.244.1.2 drop",
                "ip6 saddr fd00:1::2 ip6 daddr fd00:2::2 drop",
                "ip6 saddr fd00:2::2 ip6 daddr fd00:1::2 drop",
                "ct status dnat ip saddr 10.88.0.2 ip daddr 10.244.2.2 drop",
                "ct status dnat ip saddr 10.244.2.2 ip daddr 10.88.0.2 drop",
            ]
        );
        assert!(!script([&sides].into_iter(), &sides[0].masqueraded_as).contains("dnat"));
        assert!(!script([].into_iter(), &[]).contains("chain"));
    }
}
