//! Revisions of `stead-node`, and the features that older revisions lack.
//!
//! An image contains the `stead-node` of the release that built it, and that binary rejects unknown keys in its node
//! spec. The host must therefore use only the keys that the revision in the node's image supports.

use super::{BondMode, Interface, NodeSpec};
use crate::recipe::{Readiness, Service};
use std::{io::BufRead, iter};

/// The revision of a `stead-node` binary. Increment it when the node spec gains a key, or when the host starts to rely
/// on new node behavior.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeRevision(pub u32);

impl NodeRevision {
    /// Supports Incus and LXD in namespaces and QEMU, with agent protocol 1.
    pub const FIRST: Self = Self(1);
    /// Adds Kubernetes, labs, more backends and bare metal, with agent protocol 2.
    pub const SECOND: Self = Self(2);
    /// Adds the agent and the clock service on vsock.
    pub const FOURTH: Self = Self(4);
    /// Adds `shutdown_timeout_s`.
    pub const SHUTDOWN_TIMEOUT: Self = Self(5);
    /// Adds shared directories, registry settings and more Kubernetes options.
    pub const KUBERNETES_OPTIONS: Self = Self(5);
    /// Adds LACP bonds.
    pub const LACP: Self = Self(6);
    /// Adds `kubernetes.api_address`, and reads the node spec from a cloud's user data.
    pub const API_ADDRESS: Self = Self(7);
    /// Restores a Kubernetes backup with new keys.
    pub const NEW_KEYS: Self = Self(8);
    /// Adds `watch`, `container`, `ready: exit`, triggers, graceful restarts and the faults of files.
    pub const TRIGGERS: Self = Self(9);
    /// Adds `container.secrets`, and a volume's `sharing`.
    pub const SHARED_VOLUMES: Self = Self(10);
    /// Stores a persistent root in a directory, such as a volume on a remote.
    pub const ROOT_IN_DIRECTORY: Self = Self(10);
    /// Adds `watch.logs`, and reports which programs ran out of memory.
    pub const LOGS_IN_MEMORY: Self = Self(11);
    /// The revision of this build.
    pub const CURRENT: Self = Self(11);

    /// The line that `stead-node --revision` prints. The host searches the binary for it instead of running the binary.
    pub const MARKER: &str = "stead-node-revision=11\n";

    /// Detects the revision of a `stead-node` binary.
    ///
    /// The first two revisions have no marker, so they are recognised by strings from their agent API code. Any other
    /// binary without a marker is assumed to have the current revision.
    pub fn of_binary(binary: &[u8]) -> Self {
        let number = |rest: &[u8]| {
            let end = rest.iter().take(10).position(|byte| *byte == b'\n')?;
            str::from_utf8(&rest[..end]).ok()?.parse().ok()
        };
        let contains = |text| after_each(binary, text).next().is_some();
        match after_each(binary, "stead-node-revision=").find_map(number) {
            Some(revision) => Self(revision),
            // The second revision introduced this header of the agent's API.
            None if contains("stead-agent-protocol") => Self::SECOND,
            None if contains("no such path in the agent API") => Self::FIRST,
            None => Self::CURRENT,
        }
    }

