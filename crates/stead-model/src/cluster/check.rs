//! What a cluster file cannot mean, found before anything is started: addresses, networks, resources and published ports
//! that no node can have. Each error has the path of its key.

use super::{
    BackendChoice, COMPUTED_MACS, ClusterSpec, Engine, EngineKind, MachineDefaults, Network, Nodes, Publish,
    ResolvedNode,
    lab::{NODE, ROUTER, TESTER},
};
use crate::{
    preseed,
    recipe::SystemSpec,
    sizes::{Bytes, Memory},
    topology::Topology,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::{collections::BTreeMap, net::IpAddr};

/// A key's path (`networks[1].ipv4`) and what is wrong with it.
pub(super) type Fault = (String, String);

/// Names that the kernel uses in every network namespace, or for all interfaces together, and ours.
const TAKEN_LINKS: [&str; 14] = [
    "lo", "all", "default", "tunl0", "gre0", "gretap0", "erspan0", "ip_vti0", "ip6_vti0", "sit0", "ip6tnl0",
    "ip6gre0", "dummy0", "uplink",
];
/// A node with services boots in this; less is a mistake of the unit.
const LEAST_MEMORY: Bytes = Bytes::mib(32);
/// Kernel and initrd of a VM take half of it.
const LEAST_VM_MEMORY: Bytes = Bytes::mib(128);
/// An engine's daemon alone takes 150 MiB.
const LEAST_ENGINE_MEMORY: Bytes = Bytes::mib(256);
/// More than any host has.
const MOST_CPUS: u32 = 1024;

/// IPv4 prefixes that no interface can have, and why.
const UNUSABLE_V4: [(&str, &str); 5] = [
    ("0.0.0.0/8", "is reserved"),
    ("127.0.0.0/8", "is loopback"),
    ("169.254.0.0/16", "is link-local"),
    ("224.0.0.0/4", "is multicast"),
    ("240.0.0.0/4", "is reserved"),
];
/// The same of IPv6.
const UNUSABLE_V6: [(&str, &str); 3] =
    [("::/32", "is reserved"), ("fe80::/10", "is link-local"), ("ff00::/8", "is multicast")];

/// Everything of this module.
pub(super) fn check(spec: &ClusterSpec) -> Result<(), Fault> {
    machines(spec)?;
    hardware_addresses(&spec.nodes)?;
    roles(spec)?;
    host_on_first_network(spec)?;
    networks(&spec.networks)?;
    carried(spec)?;
    addresses(spec)?;
    let topology = Topology::of(spec)?;
    faults(spec, &topology)?;
    publish(&spec.publish)?;
    names(spec)?;
    if let Some(Engine::Full(options)) = &spec.engine {
        preseed::check(options.kind, &options.preseed)
            .map_err(|(key, why)| (format!("engine.preseed{key}"), why))?;
        if let Some(pressure) = options.pressure {
            let members = spec.resolve().into_iter().filter(|node| node.is_member);
            let amounts = members.filter_map(|node| node.memory?.amount());
            pressure.check(options.kind, amounts.min())?;
        }
    }
    match (&spec.kubernetes, spec.engine_kind()) {
        (Some(_), Some(kind)) if !kind.has_control_planes() => {
            let why = format!("kubernetes: has the options of that engine, and this cluster's is {kind}");
            return Err(("kubernetes".to_owned(), why));
        }
        (section, kind) if section.is_some() || kind.is_some_and(EngineKind::has_control_planes) => {
            drop(spec.kubernetes_nodes()?);
        }
        // The image may still bring Kubernetes: `up` checks again.
        _ => {}
    }
    SystemSpec { sysctl: spec.sysctl.clone(), services: spec.services.clone(), ..Default::default() }
        .check_part()
}

fn machines(spec: &ClusterSpec) -> Result<(), Fault> {
    let has_engine = spec.engine_kind().is_some_and(|kind| kind != EngineKind::None);
    let check = |path: &str, machine: &MachineDefaults, backend: Option<BackendChoice>, is_member: bool| {
        let fail = |key: &str, why: String| Err((format!("{path}.{key}"), why));
        if let Some(n) = machine.cpus.filter(|n| *n == 0 || *n > MOST_CPUS) {
            return fail("cpus", format!("{n} is not between 1 and {MOST_CPUS}"));
        }
        remote(spec, machine, backend).or_else(|(key, why)| fail(key, why.to_owned()))?;
        let mut arguments = machine.kernel_arguments.iter().flatten();
        if let Some(bad) = arguments
            .find(|word| word.is_empty() || word.contains(|c: char| c.is_whitespace() || c.is_control()))
        {
            return fail("kernel_arguments", format!("{bad:?} is not one argument: write them as a list"));
        }
        if let Some(Memory::Amount(amount)) = machine.memory {
            let (least, of) = if has_engine && is_member {
                (LEAST_ENGINE_MEMORY, "a node with an engine")
            } else if let Some(BackendChoice::Fixed(backend)) = backend
                && backend.has_kernel()
            {
                (LEAST_VM_MEMORY, "a VM")
            } else {
                (LEAST_MEMORY, "a node")
            };
            if amount < least {
                return fail("memory", format!("{amount} is too little: {of} needs at least {least}"));
            }
        }
        Ok(())
    };
    check("machine", &spec.machine, spec.machine.backend, true)?;
    for (name, role) in &spec.roles {
        let backend = role.machine.backend.or(spec.machine.backend);
        check(&format!("roles.{name}.machine"), &role.machine, backend, role.is_member(name))?;
    }
    if let Nodes::List(nodes) = &spec.nodes {
        for ((i, node), resolved) in nodes.iter().enumerate().zip(spec.resolve()) {
            let backend = Some(resolved.backend);
            check(&format!("nodes[{i}].machine"), &node.machine, backend, resolved.is_member)?;
        }
    }
    if spec.machine.remote.is_none() {
        return Ok(());
    }
    if !spec.faults.is_empty() {
        return Err(("faults".into(), "links on a remote are not this host's to impair".into()));
    }
    let instance = |node: &crate::NodeName| format!("{}-{node}", spec.name);
    match spec.node_names().iter().map(instance).find(|name| name.len() > LONGEST_INSTANCE_NAME) {
        Some(name) => Err((
            "name".into(),
            format!("instance {name} would have more than {LONGEST_INSTANCE_NAME} characters"),
        )),
        None => Ok(()),
    }
}

/// Incus and LXD take no longer one.
const LONGEST_INSTANCE_NAME: usize = 63;

/// The keys of machines on a remote, and what they cannot have. The error is (key, why).
fn remote(
    spec: &ClusterSpec,
    machine: &MachineDefaults,
    backend: Option<BackendChoice>,
) -> Result<(), (&'static str, &'static str)> {
    let is_remote = matches!(backend, Some(BackendChoice::Fixed(backend)) if backend.is_remote());
    let has_pool = machine.disks.iter().flatten().any(|disk| disk.role == super::DiskRole::Storage);
    match (is_remote, &spec.machine.remote) {
        _ if machine.remote.is_some() && machine.remote != spec.machine.remote => {
            Err(("remote", "all nodes run on one remote: name it in the cluster's own `machine`"))
        }
        (true, None) => Err((
            "backend",
            "needs `remote` in the cluster's `machine`: a name that `stead fleet trust` has given",
        )),
        (false, Some(_)) => Err(("backend", "with `remote`, all nodes have `backend: incus`")),
        (false, None) if machine.privileged.is_some() => Err(("privileged", "is for `backend: incus`")),
        (true, _) if machine.persistent_root == Some(true) => {
            Err(("persistent_root", "disks on a remote are folders, which cannot keep a root"))
        }
        (true, _) if has_pool => {
            Err(("disks", "disks on a remote are folders, which cannot be a storage pool"))
        }
        _ => Ok(()),
    }
}

/// Roles that nodes name are known; those without the engine alone have images of their own.
fn roles(spec: &ClusterSpec) -> Result<(), Fault> {
    if let Nodes::List(nodes) = &spec.nodes {
        for (i, node) in nodes.iter().enumerate() {
            let Some(role) = &node.role else { continue };
            if ![NODE, ROUTER, TESTER].contains(&role.as_str()) && !spec.roles.contains_key(role) {
                let known: Vec<&str> = spec.roles.keys().map(|role| role.as_str()).collect();
                let known = [&[NODE, ROUTER, TESTER][..], &known[..]].concat().join(", ");
                return Err((format!("nodes[{i}].role"), format!("{role} is not a role: there are {known}")));
            }
        }
    }
    if let Nodes::Roles(counts) = &spec.nodes {
        for (i, (role, count)) in counts.0.iter().enumerate() {
            let key = format!("nodes.{role}");
            if counts.0[..i].iter().any(|(other, _)| other == role) {
                return Err((key, format!("{role} is listed twice")));
            }
            // Names of 48 characters, with a number of up to four digits at their end.
            if *count > 0 && role.as_str().len() > 44 {
                return Err((key, format!("{role} is too long for a role: its nodes have a number, too")));
            }
        }
    }
    for node in spec.resolve() {
        if node.is_member && node.image.is_some() {
            return Err((
                format!("roles.{}.image", node.role),
                "members of the engine's cluster boot the cluster's image: the role needs `engine: false`"
                    .to_owned(),
            ));
        }
    }
    Ok(())
}

/// Networks that others carry.
fn carried(spec: &ClusterSpec) -> Result<(), Fault> {
    for (i, network) in spec.networks.iter().enumerate() {
        let fail = |key: &str, why: String| Err((format!("networks[{i}].{key}"), why));
        if network.over.is_empty() {
            return match (network.vlan, network.bond) {
                (Some(_), _) => fail("vlan", "needs `over`: the network that carries it".to_owned()),
                (_, Some(_)) => fail("bond", "needs `over`: the networks that carry it".to_owned()),
                (None, None) => continue,
            };
        }
        if i == 0 {
            return fail(
                "over",
                "the first network has a bridge of its own: agents are reached on it".to_owned(),
            );
        }
        let is_before = |over: &&String| spec.networks[..i].iter().any(|other| other.name == **over);
        if let Some(over) = network.over.iter().find(|over| !is_before(over)) {
            return fail("over", format!("{over} is not a network above {}", network.name));
        }
        match network.vlan {
            Some(id) if !(1..=4094).contains(&id) => {
                return fail("vlan", format!("{id} is not between 1 and 4094"));
            }
            Some(_) if network.over.len() > 1 => {
                return fail("over", "one network carries it; make a bond of several first".to_owned());
            }
            Some(_) if network.bond.is_some() => {
                return fail("bond", "is for networks without `vlan`".to_owned());
            }
            Some(id) => {
                let same = |other: &&Network| other.vlan == Some(id) && other.over == network.over;
                if let Some(other) = spec.networks[..i].iter().find(same) {
                    return fail("vlan", format!("{id} is already the tag of {}", other.name));
                }
            }
            None if spec.networks[..i].iter().any(|other| {
                network.over.contains(&other.name) && (other.vlan.is_some() || !other.over.is_empty())
            }) =>
            {
                return fail(
                    "over",
                    "a bond is made of networks with bridges or links of their own".to_owned(),
                );
            }
            None => {}
        }
        if network.nat {
            return fail("nat", "this host is not on it".to_owned());
        }
    }
    Ok(())
}

/// Faults are of links that there are, and of such that a link can have.
fn faults(spec: &ClusterSpec, topology: &Topology) -> Result<(), Fault> {
    for (i, rule) in spec.faults.iter().enumerate() {
        let fail = |key: &str, why: String| Err((format!("faults[{i}]{key}"), why));
        if let Err(why) = topology.wire(&rule.link) {
            return fail(".link", why);
        }
        let faults = rule.faults();
        if faults == Default::default() {
            return fail(
                "",
                format!("{}: nothing is wrong: say `delay`, `loss`, `rate` or `down`", rule.link),
            );
        }
        if let Err(e) = faults.changed(&Default::default()) {
            return fail("", e.to_string());
        }
        match (rule.every, rule.lasts) {
            (Some(_), None) => return fail(".every", "needs `for`: how long it lasts each time".to_owned()),
            (Some(every), Some(lasts)) if every.0 <= lasts.0 => {
                return fail(".every", format!("{every} is not longer than it lasts, which is {lasts}"));
            }
            _ => {}
        }
    }
    Ok(())
}

fn hardware_addresses(nodes: &Nodes) -> Result<(), Fault> {
    let Nodes::List(nodes) = nodes else { return Ok(()) };
    for (i, node) in nodes.iter().enumerate() {
        let Some(mac) = node.mac else { continue };
        let fail = |why: String| Err((format!("nodes[{i}].mac"), format!("{mac} {why}")));
        if mac.0[0] & 1 != 0 {
            return fail("is the address of a group, not of an interface".to_owned());
        }
        if mac.0.starts_with(&COMPUTED_MACS) {
            return fail("is in the range of virtual machines of Stead's".to_owned());
        }
        if let Some(other) = nodes[..i].iter().find(|other| other.mac == Some(mac)) {
            return fail(format!("is also that of {}", other.name));
        }
    }
    Ok(())
}

/// On bare metal the host's addresses are not Stead's to set, and `host: 0` only means that the nodes get no name server.
fn host_on_first_network(spec: &ClusterSpec) -> Result<(), Fault> {
    let is_bare_metal =
        matches!(&spec.nodes, Nodes::List(nodes) if nodes.iter().all(|node| node.mac.is_some()));
    if spec.networks.first().is_some_and(|first| first.host == Some(0) && (first.nat || !is_bare_metal)) {
        let why = "the first network needs an address for this host, because agents are reached on it: remove `host: 0`";
        return Err(("networks[0].host".to_owned(), why.to_owned()));
    }
    Ok(())
}

fn networks(networks: &[Network]) -> Result<(), Fault> {
    let mut prefixes: Vec<(IpNet, &str)> = Vec::new();
    for (i, network) in networks.iter().enumerate() {
        let name = network.name.as_str();
        let fail = |key: &str, why: String| Err((format!("networks[{i}].{key}"), why));
        if TAKEN_LINKS.contains(&name) {
            return fail("name", format!("{name:?} is a name that the kernel uses itself"));
        }
        if let Some(p) = network.ipv4
            && let Some(why) = unusable(p.into())
        {
            return fail("ipv4", format!("{p} {why}: no node can have an address of it"));
        }
        if let Some(p) = network.ipv6
            && let Some(why) = unusable(p.into())
        {
            return fail("ipv6", format!("{p} {why}: no node can have an address of it"));
        }
        for (key, prefix) in prefixes_of(network) {
            if let Some((other, whose)) = prefixes.iter().find(|(p, _)| overlap(p, &prefix)) {
                return fail(key, format!("{prefix} overlaps with {other} of network {whose}"));
            }
            prefixes.push((prefix, name));
        }
        for (n, node) in network.nodes.iter().flatten().enumerate() {
            if network.nodes.iter().flatten().take(n).any(|other| other == node) {
                return fail("nodes", format!("{node} is listed twice"));
            }
        }
    }
    Ok(())
}

pub(super) fn prefixes_of(network: &Network) -> impl Iterator<Item = (&'static str, IpNet)> {
    let v4 = network.ipv4.map(|p| ("ipv4", IpNet::V4(p.trunc())));
    v4.into_iter().chain(network.ipv6.map(|p| ("ipv6", IpNet::V6(p.trunc()))))
}

pub(super) fn overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

pub(super) fn unusable(prefix: IpNet) -> Option<&'static str> {
    let v4 = UNUSABLE_V4.iter().filter_map(|(p, why)| Some((IpNet::V4(p.parse::<Ipv4Net>().ok()?), *why)));
    let v6 = UNUSABLE_V6.iter().filter_map(|(p, why)| Some((IpNet::V6(p.parse::<Ipv6Net>().ok()?), *why)));
    v4.chain(v6).find(|(p, _)| overlap(p, &prefix)).map(|(_, why)| why)
}

