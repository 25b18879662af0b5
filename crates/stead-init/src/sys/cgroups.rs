//! Detects the cgroup hierarchies, creates a cgroup for each service, and kills a cgroup's processes.
//!
//! The boot plan mounts the hierarchies under `/sys/fs/cgroup`, based on the [`Layout`] detected here.

use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_os::{
    PathContext, PathError,
    cgroup::{
        CgroupHandles, Hierarchy, Version, enable_controllers, hierarchies, move_processes_to_leaf,
        processes_below, signal_below, thaw_below,
    },
    mountinfo::Mount,
};

/// Mount point of the cgroup hierarchies in every node.
pub const ROOT: &str = "/sys/fs/cgroup";

/// The cgroup hierarchies that a kernel provides.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Layout {
    /// The v1 hierarchies. Each is a list of co-mounted controllers, or `name=systemd`.
    pub v1: Vec<Vec<String>>,
    /// Whether cgroup v2 is available.
    pub v2: bool,
}

impl Layout {
    /// Returns the layout used in a VM: cgroup v2 only.
    pub fn unified() -> Self {
        Self { v1: Vec::new(), v2: true }
    }

    /// Detects the host's layout from its mounts. Falls back to /proc/self/cgroup in a system container, where nothing
    /// is mounted yet.
    pub fn of_host(mounts: &[Mount]) -> Self {
        match Self::from_mounts(mounts) {
            none if none == Self::default() => {
                Self::from_memberships(&fs::read_to_string("/proc/self/cgroup").unwrap_or_default())
            }
            mounted => mounted,
        }
    }

    /// Builds the layout from mounts. A v1 hierarchy that is mounted several times counts once.
    fn from_mounts(mounts: &[Mount]) -> Self {
        Self::from_versions(hierarchies(mounts).into_iter().map(|hierarchy| hierarchy.version))
    }

    /// Builds the layout from `ID:CONTROLLERS:PATH` lines; see cgroups(7).
    fn from_memberships(text: &str) -> Self {
        let version = |controllers: &str| match controllers {
            "" => Version::V2,
            some => Version::V1(some.split(',').map(str::to_owned).collect()),
        };
        Self::from_versions(text.lines().filter_map(|line| line.split(':').nth(1)).map(version))
    }

    fn from_versions(versions: impl Iterator<Item = Version>) -> Self {
        let mut layout = Self::default();
        for version in versions {
            match version {
                Version::V2 => layout.v2 = true,
                Version::V1(controllers) => layout.v1.push(controllers),
            }
        }
        if !layout.v1.is_empty() && !layout.v1.iter().flatten().any(|o| o == SYSTEMD) {
            layout.v1.push(vec![SYSTEMD.to_owned()]);
        }
        layout
    }

    /// Returns the name of a v1 hierarchy's directory under [`ROOT`]. This is its comma-separated list of controllers
    /// or, for a named hierarchy, its name.
    pub fn v1_dir(group: &[String]) -> String {
        group.iter().map(|o| o.strip_prefix("name=").unwrap_or(o)).collect::<Vec<_>>().join(",")
    }

    /// Returns the name of the v2 hierarchy's directory under [`ROOT`]. The name is empty if there is no v1 hierarchy.
    pub fn unified_dir(&self) -> Option<&'static str> {
        self.v2.then_some(if self.v1.is_empty() { "" } else { "unified" })
    }
}

/// The named hierarchy in which systemd and liblxc track processes.
const SYSTEMD: &str = "name=systemd";

/// Thaws all frozen cgroups in the node. A process frozen by the v1 freezer cannot be stopped or killed.
pub fn thaw(mounts: &[Mount]) {
    let freezes = |h: &Hierarchy| h.root.starts_with(ROOT) && h.has_v1("freezer");
    hierarchies(mounts).iter().filter(|h| freezes(h)).for_each(|h| thaw_below(&h.root));
}

/// Controllers in which services get no cgroup. Both need configuration first, and an unconfigured cpuset rejects
/// processes.
const SKIPPED_CONTROLLERS: [&str; 2] = ["cpuset", "net_prio"];

/// The node's cgroup hierarchies, prepared for creating service cgroups.
#[derive(Debug, Clone, Default)]
pub struct Tree {
    /// Roots of the hierarchies in which services get cgroups. The first root is used to list a cgroup's processes.
    roots: Vec<PathBuf>,
}

