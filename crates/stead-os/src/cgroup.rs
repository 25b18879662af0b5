//! Helpers for cgroup v1, v2 and hybrid hosts: finding hierarchies, moving processes into cgroups and signalling them.
//!
//! Callers choose the cgroup names and set the limits.

use crate::{PathContext, PathError, mountinfo::Mount};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    fs::File,
    io::Write,
    os::unix::process::CommandExt,
    path::{Component, Path, PathBuf},
    process::Command,
};

/// The names of the cgroup v1 controllers, used to distinguish them from other mount options. The list will not grow,
/// because new controllers are added only to v2.
pub const V1_CONTROLLERS: [&str; 14] = [
    "cpu",
    "cpuacct",
    "cpuset",
    "memory",
    "devices",
    "freezer",
    "blkio",
    "pids",
    "net_cls",
    "net_prio",
    "perf_event",
    "hugetlb",
    "rdma",
    "misc",
];

/// Maximum depth when walking a cgroup tree, since containers can nest cgroups arbitrarily.
const MAX_DEPTH: usize = 64;

/// A mounted cgroup hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hierarchy {
    /// The mount point.
    pub root: PathBuf,
    pub version: Version,
    pub read_only: bool,
}

/// The cgroup version of a hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Version {
    /// A v1 hierarchy. Holds its controllers in the order of the mount options or, for a named hierarchy, an entry such
    /// as `name=systemd`.
    V1(Vec<String>),
    /// The unified hierarchy.
    V2,
}

impl Hierarchy {
    /// Returns whether this is a v1 hierarchy with the given controller.
    pub fn has_v1(&self, controller: &str) -> bool {
        matches!(&self.version, Version::V1(list) if list.iter().any(|c| c == controller))
    }
}

/// Returns the distinct cgroup hierarchies in a mount table. If a hierarchy is mounted more than once, its first
/// writable mount is used. If none is writable, its first mount is used.
pub fn hierarchies(mounts: &[Mount]) -> Vec<Hierarchy> {
    let mut found: Vec<Hierarchy> = Vec::new();
    for mount in mounts {
        let version = match mount.filesystem.as_str() {
            "cgroup2" => Version::V2,
            "cgroup" => {
                let named = |o: &&String| o.starts_with("name=") || V1_CONTROLLERS.contains(&o.as_str());
                Version::V1(mount.super_options.iter().filter(named).cloned().collect())
            }
            _ => continue,
        };
        if version == Version::V1(Vec::new()) {
            continue;
        }
        let next = Hierarchy { root: mount.at.clone(), version, read_only: mount.is_read_only() };
        match found.iter_mut().find(|h| h.version == next.version) {
            Some(first) if first.read_only && !next.read_only => *first = next,
            Some(_) => {}
            None => found.push(next),
        }
    }
    found
}

/// Open handles to the cgroups that a child process will join, one per hierarchy.
///
/// The child writes `0` to each `cgroup.procs` between fork and exec, so the program and its descendants are in the
/// cgroups from the start.
#[derive(Debug, Default)]
pub struct CgroupHandles {
    groups: Vec<File>,
    /// Whether to ignore cgroups that reject the process.
    best_effort: bool,
}

impl CgroupHandles {
    /// Opens the given cgroups. Fails if one does not exist or is not writable.
    pub fn open(groups: impl IntoIterator<Item = impl AsRef<Path>>) -> Result<Self, PathError> {
        let open = |group: &Path| {
            let procs = group.join("cgroup.procs");
            File::options().write(true).open(&procs).at("open", &procs)
        };
        let groups = groups.into_iter().map(|g| open(g.as_ref())).collect::<Result<_, _>>()?;
        Ok(Self { groups, best_effort: false })
    }

    /// Like [`CgroupHandles::open`], but skips cgroups that cannot be opened or joined, such as a cgroup of an
    /// unconfigured v1 controller.
    pub fn open_best_effort(groups: impl IntoIterator<Item = impl AsRef<Path>>) -> Self {
        let open = |group: &Path| File::options().write(true).open(group.join("cgroup.procs")).ok();
        Self { groups: groups.into_iter().filter_map(|g| open(g.as_ref())).collect(), best_effort: true }
    }

