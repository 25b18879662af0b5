//! Manages a machine's cgroups, at the same path in every mounted hierarchy (v1, v2 or both).
//!
//! The cgroup `stead/<group>/<machine>` is created, with its limits, before the machine starts. It is emptied and
//! removed after the machine exits. The path is relative to the cgroup that systemd has delegated to the machine's
//! scope. Without a scope, it is relative to the root of the hierarchy, or to the cgroup of the container that Stead
//! runs in.

mod faults;

use crate::TeardownError;
use rustix::process::Signal;
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::{Bytes, ClusterName};
use stead_os::{
    PathError,
    cgroup::{
        CgroupHandles, Hierarchy, Version, container_root, enable_controllers, hierarchies,
        move_processes_to_leaf, processes, signal_below, subtree, thaw_below,
    },
    mountinfo,
    poll::Poller,
};
use stead_supervisor::{scope::Scope, teardown::Failures};

/// A failure to create, limit or remove a cgroup.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    #[error("cannot list the mounted cgroup hierarchies")]
    Hierarchies(#[source] PathError),
    /// The container's processes could not be moved out of its root cgroup, which is required to enable controllers.
    #[error("cannot prepare this container's cgroup")]
    Vacate(#[source] PathError),
    #[error(
        "no writable cgroup hierarchy is mounted; instead of `ip netns exec NAME`, use `nsenter --net=/run/netns/NAME`"
    )]
    None,
    #[error("cannot create cgroup {}", .path.display())]
    Create {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot write {value:?} to {}", .path.display())]
    Set {
        path: PathBuf,
        value: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot limit {what}: no cgroup hierarchy on this host has the {controller:?} controller")]
    NoController {
        /// The resource to limit.
        what: &'static str,
        controller: &'static str,
    },
    #[error("this host has no cgroup freezer")]
    NoFreezer,
    #[error("cgroup v1 rejects a CPU limit below that of a pod or instance on the node")]
    LargerQuota,
    #[error("cannot remove cgroup {}", .path.display())]
    Remove {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The CPU quota period in microseconds. This is the kernel's default.
const CPU_PERIOD_US: u64 = 100_000;
/// The maximum number of attempts to create a cgroup whose parent is being removed concurrently.
const MAX_CREATE_ATTEMPTS: u32 = 100;
/// How long killed processes may take to leave a cgroup.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the writable cgroup hierarchies.
fn writable_hierarchies() -> Result<Vec<Hierarchy>, CgroupError> {
    let mounts = mountinfo::read().map_err(CgroupError::Hierarchies)?;
    let mut found: Vec<Hierarchy> = hierarchies(&mounts).into_iter().filter(|h| !h.read_only).collect();
    // Container runtimes mount v1 hierarchies at the container's own cgroup, so only v2 needs adjusting.
    if let Some(unified) = found.iter_mut().find(|h| h.version == Version::V2) {
        let own =
            unified.root.join(container_root(&fs::read_to_string("/proc/1/cgroup").unwrap_or_default()));
        if own.is_dir() {
            unified.root = own;
        }
    }
    Ok(found)
}

/// Returns the systemd scope of the machine whose cgroup is `path` (see `Machine::cgroup`).
pub(crate) fn scope(path: &Path) -> Scope {
    let name = |level: usize| path.iter().nth(level).unwrap_or_default().to_string_lossy();
    // The group of standalone machines is not a valid cluster name.
    match name(1).parse::<ClusterName>() {
        Ok(cluster) => Scope::cluster(cluster.as_str()),
        Err(_) => Scope::machine(&name(2)),
    }
}

fn delegated(root: PathBuf) -> Hierarchy {
    Hierarchy { root, version: Version::V2, read_only: false }
}

impl CgroupError {
    fn is_missing(&self) -> bool {
        matches!(self, Self::Create { source, .. } | Self::Set { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// The cgroups of one machine, one per hierarchy.
#[derive(Debug, Clone)]
pub(crate) struct Cgroups {
    leaves: Vec<PathBuf>,
    /// Whether the cgroups were just created and have never held a process.
    fresh: bool,
}

impl Cgroups {
    /// Creates the cgroups and sets their limits. If the cgroups already exist, any processes left in them keep running
    /// until [`Self::empty`] is called.
    pub(crate) fn create(path: &Path, cpus: Option<u32>, memory: Option<Bytes>) -> Result<Self, CgroupError> {
        Self::create_in(scope(path).delegated_cgroup(), path, cpus, memory)
    }

    /// `scope` is the cgroup of the machine's systemd scope, if it has one.
    fn create_in(
        scope: Option<PathBuf>,
        path: &Path,
        cpus: Option<u32>,
        memory: Option<Bytes>,
    ) -> Result<Self, CgroupError> {
        let hierarchies = match scope {
            Some(root) => vec![delegated(root)],
            None => writable_hierarchies()?,
        };
        let mut tries = 0;
        loop {
            match Self::try_create(&hierarchies, path, cpus, memory) {
                // Retry if the only other machine in the cluster has just exited and removed the parent cgroup.
                Err(e) if tries < MAX_CREATE_ATTEMPTS && e.is_missing() => tries += 1,
                other => return other,
            }
        }
    }

    fn try_create(
        hierarchies: &[Hierarchy],
        path: &Path,
        cpus: Option<u32>,
        memory: Option<Bytes>,
    ) -> Result<Self, CgroupError> {
        if hierarchies.is_empty() {
            return Err(CgroupError::None);
        }
        let (mut limited_cpus, mut limited_memory) = (cpus.is_none(), memory.is_none());
        let (mut leaves, mut fresh) = (Vec::new(), true);
        for h in hierarchies {
            // Only the host's root cgroup, which has no `cgroup.type`, may both hold processes and delegate
            // controllers.
            if h.version == Version::V2
                && h.root.join("cgroup.type").exists()
                && !processes(&h.root).is_empty()
            {
                move_processes_to_leaf(&h.root).map_err(CgroupError::Vacate)?;
            }
            let leaf = &h.root.join(path);
            let mut levels: Vec<PathBuf> = path.ancestors().map(|level| h.root.join(level)).collect();
            levels.reverse();
            for pair in levels.windows(2) {
                let created = create_level(h, &pair[0], &pair[1])?;
                fresh &= created || pair[1] != *leaf;
            }
            if let Some(memory) = memory {
                limited_memory |= limit_memory(h, leaf, memory)?;
            }
            if let Some(cpus) = cpus {
                limited_cpus |= limit_cpus(h, leaf, cpus)?;
            }
            leaves.push(leaf.clone());
        }
        if !limited_memory {
            return Err(CgroupError::NoController { what: "memory", controller: "memory" });
        }
        if !limited_cpus {
            return Err(CgroupError::NoController { what: "cpus", controller: "cpu" });
        }
        Ok(Self { leaves, fresh })
    }

    /// Opens the cgroups so that a child process can join them.
    pub(crate) fn entrance(&self) -> Result<CgroupHandles, PathError> {
        CgroupHandles::open(&self.leaves)
    }

    pub(crate) fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Ends a pause of the whole machine. What the machine has frozen itself stays frozen.
    pub(crate) fn resume(&self) {
        for leaf in &self.leaves {
            let _ = set_if_exists(&leaf.join("cgroup.freeze"), "0");
            let _ = set_if_exists(&leaf.join("freezer.state"), "THAWED");
        }
    }

    /// Kills all processes. Frozen ones must be thawed to exit, which comes second so that none of them runs again.
    pub(crate) fn kill(&self) {
        // Every hierarchy has the same processes.
        self.leaves.iter().take(1).for_each(|leaf| signal_below(leaf, Signal::KILL));
        self.resume();
        self.leaves.iter().for_each(|leaf| thaw_below(leaf));
    }

    /// Kills the processes in the cgroups and removes child cgroups, so that the machine can boot again.
    pub(crate) fn empty(&mut self) -> Result<(), TeardownError> {
        if std::mem::take(&mut self.fresh) {
            return Ok(());
        }
        self.kill();
        let mut failures = Failures::default();
        for leaf in &self.leaves {
            failures.record(clear(leaf, false));
        }
        failures.into_result()
    }
}

/// Creates one child cgroup. Returns `false` if it already existed.
fn create_level(h: &Hierarchy, parent: &Path, path: &Path) -> Result<bool, CgroupError> {
    if h.version == Version::V2 {
        // Ignore failures here. If a controller is missing, setting its limit reports the error later.
        enable_controllers(parent, |controller| {
            ["cpu", "memory", "pids", "io", "cpuset"].contains(&controller)
        });
    }
    let created = match fs::create_dir(path) {
        Ok(()) => true,
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => false,
        Err(source) => return Err(CgroupError::Create { path: path.to_owned(), source }),
    };
    if h.has_v1("cpuset") {
        // A cpuset accepts no processes until it has CPUs and memory nodes, so copy them from the parent.
        for file in ["cpuset.cpus", "cpuset.mems"] {
            if fs::read_to_string(path.join(file)).is_ok_and(|t| t.trim().is_empty()) {
                let value = fs::read_to_string(parent.join(file)).unwrap_or_default();
                set(&path.join(file), value.trim())?;
            }
        }
        set(&path.join("cgroup.clone_children"), "1")?;
    }
    Ok(created)
}

fn limit_memory(h: &Hierarchy, leaf: &Path, memory: Bytes) -> Result<bool, CgroupError> {
    let file = match h.version {
        Version::V2 => "memory.max",
        Version::V1(_) if h.has_v1("memory") => "memory.limit_in_bytes",
        Version::V1(_) => return Ok(false),
    };
    set_if_exists(&leaf.join(file), &memory.0.to_string())
}

fn limit_cpus(h: &Hierarchy, leaf: &Path, cpus: u32) -> Result<bool, CgroupError> {
    let quota = u64::from(cpus) * CPU_PERIOD_US;
    match h.version {
        Version::V2 => set_if_exists(&leaf.join("cpu.max"), &format!("{quota} {CPU_PERIOD_US}")),
        Version::V1(_) if h.has_v1("cpu") => {
            set_if_exists(&leaf.join("cpu.cfs_period_us"), &CPU_PERIOD_US.to_string())?;
            set_if_exists(&leaf.join("cpu.cfs_quota_us"), &quota.to_string())
        }
        Version::V1(_) => Ok(false),
    }
}

fn set(path: &Path, value: &str) -> Result<(), CgroupError> {
    fs::write(path, value).map_err(|source| CgroupError::Set {
        path: path.to_owned(),
        value: value.to_owned(),
        source,
    })
}

fn set_if_exists(path: &Path, value: &str) -> Result<bool, CgroupError> {
    if !path.exists() {
        return Ok(false);
    }
    set(path, value).map(|()| true)
}

/// Kills the processes in these sibling cgroups and removes the cgroups, along with any empty parents. Idempotent.
pub(crate) fn remove(paths: &[PathBuf]) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    let mut hierarchies = match writable_hierarchies() {
        Ok(h) => h,
        Err(e) => {
            failures.record(Err(e));
            return failures.into_result();
        }
    };
    // Check both places, because a machine may have been started without a scope or by an earlier release.
    hierarchies.extend(paths.first().and_then(|path| scope(path).cgroup()).map(delegated));
    let leaves = paths.iter().flat_map(|path| hierarchies.iter().map(move |h| h.root.join(path)));
    // Most cgroups are already empty and have no children.
    let occupied: Vec<PathBuf> =
        leaves.filter(|leaf| fs::remove_dir(leaf).is_err() && leaf.exists()).collect();
    occupied.iter().for_each(|leaf| signal_below(leaf, Signal::KILL));
    // Thaw every hierarchy before clearing any, because they all contain the same processes.
    occupied.iter().for_each(|leaf| thaw_below(leaf));
    occupied.iter().for_each(|leaf| failures.record(clear(leaf, true)));
    if let Some(path) = paths.first() {
        for h in &hierarchies {
            // This fails harmlessly while other machines or clusters exist.
            h.root.join(path).ancestors().skip(1).take(2).for_each(|parent| drop(fs::remove_dir(parent)));
        }
    }
    failures.into_result()
}

/// Kills all processes in a cgroup's subtree and removes its descendants. Also removes `top` if `including_top` is set.
fn clear(top: &Path, including_top: bool) -> Result<(), CgroupError> {
    let poller = Poller::new(EMPTY_TIMEOUT, Duration::from_millis(10));
    loop {
        let mut all = subtree(top);
        signal_below(top, Signal::KILL);
        if !including_top {
            all.retain(|p| p != top);
        }
        // Remove the deepest cgroups first.
        let left = all.iter().rev().filter_map(|path| match fs::remove_dir(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Some((path.clone(), e)),
            _ => None,
        });
        let occupied = !including_top && !processes(top).is_empty();
        match left.collect::<Vec<_>>().pop() {
            None if !occupied => return Ok(()),
            _ if poller.wait_blocking() => {}
            Some((path, source)) => {
                return Err(CgroupError::Remove { path, source });
            }
            None => {
                let source = io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    "a process in the cgroup did not exit after SIGKILL",
                );
                return Err(CgroupError::Remove { path: top.to_owned(), source });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_share_the_scope_of_their_cluster() {
        assert_eq!(scope(Path::new("stead/demo/node1")), Scope::cluster("demo"));
        assert_eq!(scope(Path::new("stead/-alone/web-0000002a")), Scope::machine("web-0000002a"));
    }
}
