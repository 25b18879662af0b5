//! Generates the cluster file of `stead create` and `stead init` from their options, and compares cluster files.
//!
//! The text is the only output: `stead create` parses it like any other cluster file, so both commands describe the
//! same cluster.

use super::{BackendChoice, ClusterSpec, Nodes};
use serde_json::Value;
use std::collections::BTreeSet;
use stead_core::{Bytes, ClusterName, EngineKind, ImageName, KeyError, Memory, SpecError};
use stead_spec::programs::kubernetes::KubernetesVersion;

/// Clusters with more nodes get a /20, so that the network also has addresses for instances and load balancers.
const MAX_NODES_IN_SLASH_24: u32 = 100;

/// The settings of a generated cluster file.
#[derive(Debug, Clone, PartialEq)]
pub struct Template {
    pub name: ClusterName,
    pub image: ImageName,
    pub engine: EngineKind,
    pub nodes: u32,
    pub backend: BackendChoice,
    pub cpus: Option<u32>,
    pub memory: Option<Memory>,
    /// The size of each node's data disk.
    pub disk_size: Bytes,
    /// Valid only for Kubernetes.
    pub control_planes: Option<u32>,
    /// The Kubernetes release to run instead of the image's.
    pub kubernetes_version: Option<KubernetesVersion>,
    /// Whether the network has NAT.
    pub internet: bool,
}

/// The built-in Kubernetes image that has no Kubernetes binaries, and that compiles only containerd.
pub const KUBERNETES_BASE_IMAGE: &str = "kubernetes-base";

/// Returns the name of the built-in node image for an engine.
pub fn default_image(engine: EngineKind) -> String {
    if engine.is_none() { "base".to_owned() } else { format!("{engine}-node") }
}

impl Template {
    /// Returns the commented cluster file.
    pub fn render(&self) -> String {
        let Self { engine, nodes, backend, disk_size, internet, .. } = self;
        let (name, image) = (scalar(self.name.as_str()), scalar(self.image.as_str()));
        let setting = |key: &str, value: Option<String>, example: &str| match value {
            Some(value) => format!("{key}: {value}"),
            None => format!("# {key}: {example}"),
        };
        let cpus = setting("cpus", self.cpus.map(|cpus| cpus.to_string()), "2");
        let memory = setting("memory", self.memory.map(|memory| memory.to_string()), "4GiB");
        let prefix = if *nodes > MAX_NODES_IN_SLASH_24 { 20 } else { 24 };
        let contents = match engine.facts() {
            None => "changes to the root filesystem",
            Some(facts) if facts.control_planes => "etcd, images, volumes and the root filesystem",
            Some(_) => "the engine's database, images and instances",
        };
        let mut text = format!(
            "\
# A Stead cluster file. Apply it with `stead up FILE`, or preview the changes with `stead up FILE --dry-run`.
# `stead tool schema cluster` prints a JSON Schema with all keys.
name: {name}
# The image that the nodes boot. `stead image ls` lists the images on this host.
image: {image}
# The nodes are named node1, node2 and so on.
nodes: {nodes}

networks:
  # The network is private to this cluster, so other clusters can use the same addresses.
  - name: lan
    ipv4: 10.88.0.0/{prefix}
    ipv6: fd88::/64
    # Whether nodes and workloads can reach the internet through this host.
    nat: {internet}

machine:
  # `namespace` shares the host's kernel and requires root. `qemu` runs each node in a VM.
  backend: {backend}
  # Resources per node. VMs default to 2 CPUs and 2GiB. Namespace nodes have no limits by default.
  {cpus}
  {memory}
  disks:
    # Keeps {contents} across reboots. The file is sparse; `stead down` deletes it.
    - {{ name: data, size: {disk_size}, role: data }}
"
        );
        match engine.facts() {
            None => text += "  persistent_root: true\n\nengine: none\n",
            Some(facts) if facts.control_planes => text += &format!("\nengine: {engine}\n"),
            Some(_) => {
                text += &format!(
                    "    # For a btrfs storage pool with fast snapshots, add this disk before you create the cluster.
    # - {{ name: pool, size: 20GiB, role: storage }}

engine:
  kind: {engine}
  # Engine settings, in the format of `admin init --preseed`.
  preseed:
    config:
      # Do not poll image servers for updates. The engine's default is 6 (hours).
      images.auto_update_interval: 0
"
                );
            }
        }
        if engine.has_control_planes() || self.control_planes.is_some() {
            text += &format!(
                "kubernetes:
  # The first nodes are the control planes. 3 tolerate the loss of one, and 5 the loss of two.
  control_planes: {}
",
                self.control_planes.unwrap_or(1)
            );
            let version =
                setting("version", self.kubernetes_version.as_ref().map(ToString::to_string), "v1.34.3");
            text += &format!(
                "  # An upstream release to download and run instead of the image's version.\n  {version}\n"
            );
        }
        text + "\n# Forward ports from this host to a node.\n# publish: [\"127.0.0.1:8080:node1:80\"]\n"
    }

