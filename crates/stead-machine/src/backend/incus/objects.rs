//! Builds the instance, network and volume definitions for a machine on a remote. Sends no requests.
//!
//! Each object is labelled with its cluster ([`OWNER`]) and its own name ([`ITSELF`]), and Stead changes an object only
//! if both labels match. If a user copies an object, the copy keeps the labels but has a different name, so Stead
//! leaves it alone.
//!
//! The definitions contain no secrets, because every client that can list instances can read them.

use crate::machine::{Hosting, Machine};
use ipnet::IpNet;
use sha2::{Digest, Sha256};
use std::{collections::BTreeMap, net::IpAddr};
use stead_core::{Bytes, instance as settings};
use stead_incus::{
    requests::instances::NewInstance,
    types::{Config, Devices, Network},
};
use stead_network::BridgeSpec;
use stead_spec::node::{NamespaceBoot, Neighbour};

/// The config key that holds the owning cluster's ID, [`Hosting::owner`].
pub(super) const OWNER: &str = "user.stead.owner";
/// The config key that holds an instance's name or a volume's `POOL/NAME`.
pub(super) const ITSELF: &str = "user.stead.itself";
/// The config key on a volume that holds the name of the machine that uses it.
pub(super) const NODE: &str = "user.stead.node";
/// The project in which all objects are created. In any other project, the networks would have to be OVN networks.
pub const PROJECT: &str = "default";

