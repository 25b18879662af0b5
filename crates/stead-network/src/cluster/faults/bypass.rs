//! A path from this host to a machine that avoids the faults of its link.
//!
//! The machine's device is on a helper bridge while its link has faults. That bridge gets a link-local IPv6 address, so
//! no route changes.

use super::impairment::helpers;
use crate::{netlink, netns};
use std::{
    fs, io,
    net::{Ipv6Addr, SocketAddrV6},
    os::fd::AsFd,
};
use stead_core::MacAddress;
use stead_netlink::Netlink;

/// Returns the address of a port on the machine behind `device`, for a socket in the cluster's namespace. Blocks.
pub fn bypass(netns: &str, device: &str, mac: MacAddress, port: u16) -> io::Result<SocketAddrV6> {
    let (ns, [bridge, ..]) = (netns::open(netns)?, helpers(device));
    // The bridge must answer neighbour discovery, but not ARP for the host's other addresses.
    netns::inside(ns.as_fd(), || fs::write(format!("/proc/sys/net/ipv4/conf/{bridge}/arp_ignore"), "8"))?;
    let index = netlink::with(Some(ns.as_fd()), async |links: Netlink| {
        let index = links.enable_arp(&bridge).await?;
        let own = ipnet::Ipv6Net::new_assert(link_local(super::impairment::HELPER_MAC), 64);
        links.add_address_to(&bridge, own.into()).await?;
        links.ensure_neighbours(&bridge, [(link_local(mac).into(), mac)].into()).await?;
        Ok(index)
    })?;
    Ok(SocketAddrV6::new(link_local(mac), port, 0, index))
}

/// Returns the link-local address that the kernel derives from a MAC address (RFC 4291, appendix A).
fn link_local(MacAddress([a, b, c, d, e, f]): MacAddress) -> Ipv6Addr {
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f])
}
