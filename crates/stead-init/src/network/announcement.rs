//! Updates the neighbours' ARP or NDP caches after an address has moved to this node.

use crate::sys::blocking::blocking;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, bind, ipproto, send, sendto, socket_with, sockopt,
};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6},
};
use stead_core::MacAddress;
use stead_netlink::Netlink;
use stead_os::packet::PacketSocket;
use stead_spec::node::NetworkSpec;

/// Announces the node's static addresses. A host that was looking for one of them a moment ago would otherwise fail its
/// next connection with "No route to host". Failures only delay the first contact, and are ignored.
pub async fn announce_all(netlink: &Netlink, network: &NetworkSpec) {
    for interface in &network.interfaces {
        let Ok(link) = netlink.link(&interface.name).await else { continue };
        let (Some(mac), addresses) = (link.mac, interface.addresses.clone()) else { continue };
        blocking(move || {
            addresses.iter().for_each(|address| drop(announce(address.addr(), mac, link.index)))
        })
        .await;
    }
}

/// Announces that `address` is at `mac`, on the interface with the index `link`. Blocks on I/O.
pub fn announce(address: IpAddr, mac: MacAddress, link: u32) -> io::Result<()> {
    match address {
        IpAddr::V4(address) => {
            send(PacketSocket::open(link, &[])?, &arp_announcement(address, mac), SendFlags::empty())?;
        }
        IpAddr::V6(address) => {
            let socket = socket_with(
                AddressFamily::INET6,
                SocketType::RAW,
                SocketFlags::CLOEXEC,
                Some(ipproto::ICMPV6),
            )?;
            sockopt::set_ipv6_multicast_hops(&socket, 255)?;
            bind(&socket, &SocketAddrV6::new(address, 0, 0, 0))?;
            let all_nodes = SocketAddrV6::new(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1), 0, 0, link);
            sendto(&socket, &advertisement(address, mac), SendFlags::empty(), &all_nodes)?;
        }
    }
    Ok(())
}

/// Builds the Ethernet frame of an ARP Announcement (RFC 5227, section 2.3).
fn arp_announcement(address: Ipv4Addr, mac: MacAddress) -> Vec<u8> {
    const BROADCAST: [u8; 6] = [0xff; 6];
    const ETHERTYPE_ARP: [u8; 2] = [8, 6];
    /// The hardware type, the protocol type, their address lengths and the opcode (RFC 826).
    const IPV4_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
    let address = address.octets();
    [&BROADCAST[..], &mac.0, &ETHERTYPE_ARP, &IPV4_REQUEST, &mac.0, &address, &[0; 6], &address].concat()
}

/// Builds an unsolicited neighbour advertisement with the override flag (RFC 4861, section 4.4). The kernel adds the
/// checksum.
fn advertisement(address: Ipv6Addr, mac: MacAddress) -> Vec<u8> {
    [&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &address.octets(), &[2, 1], &mac.0].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::thread::move_into_link_name_space;
    use std::{fs::File, os::fd::AsFd};
    use stead_testkit::{host::run, stead_test, wait};

    #[stead_test(host, programs("ip"))]
    fn a_neighbour_learns_the_new_mac_address() {
        run("ip", &["netns", "add", "t-announce"]);
        let netns = File::open("/run/netns/t-announce").unwrap();
        run("ip", &["netns", "delete", "t-announce"]);
        let in_netns = || {
            move_into_link_name_space(netns.as_fd(), None).unwrap();
            let ip = |arguments: &str| run("ip", &arguments.split(' ').collect::<Vec<_>>());
            ip("link add node index 70 up type veth peer name router");
            ip("link set router up");
            ip("address add 10.0.0.254/24 dev router");
            ip("neighbour add 10.0.0.50 dev router lladdr 02:00:00:00:00:01 nud reachable");
            wait::within(wait::SOON, "the cache is updated", || {
                announce([10, 0, 0, 50].into(), MacAddress([2, 0, 0, 0, 0, 2]), 70).unwrap();
                ip("neighbour show 10.0.0.50").contains("02:00:00:00:00:02")
            });
        };
        std::thread::scope(|scope| scope.spawn(in_netns).join().unwrap());
    }
}