    /// Returns the name of a feature that `spec` uses but this revision does not support.
    pub fn missing_feature(self, spec: &NodeSpec) -> Option<&'static str> {
        let any_interface = |uses: fn(&Interface) -> bool| spec.network.interfaces.iter().any(uses);
        let engine = spec.engine.as_ref();
        let services = || spec.system.services.iter();
        let uses_node_variable = |service: &Service| {
            service
                .command
                .iter()
                .chain(service.environment.values())
                .any(|text| text.contains("$(STEAD_NODE"))
        };
        let setting = engine.and_then(|e| e.kubernetes.as_ref()?.newer_setting());
        let features = [
            (Self::SECOND, "VLAN interfaces", any_interface(|i| i.vlan.is_some())),
            (Self::KUBERNETES_OPTIONS, "`mounts`", !spec.mounts.is_empty()),
            (Self::SECOND, "bonds", any_interface(|i| i.bond.is_some())),
            (
                Self::LACP,
                "LACP bonds",
                any_interface(|i| i.bond.as_ref().is_some_and(|b| b.mode == BondMode::Lacp)),
            ),
            (Self::SECOND, "routing", spec.network.forwards || !spec.network.routes.is_empty()),
            (Self::SECOND, "`engine.pressure`", engine.is_some_and(|e| e.pressure.is_some())),
            (Self::SECOND, "Kubernetes", engine.is_some_and(|e| e.kubernetes.is_some())),
            (Self::KUBERNETES_OPTIONS, setting.unwrap_or_default(), setting.is_some()),
            (
                Self::API_ADDRESS,
                "`kubernetes.api_address`",
                engine.and_then(|e| e.kubernetes.as_ref()?.api_address).is_some(),
            ),
            (Self::LOGS_IN_MEMORY, "testing disk faults below a persistent root", spec.watch.logs),
            (Self::TRIGGERS, "watching system calls or assertions", !spec.watch.is_empty()),
            (Self::TRIGGERS, "`container`", spec.container.is_some()),
            (
                Self::SHARED_VOLUMES,
                "`container.secrets` and a volume's `sharing`",
                spec.container.as_ref().is_some_and(|container| {
                    !container.secrets.is_empty() || container.volumes.iter().any(|it| it.sharing.is_some())
                }),
            ),
            (
                Self::TRIGGERS,
                "`ready: exit`",
                services().any(|service| service.ready == Some(Readiness::Exit)),
            ),
            (Self::TRIGGERS, "`$(STEAD_NODE)`", services().any(uses_node_variable)),
            (Self::SHUTDOWN_TIMEOUT, "`shutdown_timeout_s`", spec.shutdown_timeout_s.is_some()),
            (Self::KUBERNETES_OPTIONS, "`http_proxy`", spec.http_proxy.is_some()),
            (
                Self::KUBERNETES_OPTIONS,
                "`kubernetes.registries`, `kubernetes.image_cache` and `kubernetes.runtime`",
                engine.and_then(|e| e.kubernetes.as_ref()).is_some_and(|k| !k.runtime.is_default()),
            ),
        ];
        features.into_iter().find(|(since, _, used)| *used && self < *since).map(|(_, feature, _)| feature)
    }
}

/// Returns the bytes after each occurrence of `text`. It uses `skip_until`, whose memchr search is fast enough for
/// binaries of many MiB.
fn after_each<'a>(binary: &'a [u8], text: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let mut rest = binary;
    let ends = iter::from_fn(move || (rest.skip_until(text.bytes().last()?).ok()? > 0).then_some(rest));
    ends.filter(move |rest| binary[..binary.len() - rest.len()].ends_with(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(binary: &str) -> NodeRevision {
        NodeRevision::of_binary(binary.as_bytes())
    }

    #[test]
    fn detects_revision_from_marker_or_agent_strings() {
        let first = "..no such path in the agent API..";
        let second = format!("{first}stead-agent-protocol..");
        assert_eq!(of(first), NodeRevision::FIRST);
        assert_eq!(of(&second), NodeRevision::SECOND);
        assert_eq!(of(&format!("{second}{}", NodeRevision::MARKER)), NodeRevision::CURRENT);
        assert_eq!(of(&format!("{second}stead-node-revision=..stead-node-revision=41\n")), NodeRevision(41));
        assert_eq!(of("#!/bin/sh"), NodeRevision::CURRENT);
    }

    #[test]
    fn a_shared_volume_needs_a_newer_node_than_a_container() {
        let mut spec = NodeSpec::from_json("spec", r#"{"schema":1,"cluster":"c","name":"n"}"#).unwrap();
        let volumes = r#"{"volumes":[{"target":"/a","source":"/b","sharing":"bind"}]}"#;
        spec.container = Some(serde_json::from_str(volumes).unwrap());
        assert!(NodeRevision::TRIGGERS.missing_feature(&spec).is_some());
        assert_eq!(NodeRevision::CURRENT.missing_feature(&spec), None);
    }

    #[test]
    fn reports_features_missing_from_the_first_revision() {
        for (network, feature) in [
            (r#"{"interfaces":[{"name":"eth0"}]}"#, None),
            (r#"{"forwards":true}"#, Some("routing")),
            (r#"{"interfaces":[{"name":"v","vlan":{"link":"eth0","id":7}}]}"#, Some("VLAN interfaces")),
            (r#"{"interfaces":[{"name":"b","bond":{"links":["eth0"]}}]}"#, Some("bonds")),
        ] {
            let json = format!(r#"{{"schema":1,"cluster":"c","name":"n","network":{network}}}"#);
            let spec = NodeSpec::from_json("spec", &json).unwrap();
            assert_eq!(NodeRevision::FIRST.missing_feature(&spec), feature);
            assert_eq!(NodeRevision::SECOND.missing_feature(&spec), None);
        }
    }
}
