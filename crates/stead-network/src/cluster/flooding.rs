//! Keeps the bridges of large networks from flooding the frames that every node sends when it boots. Otherwise the cost
//! of a boot would grow with the number of nodes.

use super::{HostNetworkSpec, host_mac, nat};
use std::{fs, os::fd::BorrowedFd};

/// Smaller networks flood everything, like a plain switch.
const MIN_HOSTS: usize = 64;
const TABLE: &str = "bridge flooding";
/// The file with the rules, in the network's directory. It exists for as long as the table may exist.
const FILE: &str = "flooding.nft";
/// An MLDv2 report (type 143, after a hop-by-hop header) with one record, which joins (type 4) a solicited-node group
/// (RFC 3810, section 5.2). Responses to a querier have another record type.
const JOINS_SOLICITED_NODE: &str = "ip6 daddr ff02::16 @nh,384,8 143 @nh,432,16 1 @nh,448,8 4 \
                                    @nh,480,104 0xff0200000000000000000001ff";

fn rules(spec: &HostNetworkSpec) -> Vec<String> {
    let mut rules = Vec::new();
    for (net, bridge) in spec.bridges.iter().enumerate().filter(|(_, bridge)| bridge.hosts.len() >= MIN_HOSTS)
    {
        // Not every kernel can match the name of a bridge.
        let nodes = Vec::from_iter(bridge.hosts.iter().map(|host| host.mac.to_string())).join(", ");
        rules.push(format!("ether saddr {{ {nodes} }} ether type ip6 {JOINS_SOLICITED_NODE} drop"));
        for own in bridge.addresses.iter().map(|own| own.addr()).filter(|own| own.is_ipv4()) {
            let request = format!("arp operation request arp daddr ip {own} arp saddr ip != {own}");
            rules.push(format!(
                "ether saddr {{ {nodes} }} ether type arp {request} ether daddr set {}",
                host_mac(net)
            ));
        }
    }
    rules
}

/// Applies the rules in the cluster's namespace. A host without nftables for bridges only starts its nodes more slowly.
pub(super) fn limit(spec: &HostNetworkSpec, ns: BorrowedFd<'_>) {
    let file = spec.dir.join(FILE);
    let rules = rules(spec).join("\n");
    if rules.is_empty() && !file.exists() {
        return;
    }
    let mut commands = format!("table {TABLE} {{}}\ndelete table {TABLE}\n");
    if !rules.is_empty() {
        commands += &format!(
            "table {TABLE} {{\nchain boot {{\ntype filter hook prerouting priority 0\n{rules}\n}}\n}}\n"
        );
    }
    match nat::nft(&file, &commands, Some(ns)) {
        Err(error) => tracing::debug!("cannot limit flooding: {}", stead_os::chain(&error)),
        Ok(()) if rules.is_empty() => drop(fs::remove_file(file)),
        Ok(()) => {}
    }
}