    /// Parses and validates the generated file. The error has no line number, because the user has not seen the file.
    pub fn spec(&self) -> Result<ClusterSpec, KeyError> {
        ClusterSpec::from_yaml("", &self.render())
            .map_err(|SpecError { key, message, .. }| KeyError::new(key.unwrap_or_default(), message))
    }

    /// Returns the template that generates exactly `spec`, if there is one.
    pub fn from_spec(spec: &ClusterSpec) -> Option<Self> {
        let Nodes::Count(nodes) = spec.nodes else { return None };
        let template = Self {
            name: spec.name.clone(),
            image: spec.image.clone(),
            engine: spec.engine_kind()?,
            nodes,
            backend: spec.machine.backend?,
            cpus: spec.machine.cpus,
            memory: spec.machine.memory,
            disk_size: spec.machine.disks.as_ref()?.first()?.size,
            control_planes: spec.kubernetes.as_ref().and_then(|kubernetes| kubernetes.control_planes),
            kubernetes_version: spec.kubernetes.as_ref().and_then(|kubernetes| kubernetes.version.clone()),
            internet: spec.networks.first()?.nat,
        };
        (template.spec().ok()? == *spec).then_some(template)
    }
}

/// Quotes a name if YAML could read it as a number, a boolean or null.
fn scalar(name: &str) -> String {
    let is_keyword = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"].contains(&name);
    match is_keyword || name.starts_with(|c: char| c.is_ascii_digit()) {
        true => format!("\"{name}\""),
        false => name.to_owned(),
    }
}

