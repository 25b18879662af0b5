//! Validates a cluster file's addresses, networks, resources and forwarded ports before anything is started. Each error
//! includes the path of the offending key.

use super::{
    BackendChoice, ClusterSpec, Engine, EngineKind, GENERATED_MAC_PREFIX, MachineDefaults, Network, Nodes,
    Publish, ResolvedNode, Targets,
    lab::{NODE, ROUTER, TESTER},
};
use crate::topology::Topology;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::{collections::BTreeMap, net::IpAddr};
use stead_core::{Bytes, KeyError, Memory};
use stead_spec::preseed;

/// Interface names that are reserved by the kernel or by Stead.
const RESERVED_INTERFACE_NAMES: [&str; 14] = [
    "lo", "all", "default", "tunl0", "gre0", "gretap0", "erspan0", "ip_vti0", "ip6_vti0", "sit0", "ip6tnl0",
    "ip6gre0", "dummy0", "uplink",
];
/// The minimum memory for a node with services. A smaller value probably means that the user wrote the wrong unit.
const MIN_MEMORY: Bytes = Bytes::mib(32);
/// The minimum memory for a VM. Its kernel and initrd use about half of this amount.
const MIN_VM_MEMORY: Bytes = Bytes::mib(128);
/// The minimum memory for a node that runs an engine. The engine's daemon alone uses about 150 MiB.
const MIN_ENGINE_MEMORY: Bytes = Bytes::mib(256);
const MAX_CPUS: u32 = 1024;

/// IPv4 ranges that cannot be assigned to an interface, each with the reason.
const UNUSABLE_V4: [(&str, &str); 5] = [
    ("0.0.0.0/8", "is reserved"),
    ("127.0.0.0/8", "is loopback"),
    ("169.254.0.0/16", "is link-local"),
    ("224.0.0.0/4", "is multicast"),
    ("240.0.0.0/4", "is reserved"),
];
/// IPv6 ranges that cannot be assigned to an interface, each with the reason.
const UNUSABLE_V6: [(&str, &str); 3] =
    [("::/32", "is reserved"), ("fe80::/10", "is link-local"), ("ff00::/8", "is multicast")];

/// Runs all checks in this module.
pub(super) fn check(spec: &ClusterSpec) -> Result<(), KeyError> {
    check_machines(spec)?;
    check_mac_addresses(spec)?;
    check_roles(spec)?;
    super::containers::check(spec)?;
    check_host_address(spec)?;
    check_networks(&spec.networks)?;
    super::ssh::check(spec)?;
    check_vlans_and_bonds(spec)?;
    check_addresses(spec)?;
    super::gateways::check(spec)?;
    let topology = Topology::from_spec(spec)?;
    spec.check_networks_of(spec.engine_kind())?;
    check_faults(spec, &topology)?;
    check_publish(&spec.publish)?;
    if let Some(at) = spec.publish.iter().position(|port| port.udp).filter(|_| spec.machine.remote.is_some())
    {
        return Err(KeyError::new(
            format!("publish[{at}]"),
            "a cluster on a remote cannot publish UDP ports",
        ));
    }
    check_host_routes(spec)?;
    check_names(spec)?;
    if let Some(Engine::Full(options)) = &spec.engine {
        preseed::check(options.kind, &options.preseed)
            .map_err(|KeyError { key, reason }| KeyError::new(format!("engine.preseed{key}"), reason))?;
        if let Some(pressure) = options.pressure {
            let members = spec.resolve().into_iter().filter(|node| node.is_member);
            let amounts = members.filter_map(|node| node.memory?.amount());
            pressure.check(options.kind, amounts.min())?;
        }
    }
    match (&spec.kubernetes, spec.engine_kind()) {
        (Some(_), Some(kind)) if !kind.has_control_planes() => {
            let reason = format!(
                "kubernetes: this section requires `engine: kubernetes`, but the cluster's engine is {kind}"
            );
            return Err(KeyError::new("kubernetes", reason));
        }
        (section, kind) if section.is_some() || kind.is_some_and(EngineKind::has_control_planes) => {
            // Only `stead up` knows whether the cluster exists, and so which networks it uses. It repeats this check.
            let mut new = spec.clone();
            let is_chosen = new.set_default_networks(None).is_ok();
            if let Err(error) = spec.kubernetes_nodes() {
                drop(if is_chosen { new.kubernetes_nodes()? } else { return Err(error) });
            }
        }
        // The file names no engine, but the image may still provide Kubernetes. `stead up` repeats this check once the
        // image is known.
        _ => {}
    }
    for (name, role) in &spec.roles {
        let in_role = |KeyError { key, reason }| KeyError::new(format!("roles.{name}.{key}"), reason);
        role.system().check_partial().map_err(in_role)?;
    }
    spec.system().check_partial()
}

