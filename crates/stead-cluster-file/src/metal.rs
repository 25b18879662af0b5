//! Additional validation for the cluster files of bare-metal machines.

use crate::ResolvedNode;
use crate::{ClusterSpec, MachineDefaults, NodeEntry, Nodes};
use serde::{Deserialize, de::IgnoredAny};
use std::{collections::BTreeSet, net::IpAddr};
use stead_core::text::{self, SpecError};
use stead_spec::metal::cmdline;
use stead_spec::{BackendChoice, DiskRole};

/// The maximum number of keys to report. It is limited because the file is parsed again to find each key's line.
const MAX_REPORTED: usize = 10;

/// The original values of the keys that [`ClusterSpec::from_yaml`] rewrites or removes when it normalises the file.
#[derive(Deserialize)]
struct RawKeys {
    #[serde(default)]
    links: Vec<IgnoredAny>,
    #[serde(default)]
    networks: Vec<RawNetwork>,
}

#[derive(Deserialize)]
struct RawNetwork {
    dhcp: Option<bool>,
}

impl ClusterSpec {
    /// Returns whether the file selects `backend: metal`. `stead cluster serve` also accepts a file that names no backend.
    pub fn is_bare_metal(&self) -> bool {
        self.machine.backend.is_some_and(BackendChoice::is_bare_metal)
    }
}

/// The keys of a cluster file that do not work on bare metal, although the machines can boot.
#[derive(Debug)]
pub struct Problems {
    /// Keys with which the machines would run other software, or lack an interface.
    pub unsupported: Vec<SpecError>,
    /// Keys that have no effect.
    pub ignored: Vec<SpecError>,
}

/// Checks that a cluster file is valid for bare-metal machines. `spec` is the parsed `yaml`.
pub fn check(file: &str, yaml: &str, spec: &ClusterSpec) -> Result<Problems, SpecError> {
    const MAC: &str = "a bare-metal node needs the `mac` of the interface that it boots from";
    let error = |key: &str, reason: String| SpecError::for_key(file, yaml, key, reason);
    let Nodes::List(nodes) = &spec.nodes else {
        return Err(error("nodes", format!("must be a list: {MAC}")));
    };
    if !spec.mounts.is_empty() {
        let reason = "bare-metal nodes cannot mount this host's files; copy them with `overlays`";
        return Err(error("mounts", reason.to_owned()));
    }
    if spec.has_host_routes() {
        let reason = "Stead does not change this host's routes for a bare-metal cluster";
        return Err(error("kubernetes.host_routes", reason.to_owned()));
    }
    if let Some((name, _)) = spec.roles.iter().find(|(_, role)| role.image.is_some()) {
        return Err(error(
            &format!("roles.{name}.image"),
            "all bare-metal nodes must boot the same image".to_owned(),
        ));
    }
    let mut machines = vec![("machine".to_owned(), &spec.machine)];
    machines.extend(spec.roles.iter().map(|(name, role)| (format!("roles.{name}.machine"), &role.machine)));
    machines.extend(nodes.iter().enumerate().map(|(i, node)| (format!("nodes[{i}].machine"), &node.machine)));
    for (path, machine) in &machines {
        let arguments = machine.kernel_arguments.as_deref().unwrap_or_default().join(" ");
        cmdline::check(&arguments).map_err(|e| error(&format!("{path}.kernel_arguments"), e.to_string()))?;
    }
    if let Some((i, node)) = nodes.iter().enumerate().find(|(_, node)| node.mac.is_none()) {
        return Err(error(&format!("nodes[{i}]"), format!("node {} has no `mac`: {MAC}", node.name)));
    }
    let ignored = ignored_keys(spec, &machines, &text::from_yaml(file, yaml)?)
        .into_iter()
        .take(MAX_REPORTED)
        .map(|(key, reason)| error(&key, format!("has no effect on bare metal ({reason})")));
    let unsupported = other_binaries(spec)
        .into_iter()
        .chain(interface_problems(spec, nodes))
        .take(MAX_REPORTED)
        .map(|(key, reason)| error(&key, reason));
    Ok(Problems { unsupported: unsupported.collect(), ignored: ignored.collect() })
}