    /// Moves the calling process into the cgroups. This only writes to open descriptors, so it is safe between fork and
    /// exec.
    ///
    /// # Errors
    /// Fails if the kernel rejects the move, for example because of the v2 "no internal processes" rule.
    pub fn enter(&self) -> rustix::io::Result<()> {
        for group in &self.groups {
            match rustix::io::write(group, b"0") {
                Err(e) if !self.best_effort => return Err(e),
                _ => {}
            }
        }
        Ok(())
    }

    /// Makes the child of `command` join the cgroups before exec. If it cannot, `spawn` fails.
    pub fn before_exec(self, command: &mut Command) {
        let act = move || Ok(self.enter()?);
        // SAFETY: only async-signal-safe calls are allowed between fork and exec. `enter` only calls write(2) on
        // descriptors that were opened before the fork; it does not allocate or lock.
        #[allow(unsafe_code)]
        unsafe {
            command.pre_exec(act);
        }
    }
}

/// Enables the selected controllers for the children of a v2 cgroup. Does nothing on v1.
///
/// The kernel may reject a controller if it is bound to a v1 hierarchy or if the cgroup has processes. The other
/// controllers are not affected by that rejection.
pub fn enable_controllers(group: &Path, select: impl Fn(&str) -> bool) {
    let Ok(controllers) = fs::read_to_string(group.join("cgroup.controllers")) else { return };
    let control = group.join("cgroup.subtree_control");
    let enabled = fs::read_to_string(&control).unwrap_or_default();
    for controller in controllers.split_whitespace().filter(|c| select(c)) {
        if !enabled.split_whitespace().any(|e| e == controller) {
            // Enable one controller per write, because one rejected controller would make the kernel reject the whole
            // line.
            let _ = fs::write(&control, format!("+{controller}"));
        }
    }
}

/// The leaf cgroup that [`move_processes_to_leaf`] uses. liblxc strips this name from cgroup paths.
const LEAF: &str = "init.scope";