fn check_machines(spec: &ClusterSpec) -> Result<(), KeyError> {
    let has_engine = spec.engine_kind().is_some_and(|kind| kind != EngineKind::None);
    let check = |path: &str, machine: &MachineDefaults, backend: Option<BackendChoice>, is_member: bool| {
        let fail = |key: &str, reason: String| Err(KeyError::new(format!("{path}.{key}"), reason));
        if let Some(n) = machine.cpus.filter(|n| *n == 0 || *n > MAX_CPUS) {
            return fail("cpus", format!("{n} is not between 1 and {MAX_CPUS}"));
        }
        check_remote(spec, machine, backend).or_else(|KeyError { key, reason }| fail(&key, reason))?;
        let mut arguments = machine.kernel_arguments.iter().flatten();
        if let Some(bad) = arguments
            .find(|word| word.is_empty() || word.contains(|c: char| c.is_whitespace() || c.is_control()))
        {
            return fail(
                "kernel_arguments",
                format!("{bad:?} is not a single argument; put each argument in its own list entry"),
            );
        }
        if let Some(Memory::Amount(amount)) = machine.memory {
            let (minimum, node_kind) = if has_engine && is_member {
                (MIN_ENGINE_MEMORY, "a node with an engine")
            } else if let Some(BackendChoice::Fixed(backend)) = backend
                && backend.has_kernel()
            {
                (MIN_VM_MEMORY, "a VM")
            } else {
                (MIN_MEMORY, "a node")
            };
            if amount < minimum {
                return fail(
                    "memory",
                    format!("{amount} is too small: {node_kind} needs at least {minimum}"),
                );
            }
        }
        Ok(())
    };
    check("machine", &spec.machine, spec.machine.backend, true)?;
    if spec.resolve().iter().any(|node| node.backend.is_bare_metal() != spec.is_bare_metal()) {
        let reason = "`backend: metal` applies to all nodes or to none; set it only in the top-level `machine` section";
        return Err(KeyError::new("machine.backend", reason));
    }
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
    let instance = |node: &stead_core::NodeName| format!("{}-{node}", spec.name);
    match spec.node_names().iter().map(instance).find(|name| name.len() > MAX_INSTANCE_NAME) {
        Some(name) => Err(KeyError::new(
            "name",
            format!(
                "the instance name {name} would exceed {MAX_INSTANCE_NAME} characters; shorten the cluster or node name"
            ),
        )),
        None => Ok(()),
    }
}

/// The maximum length of an instance name in Incus and LXD.
const MAX_INSTANCE_NAME: usize = 63;

/// Validates the keys that apply to machines on a remote.
fn check_remote(
    spec: &ClusterSpec,
    machine: &MachineDefaults,
    backend: Option<BackendChoice>,
) -> Result<(), KeyError> {
    let is_remote = matches!(backend, Some(BackendChoice::Fixed(backend)) if backend.is_remote());
    let has_pool = machine.disks.iter().flatten().any(|disk| disk.role == super::DiskRole::Storage);
    match (is_remote, &spec.machine.remote) {
        _ if machine.remote.is_some() && machine.remote != spec.machine.remote => Err(KeyError::new(
            "remote",
            "all nodes must run on the same remote; set `remote` in the top-level `machine` section",
        )),
        (true, None) => Err(KeyError::new(
            "backend",
            "this backend requires `remote` in the top-level `machine` section; use a name from `stead fleet trust`",
        )),
        (false, Some(_)) => {
            Err(KeyError::new("backend", "every node must use `backend: incus` when `remote` is set"))
        }
        (false, None) if machine.privileged.is_some() => {
            Err(KeyError::new("privileged", "this key requires `backend: incus`"))
        }
        (true, _) if machine.persistent_root == Some(true) && machine.privileged != Some(true) => {
            Err(KeyError::new("persistent_root", "on a remote, this key requires `privileged: true`"))
        }
        (true, _) if has_pool => Err(KeyError::new(
            "disks",
            "disks on a remote are directories, which cannot be used as a storage pool",
        )),
        _ => Ok(()),
    }
}