/// Describes each key in which two cluster files differ, as `KEY is EXISTING, not REQUESTED`. Lists and maps are not
/// quoted, because they can be long and can contain secrets.
pub fn differences(existing: &ClusterSpec, requested: &ClusterSpec) -> Vec<String> {
    fn compare(key: &str, old: &Value, new: &Value, found: &mut Vec<String>) {
        let show = |value: &Value| match value {
            Value::Null => Some("unset".to_owned()),
            Value::String(text) => Some(text.clone()),
            Value::Array(_) | Value::Object(_) => None,
            other => Some(other.to_string()),
        };
        match (old, new) {
            _ if old == new => {}
            (Value::Object(a), Value::Object(b)) if !key.ends_with("preseed") => {
                for name in a.keys().chain(b.keys()).collect::<BTreeSet<_>>() {
                    let key = if key.is_empty() { name.clone() } else { format!("{key}.{name}") };
                    compare(&key, &old[name], &new[name], found);
                }
            }
            (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
                for (i, (old, new)) in a.iter().zip(b).enumerate() {
                    compare(&format!("{key}[{i}]"), old, new, found);
                }
            }
            _ => found.push(match show(old).zip(show(new)) {
                Some((old, new)) => format!("{key} is {old}, not {new}"),
                None => format!("{key} differs"),
            }),
        }
    }
    let value = |spec| serde_json::to_value(spec).unwrap_or_default();
    let mut found = Vec::new();
    compare("", &value(existing), &value(requested), &mut found);
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MAX_NODES;
    use proptest::{prelude::*, sample::select, test_runner::RngSeed};
    use stead_spec::Backend;

    fn template(engine: EngineKind) -> Template {
        Template {
            name: "dev".parse().unwrap(),
            image: default_image(engine).parse().unwrap(),
            engine,
            nodes: 3,
            backend: Backend::Namespace.into(),
            cpus: None,
            memory: None,
            disk_size: Bytes::gib(20),
            control_planes: engine.has_control_planes().then_some(1),
            kubernetes_version: None,
            internet: true,
        }
    }

    const ENGINES: [EngineKind; 4] =
        [EngineKind::Incus, EngineKind::Lxd, EngineKind::Kubernetes, EngineKind::None];

    #[test]
    fn every_engine_gets_nat_and_a_data_disk_and_the_examples_are_valid() {
        for engine in ENGINES {
            let spec = template(engine).spec().unwrap();
            assert!(spec.networks[0].nat && spec.unused_keys().is_empty(), "{engine}");
            assert!(spec.resolve().iter().all(|node| node.disks[0].stores_state()), "{engine}");
            let enabled = ["cpus:", "memory:", "publish:", "version:", "- {"]
                .iter()
                .fold(template(engine).render(), |text, key| text.replace(&format!("# {key}"), key));
            let edited = ClusterSpec::from_yaml("cluster.yaml", &enabled).unwrap();
            assert_eq!((edited.machine.cpus, edited.publish.len()), (Some(2), 1));
            assert_eq!(Template::from_spec(&edited), None);
        }
    }

    #[test]
    fn the_kubernetes_version_is_written_and_checked() {
        let with = |version: &str| Template {
            kubernetes_version: Some(version.parse().unwrap()),
            ..template(EngineKind::Kubernetes)
        };
        assert_eq!(Template::from_spec(&with("1.34.3").spec().unwrap()), Some(with("1.34.3")));
        assert_eq!(with("1.20.0").spec().unwrap_err().key, "kubernetes.version");
        let error =
            ClusterSpec::from_yaml("c", &with("1.34.3").render().replace("v1.34.3", "1.30")).unwrap_err();
        assert!(error.to_string().contains("such as 1.34.3, found \"1.30\""), "{error}");
    }

    #[test]
    fn differences_name_the_keys() {
        let old = template(EngineKind::Incus);
        let new = Template { nodes: 5, internet: false, cpus: Some(4), ..old.clone() };
        assert_eq!(
            differences(&old.spec().unwrap(), &new.spec().unwrap()),
            ["machine.cpus is unset, not 4", "networks[0].nat is true, not false", "nodes is 3, not 5"]
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_file_has_exactly_the_requested_settings(
            name in select(&["dev", "null", "no", "1e3", "0x10", "a-b"][..]),
            engine in select(&ENGINES[..]),
            nodes in prop_oneof![8 => 1..6u32, 1 => Just(MAX_NODES_IN_SLASH_24), 1 => Just(MAX_NODES / 4)],
            cpus in proptest::option::of(1..64u32),
            memory in proptest::option::of(select(&["512MiB", "25%", "3GB"][..])),
            disk_size in (1u64 << 30)..(1 << 40),
            internet in any::<bool>(),
        ) {
            let template = Template {
                name: name.parse().unwrap(),
                nodes,
                cpus,
                memory: memory.map(|memory| memory.parse().unwrap()),
                disk_size: Bytes(disk_size),
                internet,
                ..template(engine)
            };
            prop_assert_eq!(Template::from_spec(&template.spec().unwrap()), Some(template));
        }
    }
}
