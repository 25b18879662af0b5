//! Converts a kind configuration into a cluster file.
//!
//! The result is always valid. Whatever has no equivalent, or would make it invalid, is left out and reported.

mod containerd;
mod draft;
mod format;
mod kubeadm;
#[cfg(test)]
mod tests;

use crate::{ClusterSpec, template::Template};
use draft::Draft;
use format::{Cluster, IpFamily, JsonPatch, Networking, Node, Role};
use kubeadm::Scope;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};
use stead_core::{
    ClusterName, KeyError,
    text::{self, SpecError},
};
use stead_spec::kubernetes::API_PORT;

const API_VERSION: &str = "kind.x-k8s.io/v1alpha4";
/// The name that kind gives a cluster by default.
const DEFAULT_NAME: &str = "kind";
const MAX_NODES: usize = 100;

/// The result of a conversion.
#[derive(Debug)]
pub struct Converted {
    /// The cluster file.
    pub text: String,
    /// One message for each key that was left out.
    pub skipped: Vec<String>,
    /// One message for each key that behaves differently.
    pub changed: Vec<String>,
}

/// Converts kind's configuration. `file` is used in error messages.
///
/// `template` has the settings that kind lacks, such as the backend, and `name` replaces the cluster's name.
pub fn convert(
    file: &str,
    yaml: &str,
    template: &Template,
    name: Option<ClusterName>,
) -> Result<Converted, SpecError> {
    let at = |KeyError { key, reason }| SpecError::for_key(file, yaml, &key, reason);
    let mut cluster: Cluster = text::from_yaml(file, yaml)?;
    check(&cluster).map_err(at)?;
    if cluster.nodes.is_empty() {
        cluster.nodes.push(Node::default());
    }
    let mut draft = Draft::default();
    let name = match name {
        Some(name) => name,
        None => cluster
            .name
            .as_deref()
            .unwrap_or(DEFAULT_NAME)
            .parse()
            .map_err(|e| at(KeyError::new("name", format!("{e}; choose another name with --name"))))?,
    };
    let nodes = named_nodes(&name, &cluster.nodes);
    let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
    let control_planes = control_planes(&mut draft, &cluster.nodes);
    let template = Template {
        name,
        nodes: names.len() as u32,
        control_planes: Some(control_planes),
        ..template.clone()
    };
    let mut output: Value = text::from_yaml("", &template.render())?;
    output["nodes"] = names.iter().map(|name| json!({ "name": name })).collect();
    // kind's nodes keep all their files across a restart, including hostPath volumes.
    if output["machine"]["disks"].is_array() {
        output["machine"]["persistent_root"] = true.into();
    }

    version(&mut draft, &nodes, output["kubernetes"]["version"].as_str());
    networking(&mut draft, &cluster.networking, &names[0]);
    cluster_options(&mut draft, &cluster, &names);
    for (at, node) in nodes.iter().enumerate() {
        let own = &names[at..=at];
        let (first, others) = if at == 0 { (own, &[][..]) } else { (&[][..], own) };
        node_options(
            &mut draft,
            node,
            cluster.networking.ip_family,
            Scope { first, others, total: names.len() },
        );
    }
    mounts(&mut draft, &nodes);
    if let Some(reason) = draft.exceeded_limit() {
        return Err(at(KeyError::new("nodes", reason)));
    }
    draft.apply(&mut output);

    let body = to_yaml(&output);
    let Draft { skipped, mut changed, .. } = draft;
    changed.extend(ClusterSpec::from_yaml(file, &body)?.warnings().iter().map(|text| draft::shown(text)));
    let notes = |title: &str, notes: &[String]| -> String {
        notes.iter().map(|note| format!("# {title}: {note}\n")).collect()
    };
    let text = format!(
        "# A Stead cluster file, converted from a kind configuration. Apply it with `stead up FILE`.\n{}{}{body}",
        notes("Not converted", &skipped),
        notes("Different from kind", &changed),
    );
    Ok(Converted { text, skipped, changed })
}

/// Serialises the cluster file. If a string would not be read back unchanged, the result is JSON, which is also YAML.
fn to_yaml(file: &Value) -> String {
    let is_exact = |yaml: &String| text::from_yaml::<Value>("", yaml).is_ok_and(|read| read == *file);
    let yaml = serde_saphyr::to_string(file).ok().filter(is_exact);
    yaml.unwrap_or_else(|| draft::quoted_json(&format!("{file:#}\n")))
}

fn check(cluster: &Cluster) -> Result<(), KeyError> {
    if cluster.kind != "Cluster" {
        return Err(KeyError::new("kind", "expected `Cluster`"));
    }
    if cluster.api_version != API_VERSION {
        return Err(KeyError::new("apiVersion", format!("expected `{API_VERSION}`")));
    }
    if !cluster.nodes.is_empty() && cluster.nodes.iter().all(|node| node.role == Role::Worker) {
        return Err(KeyError::new("nodes", "at least one node must be a control plane"));
    }
    text::check_count("nodes", "nodes", cluster.nodes.len(), MAX_NODES)
}