/// Checks that every role exists, and that a role has its own image only if its nodes do not join the engine's cluster.
fn check_roles(spec: &ClusterSpec) -> Result<(), KeyError> {
    if let Nodes::List(nodes) = &spec.nodes {
        let clusters = spec.cluster_names();
        let named = spec.roles.keys().chain(clusters.iter().filter(|name| !spec.roles.contains_key(*name)));
        let known = Vec::from_iter([NODE, ROUTER, TESTER].into_iter().chain(named.map(|role| role.as_str())));
        for (i, node) in nodes.iter().enumerate() {
            let Some(role) = &node.role else { continue };
            if !known.contains(&role.as_str()) {
                let known = known.join(", ");
                return Err(KeyError::new(
                    format!("nodes[{i}].role"),
                    format!("unknown role {role}, expected one of {known}"),
                ));
            }
        }
    }
    if let Nodes::Roles(counts) = &spec.nodes {
        for (i, (role, count)) in counts.0.iter().enumerate() {
            let key = format!("nodes.{role}");
            if counts.0[..i].iter().any(|(other, _)| other == role) {
                return Err(KeyError::new(key, format!("{role} is listed twice")));
            }
            // Node names have at most 48 characters, including a number of up to four digits.
            if *count > 0 && role.as_str().len() > 44 {
                return Err(KeyError::new(
                    key,
                    format!(
                        "role name {role} is too long: the limit is 44 characters, because node names add \
                         a number to it"
                    ),
                ));
            }
        }
    }
    for node in spec.resolve() {
        if node.is_member && node.image.is_some() && spec.engine_kind() != Some(EngineKind::None) {
            return Err(KeyError::new(
                format!("roles.{}.image", node.role),
                "a role with its own image must set `engine: false`, because engine members must boot the \
                 cluster's image",
            ));
        }
    }
    Ok(())
}

/// Validates VLANs and bonds.
fn check_vlans_and_bonds(spec: &ClusterSpec) -> Result<(), KeyError> {
    for (i, network) in spec.networks.iter().enumerate() {
        let fail = |key: &str, reason: String| Err(KeyError::new(format!("networks[{i}].{key}"), reason));
        if network.over.is_empty() {
            return match (network.vlan, network.bond) {
                (Some(_), _) => {
                    fail("vlan", "a VLAN requires `over`, which names its parent network".to_owned())
                }
                (_, Some(_)) => {
                    fail("bond", "a bond requires `over`, which lists the networks to aggregate".to_owned())
                }
                (None, None) => continue,
            };
        }
        if i == 0 {
            return fail(
                "over",
                "the first network cannot be a VLAN or bond, because Stead connects to the nodes over it"
                    .to_owned(),
            );
        }
        let is_before = |over: &&String| spec.networks[..i].iter().any(|other| other.name == **over);
        if let Some(over) = network.over.iter().find(|over| !is_before(over)) {
            return fail("over", format!("{over} must be a network that is defined before {}", network.name));
        }
        match network.vlan {
            Some(id) if !(1..=4094).contains(&id) => {
                return fail("vlan", format!("{id} is not between 1 and 4094"));
            }
            Some(_) if network.over.len() > 1 => {
                return fail(
                    "over",
                    "a VLAN has exactly one parent network; to use several, bond them first".to_owned(),
                );
            }
            Some(_) if network.bond.is_some() => {
                return fail("bond", "a network cannot have both `vlan` and `bond`".to_owned());
            }
            Some(id) => {
                let same = |other: &&Network| other.vlan == Some(id) && other.over == network.over;
                if let Some(other) = spec.networks[..i].iter().find(same) {
                    return fail("vlan", format!("VLAN ID {id} is already used by network {}", other.name));
                }
            }
            None if spec.networks[..i].iter().any(|other| {
                network.over.contains(&other.name) && (other.vlan.is_some() || !other.over.is_empty())
            }) =>
            {
                return fail("over", "a bond cannot contain VLANs or other bonds".to_owned());
            }
            None => {}
        }
        if network.nat {
            return fail(
                "nat",
                "NAT is not available on a VLAN or bond, because the host is not attached to it".to_owned(),
            );
        }
    }
    Ok(())
}

