//! Creates a cluster from a snapshot, or resets one to it.

use super::{
    DESCRIPTION, Snapshot, SnapshotName, added_files, checks, copy, leases, memory, one_cluster, refuse,
};
use crate::{
    archive::contents,
    rotate::{self, Keys},
};
use rustix::fs::RenameFlags;
use serde::Serialize;
use std::{
    fs,
    fs::File,
    path::{Path, PathBuf},
};
use stead_cluster::{
    Capability, Cluster, ClusterError, Events, Layout, LockedCluster, Record,
    apply::{host_access, memory::BOOTED_AS},
    blocking::blocking,
    down,
    down::DownMode,
    error::{RequestError, SnapshotProblem},
    plan::Deletion,
    state::claim,
};
use stead_cluster_file::ClusterSpec;
use stead_core::{ClusterName, NodeName};
use stead_files::state;

/// What a reset cluster keeps, so that its clients still work.
const KEPT: [&str; 3] = ["pki", "client", "network/ports.json"];
const CREDENTIALS: [&str; 2] = ["pki", "client"];

/// What to do if the cluster exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    /// Leave its data alone. It must have been made from the snapshot.
    Keep,
    /// Replace its disks and settings. It must be the snapshot's cluster, or have been created from a snapshot of that
    /// cluster.
    Reset,
}

/// A checked plan for creating a cluster from a snapshot, or for resetting one to it. It keeps other commands from
/// deleting the snapshot.
#[derive(Debug)]
pub struct Restoration {
    pub action: Action,
    /// The instances, volumes and disks that a reset replaces.
    pub deletions: Vec<Deletion>,
    /// What the user has added to the cluster's `files` directory, which a reset keeps.
    pub kept_files: Vec<PathBuf>,
    pub warnings: Vec<String>,
    /// Whether [`rotate_keys`](super::rotate_keys) must follow the cluster's start.
    pub rotates_keys: bool,
    snapshot: Snapshot,
    /// The Kubernetes cluster to reset, unless that is the whole lab.
    selected: Option<NodeName>,
    /// The cluster's new record.
    record: Record,
    _in_use: File,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    Create,
    Reset,
    /// The cluster was made from the snapshot, and is only started.
    Keep,
}

impl Restoration {
    /// Checks the snapshot and the cluster, and changes neither.
    pub async fn plan(
        handle: &Cluster,
        name: &SnapshotName,
        existing: Existing,
        keys: Keys,
    ) -> Result<Self, ClusterError> {
        let Cluster { host, layout, .. } = handle;
        let cluster = handle.name();
        let (source, in_use) = (super::dir(host, name), super::open(host, name)?);
        in_use.lock_shared().map_err(ClusterError::file("lock", &source))?;
        let snapshot = super::describe(host, name)?;
        claim::check(layout)?;
        let action = choose(handle, &snapshot, existing)?;
        if let Some(selected) = host.selected.as_ref().filter(|_| existing == Existing::Reset) {
            return Self::plan_one(handle, selected, snapshot, (action, keys), in_use).await;
        }
        let (mut warnings, mut deletions, mut kept_files) = (Vec::new(), Vec::new(), Vec::new());
        let record = if action == Action::Keep {
            warnings.push(format!(
                "cluster {cluster} already exists and keeps its data; reset it with `stead snapshot restore {cluster} {name}`"
            ));
            handle.record()?
        } else {
            let mut record = checks::read_intact(host, &snapshot)?;
            if snapshot.cluster != *cluster {
                let warn =
                    |key| format!("{cluster} does not use `{key}`, which would conflict with other copies");
                warnings.extend(rename(&mut record.spec, cluster).into_iter().map(warn));
            }
            record
                .spec
                .check()
                .map_err(|stead_core::KeyError { key, reason }| RequestError::Key { key, reason })?;
            host_access::check_mounts(host, &record)?;
            checks::ports_are_free(layout, &record).await?;
            copy::check_space(&source, snapshot.size_bytes)?;
            record
        };
        let (rotates_keys, warning) = choose_keys(handle, &snapshot, &record, action, keys)?;
        warnings.extend(warning);
        if action == Action::Reset {
            if !snapshot.memory.is_empty()
                && super::cluster_id(layout).is_some_and(|id| id != snapshot.cluster_id)
            {
                warnings.push(format!(
                    "{cluster} gets the CA of cluster {}, which the nodes of snapshot {name} have in memory",
                    snapshot.cluster
                ));
            }
            stead_cluster::power::check_node_binary(handle).await?;
            deletions = down::deletions(handle).await;
            let (current, captured) = (layout.dir().join(contents::FILES), source.join(contents::FILES));
            kept_files = added_files::find(&current, &captured, &contents::referenced_files(&record)?)
                .map_err(ClusterError::file("read", &current))?;
        }
        Ok(Self {
            action,
            deletions,
            kept_files,
            warnings,
            rotates_keys,
            snapshot,
            selected: None,
            record,
            _in_use: in_use,
        })
    }

