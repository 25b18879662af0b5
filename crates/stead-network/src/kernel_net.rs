//! Kernel networking (taps, NAT and VXLAN) for a machine whose supervisor has a network namespace to itself, as in a
//! pod.
//!
//! This is faster than passt and the userspace switch, but requires CAP_NET_ADMIN and `/dev/net/tun`.

mod dns;
mod switch;
#[cfg(test)]
mod tap_tests;

pub use dns::proxy_dns;
pub use switch::SwitchUplink;

use crate::{netlink, passt, relay, tap};
use ipnet::Ipv4Net;
use std::{collections::BTreeSet, fs, io, net::IpAddr};
use stead_core::MacAddress;
use stead_netlink::{Netlink, NetlinkError};
use stead_os::{CommandError, PathError, Program};

/// The machine's egress tap. It uses the same addresses as passt's network.
pub const EGRESS_TAP: &str = "node-way";
/// The machine's tap on the LAN.
pub const LAN_TAP: &str = "node-lan";
const BRIDGE: &str = "lan";
const BRIDGE_MAC: MacAddress = MacAddress([2, 0, 0, 0, 0, 1]);
/// The VXLAN device that connects the LAN to its peers.
const TUNNELS: &str = "lan-peers";
/// The LAN's VXLAN ID. It can be fixed, because other LANs on the host are in other network namespaces.
const VNI: u32 = 7331;
/// The VXLAN encapsulation overhead in bytes: the Ethernet, IPv6, UDP and VXLAN headers.
const OVERHEAD: u16 = 14 + 40 + 8 + 8;
/// The standard Ethernet MTU.
const MTU: u16 = 1500;