/// Moves the processes of a v2 cgroup into a child cgroup. A cgroup that has processes cannot enable controllers for
/// its children.
///
/// # Errors
/// Fails if the child cannot be created or the calling process cannot be moved.
pub fn move_processes_to_leaf(group: &Path) -> Result<(), PathError> {
    let child = group.join(LEAF);
    fs::create_dir_all(&child).at("create cgroup", &child)?;
    let procs = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    for pid in procs.split_whitespace().filter(|pid| *pid != "0") {
        // Ignore errors for other processes, since kernel threads cannot be moved.
        match fs::write(child.join("cgroup.procs"), pid) {
            Err(e) if pid == std::process::id().to_string() => {
                return Err(e).at("move this process to cgroup", &child);
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the v2 cgroup that belongs to this host or container, given the contents of `/proc/1/cgroup`. The path is
/// relative to the hierarchy's root, and is empty on a host or inside a cgroup namespace.
///
/// This matters in privileged containers, because runtimes such as containerd expose the host's entire hierarchy to
/// them.
pub fn container_root(init_cgroups: &str) -> PathBuf {
    let path = init_cgroups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let path = Path::new(path);
    if path.components().any(|part| !matches!(part, Component::Normal(_))) {
        return PathBuf::new();
    }
    // PID 1 may have moved itself into the leaf cgroup, as systemd does.
    let own = if path.ends_with(LEAF) { path.parent().unwrap_or(path) } else { path };
    own.to_owned()
}

/// Returns the memory limit files of a process's cgroup and of all its visible ancestors. `groups` is the content of
/// the process's `/proc/PID/cgroup`. The smallest limit in these files applies. On v2, `max` means no limit.
pub fn memory_limit_files(groups: &str, mounts: &[Mount]) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let (filesystem, file) = match controllers {
            "" => ("cgroup2", "memory.max"),
            _ if controllers.split(',').any(|c| c == "memory") => ("cgroup", "memory.limit_in_bytes"),
            _ => continue,
        };
        let has_memory_controller = |mount: &&Mount| {
            mount.filesystem == filesystem
                && (controllers.is_empty() || mount.super_options.iter().any(|o| o == "memory"))
        };
        for mount in mounts.iter().filter(has_memory_controller) {
            // A runtime may mount only the container's cgroup while /proc still shows the host's path.
            let below = Path::new(group).strip_prefix(&mount.root).unwrap_or(Path::new(""));
            files.extend(below.ancestors().map(|group| mount.at.join(group).join(file)));
        }
    }
    files
}

/// Returns the processes directly in a cgroup, or an empty list if it does not exist.
pub fn processes(group: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|l| Pid::from_raw(l.trim().parse().ok()?)).collect()
}

/// Returns whether a v2 cgroup exists and it or one of its descendants has a live process.
pub fn is_populated(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.events")).is_ok_and(|text| text.lines().any(|l| l == "populated 1"))
}

/// Returns a cgroup and its descendants, parents first, or an empty list if it does not exist.
pub fn subtree(top: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    let mut next = vec![(top.to_owned(), 0)];
    while let Some((group, depth)) = next.pop() {
        let Ok(entries) = fs::read_dir(&group) else { continue };
        if depth < MAX_DEPTH {
            let groups = entries.flatten().filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
            next.extend(groups.map(|e| (e.path(), depth + 1)));
        }
        all.push(group);
    }
    all
}

/// Returns the processes in a cgroup and its descendants.
pub fn processes_below(top: &Path) -> Vec<Pid> {
    subtree(top).iter().flat_map(|group| processes(group)).collect()
}

/// Sends a signal to every process in a cgroup and its descendants. A process that forks concurrently may be missed, so
/// repeat this until the cgroup is empty.
pub fn signal_below(top: &Path, signal: Signal) {
    // cgroup.kill is atomic, but requires v2 and Linux 5.14.
    if signal == Signal::KILL && fs::write(top.join("cgroup.kill"), "1").is_ok() {
        return;
    }
    for pid in processes_below(top) {
        // The process may already have exited.
        let _ = kill_process(pid, signal);
    }
}

/// Thaws a v1 cgroup and its descendants, because frozen v1 processes do not die even on SIGKILL. Does nothing without
/// the freezer controller. On v2, frozen processes can be killed directly.
pub fn thaw_below(top: &Path) {
    for group in subtree(top) {
        if let Ok(mut state) = File::options().write(true).open(group.join("freezer.state")) {
            // The cgroup may already have been removed.
            let _ = state.write_all(b"THAWED");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mountinfo;

    fn of(text: &str) -> Vec<(String, Option<String>, bool)> {
        let list = |v| match v {
            Version::V1(list) => Some(list.join(",")),
            Version::V2 => None,
        };
        let found = hierarchies(&mountinfo::parse(text.as_bytes()));
        found.into_iter().map(|h| (h.root.display().to_string(), list(h.version), h.read_only)).collect()
    }

    #[test]
    fn memory_limits_include_ancestors() {
        let files = |groups: &str, mounts: &str| {
            let files = memory_limit_files(groups, &mountinfo::parse(mounts.as_bytes()));
            files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>()
        };
        let unified = "41 31 0:38 / /cg rw - cgroup2 cgroup2 rw\n";
        assert_eq!(
            files("0::/a/b:c\n", unified),
            ["/cg/a/b:c/memory.max", "/cg/a/memory.max", "/cg/memory.max"]
        );
        // A container with a cgroup namespace.
        assert_eq!(files("0::/\n", unified), ["/cg/memory.max"]);
        // A container without a cgroup namespace, on a v1 host.
        let own = "32 31 0:29 /pod /cg/cpu rw - cgroup cgroup rw,cpu\n\
            33 31 0:30 /pod /cg/memory rw - cgroup cgroup rw,memory\n";
        assert_eq!(
            files("2:cpu:/pod/x\n1:memory:/pod/a\n0::/\n", own),
            ["/cg/memory/a/memory.limit_in_bytes", "/cg/memory/memory.limit_in_bytes"]
        );
    }

    #[test]
    fn each_hierarchy_of_a_hybrid_host_is_found_once() {
        let found = of("31 23 0:28 / /cg rw,relatime - tmpfs tmpfs rw,mode=755\n\
            32 31 0:29 / /cg/cpu rw,relatime - cgroup cgroup rw,cpu,cpuacct\n\
            40 31 0:37 / /cg/systemd rw - cgroup cgroup rw,xattr,name=systemd\n\
            41 31 0:38 / /cg/unified rw - cgroup2 cgroup2 rw,nsdelegate\n\
            42 31 0:38 / /elsewhere rw - cgroup2 cgroup2 rw\n\
            43 31 0:39 / /cg/pids ro - cgroup cgroup rw,pids\n\
            44 31 0:39 / /pids rw - cgroup cgroup rw,pids\n\
            45 31 0:40 / /cg/misc ro - cgroup cgroup rw,misc,clone_children,release_agent=/x\n\
            46 31 0:41 / /cg/strange rw - cgroup cgroup rw,none\n");
        let expected = [
            ("/cg/cpu", Some("cpu,cpuacct"), false),
            ("/cg/systemd", Some("name=systemd"), false),
            ("/cg/unified", None, false),
            ("/pids", Some("pids"), false),
            ("/cg/misc", Some("misc"), true),
        ];
        let expected: Vec<_> =
            expected.map(|(at, list, ro)| (at.to_owned(), list.map(str::to_owned), ro)).into();
        assert_eq!(found, expected);
    }

    #[test]
    fn a_unified_host_has_one() {
        let found =
            of("25 1 0:22 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate,memory_recursiveprot\n");
        assert_eq!(found, [("/sys/fs/cgroup".to_owned(), None, false)]);
    }

    #[test]
    fn groups_are_listed_parents_first_and_read_as_files() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        fs::create_dir_all(top.join("a/b")).unwrap();
        fs::write(top.join("cgroup.procs"), "7\n8\n").unwrap();
        fs::write(top.join("a/b/cgroup.procs"), "9\n\n0\nx\n").unwrap();
        assert_eq!(subtree(&top), [top.clone(), top.join("a"), top.join("a/b")]);
        let raw =
            |pids: Vec<Pid>| pids.into_iter().map(Pid::as_raw_nonzero).map(i32::from).collect::<Vec<_>>();
        assert_eq!(raw(processes(&top)), [7, 8]);
        assert_eq!(raw(processes_below(&top)), [7, 8, 9]);
        assert!(subtree(&dir.path().join("none")).is_empty());
        let error = CgroupHandles::open([top.join("none")]).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
        let entrance = CgroupHandles::open_best_effort([top.join("none"), top.clone()]);
        assert_eq!((entrance.groups.len(), entrance.enter()), (1, Ok(())));
        assert_eq!(fs::read_to_string(top.join("cgroup.procs")).unwrap(), "0\n8\n");
    }

    #[test]
    fn container_root_comes_from_pid_1() {
        let own = |text: &str| container_root(text).display().to_string();
        assert_eq!(own("1:name=systemd:/x\n0::/init.scope\n"), "");
        assert_eq!(own("0::/\n"), "");
        assert_eq!(own("0::/../../a\n"), "");
        assert_eq!(own("9:cpu:/x\n"), "");
        for of_pod in ["0::/kubepods.slice/cri-1.scope\n", "0::/kubepods.slice/cri-1.scope/init.scope\n"] {
            assert_eq!(own(of_pod), "kubepods.slice/cri-1.scope");
        }
    }

    #[test]
    fn controllers_are_enabled_one_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let control = dir.path().join("cgroup.subtree_control");
        // cgroup v1 has none of these files.
        enable_controllers(dir.path(), |_| true);
        assert!(!control.exists());
        fs::write(dir.path().join("cgroup.controllers"), "cpu memory pids\n").unwrap();
        fs::write(&control, "cpu\n").unwrap();
        enable_controllers(dir.path(), |c| c != "pids");
        assert_eq!(fs::read_to_string(&control).unwrap(), "+memory");
    }
}