/// Fixed addresses are free host addresses of the first network; all nodes' addresses differ.
fn addresses(spec: &ClusterSpec) -> Result<(), Fault> {
    let Some(network) = spec.networks.first() else { return Ok(()) };
    let nodes = if let Nodes::List(nodes) = &spec.nodes { &nodes[..] } else { &[] };
    let host: Vec<IpAddr> = network.host_addresses().iter().map(IpNet::addr).collect();
    for (i, node) in nodes.iter().enumerate() {
        for address in &node.addresses {
            let fail = |why: String| Err((format!("nodes[{i}].addresses"), format!("{address} {why}")));
            let prefixes: Vec<IpNet> = prefixes_of(network).map(|(_, p)| p).collect();
            let Some(prefix) = prefixes.iter().find(|p| p.contains(address)) else {
                let all: Vec<String> = prefixes.iter().map(IpNet::to_string).collect();
                return fail(format!("is not in {}, the first network's", all.join(" or ")));
            };
            let broadcast = address.is_ipv4() && *address == prefix.broadcast();
            if *address == prefix.network() || broadcast {
                return fail(format!("is the network's or the broadcast address of {prefix}"));
            }
            if host.contains(address) {
                return fail("is this host's on that network".to_owned());
            }
        }
        for family in [IpAddr::is_ipv4 as fn(&IpAddr) -> bool, IpAddr::is_ipv6] {
            let of_family: Vec<&IpAddr> = node.addresses.iter().filter(|a| family(a)).collect();
            if let [one, other, ..] = of_family.as_slice() {
                return Err((
                    format!("nodes[{i}].addresses"),
                    format!("{one} and {other}: a node has one address of each family"),
                ));
            }
        }
    }
    let on_networks = spec.networks.iter().flat_map(Network::host_addresses);
    let mut seen: BTreeMap<IpAddr, String> =
        on_networks.map(|address| (address.addr(), "this host".to_owned())).collect();
    for node in spec.resolve() {
        for nic in &node.nics {
            let network = spec.networks.iter().find(|network| network.name == nic.network);
            if let Some(why) = network.and_then(|network| numbered_out(&node, network, &nic.addresses)) {
                return Err((key_of_number(spec, &node), format!("{why} on network {}", nic.network)));
            }
            for address in nic.addresses.iter().map(IpNet::addr) {
                if let Some(other) = seen.insert(address, node.name.to_string()) {
                    let why = format!("{address} is already that of {other}");
                    return Err((key_of_number(spec, &node), why));
                }
            }
        }
    }
    Ok(())
}

