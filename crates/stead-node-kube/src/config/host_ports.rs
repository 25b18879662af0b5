//! Keeps host ports from taking the traffic of Services.
//!
//! The portmap plugin forwards a host port on every local address. The load balancer and external addresses that a node
//! holds are local too, and with IPVS so are all Service addresses. portmap therefore gets conditions that exclude
//! them. External addresses have no fixed range, so their packets are recognised by a mark.

use serde_json::{Value, json};
use std::{collections::BTreeSet, fs, io::BufRead as _, iter, net::IpAddr, time::Duration};
use stead_init::sys::{command::run, reaper::Reaper};
use stead_os::{CommandError, Program};
use stead_spec::kubernetes::KubernetesSpec;

/// The bit that portmap reserves for its iptables backend. Its nftables backend does not use it.
const MARK: &str = "0x2000";
const TABLE: &str = "inet stead-services";
const NFT_TIMEOUT: Duration = Duration::from_secs(20);
/// Each family's nftables name, its portmap key, and whether it is IPv4.
const FAMILIES: [(&str, &str, bool); 2] = [("ip", "conditionsV4", true), ("ip6", "conditionsV6", false)];

/// Returns whether the node's portmap plugin has the nftables backend, which Debian 13's lacks. Blocks on I/O.
pub fn portmap_has_nftables() -> bool {
    let Ok(binary) = fs::read("/opt/cni/bin/portmap") else { return true };
    // Look for the library `knftables`. `skip_until` uses memchr.
    let mut rest = &binary[..];
    iter::from_fn(|| (rest.skip_until(b'k').ok()? > 0).then_some(rest))
        .any(|rest| rest.starts_with(b"nftables"))
}

/// Adds the conditions to portmap's configuration. An iptables rule can exclude only one range.
pub fn exclude_services(mut portmap: Value, spec: &KubernetesSpec, has_nftables: bool) -> Value {
    for (family, key, is_ipv4) in FAMILIES {
        let ranges = spec.service_cidrs.iter().chain(&spec.load_balancer_cidrs);
        let mut ranges = ranges.filter(|range| range.addr().is_ipv4() == is_ipv4);
        if has_nftables {
            let outside = ranges.map(|range| format!("{family} daddr != {range}"));
            portmap[key] = outside.chain([format!("meta mark & {MARK} == 0")]).collect();
        } else if let Some(range) = ranges.next_back() {
            portmap[key] = json!(["!", "-d", range]);
        }
    }
    portmap
}

/// Marks the packets for exactly these addresses.
pub async fn mark(addresses: &BTreeSet<IpAddr>, reaper: &Reaper) -> Result<(), CommandError> {
    let mut commands =
        vec![format!("add table {TABLE}"), format!("delete table {TABLE}"), format!("add table {TABLE}")];
    for hook in ["prerouting", "output"] {
        commands.push(format!("add chain {TABLE} {hook} {{ type filter hook {hook} priority mangle; }}"));
        for address in addresses {
            let family = if address.is_ipv4() { "ip" } else { "ip6" };
            commands.push(format!(
                "add rule {TABLE} {hook} {family} daddr {address} meta mark set meta mark | {MARK}"
            ));
        }
    }
    run(&Program::new("nft").package("nftables").arg(commands.join("; ")), NFT_TIMEOUT, reaper).await
}