    /// Like [`Self::plan`], for one Kubernetes cluster of a lab.
    async fn plan_one(
        handle: &Cluster,
        selected: &NodeName,
        snapshot: Snapshot,
        (action, keys): (Action, Keys),
        in_use: File,
    ) -> Result<Self, ClusterError> {
        let record = handle.record()?;
        if record.restoring.is_some() || record.restoring_cluster.as_ref() != Some(selected) {
            record.check_not_restoring()?;
        }
        let current = record.select(Some(selected))?;
        let captured = checks::read_intact(&handle.host, &snapshot)?;
        let (rotates_keys, warning) = choose_keys(handle, &snapshot, &captured, action, keys)?;
        let obstacle = match captured.select(Some(selected)) {
            Err(_) => Some("it was taken before that cluster was added"),
            Ok(_) if rotates_keys => {
                Some("new keys need a restart of the whole lab, and --keep-keys is not given")
            }
            Ok(captured) => one_cluster::obstacle(&snapshot, &captured, &current),
        };
        if let Some(reason) = obstacle {
            return Err(refuse(
                &snapshot.name,
                SnapshotProblem::CannotSelect { cluster: selected.clone(), reason },
            ));
        }
        copy::check_space(&super::dir(&handle.host, &snapshot.name), snapshot.size_bytes)?;
        stead_cluster::power::check_node_binary(handle).await?;
        let mut deletions = down::deletions(handle).await;
        deletions.retain(|deletion| current.members.contains(&deletion.node));
        Ok(Self {
            action,
            deletions,
            kept_files: Vec::new(),
            warnings: Vec::from_iter(warning),
            rotates_keys,
            snapshot,
            selected: Some(selected.clone()),
            record,
            _in_use: in_use,
        })
    }

    /// Puts the contents of the snapshot into the cluster that it was planned for, and leaves it stopped. A new cluster
    /// gets its own CA when it starts, unless the snapshot has memory.
    ///
    /// The old cluster is stopped only when the copy is complete, and is replaced atomically.
    pub async fn apply(mut self, cluster: &LockedCluster, events: &Events) -> Result<(), ClusterError> {
        let Cluster { host, layout, .. } = &**cluster;
        let record = &mut self.record;
        if self.action == Action::Keep {
            return Ok(());
        }
        let source = super::dir(host, &self.snapshot.name);
        if let Some(selected) = &self.selected {
            return one_cluster::reset(cluster, selected, &self.snapshot, source, events).await;
        }
        contents::name_images(host, record, &self.snapshot.images)?;
        contents::relocate(record, layout);

        events.step("copy the disks");
        let (staged, locked, copied) = (layout.trash(), cluster.clone(), record.clone());
        let (snapshot, rotates_keys) = (self.snapshot.clone(), self.rotates_keys);
        let kept = self.kept_files.clone();
        let replace = async {
            // The copy outlives a cancelled future, so it holds the lock too.
            let copy = move || {
                let cluster = locked;
                stage(&source, &snapshot, &cluster.layout, &copied, &kept, rotates_keys)
            };
            blocking("copy the snapshot", copy).await??;
            let mut flags = RenameFlags::NOREPLACE;
            if self.action == Action::Reset {
                down::tear_down(cluster, DownMode::Delete, events).await?;
                down::kill_orphans(layout, events).await?;
                state::check_unmounted(&layout.dir())?;
                flags = RenameFlags::EXCHANGE;
            }
            copy::rename(&staged, &layout.dir(), flags).map_err(ClusterError::file("create", layout.dir()))
        };
        let replaced = replace.await;
        // This is now the old cluster, or the unused copy after a failure.
        let removed = if staged.exists() { state::remove_tree(&staged) } else { Ok(()) };
        replaced?;
        Ok(removed?)
    }
}

fn choose(cluster: &Cluster, snapshot: &Snapshot, existing: Existing) -> Result<Action, ClusterError> {
    let layout = &cluster.layout;
    let origin: Option<Snapshot> = state::read_json(&layout.dir().join(DESCRIPTION))?;
    if origin.as_ref() == Some(snapshot) && existing == Existing::Keep {
        return Ok(Action::Keep);
    }
    let ids = [super::cluster_id(layout), origin.map(|origin| origin.cluster_id)];
    let may_reset = ids.iter().flatten().any(|id| *id == snapshot.cluster_id);
    match (cluster.site.controls(Capability::Disks), layout.dir().exists()) {
        (true, false) => Ok(Action::Create),
        (true, true) if may_reset && existing == Existing::Reset => Ok(Action::Reset),
        (true, true) if may_reset => {
            let (cluster, name) = (layout.cluster().clone(), &snapshot.name);
            Err(refuse(name, SnapshotProblem::NeedsReset { cluster, snapshot: name.clone() }))
        }
        _ => Err(refuse(&snapshot.name, SnapshotProblem::OtherCluster(layout.cluster().clone()))),
    }
}