struct NamedNode<'a> {
    name: String,
    /// Its key in kind's file.
    origin: String,
    node: &'a Node,
}

/// Returns the nodes with the names that kind gives them, because manifests may refer to those. Control planes come
/// first.
fn named_nodes<'a>(cluster: &ClusterName, nodes: &'a [Node]) -> Vec<NamedNode<'a>> {
    let of_role = |(role, word): (Role, &'static str)| {
        let matching = nodes.iter().enumerate().filter(move |(_, node)| node.role == role);
        matching.zip(1..).map(move |((at, node), number)| {
            let suffix = if number == 1 { String::new() } else { number.to_string() };
            NamedNode { name: format!("{cluster}-{word}{suffix}"), origin: format!("nodes[{at}]"), node }
        })
    };
    [(Role::ControlPlane, "control-plane"), (Role::Worker, "worker")].into_iter().flat_map(of_role).collect()
}

fn control_planes(draft: &mut Draft, nodes: &[Node]) -> u32 {
    let wanted = nodes.iter().filter(|node| node.role == Role::ControlPlane).count() as u32;
    let count = [5, 3].into_iter().find(|count| *count <= wanted).unwrap_or(1);
    if count != wanted {
        draft.change(
            "nodes",
            &format!(
                "a cluster has 1, 3 or 5 control planes, so {} of the {wanted} become workers",
                wanted - count
            ),
        );
    }
    count
}