/// Returns the keys that select Kubernetes binaries other than the image's, each with the reason.
fn other_binaries(spec: &ClusterSpec) -> Vec<(String, String)> {
    const REASON: &str =
        "is not supported on bare metal; put the binaries into the image with a recipe's `programs`";
    let Some(kubernetes) = &spec.kubernetes else { return Vec::new() };
    let of_nodes =
        kubernetes.nodes.iter().map(|(node, own)| (format!("nodes.{node}.version"), own.version.is_some()));
    let keys = [
        ("version".to_owned(), kubernetes.version.is_some()),
        ("from".to_owned(), kubernetes.from.is_some()),
        ("cni_plugins".to_owned(), !kubernetes.cni_plugins.is_empty()),
    ];
    let set = keys.into_iter().chain(of_nodes).filter(|(_, is_set)| *is_set);
    let mut found = Vec::from_iter(set.map(|(key, _)| (format!("kubernetes.{key}"), REASON.to_owned())));
    if !kubernetes.clusters.is_empty() {
        let reason = "is not supported on bare metal; give each cluster a file of its own";
        found.push(("kubernetes.clusters".to_owned(), reason.to_owned()));
    }
    found
}

/// Returns the paths of the keys that have no effect, each with the reason.
fn ignored_keys(
    spec: &ClusterSpec,
    machines: &[(String, &MachineDefaults)],
    raw: &RawKeys,
) -> Vec<(String, &'static str)> {
    let mut found = Vec::new();
    let mut when = |is_set: bool, key: &str, reason| found.extend(is_set.then(|| (key.to_owned(), reason)));
    for (path, machine) in machines {
        for (key, is_set) in [
            ("backend", machine.backend.is_some_and(|b| b != BackendChoice::Auto && !b.is_bare_metal())),
            ("cpus", machine.cpus.is_some()),
            ("nic_model", machine.nic_model.is_some()),
            ("memory", machine.memory.is_some()),
            ("fork", machine.fork == Some(true)),
        ] {
            when(is_set, &format!("{path}.{key}"), "Stead does not create the machine");
        }
    }
    when(!spec.publish.is_empty(), "publish", "connect to the nodes directly");
    when(spec.publish_registry().is_some(), "kubernetes.registry", "its port cannot be published");
    when(!spec.faults.is_empty(), "faults", "Stead controls neither the links nor the power");
    when(!raw.links.is_empty(), "links", "Stead does not control the links");
    for (i, as_written) in raw.networks.iter().enumerate() {
        when(
            as_written.dhcp == Some(true),
            &format!("networks[{i}].dhcp"),
            "Stead does not assign addresses by DHCP",
        );
    }
    found
}

/// Returns the keys that describe interfaces which a machine cannot find or set up, each with the reason.
fn interface_problems(spec: &ClusterSpec, entries: &[NodeEntry]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (at, (entry, node)) in entries.iter().zip(spec.resolve()).enumerate() {
        if entry.mac.iter().chain(entry.macs.values()).any(|mac| mac.0 == [0; 6]) {
            found.push((format!("nodes[{at}]"), "00:00:00:00:00:00 is not a valid MAC address".to_owned()));
        }
        let mut gateways = spec.networks.iter().flat_map(|network| network.gateway.iter().flatten());
        let is_own = |gateway: &&IpAddr| {
            node.nics.iter().flat_map(|nic| &nic.addresses).any(|own| own.addr() == **gateway)
        };
        if let Some(gateway) = gateways.find(is_own).filter(|_| !node.forwards) {
            let reason = format!(
                "{} would take the gateway's address {gateway}, but is not a router; set its `addresses`",
                node.name
            );
            found.push((format!("nodes[{at}]"), reason));
        }
        let mut taken = BTreeSet::from_iter(spec.networks.first().map(|network| &network.name));
        for (i, network) in spec.networks.iter().enumerate().skip(1) {
            let Some(nic) = node.nics.iter().find(|nic| nic.network == network.name) else { continue };
            if nic.is_physical() && !entry.macs.contains_key(&network.name) {
                let reason = format!(
                    "add the MAC address of {} on the network {} to its `macs`",
                    node.name, network.name
                );
                found.push((format!("nodes[{at}]"), reason));
            }
            if network.vlan.is_none()
                && let Some(member) = network.over.iter().find(|member| !taken.insert(*member))
            {
                let reason =
                    format!("{member} is the first network, is listed twice, or already belongs to a bond");
                found.push((format!("networks[{i}].over"), reason));
            }
        }
    }
    found
}