/// Why a node's number gives it no address of its own on a network.
fn numbered_out(node: &ResolvedNode, network: &Network, addresses: &[IpNet]) -> Option<String> {
    let is_of = |prefix: IpNet, ip: IpAddr| {
        prefix.contains(&ip) && ip != prefix.network() && (ip.is_ipv6() || ip != prefix.broadcast())
    };
    let has_place = |address: &IpNet| prefixes_of(network).any(|(_, prefix)| is_of(prefix, address.addr()));
    let lost = addresses.iter().find(|address| !has_place(address))?;
    Some(format!("{} has number {}: {} is no address of a node", node.name, node.number, lost.addr()))
}

/// The key that gives a node its number.
fn key_of_number(spec: &ClusterSpec, node: &ResolvedNode) -> String {
    match &spec.nodes {
        Nodes::List(_) => format!("nodes[{}].addresses", node.index),
        Nodes::Count(_) => "nodes".to_owned(),
        Nodes::Roles(_) => format!("nodes.{}", node.role),
    }
}

fn publish(all: &[Publish]) -> Result<(), Fault> {
    for (i, one) in all.iter().enumerate() {
        let fail = |why: String| Err((format!("publish[{i}]"), format!("{one}: {why}")));
        let ip = one.listen.ip();
        if ip.is_multicast() || matches!(ip, IpAddr::V4(ip) if ip.is_broadcast()) {
            return fail(format!("{ip} is not an address of this host"));
        }
        if let Some(other) = published_already(&all[..i], one) {
            return fail(format!("the port is already published by {other}"));
        }
    }
    Ok(())
}