fn check_faults(spec: &ClusterSpec, topology: &Topology) -> Result<(), KeyError> {
    match spec.faults.is_empty() {
        true => Ok(()),
        false => Targets::new(spec, topology).timeline(&spec.faults).map(drop),
    }
}

fn check_mac_addresses(spec: &ClusterSpec) -> Result<(), KeyError> {
    let Nodes::List(nodes) = &spec.nodes else { return Ok(()) };
    let mut owners = BTreeMap::new();
    for ((i, node), resolved) in nodes.iter().enumerate().zip(spec.resolve()) {
        let fail = |key: &str, reason: String| Err(KeyError::new(format!("nodes[{i}].{key}"), reason));
        let further = || resolved.nics.iter().skip(1).filter(|nic| nic.is_physical());
        if let Some(name) = node.macs.keys().find(|name| !further().any(|nic| nic.network == **name)) {
            let reason = format!(
                "{} has no physical interface on a further network {name:?}; the first network uses `mac`",
                node.name
            );
            return fail("macs", reason);
        }
        for (key, mac) in
            node.mac.iter().map(|mac| ("mac", mac)).chain(node.macs.values().map(|mac| ("macs", mac)))
        {
            if mac.0[0] & 1 != 0 {
                return fail(key, format!("{mac} is a multicast address"));
            }
            if mac.0.starts_with(&GENERATED_MAC_PREFIX) {
                return fail(key, format!("{mac} is in the range that Stead reserves for virtual machines"));
            }
            if let Some(other) = owners.insert(mac, &node.name) {
                return fail(key, format!("{mac} is already used by {other}"));
            }
        }
    }
    Ok(())
}

/// Checks that the host has an address on the first network. Bare-metal clusters are exempt, because Stead does not
/// configure the host's network for them. In such a cluster, `host: 0` only means that the nodes get no DNS server.
fn check_host_address(spec: &ClusterSpec) -> Result<(), KeyError> {
    let is_bare_metal =
        matches!(&spec.nodes, Nodes::List(nodes) if nodes.iter().all(|node| node.mac.is_some()));
    if spec.networks.first().is_some_and(|first| first.host == Some(0) && (first.nat || !is_bare_metal)) {
        let reason = "the first network needs a host address, because Stead connects to the nodes over it; remove `host: 0`";
        return Err(KeyError::new("networks[0].host", reason));
    }
    Ok(())
}

