//! Further rules for the cluster files and node specs of bare-metal machines.

use super::cmdline;
use crate::{
    ClusterSpec, NodeSpec,
    cluster::{BackendChoice, MachineDefaults, Nodes},
    text::{self, SpecError},
};
use serde::{Deserialize, de::IgnoredAny};

/// A key's path and what is wrong with it.
type Invalid = (String, String);

/// Keys whose presence [`ClusterSpec::from_yaml`] does not preserve.
#[derive(Deserialize)]
struct Written {
    #[serde(default)]
    links: Vec<IgnoredAny>,
    #[serde(default)]
    networks: Vec<WrittenNetwork>,
}

#[derive(Deserialize)]
struct WrittenNetwork {
    dhcp: Option<bool>,
}

/// Parses a cluster file, and refuses the keys that can have no effect on bare metal.
///
/// # Errors
/// [`SpecError`] with file, line and key.
pub fn cluster_from_yaml(file: &str, yaml: &str) -> Result<ClusterSpec, SpecError> {
    let spec = ClusterSpec::from_yaml(file, yaml)?;
    let written: Written = text::from_yaml(file, yaml)?;
    cluster(&spec, &written).map_err(|(key, why)| SpecError::about(file, yaml, &key, why))?;
    Ok(spec)
}

fn unsupported(is_set: bool, key: &str, why: &str) -> Result<(), Invalid> {
    match is_set {
        true => Err((key.to_owned(), format!("is not supported on bare metal ({why}): remove it"))),
        false => Ok(()),
    }
}

fn cluster(spec: &ClusterSpec, written: &Written) -> Result<(), Invalid> {
    const MAC: &str = "a bare-metal node needs the `mac` of the interface that it boots from";
    let Nodes::List(nodes) = &spec.nodes else {
        return Err(("nodes".to_owned(), format!("must be a list: {MAC}")));
    };
    machine("machine", &spec.machine)?;
    for (name, role) in &spec.roles {
        machine(&format!("roles.{name}.machine"), &role.machine)?;
        unsupported(role.image.is_some(), &format!("roles.{name}.image"), "all nodes boot the same image")?;
        unsupported(
            role.first.is_some(),
            &format!("roles.{name}.first"),
            "nodes are numbered in list order",
        )?;
    }
    for ((i, node), resolved) in nodes.iter().enumerate().zip(spec.resolve()) {
        if node.mac.is_none() {
            return Err((format!("nodes[{i}]"), format!("node {} has no `mac`: {MAC}", node.name)));
        }
        machine(&format!("nodes[{i}].machine"), &node.machine)?;
        cmdline::check(&cmdline::of_node(&resolved)).map_err(|e| (format!("nodes[{i}]"), e.to_string()))?;
    }
    unsupported(!spec.publish.is_empty(), "publish", "connect to the nodes directly")?;
    unsupported(spec.publish_registry().is_some(), "kubernetes.registry", "its port cannot be published")?;
    unsupported(!spec.faults.is_empty(), "faults", "Stead does not control the links")?;
    unsupported(!written.links.is_empty(), "links", "Stead does not control the links")?;
    for (i, network) in spec.networks.iter().enumerate().skip(1) {
        let why =
            "only the first network's MAC address can be named; further networks need `over` and `vlan`";
        unsupported(network.over.is_empty(), &format!("networks[{i}]"), why)?;
        unsupported(
            network.host.is_some_and(|host| host != 0),
            &format!("networks[{i}].host"),
            "a VLAN has no gateway",
        )?;
    }
    for (i, network) in written.networks.iter().enumerate() {
        unsupported(network.dhcp == Some(true), &format!("networks[{i}].dhcp"), "Stead leases no addresses")?;
    }
    Ok(())
}

fn machine(path: &str, machine: &MachineDefaults) -> Result<(), Invalid> {
    for (key, is_set) in [
        ("backend", machine.backend.is_some_and(|backend| backend != BackendChoice::Auto)),
        ("cpus", machine.cpus.is_some()),
        ("memory", machine.memory.is_some()),
        ("fork", machine.fork == Some(true)),
    ] {
        unsupported(is_set, &format!("{path}.{key}"), "Stead does not create the machine")?;
    }
    let arguments = machine.kernel_arguments.as_deref().unwrap_or_default().join(" ");
    cmdline::check(&arguments).map_err(|e| (format!("{path}.kernel_arguments"), e.to_string()))
}