fn config<const N: usize>(pairs: [(&str, &str); N]) -> Config {
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

pub(super) fn instance_name(spec: &Machine) -> String {
    format!("{}-{}", cluster_name(spec), spec.name)
}

/// Returns the name of the machine's cluster. Every machine on a remote has one.
pub(super) fn cluster_name(spec: &Machine) -> &str {
    spec.cluster.as_ref().map_or("", |cluster| cluster.name.as_str())
}

/// Returns a hash from which a network's name and VXLAN ID are derived.
fn network_hash(hosting: &Hosting, bridge: &str) -> u32 {
    let digest = Sha256::digest(format!("{}/{bridge}", hosting.owner));
    u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
}

/// Returns the network's name on the remote. The name is kept short because it must still be a valid interface name
/// with the suffix `-vx`.
pub(super) fn network_name(hosting: &Hosting, bridge: &str) -> String {
    format!("stead{:07x}", network_hash(hosting, bridge) >> 4)
}

/// Returns the config of a bridge network that exists on every member.
///
/// Every member's bridge gets the same IP address: the one that this host would have if the cluster ran locally. Each
/// member therefore acts as the router and DNS server for its own instances. On a clustered remote, multicast VXLAN
/// connects the bridges.
pub(super) fn network(hosting: &Hosting, domain: &str, bridge: &BridgeSpec, is_cluster: bool) -> Config {
    let mut all =
        config([(OWNER, &hosting.owner), ("bridge.mtu", &bridge.mtu.to_string()), ("dns.domain", domain)]);
    for (family, is_v4) in [("ipv4", true), ("ipv6", false)] {
        let address = bridge.addresses.iter().find(|address| address.addr().is_ipv4() == is_v4);
        all.insert(format!("{family}.address"), address.map_or("none".to_owned(), ToString::to_string));
        if address.is_some() {
            all.insert(format!("{family}.nat"), bridge.nat.to_string());
            // Disable DHCP. Otherwise every member would run a DHCP server, and all of them would respond to each
            // request.
            all.insert(format!("{family}.dhcp"), "false".to_owned());
        }
    }
    let internal = stead_network::domain(domain);
    let records = bridge.hosts.iter().filter(|host| !host.addresses.is_empty()).map(|host| {
        let addresses: Vec<String> = host.addresses.iter().map(IpAddr::to_string).collect();
        format!("host-record={0}.{domain},{0}.{internal},{0},{1}\n", host.name, addresses.join(","))
    });
    all.insert("raw.dnsmasq".to_owned(), records.chain([format!("local=/{internal}/\n")]).collect());
    if is_cluster {
        // A VXLAN ID has 24 bits, and 0 selects the default ID.
        let id = (network_hash(hosting, &bridge.name) >> 8).max(2).to_string();
        all.extend(config([("tunnel.vx.protocol", "vxlan"), ("tunnel.vx.id", &id)]));
    }
    all
}

/// Returns the IPv4 and IPv6 prefixes in a network's config.
pub(super) fn prefixes(network: &Network) -> impl Iterator<Item = IpNet> {
    ["ipv4.address", "ipv6.address"].into_iter().filter_map(|key| network.config.get(key)?.parse().ok())
}

/// Returns a subnet of the bridge that overlaps one in use on the remote, and the user of that one. Each entry of
/// `taken` is an IP prefix and a description of the network or member that uses it.
pub(super) fn find_overlap(bridge: &BridgeSpec, taken: &[(IpNet, String)]) -> Option<(IpNet, String)> {
    bridge.addresses.iter().find_map(|own| {
        let (_, user) =
            taken.iter().find(|(other, _)| own.contains(&other.addr()) || other.contains(&own.addr()))?;
        Some((own.trunc(), user.clone()))
    })
}

/// Returns the config of a disk's volume.
pub(super) fn volume(spec: &Machine, hosting: &Hosting, itself: &str, size: Bytes) -> Config {
    config([
        (OWNER, &hosting.owner),
        (ITSELF, itself),
        (NODE, spec.name.as_str()),
        ("size", &size.0.to_string()),
    ])
}

/// Returns the instance definition, without an image source.
///
/// `volumes` names the volume of each disk, in order. The instance uses the default profile, but does not inherit the
/// devices listed in `unwanted`.
pub(super) fn instance(
    spec: &Machine,
    hosting: &Hosting,
    pool: &str,
    unwanted: &[String],
    volumes: &[String],
) -> NewInstance {
    let mut own = config([
        (OWNER, &hosting.owner),
        (ITSELF, &instance_name(spec)),
        (settings::GROUP, &hosting.group),
        (settings::GROUP_MODE, "spread"),
        (settings::GROUP_STRENGTH, "preferred"),
        (settings::GROUP_DOMAINS, "preferred"),
        // Never move the instance. Its volumes are local to its member, and the nested cluster tolerates the loss of a
        // node.
        (settings::PIN, "true"),
        ("cluster.evacuate", "stop"),
        // Set these keys explicitly, so that the profile cannot change them.
        ("boot.autostart", "true"),
        ("security.protection.delete", "false"),
        ("security.nesting", "true"),
        ("security.privileged", &hosting.privileged.to_string()),
    ]);
    if hosting.privileged {
        // The engine's AppArmor profile denies writes to /proc that kubelet and runc need (canonical/lxd#6013,
        // lxc/incus#2623).
        own.extend(config([("raw.lxc", "lxc.apparmor.profile=unconfined")]));
    }
    own.extend(spec.cpus.map(|cpus| ("limits.cpu".to_owned(), cpus.to_string())));
    own.extend(spec.memory.map(|memory| ("limits.memory".to_owned(), memory.0.to_string())));
    let mut devices: Devices =
        unwanted.iter().map(|name| (name.clone(), config([("type", "none")]))).collect();
    devices.insert("root".to_owned(), config([("type", "disk"), ("path", "/"), ("pool", pool)]));
    for (nic, mac) in spec.bridge_ports() {
        let (network, mac) = (network_name(hosting, &nic.bridge), mac.to_string());
        let device =
            config([("type", "nic"), ("network", &network), ("name", &nic.interface), ("hwaddr", &mac)]);
        devices.insert(nic.interface.clone(), device);
    }
    for (disk, volume) in spec.disks().zip(volumes) {
        let device =
            config([("type", "disk"), ("pool", pool), ("source", volume), ("path", &disk_dir(&disk.serial))]);
        devices.insert(format!("disk-{}", disk.serial), device);
    }
    NewInstance {
        name: instance_name(spec),
        config: own,
        devices,
        description: format!("node {} of Stead's cluster {}", spec.name, cluster_name(spec)),
        ..NewInstance::default()
    }
}

/// The directory in the instance that holds the node spec.
pub(super) const SPEC_DIR: &str = "/machine/spec";
/// The directory in the image that holds the layers, in numbered subdirectories.
pub(super) const LAYERS_DIR: &str = "/machine/layers";

fn disk_dir(serial: &str) -> String {
    format!("/machine/disks/{serial}")
}

/// Returns the boot configuration for the instance's init. `routers` holds the addresses of the bridges on the member
/// that hosts the instance.
pub(super) fn boot(spec: &Machine, routers: Vec<Neighbour>) -> NamespaceBoot {
    let disks: BTreeMap<_, _> =
        spec.disks().map(|disk| (disk.serial.clone(), disk_dir(&disk.serial).into())).collect();
    NamespaceBoot {
        layers: (0..spec.layers().count()).map(|n| format!("{LAYERS_DIR}/{n}").into()).collect(),
        spec_dir: SPEC_DIR.into(),
        disks,
        root_limit: spec.memory.map(|memory| Bytes(memory.0 / 2)),
        neighbours: routers,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Accelerator, stored::tests::machine};
    use stead_network::HostEntry;

    fn hosting(owner: &str) -> Hosting {
        Hosting {
            remote: "home".parse().unwrap(),
            fleet: "/f".into(),
            network: "/n".into(),
            owner: owner.into(),
            group: "demo".into(),
            privileged: false,
        }
    }

    fn lan() -> BridgeSpec {
        let host = HostEntry {
            name: "node1".parse().unwrap(),
            mac: machine(Accelerator::Tcg).nics[0].mac,
            addresses: vec!["10.88.0.2".parse().unwrap()],
        };
        BridgeSpec {
            name: "lan".into(),
            addresses: vec!["10.88.0.1/24".parse().unwrap()],
            mtu: 1400,
            dhcp: true,
            nat: true,
            hosts: vec![host],
            reserved: Vec::new(),
        }
    }

    #[test]
    fn networks_of_two_clusters_are_distinct() {
        let [one, other] = ["a", "b"].map(|owner| network(&hosting(owner), "demo", &lan(), true));
        assert_ne!(one["tunnel.vx.id"], other["tunnel.vx.id"]);
        assert_ne!(network_name(&hosting("a"), "lan"), network_name(&hosting("b"), "lan"));
        assert!(format!("{}-vx", network_name(&hosting("a"), "lan")).len() <= 15);
        assert_eq!((&*one["ipv4.address"], &*one["ipv6.address"]), ("10.88.0.1/24", "none"));
        assert_eq!(
            one["raw.dnsmasq"],
            "host-record=node1.demo,node1.demo.internal,node1,10.88.0.2\nlocal=/demo.internal/\n"
        );
        assert!(!network(&hosting("a"), "demo", &lan(), false).contains_key("tunnel.vx.id"));
    }

    #[test]
    fn overlapping_subnets_are_detected() {
        let overlap = |prefix: &str| {
            find_overlap(&lan(), &[(prefix.parse().unwrap(), "the remote's network br".to_owned())])
        };
        assert_eq!(overlap("10.89.0.1/24"), None);
        let expected = ("10.88.0.0/24".parse().unwrap(), "the remote's network br".to_owned());
        assert_eq!(overlap("10.88.1.5/16"), Some(expected));
        assert!(overlap("10.88.0.7/32").is_some());
    }

    #[test]
    fn instance_matches_the_machine_spec() {
        let created = instance(
            &machine(Accelerator::Tcg),
            &hosting("a"),
            "local",
            &["eth0".to_owned(), "wan".to_owned()],
            &["v".to_owned()],
        );
        assert_eq!((&*created.name, &*created.config["limits.memory"]), ("demo-node1", "1610612736"));
        assert_eq!(created.devices["wan"]["type"], "none");
        assert_eq!(created.devices["eth0"]["hwaddr"], "02:00:00:00:00:01");
        assert_eq!(
            boot(&machine(Accelerator::Tcg), Vec::new()).disks["data"].to_str(),
            Some(&*created.devices["disk-data"]["path"])
        );
    }
}