/// The one of `all` that listens where `one` wants to.
pub(super) fn published_already<'a>(all: &'a [Publish], one: &Publish) -> Option<&'a Publish> {
    let ip = one.listen.ip();
    all.iter().find(|other| {
        let same_address = other.listen.ip() == ip
            || other.listen.ip().is_unspecified() && (other.listen.is_ipv6() || ip.is_ipv4())
            || ip.is_unspecified() && (ip.is_ipv6() || other.listen.is_ipv4());
        one.listen.port() != 0 && other.listen.port() == one.listen.port() && same_address
    })
}

/// Names that a node cannot have.
fn names(spec: &ClusterSpec) -> Result<(), Fault> {
    for (i, name) in spec.node_names().iter().enumerate() {
        let reserved = match name.as_str() {
            "localhost" => Some("is every host's own name"),
            // Members of an engine's cluster are shown as "none" where there is none.
            "none" if spec.engine_kind() != Some(EngineKind::None) => {
                Some("cannot be a member's name: engines say \"none\" where there is none")
            }
            _ => None,
        };
        if let Some(why) = reserved {
            return Err((format!("nodes[{i}].name"), format!("\"{name}\" {why}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::ClusterSpec;

    fn error(yaml: &str) -> String {
        match ClusterSpec::from_yaml("c.yaml", &format!("name: demo\nimage: x\n{yaml}")) {
            Err(e) => e.to_string(),
            Ok(_) => panic!("accepted: {yaml}"),
        }
    }

    /// File, line and key of each kind of what a cluster file cannot mean.
    #[test]
    fn what_a_cluster_file_cannot_mean_is_refused_with_its_line() {
        let lan = "networks:\n- name: lan\n  ipv4: 10.0.0.0/24\n  ipv6: fd00::/64\n";
        let node =
            |address: &str| format!("{lan}nodes:\n- name: a\n  addresses:\n  - {address}\n- name: b\n");
        for (yaml, line, says) in [
            ("nodes: 1\nmachine:\n  memory: 2048\n".to_owned(), 5, "has no unit"),
            ("nodes: 1\nmachine:\n  memory: 1MiB\n".to_owned(), 5, "machine.memory: 1MiB is too little"),
            ("nodes: 1\nengine: incus\nmachine:\n  memory: 200MiB\n".to_owned(), 6, "a node with an engine"),
            ("nodes: 1\nmachine:\n  cpus: 0\n".to_owned(), 5, "machine.cpus: 0 is not between"),
            ("nodes:\n- name: a\n- name: b\n  machine: {cpus: 0}\n".to_owned(), 6, "nodes[1].machine.cpus: 0"),
            ("nodes:\n- name: a\n- name: none\nengine: lxd\n".to_owned(), 5, "nodes[1].name: \"none\""),
            ("nodes:\n- name: localhost\n".to_owned(), 4, "every host's own name"),
            (node("10.0.1.5"), 9, "is not in 10.0.0.0/24 or fd00::/64"),
            (node("10.0.0.0"), 9, "the network's or the broadcast address"),
            (node("10.0.0.255"), 9, "the network's or the broadcast address"),
            (node("10.0.0.1"), 9, "is this host's"),
            (node("10.0.0.3"), 11, "is already that of a"),
            ("nodes: 1\nnetworks:\n- {name: lo, ipv4: 10.0.0.0/24}\n".to_owned(), 5, "the kernel uses itself"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 10.0.0.0/24, nat: true, host: 0}\n".to_owned(), 5, "networks[0].host: the first network needs"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 127.0.0.0/24}\n".to_owned(), 5, "is loopback"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 224.0.0.0/24}\n".to_owned(), 5, "is multicast"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 10.0.0.0/8}\n- {name: b, ipv4: 10.1.0.0/24}\n".to_owned(), 6, "overlaps with 10.0.0.0/8 of network a"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 10.0.0.0/24, ipv6: 'fe80::/64'}\n".to_owned(), 5, "is link-local"),
            ("nodes: 2\npublish:\n- 127.0.0.1:80:node1:80\n- 127.0.0.1:80:node2:80\n".to_owned(), 6, "already published by 127.0.0.1:80:node1:80"),
            ("nodes: 2\npublish:\n- 0.0.0.0:80:node1:80\n- 127.0.0.1:80:node2:80\n".to_owned(), 6, "already published"),
            ("nodes: 1\nsysctl:\n  nonsense: 1\n".to_owned(), 5, "\"nonsense\" is not a kernel parameter"),
            ("nodes: 1\nsysctl:\n  vm.max map: 1\n".to_owned(), 5, "is not a kernel parameter"),
            ("nodes: 1\nservices:\n- name: a b\n  command: [x]\n".to_owned(), 5, "is not a service's name"),
            ("nodes: 1\nservices:\n- name: a\n  command: [x]\n  after: [b]\n- name: b\n  command: [x]\n  after: [a]\n".to_owned(), 4, "wait for each other: a -> b"),
            ("nodes: 1\nservices:\n- name: a\n  command: [x]\n  after: [a]\n".to_owned(), 4, "wait for each other"),
            ("nodes: 1\nservices:\n- name: a\n  command: [x]\n  stop_signal: NONE\n".to_owned(), 7, "is not a signal"),
            ("nodes: 1\nengine:\n  kind: none\n  preseed: {config: {a: b}}\n".to_owned(), 6, "there is no engine"),
            ("nodes: 1\nengine:\n  kind: none\n  pressure: {}\n".to_owned(), 6, "engine.pressure: there is no engine"),
            ("nodes: 1\nengine:\n  kind: kubernetes\n  pressure: {}\n".to_owned(), 6, "is for Incus and LXD"),
            ("nodes: 1\nengine:\n  kind: incus\n  pressure:\n    free: 64\n".to_owned(), 7, "engine.pressure.free: 64B is too little"),
            ("nodes: 1\nengine:\n  kind: incus\n  pressure: {free: 1GiB}\nmachine: {memory: 1GiB}\n".to_owned(), 6, "over half of a node's memory"),
            ("nodes: 1\nengine:\n  kind: incus\n  pressure:\n    moves: true\n".to_owned(), 7, "did you mean"),
            ("nodes: 1\nengine:\n  kind: incus\n  preseed:\n    storage_pools:\n    - name: x\n".to_owned(), 8, "has no driver"),
            ("nodes: 1\nengine:\n  kind: incus\n  preseed:\n    config:\n      core.htps_address: x\n".to_owned(), 8, "did you mean \"core.https_address\""),
        ] {
            let said = error(&yaml);
            assert!(said.starts_with(&format!("c.yaml:{line}")) && said.contains(says), "{yaml}\n{said}");
        }
    }

    #[test]
    fn what_a_cluster_file_may_say_is_taken() {
        for yaml in [
            "nodes: 1\nmachine: {memory: 25%, cpus: 1}",
            "nodes: 1\nmachine: {memory: 64MiB}",
            "nodes: [{name: none}]\nengine: none",
            "nodes: 2\npublish: ['127.0.0.1:80:node1:80', '127.0.0.2:80:node2:80', '[::1]:80:node1:80', '127.0.0.1:0:node1:1', '127.0.0.1:0:node1:2']",
            "nodes: [{name: a, addresses: [10.0.0.9, 'fd00::9']}, {name: b}]\nnetworks: [{name: lan, ipv4: 10.0.0.0/24, ipv6: 'fd00::/64'}]",
            "nodes: 1\nsysctl: {net.ipv4.ip_forward: 1, net/ipv4/conf/eth0.5/forwarding: 1, kernel.core_pattern: '|/bin/x %p'}",
            "nodes: 1\nservices: [{name: a, command: [x], after: [incusd], stop_signal: SIGHUP}]",
            "nodes: 1\nengine: {kind: incus, pressure: {}}\nmachine: {memory: 256MiB}",
            "nodes: 1\nengine: {kind: lxd, pressure: {free: 5GB, move: true}}",
            "nodes: 1\nengine: {kind: lxd, preseed: {config: {core.trust_password: x, user.htps: y}, storage_pools: [{name: default, config: {size: 5GiB}}]}}",
        ] {
            ClusterSpec::from_yaml("c.yaml", &format!("name: demo\nimage: x\n{yaml}"))
                .map_err(|e| format!("{yaml}: {e}"))
                .unwrap();
        }
    }
}