/// Whether a name is a single field in /etc/hosts and resolv.conf.
pub fn is_host_name(name: &str) -> bool {
    (1..=254).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

/// Parses a user's node spec, and refuses names that would change the structure of /etc/hosts or resolv.conf.
///
/// # Errors
/// [`SpecError`] with file, line and key.
pub fn spec_from_json(file: &str, json: &str) -> Result<NodeSpec, SpecError> {
    let spec = NodeSpec::from_json(file, json)?;
    let mut names = (spec.network.search.iter().map(|name| ("network.search", name)))
        .chain(spec.network.hosts.keys().map(|name| ("network.hosts", name)))
        .chain(spec.system.hostname.iter().map(|name| ("system.hostname", name)));
    match names.find(|(_, name)| !is_host_name(name)) {
        None => Ok(spec.clone()),
        Some((key, name)) => {
            let shown: String = name.chars().take(60).collect();
            let why = format!("{shown:?} is not a host name: use letters, digits, '-', '_' and '.'");
            Err(SpecError::about_json(file, json, key, why))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RACK: &str = "name: rack\nimage: x\nnodes:\n- {name: a, mac: '52:54:00:00:00:01'}\n- {name: b, mac: '52:54:00:00:00:02'}\n";
    const LAN: &str = "networks:\n- {name: lan, ipv4: 10.0.0.0/24}\n";

    #[test]
    fn keys_without_effect_on_bare_metal_are_refused() {
        for (more, line, key) in [
            ("machine: {cpus: 2}", 6, "machine.cpus"),
            ("machine: {memory: 1GiB}", 6, "machine.memory"),
            ("machine: {backend: qemu}", 6, "machine.backend"),
            ("machine: {kernel_arguments: ['a=${ip}']}", 6, "machine.kernel_arguments"),
            ("roles: {web: {machine: {fork: true}}}", 6, "roles.web.machine.fork"),
            ("roles: {web: {first: 40}}", 6, "roles.web.first"),
            ("- {name: c}", 6, "nodes[2]"),
            ("publish: ['127.0.0.1:80:a:80']", 6, "publish"),
            ("faults: [{link: 'a:lan', down: true}]", 6, "faults"),
            ("links: [{between: [a, b], ipv4: 10.1.0.0/24}]", 6, "links"),
            ("networks: [{name: lan, ipv4: 10.0.0.0/24, dhcp: true}]", 6, "networks[0].dhcp"),
            (&format!("{LAN}- {{name: two, ipv4: 10.1.0.0/24}}"), 8, "networks[1]"),
        ] {
            let error = cluster_from_yaml("c.yaml", &format!("{RACK}{more}\n")).unwrap_err();
            assert_eq!((error.line, error.key.as_deref()), (Some(line), Some(key)), "{error}");
        }
        let vlan = format!(
            "{RACK}{LAN}- {{name: two, ipv4: 10.1.0.0/24, over: lan, vlan: 5}}\nmachine: {{kernel_arguments: [quiet]}}\n"
        );
        cluster_from_yaml("c.yaml", &vlan).unwrap();
    }

    #[test]
    fn names_in_a_spec_are_single_fields() {
        let parse = |more: &str| {
            spec_from_json("n.json", &format!(r#"{{"schema":1,"cluster":"c","name":"n",{more}}}"#))
        };
        parse(r#""network":{"search":["a.example."],"hosts":{"b_c":["10.0.0.1"]}}"#).unwrap();
        for bad in [
            r#""network":{"search":["a\nnameserver 10.0.0.9"]}"#,
            r#""network":{"hosts":{"a b":["10.0.0.1"]}}"#,
            r#""system":{"hostname":"a#b"}"#,
        ] {
            assert!(parse(bad).unwrap_err().to_string().contains("is not a host name"), "{bad}");
        }
    }
}
