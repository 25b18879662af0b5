//! The cluster record: the desired configuration, and the progress that commands must remember across runs.

mod clusters;
mod default_disks;

use crate::{ClusterError, Layout, error::RequestError};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};
use stead_cluster_file::{ClusterSpec, Kubernetes, Nodes};
use stead_core::{
    Digest, EngineKind, NodeName,
    format::{Format, Stored},
    names::SnapshotName,
};
use stead_files::state;

/// Where the list of nodes in a request comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Origin {
    /// The settings that the cluster last had.
    #[default]
    Record,
    File,
    /// `stead cluster scale`, whose count names the nodes that it removes.
    Scale,
}

/// A cluster's record, stored as `cluster.json` before anything else is created.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// The format version, currently 1.
    pub schema: u32,
    /// The parsed cluster file. It loses nodes only once they have been removed.
    pub spec: ClusterSpec,
    /// The directory that relative paths in `spec` are resolved against.
    pub base_dir: PathBuf,
    /// The directory of the cluster file, if a restore has made `base_dir` a copy of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_dir: Option<PathBuf>,
    /// The manifest digest of the image that the cluster was last brought up with.
    pub image: Digest,
    /// The engine, resolved from the spec and the image.
    pub engine: EngineKind,
    /// The nodes that Stead has joined to the engine's cluster. Empty if the cluster has never been initialised.
    #[serde(default)]
    pub members: BTreeSet<NodeName>,
    /// Maps each member whose removal has started to the node that is handling the removal. An entry outlives the
    /// command only if the command is interrupted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub leaving: BTreeMap<NodeName, NodeName>,
    /// The backup file of an interrupted restore. While this is set, some nodes may have the restored state while
    /// others still have the old state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<PathBuf>,
    /// The snapshot of an interrupted reset of one Kubernetes cluster. While this is set, only some nodes may have its disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resetting: Option<SnapshotName>,
    /// The Kubernetes cluster that `restoring` or `resetting` concerns, in a lab with several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring_cluster: Option<NodeName>,
    /// Whether the cluster was stopped deliberately. `up --all` skips such clusters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Whether `kubernetes.node_resources` defaults to `machine`. This is decided when the cluster is created, so that an
    /// upgrade never shrinks the nodes under their pods.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub machine_resources: bool,
    /// Whether members get a data disk, and Kubernetes members a persistent root, unless the cluster file declines them.
    /// This is decided when the cluster is created, so that an upgrade never changes its disks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub default_disks: bool,
    /// The nodes that `scale` has added, and that no cluster file has listed since. A file that lacks such a node is no
    /// request to delete it. `None` if that is unknown, in which case it may be true of any node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unlisted: Option<BTreeSet<NodeName>>,
}

impl Stored for Record {
    const FORMAT: Format = Format::with_field("cluster record");
}