/// Returns whether the engine gets new keys, and a warning if it keeps keys that the user may not expect.
fn choose_keys(
    cluster: &Cluster,
    snapshot: &Snapshot,
    record: &Record,
    action: Action,
    keys: Keys,
) -> Result<(bool, Option<String>), ClusterError> {
    let Cluster { layout, .. } = cluster;
    let (name, source) = (cluster.name(), &snapshot.name);
    let obstacle = match snapshot.memory.is_empty() {
        true => rotate::obstacle(record),
        false => Some("its nodes have their keys in memory; take a snapshot without --memory"),
    };
    let was_rotated = layout.dir().join(Layout::KEYS_ROTATED).exists();
    let is_original = action == Action::Reset
        && snapshot.cluster == *name
        && super::cluster_id(layout).is_some_and(|id| id == snapshot.cluster_id);
    let shares = |reason: &str| Ok((false, Some(rotate::sharing_warning(record, reason))));
    match (keys, obstacle) {
        (Keys::Own, Some(reason)) => Err(refuse(source, SnapshotProblem::CannotRotate(reason))),
        _ if action == Action::Keep && (was_rotated || rotate::is_rotating(layout)) => {
            Ok((!was_rotated, None))
        }
        (Keys::Own, None) if action == Action::Keep => Err(refuse(
            source,
            SnapshotProblem::NotRotated { cluster: name.clone(), snapshot: source.clone() },
        )),
        (Keys::Own, None) => Ok((true, None)),
        _ if is_original => {
            let warning =
                format!("{name} gets the keys of snapshot {source}; pass --rotate-keys for new ones");
            Ok((false, was_rotated.then_some(warning)))
        }
        // Without an engine there is only Stead's CA, which a copy shares only through memory.
        _ if record.engine.is_none() && snapshot.memory.is_empty() => Ok((false, None)),
        (_, Some(reason)) => shares(reason),
        (Keys::Shared, None) => shares("of --keep-keys"),
        (Keys::Default, None) if action == Action::Keep => shares("it was created without new keys"),
        (Keys::Default, None) => Ok((true, None)),
    }
}

/// Renames a cluster, publishes its ports on free ports of the host, and removes the settings that only one cluster on a
/// host can have. Returns their keys.
pub fn rename(spec: &mut ClusterSpec, name: &ClusterName) -> Vec<&'static str> {
    spec.name = name.clone();
    for mut publish in std::mem::take(&mut spec.publish) {
        publish.listen.set_port(0);
        if !spec.publish.contains(&publish) {
            spec.publish.push(publish);
        }
    }
    let mut removed = Vec::new();
    if let Some(kubernetes) = &mut spec.kubernetes {
        removed.push(("kubernetes.host_routes", std::mem::take(&mut kubernetes.host_routes)));
        removed.push(("kubernetes.registry", kubernetes.registry.take().is_some()));
    }
    removed.into_iter().filter_map(|(key, was_set)| was_set.then_some(key)).collect()
}

/// Assembles the new directory of a cluster in its trash.
fn stage(
    source: &Path,
    snapshot: &Snapshot,
    layout: &Layout,
    record: &Record,
    kept_files: &[PathBuf],
    rotates_keys: bool,
) -> Result<(), ClusterError> {
    let (staged, dir) = (layout.trash(), source.join("nodes"));
    let files = contents::referenced_files(record)?;
    contents::copy_files(&source.join(contents::FILES), &files, &staged.join(contents::FILES))?;
    contents::copy_files(&layout.dir().join(contents::FILES), kept_files, &staged.join(contents::FILES))?;
    leases::restore(source, snapshot, &staged)?;
    let entries = fs::read_dir(&dir).map_err(ClusterError::file("read", &dir))?;
    let nodes: Vec<NodeName> =
        entries.flatten().filter_map(|e| e.file_name().to_str()?.parse().ok()).collect();
    copy::nodes(source, &staged, &nodes)?;
    copy::if_present(source, &staged, stead_cluster::state::shared_volumes::ARCHIVE)?;
    copy::links_if_present(source, &staged, Layout::LOADED_IMAGES)?;
    // A cluster's origin does not change when it is reset.
    if layout.dir().exists() {
        copy::if_present(&layout.dir(), &staged, DESCRIPTION)?;
    } else {
        state::write_json(&staged.join(DESCRIPTION), snapshot)?;
    }
    if !snapshot.memory.is_empty() {
        memory::restore(source, snapshot, &staged)?;
    } else if snapshot.cluster == *layout.cluster() {
        copy::if_present(source, &staged, BOOTED_AS)?;
    }
    // A copy of a snapshot with memory has the original's CA, which it gives up with the other keys.
    let has_original_ca = snapshot.cluster != *layout.cluster()
        && super::cluster_id(layout).is_some_and(|id| id == snapshot.cluster_id);
    // Without an engine there is nothing to rotate, and the CA is the only credential.
    let gets_own_keys = rotates_keys || (record.engine.is_none() && snapshot.memory.is_empty());
    let is_kept = |name: &&str| !(gets_own_keys && has_original_ca && CREDENTIALS.contains(name));
    for name in KEPT.into_iter().filter(is_kept).filter(|name| !staged.join(name).exists()) {
        copy::if_present(&layout.dir(), &staged, name)?;
    }
    state::write_json(&staged.join("cluster.json"), record)?;
    if rotates_keys {
        rotate::mark(&staged)?;
    }
    copy::sync(&staged).map_err(ClusterError::file("sync", &staged))
}
