//! Generates dnsmasq's configuration and arguments from a network's spec, including the DHCP ranges and DNS names. The
//! network's supervisor runs the process.
//!
//! Paths are passed as arguments, because `#`, quotes and newlines in a directory name would be interpreted in the
//! configuration file.

use super::{BridgeSpec, HostNetworkSpec, domain};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::{
    ffi::OsString,
    fmt::Write,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

/// The name under which nodes, pods and instances reach this host. It is the same in every cluster, so that it also holds
/// in a copy.
const HOST_NAME: &str = "host.stead.internal";
/// The DHCP lease time. It is short because instances are created and deleted often and the range is small.
const LEASE: &str = "1h";
/// The number of addresses left free after the last node, for future nodes.
const NODE_MARGIN: u32 = 50;
/// The default offset of the DHCP range in a prefix, so that adding a few nodes does not move the range.
const DEFAULT_START: u32 = 100;
/// The maximum size of a DHCP range.
const MAX_LEASES: u32 = 4096;

/// Returns dnsmasq's configuration, or `None` if the network has no bridges.
///
/// Every bridge gets DNS, so that nodes can resolve each other, and DHCP if it is enabled. `forwarder` gets the names below
/// the cluster's name, and all other names if the cluster has egress.
pub(crate) fn config(spec: &HostNetworkSpec, forwarder: SocketAddr) -> Option<String> {
    let bridges = &spec.bridges;
    if bridges.is_empty() {
        return None;
    }
    let mut c = String::new();
    let mut push = |line: String| {
        let _ = writeln!(c, "{line}");
    };
    let cluster = spec.name_in_dns();
    let domain = domain(cluster);
    for line in [
        // Ignore the host's configuration.
        "no-hosts",
        "no-resolv",
        "no-poll",
        "pid-file=",
        "log-facility=-",
        // Changing user or group would clear the parent-death signal (PR_SET_PDEATHSIG in prctl(2)).
        "user=root",
        "group=root",
        "bind-dynamic",
        "except-interface=lo",
        // Only dnsmasq assigns addresses in the range, so it does not need to ping an address before leasing it.
        "no-ping",
        "dhcp-authoritative",
        "dhcp-rapid-commit",
        "quiet-ra",
        "domain-needed",
        "bogus-priv",
        "cache-size=1000",
    ] {
        push(line.to_owned());
    }
    push(format!("domain={domain}"));
    push(format!("local=/{domain}/"));
    let only = if spec.has_nat() { String::new() } else { format!("/{cluster}/") };
    push(format!("server={only}{}#{}", forwarder.ip(), forwarder.port()));
    // A machine on several networks gets only one default route. It goes through the first network with NAT, or through
    // the first network if none has NAT.
    let default_route = bridges.iter().position(|b| b.dhcp && b.nat).or(bridges.iter().position(|b| b.dhcp));
    for (i, bridge) in bridges.iter().enumerate() {
        let name = &bridge.name;
        let has_address = !bridge.addresses.is_empty();
        if has_address {
            push(format!("interface={name}"));
        }
        if has_address && !bridge.dhcp {
            push(format!("no-dhcp-interface={name}"));
        }
        for address in bridge.addresses.iter().filter(|_| bridge.dhcp) {
            match address {
                IpNet::V4(net) => {
                    if let Some((start, end)) = range_v4(*net, bridge) {
                        push(format!("dhcp-range=set:{name},{start},{end},{},{LEASE}", net.netmask()));
                    }
                }
                IpNet::V6(net) => {
                    let (start, end) = range_v6(*net);
                    // Offer stateful DHCPv6 to clients that request it. Other clients use SLAAC, and dnsmasq gives
                    // their IPv6 addresses the hostnames from their DHCPv4 leases.
                    push("enable-ra".to_owned());
                    push(format!("dhcp-range=set:{name},{start},{end},slaac,ra-names,64,{LEASE}"));
                    let lifetime = if Some(i) == default_route { ",10,1800" } else { ",10,0" };
                    push(format!("ra-param={name},mtu:{}{lifetime}", bridge.mtu));
                }
            }
        }
        if bridge.dhcp && Some(i) != default_route {
            push(format!("dhcp-option=tag:{name},option:router"));
        }
        if bridge.dhcp && bridge.mtu != 1500 {
            push(format!("dhcp-option=tag:{name},option:mtu,{}", bridge.mtu));
        }
        for host in &bridge.hosts {
            let v4 = host.addresses.iter().find(|a| a.is_ipv4());
            let v6 = host.addresses.iter().find(|a| a.is_ipv6());
            let addresses: String = [v4, v6].iter().flatten().map(|a| format!(",{a}")).collect();
            // A node's plain name resolves to its address on its first network. Its addresses on other networks are
            // named `NODE.NETWORK.DOMAIN`.
            let known = bridges[..i].iter().any(|b| b.hosts.iter().any(|h| h.name == host.name));
            let names = if known {
                format!("{0}.{name}.{cluster},{0}.{name}.{domain}", host.name)
            } else {
                format!("{0}.{cluster},{0}.{domain},{0}", host.name)
            };
            if !addresses.is_empty() {
                push(format!("host-record={names}{addresses}"));
                let v4 = v4.map(|a| format!(",{a}")).unwrap_or_default();
                let v6 = v6.map(|a| format!(",[{a}]")).unwrap_or_default();
                if bridge.dhcp {
                    push(format!("dhcp-host={}{v4}{v6},{}", host.mac, host.name));
                }
            }
        }
    }
    Some(c)
}

/// Returns the lines that give [`HOST_NAME`] the host's address on the uplink.
pub(crate) fn host_record(address: IpAddr) -> String {
    format!("local=/{HOST_NAME}/\nhost-record={HOST_NAME},{address}\n")
}

/// Returns dnsmasq's arguments. Leases persist across restarts.
///
/// A process in a rootless session cannot change its groups, and dnsmasq tries to change them in every mode except
/// `--no-daemon`.
pub(crate) fn arguments(spec: &HostNetworkSpec, config: &Path, in_session: bool) -> [OsString; 3] {
    let option = |name: &str, path: &Path| {
        let mut option = OsString::from(name);
        option.push(path);
        option
    };
    [
        if in_session { "--no-daemon" } else { "--keep-in-foreground" }.into(),
        option("--conf-file=", config),
        option("--dhcp-leasefile=", &spec.dir.join("leases")),
    ]
}

/// Returns the DHCP range in an IPv4 prefix, or `None` if no address is free.
///
/// The fixed addresses divide the prefix into gaps of free addresses. The range is placed in whichever gap allows the
/// most leases. Up to half of that gap, at its start, is left free for future nodes.
fn range_v4(net: Ipv4Net, bridge: &BridgeSpec) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let network = u32::from(net.network());
    let fixed = bridge.hosts.iter().flat_map(|h| &h.addresses);
    let single = fixed
        .filter_map(|address| match address {
            IpAddr::V4(a) if net.contains(a) => Some(u32::from(*a)),
            _ => None,
        })
        .chain([network, net.addr().into(), net.broadcast().into()]);
    let reserved = bridge.reserved.iter().filter_map(|range| match range {
        IpNet::V4(range) => Some((range.network().into(), range.broadcast().into())),
        IpNet::V6(_) => None,
    });
    let mut taken: Vec<(u32, u32)> = single.map(|a| (a, a)).chain(reserved).collect();
    taken.sort_unstable();
    let mut last = network;
    let ranges = taken.into_iter().filter_map(|(first, end)| {
        let before = last;
        last = last.max(end);
        let free = first.checked_sub(before.saturating_add(1)).filter(|free| *free > 0)?;
        let preferred = network.saturating_add(DEFAULT_START).max(before.saturating_add(NODE_MARGIN));
        let start = preferred.min(before + 1 + free / 2);
        Some((start, (before + free).min(start.saturating_add(MAX_LEASES - 1))))
    });
    // Among ranges of equal size, pick the first.
    let (start, end) = ranges.max_by_key(|(start, end)| (end - start, u32::MAX - start))?;
    Some((start.into(), end.into()))
}