impl Tree {
    /// Prepares the hierarchies mounted under [`ROOT`]. For v2, moves the processes in the root cgroup to `init.scope`
    /// and enables all controllers. That name is used because liblxc strips it from cgroup paths.
    ///
    /// After an error, the partly prepared tree is returned along with the error.
    pub fn prepare(mounts: &[Mount]) -> (Self, Option<PathError>) {
        let node_mounts: Vec<Mount> = mounts.iter().filter(|m| m.at.starts_with(ROOT)).cloned().collect();
        let mut error = None;
        let mut roots = Vec::new();
        for hierarchy in hierarchies(&node_mounts) {
            match &hierarchy.version {
                Version::V2 => {
                    error = delegate(&hierarchy.root).err();
                    roots.insert(0, hierarchy.root);
                }
                Version::V1(list) if list.iter().any(|c| SKIPPED_CONTROLLERS.contains(&c.as_str())) => {}
                Version::V1(_) => roots.push(hierarchy.root),
            }
        }
        (Self { roots }, error)
    }

    /// Creates the cgroup `name` in every hierarchy.
    pub fn group(&self, name: &str) -> Result<Group, PathError> {
        let mut dirs = Vec::with_capacity(self.roots.len());
        for root in &self.roots {
            let dir = root.join(name);
            create_dirs(root, name)?;
            dirs.push(dir);
        }
        Ok(Group { dirs })
    }
}

fn create_dirs(root: &Path, name: &str) -> Result<(), PathError> {
    let mut path = root.to_owned();
    for part in name.split('/') {
        // In cgroup v2, a cgroup only has the controllers that its parent enables.
        enable_controllers(&path, |_| true);
        path.push(part);
        match fs::create_dir(&path) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e).at("create cgroup", &path),
            _ => {}
        }
    }
    Ok(())
}

fn delegate(root: &Path) -> Result<(), PathError> {
    move_processes_to_leaf(root)?;
    enable_controllers(root, |_| true);
    Ok(())
}

/// A cgroup that exists under the same name in every hierarchy.
#[derive(Debug, Clone, Default)]
pub struct Group {
    dirs: Vec<PathBuf>,
}

impl Group {
    /// Returns the handle through which a new process joins this cgroup.
    pub fn entrance(&self) -> CgroupHandles {
        CgroupHandles::open_best_effort(&self.dirs)
    }

    /// Returns the processes in the cgroup and its descendants.
    pub fn processes(&self) -> Vec<Pid> {
        self.dirs.first().map(|dir| processes_below(dir)).unwrap_or_default()
    }

    /// Kills all processes in the cgroup and its descendants.
    pub fn kill(&self) {
        if let Some(dir) = self.dirs.first() {
            signal_below(dir, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(at: &str, filesystem: &str, options: &str) -> Mount {
        Mount {
            at: at.into(),
            filesystem: filesystem.into(),
            super_options: options.split(',').map(str::to_owned).collect(),
            ..Mount::default()
        }
    }

    #[test]
    fn reads_hybrid_and_unified_hosts() {
        let hybrid = Layout::from_mounts(&[
            mount("/sys/fs/cgroup", "tmpfs", "rw"),
            mount("/sys/fs/cgroup/cpu", "cgroup", "rw,cpu,cpuacct"),
            mount("/sys/fs/cgroup/memory", "cgroup", "rw,memory"),
            mount("/other", "cgroup", "rw,memory"),
            mount("/sys/fs/cgroup/systemd", "cgroup", "rw,xattr,name=systemd"),
            mount("/sys/fs/cgroup/unified", "cgroup2", "rw"),
        ]);
        assert_eq!(
            hybrid.v1.iter().map(|g| Layout::v1_dir(g)).collect::<Vec<_>>(),
            ["cpu,cpuacct", "memory", "systemd"]
        );
        assert_eq!(hybrid.unified_dir(), Some("unified"));
        let unified =
            Layout::from_mounts(&[mount("/sys/fs/cgroup", "cgroup2", "rw,nsdelegate,memory_recursiveprot")]);
        assert_eq!(unified, Layout::unified());
        assert_eq!(unified.unified_dir(), Some(""));
    }

    #[test]
    fn container_layout_comes_from_proc_self_cgroup() {
        assert_eq!(Layout::from_memberships("0::/\n"), Layout::unified());
        let hybrid = Layout::from_memberships("2:name=systemd:/\n1:cpu,cpuacct:/a:b\n0::/\n");
        assert_eq!(
            hybrid.v1.iter().map(|g| Layout::v1_dir(g)).collect::<Vec<_>>(),
            ["systemd", "cpu,cpuacct"]
        );
        assert_eq!(hybrid.unified_dir(), Some("unified"));
    }

    #[test]
    fn a_host_without_the_systemd_hierarchy_gets_one() {
        let layout = Layout::from_mounts(&[mount("/c/memory", "cgroup", "rw,memory")]);
        assert_eq!(layout.v1, [vec!["memory".to_owned()], vec!["name=systemd".to_owned()]]);
        assert_eq!(layout.unified_dir(), None);
    }
}