/// Takes the version from the first image of kind's own, such as `kindest/node:v1.34.0@sha256:…`, unless the user has
/// `requested` one.
fn version(draft: &mut Draft, nodes: &[NamedNode<'_>], requested: Option<&str>) {
    let mut chosen = requested.map(|version| version.trim_start_matches('v'));
    for NamedNode { origin, node, .. } in nodes {
        let Some(image) = &node.image else { continue };
        let origin = format!("{origin}.image");
        let reference = image.split('@').next().unwrap_or_default();
        match (reference.split_once("kindest/node:v").map(|(_, version)| version), chosen) {
            (None, _) => {
                draft.skip(&origin, "not one of kind's images; use `kubernetes.from` for your own build")
            }
            (Some(version), None) => {
                draft.set(&origin, &["kubernetes", "version"], version);
                chosen = Some(version);
            }
            (Some(version), Some(first)) if version == first => {}
            (Some(_), Some(_)) if requested.is_some() => {
                draft.skip(&origin, "replaced by --kubernetes-version")
            }
            (Some(_), Some(_)) => draft.skip(&origin, "all nodes run the same version"),
        }
    }
}

fn networking(draft: &mut Draft, networking: &Networking, first_node: &str) {
    let families = match networking.ip_family {
        IpFamily::Ipv4 => &["ipv4"][..],
        IpFamily::Ipv6 => &["ipv6"],
        IpFamily::Dual => &["ipv4", "ipv6"],
    };
    draft.set("networking.ipFamily", &["kubernetes", "ip_families"], families);
    if let Some(list) = &networking.pod_subnet {
        ranges(draft, "networking.podSubnet", "pod_cidrs", list);
    }
    if let Some(list) = &networking.service_subnet {
        ranges(draft, "networking.serviceSubnet", "service_cidrs", list);
    }
    if networking.disable_default_cni {
        draft.set("networking.disableDefaultCNI", &["kubernetes", "cni"], "none");
    }
    if let Some(mode) = &networking.kube_proxy_mode {
        draft.set("networking.kubeProxyMode", &["kubernetes", "proxy"], mode.as_str());
    }
    if networking.dns_search.is_some() {
        draft.skip("networking.dnsSearch", "nodes search only the cluster's domain");
    }
    // A kubeconfig already has a port of its own on the loopback interface.
    let address = networking.api_server_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let port = networking.api_server_port.unwrap_or(0);
    let is_default_address = address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST;
    if !matches!(port, -1 | 0) || !is_default_address {
        publish(draft, "networking.apiServerPort", (address, port), first_node, API_PORT);
    }
}

fn ranges(draft: &mut Draft, origin: &str, key: &str, list: &str) {
    draft.set(origin, &["kubernetes", key], list.split(',').map(str::trim).collect::<Value>());
}

fn publish(
    draft: &mut Draft,
    origin: &str,
    (address, port): (IpAddr, i32),
    node: &str,
    node_port: impl std::fmt::Display,
) {
    match u16::try_from(if port == -1 { 0 } else { port }) {
        Ok(port) => draft.append(
            origin,
            &["publish"],
            format!("{}:{node}:{node_port}", SocketAddr::new(address, port)),
        ),
        Err(_) => draft.skip(origin, &format!("{port} is not a valid port")),
    }
}

fn cluster_options(draft: &mut Draft, cluster: &Cluster, names: &[String]) {
    for (gate, enabled) in &cluster.feature_gates {
        draft.set(&format!("featureGates.{gate}"), &["kubernetes", "feature_gates", gate], *enabled);
    }
    if !cluster.runtime_config.is_empty() {
        let pairs: Vec<String> =
            cluster.runtime_config.iter().map(|(api, value)| format!("{api}={}", value.0)).collect();
        let path = ["kubernetes", "components", "apiserver", "arguments", "runtime-config"];
        draft.set("runtimeConfig", &path, pairs.join(","));
    }
    let scope = Scope { first: &names[..1], others: &names[1..], total: names.len() };
    patches(draft, "", scope, &cluster.kubeadm_config_patches, &cluster.kubeadm_json_patches);
    for (at, patch) in cluster.containerd_config_patches.iter().enumerate() {
        containerd::patch(draft, &format!("containerdConfigPatches[{at}]"), patch);
    }
    if !cluster.containerd_json_patches.is_empty() {
        draft.skip("containerdConfigPatchesJSON6902", "add containerd's settings with an overlay");
    }
}

fn patches(draft: &mut Draft, prefix: &str, scope: Scope<'_>, merges: &[String], operations: &[JsonPatch]) {
    for (at, patch) in merges.iter().enumerate() {
        kubeadm::merge_patch(draft, &format!("{prefix}kubeadmConfigPatches[{at}]"), scope, patch);
    }
    for (at, patch) in operations.iter().enumerate() {
        if draft.is_full() {
            return;
        }
        kubeadm::json_patch(draft, &format!("{prefix}kubeadmConfigPatchesJSON6902[{at}]"), scope, patch);
    }
}

fn node_options(
    draft: &mut Draft,
    NamedNode { name, origin, node }: &NamedNode<'_>,
    family: IpFamily,
    scope: Scope<'_>,
) {
    for (key, value) in &node.labels {
        draft.set(
            &format!("{origin}.labels.{key}"),
            &["kubernetes", "nodes", name, "labels", key],
            value.0.as_str(),
        );
    }
    let any = if family == IpFamily::Ipv6 {
        IpAddr::from(Ipv6Addr::UNSPECIFIED)
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    for (at, port) in node.extra_port_mappings.iter().enumerate() {
        let origin = format!("{origin}.extraPortMappings[{at}]");
        let listen = (port.listen_address.unwrap_or(any), port.host_port);
        match port.protocol.as_deref().map(str::to_ascii_lowercase).as_deref() {
            None | Some("tcp") => publish(draft, &origin, listen, name, port.container_port),
            Some("udp") => publish(draft, &origin, listen, name, format_args!("{}/udp", port.container_port)),
            Some(_) => {
                draft.skip(&origin, "only TCP and UDP ports can be published; see `kubernetes.host_routes`")
            }
        }
    }
    patches(draft, &format!("{origin}."), scope, &node.kubeadm_config_patches, &node.kubeadm_json_patches);
}

/// Writes one entry for each mount, however many nodes repeat it.
fn mounts(draft: &mut Draft, nodes: &[NamedNode<'_>]) {
    let mut distinct: Vec<(String, Value, Vec<&str>)> = Vec::new();
    let mut indexes = BTreeMap::new();
    for NamedNode { name, origin, node } in nodes {
        for (at, mount) in node.extra_mounts.iter().enumerate() {
            let origin = format!("{origin}.extraMounts[{at}]");
            let target = Path::new(&mount.container_path);
            if target.starts_with("/etc/containerd/certs.d")
                || target == Path::new("/var/lib/kubelet/config.json")
            {
                draft.skip(&origin, "set mirrors, CAs and credentials in `kubernetes.registries`");
                continue;
            }
            if mount.propagation.as_ref().is_some_and(|mode| mode != "None") {
                draft.skip(
                    &format!("{origin}.propagation"),
                    "mounts do not propagate between the host and a node",
                );
            }
            if mount.selinux_relabel {
                draft.skip(&format!("{origin}.selinuxRelabel"), "Stead does not relabel the host's files");
            }
            let mut entry = json!({ "source": mount.host_path, "target": mount.container_path });
            if mount.read_only {
                entry["read_only"] = true.into();
            }
            let key = (&mount.host_path, &mount.container_path, mount.read_only);
            let index = *indexes.entry(key).or_insert(distinct.len());
            match distinct.get_mut(index) {
                Some((.., names)) => names.push(name),
                None => distinct.push((origin, entry, vec![name])),
            }
        }
    }
    for (origin, mut entry, mut names) in distinct {
        names.dedup();
        if names.len() < nodes.len() {
            entry["nodes"] = names.into();
        }
        draft.append(&origin, &["mounts"], entry);
    }
}