/// Returns the DHCP range in an IPv6 prefix: `::1:0` to `::1:ffff`. Node addresses lie below it, starting at `::2`.
fn range_v6(net: Ipv6Net) -> (Ipv6Addr, Ipv6Addr) {
    let network = u128::from(net.network());
    ((network | 0x1_0000).into(), (network | 0x1_ffff).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{HostEntry, dns_forwarder::ADDRESS};
    use proptest::prelude::*;

    fn bridge(net: &str, nodes: u32) -> BridgeSpec {
        let net: IpNet = net.parse().unwrap();
        let IpAddr::V4(first) = net.network() else { panic!("v4 only") };
        BridgeSpec {
            name: "lan".into(),
            addresses: vec![
                format!("{}/{}", Ipv4Addr::from(u32::from(first) + 1), net.prefix_len()).parse().unwrap(),
            ],
            mtu: 1500,
            dhcp: true,
            nat: false,
            hosts: (0..nodes)
                .map(|i| HostEntry {
                    name: format!("node{}", i + 1).parse().unwrap(),
                    mac: "02:00:00:00:00:01".parse().unwrap(),
                    addresses: vec![Ipv4Addr::from(u32::from(first) + 2 + i).into()],
                })
                .collect(),
            reserved: vec![],
        }
    }

    #[test]
    fn ranges_leave_space_for_new_nodes() {
        let range = |net: &str, nodes| {
            let b = bridge(net, nodes);
            let IpNet::V4(n) = b.addresses[0] else { panic!() };
            range_v4(n, &b).map(|(a, b)| format!("{a}-{b}"))
        };
        assert_eq!(range("10.88.0.0/24", 3).unwrap(), "10.88.0.100-10.88.0.254");
        assert_eq!(range("10.88.0.0/24", 100).unwrap(), "10.88.0.151-10.88.0.254");
        assert_eq!(range("10.88.0.0/24", 200).unwrap(), "10.88.0.228-10.88.0.254");
        assert_eq!(range("10.88.0.0/24", 250).unwrap(), "10.88.0.253-10.88.0.254");
        assert_eq!(range("10.0.0.0/28", 3).unwrap(), "10.0.0.10-10.0.0.14");
        assert_eq!(range("10.0.0.0/8", 3).unwrap(), "10.0.0.100-10.0.16.99");
        assert_eq!(range("10.0.0.0/30", 1), None);
    }

    #[test]
    fn a_high_fixed_address_leaves_the_range_below_it() {
        for high in [200, 250, 254] {
            let mut b = bridge("10.88.0.0/24", 3);
            b.hosts[2].addresses = vec![Ipv4Addr::new(10, 88, 0, high).into()];
            let IpNet::V4(net) = b.addresses[0] else { panic!() };
            let range = range_v4(net, &b).map(|(a, b)| (a.octets()[3], b.octets()[3]));
            assert_eq!(range, Some((100, high - 1)));
        }
    }

    #[test]
    fn reserved_ranges_are_not_leased() {
        let mut b = bridge("10.88.0.0/24", 3);
        let IpNet::V4(net) = b.addresses[0] else { panic!() };
        for (reserved, range) in [
            ("10.88.0.192/27", (98, 191)),
            ("10.88.0.64/26", (177, 254)),
            ("10.88.0.0/25", (177, 254)),
            ("fd88::2:0/112", (100, 254)),
        ] {
            b.reserved = vec![reserved.parse().unwrap()];
            let leased = range_v4(net, &b).map(|(a, b)| (a.octets()[3], b.octets()[3]));
            assert_eq!(leased, Some(range), "{reserved}");
        }
    }

    proptest! {
        /// For any fixed addresses, the range excludes all of them and covers at least half of the largest gap.
        #[test]
        fn range_covers_half_of_the_largest_gap(
            prefix in 16u8..=32,
            fixed in proptest::collection::vec(any::<u32>(), 0..40),
        ) {
            let net = Ipv4Net::new(Ipv4Addr::new(10, 88, 0, 1), prefix).unwrap();
            let mut b = bridge("10.88.0.0/24", 1);
            b.addresses = vec![net.into()];
            let address = |n: u32| u32::from(net.network()) + n % 2u32.pow(32 - u32::from(prefix));
            b.hosts[0].addresses = fixed.iter().map(|n| Ipv4Addr::from(address(*n)).into()).collect();
            let is_fixed = |n: u32| {
                n == u32::from(net.addr()) || b.hosts[0].addresses.contains(&Ipv4Addr::from(n).into())
            };
            let hosts = u32::from(net.network()) + 1..u32::from(net.broadcast());
            let (mut longest, mut free) = (0u32, 0u32);
            for n in hosts.clone() {
                free = if is_fixed(n) { 0 } else { free + 1 };
                longest = longest.max(free);
            }
            match range_v4(net, &b) {
                None => prop_assert_eq!(longest, 0),
                Some((start, end)) => {
                    let (start, end) = (u32::from(start), u32::from(end));
                    prop_assert!(start <= end && hosts.contains(&start) && hosts.contains(&end));
                    prop_assert!(!(start..=end).any(is_fixed));
                    prop_assert!(end - start + 1 >= longest.div_ceil(2).min(MAX_LEASES));
                }
            }
        }
    }

    #[test]
    fn config_of_two_networks() {
        let mut lan = bridge("10.88.0.0/24", 1);
        lan.addresses.push("fd88::1/64".parse().unwrap());
        lan.hosts[0].addresses.push("fd88::2".parse().unwrap());
        let mut storage = bridge("10.99.0.0/24", 1);
        storage.name = "storage".into();
        storage.mtu = 9000;
        lan.nat = true;
        let spec = HostNetworkSpec {
            cluster: "demo".parse().unwrap(),
            dns_name: None,
            dir: "/var/lib/x".into(),
            bridges: vec![lan, storage],
            publish: vec![],
            host_routes: vec![],
            services: Vec::new(),
        };
        let all = config(&spec, ADDRESS).unwrap();
        let changing = all.split_once("cache-size=1000\n").unwrap().1;
        insta::assert_snapshot!(changing, @r"
        domain=demo.internal
        local=/demo.internal/
        server=127.0.0.1#1053
        interface=lan
        dhcp-range=set:lan,10.88.0.100,10.88.0.254,255.255.255.0,1h
        enable-ra
        dhcp-range=set:lan,fd88::1:0,fd88::1:ffff,slaac,ra-names,64,1h
        ra-param=lan,mtu:1500,10,1800
        host-record=node1.demo,node1.demo.internal,node1,10.88.0.2,fd88::2
        dhcp-host=02:00:00:00:00:01,10.88.0.2,[fd88::2],node1
        interface=storage
        dhcp-range=set:storage,10.99.0.100,10.99.0.254,255.255.255.0,1h
        dhcp-option=tag:storage,option:router
        dhcp-option=tag:storage,option:mtu,9000
        host-record=node1.storage.demo,node1.storage.demo.internal,10.99.0.2
        dhcp-host=02:00:00:00:00:01,10.99.0.2,node1
        ");
        let mut quiet = spec;
        quiet.bridges[0].nat = false;
        quiet.bridges[1].dhcp = false;
        let all = config(&quiet, ADDRESS).unwrap();
        assert!(all.contains("server=/demo/127.0.0.1#1053\n") && !all.contains("server=1"), "{all}");
        let (_, storage) = all.split_once("interface=storage\n").unwrap();
        assert_eq!(
            storage,
            "no-dhcp-interface=storage\nhost-record=node1.storage.demo,node1.storage.demo.internal,10.99.0.2\n"
        );
        quiet.bridges.clear();
        assert_eq!(config(&quiet, ADDRESS), None);
    }

    #[test]
    fn paths_never_appear_in_the_config() {
        let odd = "/var/lib/a#b \"c\", d\ndhcp-script=/bin/evil";
        let dir = Path::new(odd).to_owned();
        let spec = HostNetworkSpec {
            cluster: "demo".parse().unwrap(),
            dns_name: None,
            dir: dir.clone(),
            bridges: vec![bridge("10.88.0.0/24", 1)],
            publish: vec![],
            host_routes: vec![],
            services: Vec::new(),
        };
        let text = config(&spec, ADDRESS).unwrap();
        assert!(!text.contains("evil") && !text.contains("/var/lib"), "{text}");
        let [_, file, leases] = arguments(&spec, &dir.join("dnsmasq.conf"), false);
        assert_eq!(file.to_str().unwrap(), format!("--conf-file={odd}/dnsmasq.conf"));
        assert_eq!(leases.to_str().unwrap(), format!("--dhcp-leasefile={odd}/leases"));
    }
}