fn check_networks(networks: &[Network]) -> Result<(), KeyError> {
    let mut prefixes: Vec<(IpNet, &str)> = Vec::new();
    for (i, network) in networks.iter().enumerate() {
        let name = network.name.as_str();
        let fail = |key: &str, reason: String| Err(KeyError::new(format!("networks[{i}].{key}"), reason));
        if RESERVED_INTERFACE_NAMES.contains(&name) {
            return fail("name", format!("{name:?} is a reserved interface name"));
        }
        if network.unnumbered && prefixes_of(network).next().is_some() {
            return fail("unnumbered", "cannot be combined with `ipv4` or `ipv6`".to_owned());
        }
        if let Some(p) = network.ipv4
            && let Some(reason) = unusable(p.into())
        {
            return fail("ipv4", format!("{p} {reason} and cannot be assigned to nodes"));
        }
        if let Some(p) = network.ipv6
            && let Some(reason) = unusable(p.into())
        {
            return fail("ipv6", format!("{p} {reason} and cannot be assigned to nodes"));
        }
        for (key, prefix) in prefixes_of(network) {
            if let Some((other, owner)) = prefixes.iter().find(|(p, _)| overlap(p, &prefix)) {
                return fail(key, format!("{prefix} overlaps with {other} of network {owner}"));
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
    let v4 =
        UNUSABLE_V4.iter().filter_map(|(p, reason)| Some((IpNet::V4(p.parse::<Ipv4Net>().ok()?), *reason)));
    let v6 =
        UNUSABLE_V6.iter().filter_map(|(p, reason)| Some((IpNet::V6(p.parse::<Ipv6Net>().ok()?), *reason)));
    v4.chain(v6).find(|(p, _)| overlap(p, &prefix)).map(|(_, reason)| reason)
}

/// Checks that static addresses are valid host addresses on the node's networks, and that all addresses are unique.
fn check_addresses(spec: &ClusterSpec) -> Result<(), KeyError> {
    let nodes = if let Nodes::List(nodes) = &spec.nodes { &nodes[..] } else { &[] };
    let resolved = spec.resolve();
    for (i, (node, placed)) in nodes.iter().zip(&resolved).enumerate() {
        let networks = || spec.networks.iter().filter(|network| placed.nic_on(&network.name).is_some());
        for (at, address) in node.addresses.iter().enumerate() {
            let fail = |reason: String| {
                Err(KeyError::new(format!("nodes[{i}].addresses"), format!("{address} {reason}")))
            };
            let prefixes = Vec::from_iter(networks().flat_map(prefixes_of).map(|(_, prefix)| prefix));
            let Some(prefix) = prefixes.iter().find(|p| p.contains(address)) else {
                let all: Vec<String> = prefixes.iter().map(IpNet::to_string).collect();
                return fail(format!("is outside the node's networks ({})", all.join(" or ")));
            };
            let broadcast = address.is_ipv4() && *address == prefix.broadcast();
            if *address == prefix.network() || broadcast {
                return fail(format!("is the network or broadcast address of {prefix}"));
            }
            if networks().flat_map(Network::host_addresses).any(|host| host.addr() == *address) {
                return fail("is the host's address on this network".to_owned());
            }
            if let Some(other) = node.addresses[..at].iter().find(|other| prefix.contains(*other)) {
                return fail(format!(
                    "and {other} are both in {prefix}, but a node can have only one address there"
                ));
            }
        }
    }
    let on_networks = spec.networks.iter().flat_map(Network::host_addresses);
    let mut seen: BTreeMap<IpAddr, String> =
        on_networks.map(|address| (address.addr(), "the host".to_owned())).collect();
    for node in resolved {
        for nic in &node.nics {
            let network = spec.networks.iter().find(|network| network.name == nic.network);
            if let Some(reason) =
                network.and_then(|network| invalid_node_address(&node, network, &nic.addresses))
            {
                return Err(KeyError::new(
                    number_key(spec, &node),
                    format!("{reason} on network {}", nic.network),
                ));
            }
            for address in nic.addresses.iter().map(IpNet::addr) {
                if let Some(other) = seen.insert(address, node.name.to_string()) {
                    let reason = format!("{address} is already used by {other}");
                    return Err(KeyError::new(number_key(spec, &node), reason));
                }
            }
        }
    }
    Ok(())
}

/// Returns an error message if the address derived from the node's number cannot be used on the network.
fn invalid_node_address(node: &ResolvedNode, network: &Network, addresses: &[IpNet]) -> Option<String> {
    let is_of = |prefix: IpNet, ip: IpAddr| {
        let is_reserved = ip == prefix.network() || (ip.is_ipv4() && ip == prefix.broadcast());
        prefix.contains(&ip) && (!is_reserved || prefix.prefix_len() + 1 == prefix.max_prefix_len())
    };
    let has_place = |address: &IpNet| prefixes_of(network).any(|(_, prefix)| is_of(prefix, address.addr()));
    let lost = addresses.iter().find(|address| !has_place(address))?;
    Some(format!(
        "{} has number {}, which gives the unusable address {}",
        node.name,
        node.number,
        lost.addr()
    ))
}

/// Returns the path of the key that determines a node's number.
fn number_key(spec: &ClusterSpec, node: &ResolvedNode) -> String {
    match &spec.nodes {
        Nodes::List(_) => format!("nodes[{}].addresses", node.index),
        Nodes::Count(_) => "nodes".to_owned(),
        Nodes::Roles(_) => format!("nodes.{}", node.role),
    }
}

fn check_publish(all: &[Publish]) -> Result<(), KeyError> {
    for (i, one) in all.iter().enumerate() {
        let fail = |reason: String| Err(KeyError::new(format!("publish[{i}]"), format!("{one}: {reason}")));
        let ip = one.listen.ip();
        if ip.is_multicast() || matches!(ip, IpAddr::V4(ip) if ip.is_broadcast()) {
            return fail(format!("cannot listen on the multicast or broadcast address {ip}"));
        }
        if one.udp && one.is_any() {
            return fail(
                "a UDP port needs a node's name, because no connection shows which node is reachable"
                    .to_owned(),
            );
        }
        if let Some(other) = conflicting_publish(&all[..i], one) {
            return fail(format!("the port is already published by {other}"));
        }
    }
    Ok(())
}

/// Returns the entry in `all` whose listen address conflicts with that of `one`.
pub(super) fn conflicting_publish<'a>(all: &'a [Publish], one: &Publish) -> Option<&'a Publish> {
    let ip = one.listen.ip();
    all.iter().find(|other| {
        let same_address = other.listen.ip() == ip
            || other.listen.ip().is_unspecified() && (other.listen.is_ipv6() || ip.is_ipv4())
            || ip.is_unspecified() && (ip.is_ipv6() || other.listen.is_ipv4());
        one.udp == other.udp
            && one.listen.port() != 0
            && other.listen.port() == one.listen.port()
            && same_address
    })
}

fn check_host_routes(spec: &ClusterSpec) -> Result<(), KeyError> {
    let ranges = spec.kubernetes.as_ref().and_then(|options| options.load_balancer_cidrs.as_ref());
    let reason = if spec.machine.remote.is_some() {
        "the network of a cluster on a remote cannot be routed from this host; forward a NodePort with `publish`"
    } else if ranges.is_some_and(Vec::is_empty) {
        "there is nothing to route, because `load_balancer_cidrs` is empty"
    } else {
        return Ok(());
    };
    if spec.has_host_routes() { Err(KeyError::new("kubernetes.host_routes", reason)) } else { Ok(()) }
}

/// Rejects reserved node names.
fn check_names(spec: &ClusterSpec) -> Result<(), KeyError> {
    for (i, name) in spec.node_names().iter().enumerate() {
        let reserved = match name.as_str() {
            "localhost" => Some("is reserved for the loopback address"),
            // The engines report the location "none" for objects that are not on any member.
            "none" if spec.engine_kind() != Some(EngineKind::None) => {
                Some("is reserved, because the engine uses it to mean that there is no member")
            }
            _ => None,
        };
        if let Some(reason) = reserved {
            return Err(KeyError::new(format!("nodes[{i}].name"), format!("\"{name}\" {reason}")));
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

    /// Checks the line number and message of each validation error.
    #[test]
    fn validation_errors_report_the_line() {
        let lan = "networks:\n- name: lan\n  ipv4: 10.0.0.0/24\n  ipv6: fd00::/64\n";
        let node =
            |address: &str| format!("{lan}nodes:\n- name: a\n  addresses:\n  - {address}\n- name: b\n");
        for (yaml, line, expected) in [
            ("nodes: 1\nmachine:\n  memory: 2048\n".to_owned(), 5, "has no unit"),
            ("nodes: 1\nmachine:\n  memory: 1MiB\n".to_owned(), 5, "machine.memory: 1MiB is too small"),
            ("nodes: 1\nengine: incus\nmachine:\n  memory: 200MiB\n".to_owned(), 6, "a node with an engine"),
            ("nodes: 1\nmachine:\n  cpus: 0\n".to_owned(), 5, "machine.cpus: 0 is not between"),
            ("nodes:\n- name: a\n- name: b\n  machine: {cpus: 0}\n".to_owned(), 6, "nodes[1].machine.cpus: 0"),
            ("nodes:\n- name: a\n- name: none\nengine: lxd\n".to_owned(), 5, "nodes[1].name: \"none\""),
            ("nodes:\n- name: localhost\n".to_owned(), 4, "reserved for the loopback address"),
            (node("10.0.1.5"), 9, "is outside the node's networks (10.0.0.0/24 or fd00::/64)"),
            (node("10.0.0.0"), 9, "the network or broadcast address"),
            (node("10.0.0.255"), 9, "the network or broadcast address"),
            (node("10.0.0.1"), 9, "is the host's address"),
            (node("10.0.0.3"), 11, "is already used by a"),
            ("nodes: 1\nnetworks:\n- {name: lo, ipv4: 10.0.0.0/24}\n".to_owned(), 5, "reserved interface name"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 10.0.0.0/24, nat: true, host: 0}\n".to_owned(), 5, "networks[0].host: the first network needs"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 127.0.0.0/24}\n".to_owned(), 5, "is loopback"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 224.0.0.0/24}\n".to_owned(), 5, "is multicast"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 10.0.0.0/8}\n- {name: b, ipv4: 10.1.0.0/24}\n".to_owned(), 6, "overlaps with 10.0.0.0/8 of network a"),
            ("nodes: 1\nnetworks:\n- {name: a, ipv4: 10.0.0.0/24, ipv6: 'fe80::/64'}\n".to_owned(), 5, "is link-local"),
            ("nodes: 2\npublish:\n- 127.0.0.1:80:node1:80\n- 127.0.0.1:80:node2:80\n".to_owned(), 6, "already published by 127.0.0.1:80:node1:80"),
            ("nodes: 2\npublish:\n- 0.0.0.0:80:node1:80\n- 127.0.0.1:80:node2:80\n".to_owned(), 6, "already published"),
            ("nodes: 1\nsysctl:\n  bogus: 1\n".to_owned(), 5, "\"bogus\" is not a kernel parameter"),
            ("nodes: 1\nsysctl:\n  vm.max map: 1\n".to_owned(), 5, "is not a kernel parameter"),
            ("nodes: 1\nservices:\n- name: a b\n  command: [x]\n".to_owned(), 5, "is not a valid service name"),
            ("nodes: 1\nservices:\n- name: a\n  command: [x]\n  after: [b]\n- name: b\n  command: [x]\n  after: [a]\n".to_owned(), 4, "dependency cycle: a -> b"),
            ("nodes: 1\nservices:\n- name: a\n  command: [x]\n  after: [a]\n".to_owned(), 4, "dependency cycle"),
            ("nodes: 1\nservices:\n- name: a\n  command: [x]\n  stop_signal: NONE\n".to_owned(), 7, "is not a supported stop signal"),
            ("nodes: 1\nengine:\n  kind: none\n  preseed: {config: {a: b}}\n".to_owned(), 6, "there is no engine"),
            ("nodes: 1\nengine:\n  kind: none\n  pressure: {}\n".to_owned(), 6, "engine.pressure: a pressure policy cannot be used when there is no engine"),
            ("nodes: 1\nengine:\n  kind: kubernetes\n  pressure: {}\n".to_owned(), 6, "is for Incus and LXD"),
            ("nodes: 1\nengine:\n  kind: incus\n  pressure:\n    free: 64\n".to_owned(), 7, "engine.pressure.free: 64B is too small"),
            ("nodes: 1\nengine:\n  kind: incus\n  pressure: {free: 1GiB}\nmachine: {memory: 1GiB}\n".to_owned(), 6, "more than half of a node's memory"),
            ("nodes: 1\nengine:\n  kind: incus\n  pressure:\n    moves: true\n".to_owned(), 7, "did you mean"),
            ("nodes: 1\nengine:\n  kind: incus\n  preseed:\n    storage_pools:\n    - name: x\n".to_owned(), 8, "has no driver"),
            ("nodes: 1\nengine:\n  kind: incus\n  preseed:\n    config:\n      core.htps_address: x\n".to_owned(), 8, "did you mean \"core.https_address\""),
        ] {
            let message = error(&yaml);
            assert!(message.starts_with(&format!("c.yaml:{line}")) && message.contains(expected), "{yaml}\n{message}");
        }
    }

    #[test]
    fn accepts_valid_cluster_files() {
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