impl Record {
    /// Reads the record. Returns `None` if the cluster does not exist.
    pub fn load(layout: &Layout) -> Result<Option<Self>, ClusterError> {
        Ok(state::read_json(&layout.record())?)
    }
    /// Reads the record, or fails with [`ClusterError::NoCluster`].
    pub fn require(layout: &Layout) -> Result<Self, ClusterError> {
        Self::load(layout)?.ok_or_else(|| ClusterError::NoCluster(layout.cluster().clone()))
    }
    /// Returns what `base_dir` was before any restore.
    pub fn source_dir(&self) -> &Path {
        self.original_dir.as_ref().unwrap_or(&self.base_dir)
    }
    /// Returns the nodes that serve the engine's API. That excludes routers, testers and Kubernetes workers.
    pub fn api_nodes(&self) -> Vec<NodeName> {
        let of_cluster = |spec: ClusterSpec| {
            let control_planes = spec.kubernetes.as_ref().map_or(1, Kubernetes::control_planes) as usize;
            let count = if self.engine.has_control_planes() { control_planes } else { usize::MAX };
            spec.resolve().into_iter().filter(|node| node.is_member).map(|node| node.name).take(count)
        };
        self.spec.split().into_iter().flat_map(of_cluster).collect()
    }
    /// Returns members that were removed from the spec but still have a directory.
    pub fn remaining(&self, layout: &Layout) -> Vec<NodeName> {
        let wanted = self.spec.node_names();
        let members = self.members.iter().filter(|m| !wanted.contains(m));
        members.filter(|m| layout.node(m).exists()).cloned().collect()
    }
    /// Returns [`Self::unlisted`] for the record that replaces this one.
    pub(crate) fn next_unlisted(&self, spec: &ClusterSpec, origin: Origin) -> Option<BTreeSet<NodeName>> {
        let [had, has] = [&self.spec, spec].map(|spec| BTreeSet::from_iter(spec.node_names()));
        let unlisted = self.unlisted.as_ref().unwrap_or(&had);
        match origin {
            Origin::Record => self.unlisted.clone(),
            Origin::File => Some(unlisted - &has),
            Origin::Scale => Some(unlisted | &(&has - &had)),
        }
    }
    /// Returns the record to store while nodes of `stored` still have to be removed. It has the new settings, because the
    /// other nodes restart with them first. It has the stored settings if the new ones do not allow those nodes.
    pub(crate) fn with_nodes_of(&self, stored: &Self) -> Self {
        let mut kept = self.clone();
        kept.spec.nodes = stored.spec.nodes.clone();
        if let (Nodes::List(all), Nodes::List(staying)) = (&mut kept.spec.nodes, &self.spec.nodes) {
            for entry in all {
                *entry = staying.iter().find(|new| new.name == entry.name).unwrap_or(entry).clone();
            }
        }
        if let Some(old) = &stored.spec.kubernetes {
            let new = kept.spec.kubernetes.get_or_insert_default();
            new.control_planes = old.control_planes;
            for (name, own) in &mut new.clusters {
                own.control_planes =
                    old.clusters.get(name).map_or(own.control_planes, |was| was.control_planes);
            }
            let staying = self.spec.node_names();
            new.nodes.extend(old.nodes.clone().into_iter().filter(|(node, _)| !staying.contains(node)));
        }
        match kept.spec.check() {
            Ok(()) => kept,
            Err(_) => {
                Self { members: kept.members, leaving: kept.leaving, stopped: kept.stopped, ..stored.clone() }
            }
        }
    }
    /// Fails unless the cluster runs Kubernetes. `feature` is a plural noun for the error message.
    pub fn require_kubernetes(&self, feature: &'static str) -> Result<(), ClusterError> {
        if self.engine.has_control_planes() {
            return Ok(());
        }
        Err(RequestError::NotKubernetes { cluster: self.spec.name.clone(), engine: self.engine, feature }
            .into())
    }
    /// Fails if a restore was interrupted.
    pub fn check_not_restoring(&self) -> Result<(), ClusterError> {
        let cluster = self.spec.name.clone();
        let mut command = match (&self.restoring, &self.resetting) {
            (Some(file), _) => format!("stead kubernetes restore {cluster} {}", file.display()),
            (None, Some(snapshot)) => format!("stead snapshot restore {cluster} {snapshot}"),
            (None, None) => return Ok(()),
        };
        command.extend(self.restoring_cluster.as_ref().map(|name| format!(" --select {name}")));
        Err(RequestError::RestoreInterrupted { cluster, command }.into())
    }
    pub fn save(&self, layout: &Layout) -> Result<(), ClusterError> {
        assert!(self.spec.selected().is_none(), "the record of one cluster must not replace that of its lab");
        state::private_dir(&layout.dir())?;
        state::write_json(&layout.record(), self)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn record(keys: &str) -> Record {
        let spec = ClusterSpec::from_yaml("c", &format!("{{name: c, engine: kubernetes, {keys}}}")).unwrap();
        let image = format!("sha256:{}", "0".repeat(64));
        let record =
            json!({"schema": 1, "spec": spec, "base_dir": "/", "image": image, "engine": "kubernetes"});
        serde_json::from_value(record).unwrap()
    }

    #[test]
    fn an_unfinished_removal_keeps_the_nodes_and_takes_the_new_settings() {
        let stored =
            record("image: old, nodes: [{name: a}, {name: b}, {name: c}], kubernetes: {control_planes: 3}");
        let new = record("image: new, nodes: [{name: a, machine: {cpus: 3}}]");
        let expected = record(
            "image: new, nodes: [{name: a, machine: {cpus: 3}}, {name: b}, {name: c}], kubernetes: {control_planes: 3}",
        );
        assert_eq!(new.with_nodes_of(&stored).spec, expected.spec);
    }

    #[test]
    fn a_scaled_node_is_unlisted_until_a_file_lists_it() {
        let mut stored = record("image: i, nodes: 2");
        let mut apply = |nodes: u32, origin| {
            let spec = record(&format!("image: i, nodes: {nodes}")).spec;
            stored.unlisted = stored.next_unlisted(&spec, origin);
            stored.spec = spec;
            stored.unlisted.iter().flatten().map(NodeName::as_str).collect::<Vec<_>>().join(" ")
        };
        // The record does not say who added node2.
        assert_eq!(apply(1, Origin::File), "node2");
        assert_eq!(apply(2, Origin::File), "");
        assert_eq!(apply(4, Origin::Scale), "node3 node4");
        assert_eq!(apply(4, Origin::Record), "node3 node4");
        assert_eq!(apply(3, Origin::File), "node4");
    }

    #[test]
    fn only_members_serve_the_api() {
        let mut record = record(
            "image: i, nodes: [{name: nas, role: nas}, {name: a}, {name: b}], roles: {nas: {engine: false}}",
        );
        let names = |record: &Record| Vec::from_iter(record.api_nodes().iter().map(ToString::to_string));
        assert_eq!(names(&record), ["a"]);
        record.engine = EngineKind::Incus;
        assert_eq!(names(&record), ["a", "b"]);
    }
}