/// Returns a node's kernel arguments: its disks, followed by its `kernel_arguments`.
pub fn kernel_arguments(node: &ResolvedNode) -> String {
    let disks = node.disks.iter().map(|disk| {
        let role = match disk.role {
            _ if disk.stores_state() => DiskRole::Data,
            DiskRole::Storage => DiskRole::Storage,
            _ => DiskRole::Other,
        };
        cmdline::NamedDisk { role, serial: disk.name.to_string(), size: disk.size.0 }.to_string()
    });
    disks.chain(node.kernel_arguments.iter().cloned()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const RACK: &str = "name: rack\nimage: x\nnodes:\n- {name: a, mac: '52:54:00:00:00:01'}\n- {name: b, mac: '52:54:00:00:00:02'}\n";
    const LAN: &str = "networks:\n- {name: lan, ipv4: 10.0.0.0/24}\n";

    fn first_problem(yaml: &str) -> Option<SpecError> {
        let checked = check("c.yaml", yaml, &ClusterSpec::from_yaml("c.yaml", yaml).unwrap());
        checked.map_or_else(Some, |found| found.ignored.into_iter().chain(found.unsupported).next())
    }

    #[test]
    fn keys_without_effect_do_not_refuse_the_file() {
        let yaml = format!("{RACK}machine: {{cpus: 2, memory: 1GiB}}\npublish: ['127.0.0.1:80:a:80']\n");
        let found = check("c.yaml", &yaml, &ClusterSpec::from_yaml("c.yaml", &yaml).unwrap()).unwrap();
        assert_eq!((found.unsupported.len(), found.ignored.len()), (0, 3));
    }

    #[test]
    fn keys_without_effect_are_reported() {
        for (more, line, key) in [
            ("machine: {cpus: 2}", 6, "machine.cpus"),
            ("machine: {memory: 1GiB}", 6, "machine.memory"),
            ("machine: {backend: qemu}", 6, "machine.backend"),
            ("machine: {kernel_arguments: ['a=${ip}']}", 6, "machine.kernel_arguments"),
            ("roles: {web: {machine: {fork: true}}}", 6, "roles.web.machine.fork"),
            ("- {name: c}", 6, "nodes[2]"),
            ("- {name: c, mac: '00:00:00:00:00:00'}", 6, "nodes[2]"),
            ("publish: ['127.0.0.1:80:a:80']", 6, "publish"),
            ("faults: [{link: 'a:lan', down: true}]", 6, "faults"),
            ("networks: [{name: lan, ipv4: 10.0.0.0/24, gateway: 10.0.0.3}]", 5, "nodes[1]"),
            ("links: [{between: [a, b], ipv4: 10.1.0.0/24}]", 6, "links"),
            ("networks: [{name: lan, ipv4: 10.0.0.0/24, dhcp: true}]", 6, "networks[0].dhcp"),
            (&format!("{LAN}- {{name: two, ipv4: 10.1.0.0/24}}"), 4, "nodes[0]"),
            (&format!("{LAN}- {{name: two, ipv4: 10.1.0.0/24, over: [lan]}}"), 8, "networks[1].over"),
        ] {
            let error = first_problem(&format!("{RACK}{more}\n")).unwrap();
            assert_eq!((error.line, error.key.as_deref()), (Some(line), Some(key)), "{error}");
        }
        let vlan = format!(
            "{RACK}{LAN}- {{name: two, ipv4: 10.1.0.0/24, over: lan, vlan: 5}}\nmachine: {{kernel_arguments: [quiet]}}\n"
        );
        assert_eq!(first_problem(&vlan), None);
        assert_eq!(
            first_problem(&format!("{RACK}networks: [{{name: lan, ipv4: 10.0.0.0/24, host: 0}}]")),
            None
        );
    }

    #[test]
    fn further_interfaces_are_found_by_their_mac_addresses() {
        let rack = |macs: &str| {
            let two = "- {name: two, ipv4: 10.1.0.0/24, nodes: [c]}";
            format!("{RACK}- {{name: c, mac: '52:54:00:00:00:03', macs: {macs}}}\n{LAN}{two}\n")
        };
        let good = rack("{two: '52:54:00:00:01:03'}");
        assert_eq!(first_problem(&good), None);
        let nodes = ClusterSpec::from_yaml("c.yaml", &good).unwrap().resolve();
        assert_eq!(nodes[2].nics[1].mac.to_string(), "52:54:00:00:01:03");
        for (macs, reason) in [
            ("{lan: '52:54:00:00:01:03'}", "uses `mac`"),
            ("{two: '52:54:00:00:00:01'}", "already used by a"),
        ] {
            let error = ClusterSpec::from_yaml("c.yaml", &rack(macs)).unwrap_err();
            assert!(error.line == Some(6) && error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn a_server_keeps_its_addresses_on_all_networks_when_an_earlier_one_leaves() {
        let last = |nodes: &str| {
            let vlan = "- {name: two, ipv4: 10.1.0.0/24, over: lan, vlan: 5}";
            let yaml = format!("name: rack\nimage: x\nnodes: [{nodes}]\n{LAN}{vlan}\n");
            let node = ClusterSpec::from_yaml("c.yaml", &yaml).unwrap().resolve().pop().unwrap();
            Vec::from_iter(node.nics.into_iter().flat_map(|nic| nic.addresses))
        };
        assert_eq!(last("{name: a}, {name: b}"), last("{name: b, addresses: [10.1.0.3, 10.0.0.3]}"));
        assert_ne!(last("{name: a}, {name: b}"), last("{name: b, addresses: [10.0.0.3]}"));
    }

    #[test]
    fn disks_round_trip_from_cluster_file_to_node() {
        use cmdline::{DiskArguments, InstallState};
        let yaml = "name: c\nimage: x\nnodes: 1\nmachine:\n  kernel_arguments: [stead.disk_wait=5]\n  disks:\n\
            \x20 - {name: SSD-1, size: 1GiB, role: data}\n  - {name: WD-1, size: 2GiB, role: storage}\n  - {name: WD-2, size: 1GiB}\n";
        let arguments = kernel_arguments(&ClusterSpec::from_yaml("c.yaml", yaml).unwrap().resolve()[0]);
        cmdline::check(&arguments).unwrap();
        let parsed =
            DiskArguments::parse(&format!("quiet {} {arguments}", InstallState::Existing.argument()))
                .unwrap();
        let disks: Vec<_> = parsed.disks.iter().map(|d| (d.role, d.serial.as_str(), d.size >> 30)).collect();
        assert_eq!(
            disks,
            [(DiskRole::Data, "SSD-1", 1), (DiskRole::Storage, "WD-1", 2), (DiskRole::Other, "WD-2", 1)]
        );
        assert_eq!((parsed.history, parsed.wait.as_secs()), (InstallState::Existing, 5));
        let overridden = DiskArguments::parse(&format!("{arguments} stead.disk=data:X")).unwrap();
        let data = overridden.disks.iter().filter(|disk| disk.role == DiskRole::Data);
        assert_eq!(data.map(|disk| disk.serial.as_str()).collect::<Vec<_>>(), ["X"]);
    }
}