/// A failure to set up kernel networking.
#[derive(Debug, thiserror::Error)]
pub enum KernelNetError {
    #[error("cannot create tap {name}")]
    Tap {
        name: &'static str,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Link(#[from] NetlinkError),
    /// `nft` is missing or rejected the rules.
    #[error(transparent)]
    Nft(#[from] CommandError),
    /// The switch is unreachable.
    #[error(transparent)]
    Path(#[from] PathError),
}

const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";

/// Describes each requirement of kernel networking that this network namespace does not meet. Blocks.
pub fn unmet_requirements() -> Vec<String> {
    let lacks_nft = stead_os::command::find("nft").is_none();
    Vec::from_iter(lacks_nft.then(|| "nft is not installed in the image".to_owned()))
}

/// Enables IPv4 forwarding. An unprivileged container has a read-only `/proc/sys`, so there it is enabled over netlink,
/// on the tap and on the interfaces of the default route.
fn enable_forwarding() -> Result<(), NetlinkError> {
    if fs::read_to_string(IP_FORWARD).is_ok_and(|text| text.trim() == "1")
        || fs::write(IP_FORWARD, "1").is_ok()
    {
        return Ok(());
    }
    netlink::with(None, async |links: Netlink| {
        for (name, _) in links.route_interfaces(0).await? {
            links.enable_forwarding(&name).await?;
        }
        links.enable_forwarding(EGRESS_TAP).await
    })
}

/// Creates the machine's egress tap and NAT rules, replacing any left by an earlier container of the pod. Returns the MTU
/// of the pod's network. Blocks.
///
/// `published` lists the ports to forward to the machine. Its DNS queries need [`proxy_dns`].
pub fn create_egress(published: &[u16]) -> Result<u16, KernelNetError> {
    nft(&rules(published))?;
    persistent_tap(EGRESS_TAP)?;
    let mtu = netlink::with(None, async |links: Netlink| {
        let outer = links.route_interfaces(0).await?.into_iter().filter_map(|(name, _)| {
            fs::read_to_string(format!("/sys/class/net/{name}/mtu")).ok()?.trim().parse::<u16>().ok()
        });
        let routed = links.default_route_mtu().await?.and_then(|mtu| u16::try_from(mtu).ok());
        let mtu = outer.chain(routed).min().unwrap_or(MTU);
        // The resolver is in the machine's subnet, so its address must answer ARP requests too.
        for address in [passt::GATEWAY, passt::RESOLVER] {
            links.add_address_to(EGRESS_TAP, Ipv4Net::new_assert(address, passt::ADDRESS.1).into()).await?;
        }
        links.up(EGRESS_TAP).await?;
        Ok(mtu)
    })?;
    enable_forwarding()?;
    Ok(mtu)
}

/// Creates the machine's LAN tap, with a bridge and a VXLAN device on UDP port `port`, replacing any left by an earlier
/// container of the pod. Returns the LAN's MTU. Blocks.
pub fn create_vxlan(port: u16, pod_mtu: u16) -> Result<u16, KernelNetError> {
    // Install the filter first, so that no unknown host can send frames while the devices are being created.
    nft(&peer_rules(port, &BTreeSet::new()))?;
    persistent_tap(LAN_TAP)?;
    let mtu = pod_mtu.saturating_sub(OVERHEAD);
    netlink::with(None, async |links: Netlink| {
        links.ensure_bridge(BRIDGE, BRIDGE_MAC, mtu, &[]).await?;
        links.attach(LAN_TAP, BRIDGE, mtu).await?;
        links.add_vxlan(TUNNELS, VNI, port, mtu, BRIDGE).await
    })?;
    Ok(mtu)
}

fn persistent_tap(name: &'static str) -> Result<(), KernelNetError> {
    tap::open(name).and_then(|fd| tap::persist(&fd)).map_err(|source| KernelNetError::Tap { name, source })
}

/// Returns the MTU of the egress tap on a pod network with this MTU, or `None` if the standard MTU works.
pub fn egress_mtu(pod_mtu: u16) -> Option<u16> {
    Some(pod_mtu).filter(|mtu| *mtu < MTU)
}

/// Sets the LAN's peers. Frames from any other address are dropped. Blocks.
pub fn connect(port: u16, peers: &BTreeSet<IpAddr>) -> Result<(), KernelNetError> {
    nft(&peer_rules(port, peers))?;
    Ok(netlink::with(None, async |links: Netlink| links.connect_vxlan(TUNNELS, peers.clone()).await)?)
}

/// Proxies local connections on `port` to the machine, because the DNAT rules apply only to external connections. Runs
/// forever.
///
/// # Errors
/// Fails if the port is in use.
pub async fn relay(port: u16) -> io::Result<()> {
    relay::relay(port, false, (passt::ADDRESS.0, port).into()).await
}

fn nft(rules: &str) -> Result<(), CommandError> {
    Program::new("nft").package("nftables").arg(rules).run().map(drop)
}

/// Returns nftables rules that masquerade the machine's egress and admit only connections to published ports.
fn rules(published: &[u16]) -> String {
    let (machine, prefix) = passt::ADDRESS;
    let network = Ipv4Net::new_assert(machine, prefix).trunc();
    let ports: Vec<String> = published.iter().map(u16::to_string).collect();
    let ports = ports.join(", ");
    let (resolver, gateway, proxy) = (passt::RESOLVER, passt::GATEWAY, dns::PROXY_PORT);
    let names = format!(
        "iifname \"{EGRESS_TAP}\" ip daddr {resolver} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {gateway}:{proxy}; "
    );
    format!(
        "table inet node {{ }}; delete table inet node; table inet node {{ \
         chain in {{ type nat hook prerouting priority dstnat; \
         {names}iifname != \"{EGRESS_TAP}\" fib daddr type local tcp dport {{ {ports} }} dnat ip to {machine}; }}; \
         chain out {{ type nat hook postrouting priority srcnat; ip saddr {network} oifname != \"{EGRESS_TAP}\" masquerade; }}; \
         chain through {{ type filter hook forward priority filter; \
         oifname \"{EGRESS_TAP}\" ct state new ct status & dnat == 0 drop; }}; }}"
    )
}

/// Returns nftables rules that accept VXLAN packets only from `peers`.
fn peer_rules(port: u16, peers: &BTreeSet<IpAddr>) -> String {
    let accept = |is_v4: bool, family: &str| {
        let all: Vec<String> =
            peers.iter().filter(|peer| peer.is_ipv4() == is_v4).map(IpAddr::to_string).collect();
        match all.is_empty() {
            true => String::new(),
            false => format!("udp dport {port} {family} saddr {{ {} }} accept; ", all.join(", ")),
        }
    };
    format!(
        "table inet peers {{ }}; delete table inet peers; table inet peers {{ \
         chain in {{ type filter hook input priority filter; {}{}udp dport {port} drop; }}; }}",
        accept(true, "ip"),
        accept(false, "ip6")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_peers_are_dropped() {
        let no_peers = peer_rules(8485, &BTreeSet::new());
        assert!(!no_peers.contains("accept") && no_peers.contains("udp dport 8485 drop"), "{no_peers}");
        let peers = ["10.0.0.1", "10.0.0.2", "fd00::1"].map(|peer| peer.parse().unwrap()).into();
        let rules = peer_rules(8485, &peers);
        assert!(rules.contains("ip saddr { 10.0.0.1, 10.0.0.2 } accept"), "{rules}");
        assert!(rules.contains("ip6 saddr { fd00::1 } accept"), "{rules}");
    }
}
