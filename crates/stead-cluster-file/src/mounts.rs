//! The `mounts` key of the cluster file. Whether a source exists is checked by the code that reads the file.

use super::{BackendChoice, ClusterSpec, ResolvedNode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::Path;
use stead_core::{KeyError, names::NodeName};
use stead_spec::mounts::{check_target, overlap};

/// Maximum length of a path in bytes (`PATH_MAX`, without the terminator).
const MAX_PATH: usize = 4095;

/// A directory or file of this host that is shared with nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// An existing directory or regular file on this host. A relative path starts at the cluster file's directory.
    pub source: String,
    /// The absolute path on the nodes. It is created if it does not exist.
    pub target: String,
    /// Whether the mount is read-only. The host enforces this. Defaults to false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The nodes and roles that get the mount. Defaults to all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Vec<NodeName>>,
}

impl Mount {
    fn applies_to(&self, node: &ResolvedNode) -> bool {
        self.nodes.as_ref().is_none_or(|names| names.contains(&node.name) || names.contains(&node.role))
    }
}

impl ClusterSpec {
    /// Returns a node's mounts, in file order.
    pub fn mounts_of<'a>(&'a self, node: &'a ResolvedNode) -> impl Iterator<Item = &'a Mount> {
        self.mounts.iter().filter(|mount| mount.applies_to(node))
    }

    /// Returns each mount's source with the path of its key. Unlike [`Self::files`], sources are never copied.
    pub fn mount_sources(&self) -> impl Iterator<Item = (String, String)> {
        self.mounts.iter().enumerate().map(|(i, mount)| (format!("mounts[{i}].source"), mount.source.clone()))
    }
}

pub(super) fn check(spec: &ClusterSpec) -> Result<(), KeyError> {
    if spec.mounts.is_empty() {
        return Ok(());
    }
    let nodes = spec.resolve();
    for (i, mount) in spec.mounts.iter().enumerate() {
        let fail = |key: &str, reason: String| Err(KeyError::new(format!("mounts[{i}]{key}"), reason));
        for (key, path) in [(".source", &mount.source), (".target", &mount.target)] {
            if path.is_empty() || path.len() > MAX_PATH || path.contains(char::is_control) {
                return fail(
                    key,
                    format!("a path must have 1 to {MAX_PATH} bytes and no control characters"),
                );
            }
        }
        let target = Path::new(&mount.target);
        if let Err(e) = check_target(target) {
            return fail(".target", e.to_string());
        }
        if mount.nodes.as_ref().is_some_and(Vec::is_empty) {
            return fail(".nodes", "the list is empty; omit it to mount on all nodes".to_owned());
        }
        let is_known = |name: &NodeName| nodes.iter().any(|node| node.name == *name) || spec.has_role(name);
        if let Some(unknown) = mount.nodes.iter().flatten().find(|name| !is_known(name)) {
            return fail(".nodes", format!("{unknown} is not a node or role of this cluster"));
        }
        // A nested mount would create its mount point among the user's files.
        let overlapping: Vec<&Mount> =
            spec.mounts[..i].iter().filter(|other| overlap(target, Path::new(&other.target))).collect();
        for node in nodes.iter().filter(|node| mount.applies_to(node)) {
            let name = &node.name;
            if let Some(other) = overlapping.iter().find(|other| other.applies_to(node)) {
                return fail(".target", format!("overlaps with the mount at {} on {name}", other.target));
            }
            if let BackendChoice::Fixed(backend) = node.backend
                && !backend.supports_mounts()
            {
                return fail(
                    "",
                    format!(
                        "{name} uses the {backend} backend, which cannot share this host's files; use the \
                         namespace or qemu backend, or copy the files with `overlays`"
                    ),
                );
            }
            if node.fork == Some(true) {
                return fail(
                    "",
                    format!(
                        "{name} has `fork: true`, but a VM with mounts cannot start from a boot snapshot"
                    ),
                );
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(rest: &str) -> Result<ClusterSpec, String> {
        let text = format!("name: demo\nimage: base\nnodes: {{node: 2, router: 1}}\n{rest}");
        ClusterSpec::from_yaml("c.yaml", &text).map_err(|e| e.to_string())
    }

    #[test]
    fn mounts_select_nodes_and_roles() {
        let spec = parse(
            "mounts:\n- {source: a, target: /opt/local-path-provisioner}\n\
             - {source: b, target: /b, nodes: [node2]}\n- {source: c, target: /b, nodes: [router]}\n",
        )
        .unwrap();
        let sources = |node: &ResolvedNode| spec.mounts_of(node).map(|m| &*m.source).collect::<String>();
        assert_eq!(spec.resolve().iter().map(sources).collect::<Vec<_>>(), ["a", "ab", "ac"]);
        assert!(spec.files().is_empty(), "`save` would copy the sources");
    }

    #[test]
    fn invalid_mounts_are_refused_with_their_line() {
        for (mount, machine, expected) in [
            ("{source: '', target: /b}", "", "1 to 4095 bytes"),
            ("{source: b, target: b}", "", "absolute path"),
            ("{source: b, target: /b/../proc}", "", "absolute path"),
            ("{source: b, target: /}", "", "overlaps with /dev"),
            ("{source: b, target: /var/lib/incus/x}", "", "overlaps with /var/lib/incus"),
            ("{source: b, target: //etc/./kubernetes/x}", "", "overlaps with /etc/kubernetes"),
            ("{source: b, target: /opt}", "", "overlaps with /opt/local-path-provisioner"),
            ("{source: b, target: /a/b}", "", "overlaps with the mount at /a on node1"),
            ("{source: b, target: /b, nodes: [node9]}", "", "node9 is not a node"),
            ("{source: b, target: /b, nodes: []}", "", "the list is empty"),
            ("{source: b, target: /b}", "roles: {router: {machine: {backend: firecracker}}}", "firecracker"),
            ("{source: b, target: /b}", "roles: {router: {machine: {fork: true}}}", "boot snapshot"),
        ] {
            let text = format!("mounts:\n- {{source: a, target: /a, nodes: [node]}}\n- {mount}\n{machine}\n");
            let error = parse(&text).unwrap_err();
            assert!(error.contains("c.yaml:6") && error.contains(expected), "{error}");
        }
        let remote = parse("machine: {backend: incus, remote: r}\nmounts: [{source: a, target: /a}]\n");
        assert!(remote.unwrap_err().contains("cannot share this host's files"));
    }
}
