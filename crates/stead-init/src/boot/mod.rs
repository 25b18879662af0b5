//! Plans the steps that assemble the node's root filesystem.
//!
//! [`plan`] makes every decision and has no side effects. `apply` executes the steps. The `first_stage` module
//! gathers the facts and calls both. Services, networking and data disks are set up later, by the second stage.

mod apparmor;
mod apply;
mod container;
mod data_partition;
mod error;
pub mod first_stage;
mod fork;
mod layer_change;
mod metal;
mod spec_archive;
mod uptime;
mod user_data;

pub use container::protect_container;
pub use error::BootError;

use crate::{
    state::{Mode, Upper},
    sys::{cgroups::Layout, mounts::Flag, sysctl},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// Path of `stead-node` inside a namespace machine's root, from which PID 1 is re-executed.
pub const SELF_PATH: &str = stead_spec::node::NODE_PROGRAM;

/// Maximum number of layers, which is overlayfs's limit on lower directories.
pub const MAX_LAYERS: usize = 500;

/// A device node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Path relative to /dev, such as `net/tun`.
    pub name: String,
    /// True for a block device, false for a character device.
    pub block: bool,
    pub major: u32,
    pub minor: u32,
    /// Permission bits.
    pub mode: u32,
}

/// The inputs to [`plan`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    pub mode: Mode,
    /// The layers, lowest first: squashfs block devices in a VM, directories in a namespace. An empty list selects an
    /// in-memory rescue root.
    pub layers: Vec<PathBuf>,
    /// Identifies the content of each layer; see [`stead_spec::node::LAYER_KEYS`]. Empty if the host sent no keys.
    pub layer_keys: Vec<String>,
    /// An existing directory in which the root is assembled.
    pub staging: PathBuf,
    /// Backing store of the overlay's writable layer.
    pub upper: Upper,
    /// The cgroup hierarchies to mount.
    pub cgroups: Layout,
    /// Attached block devices, by serial.
    pub disks: BTreeMap<String, Device>,
    /// Attached disks that are host directories, by serial.
    pub volumes: BTreeMap<String, PathBuf>,
    /// Host-dependent device nodes to create in a namespace's /dev, such as `kvm`.
    pub devices: Vec<Device>,
    /// The terminal to bind-mount as /dev/console, if any.
    pub console: Option<PathBuf>,
    /// Whether a namespace machine has its own AppArmor policy namespace.
    pub apparmor_namespace: bool,
    /// Whether the node runs a container, for which the second stage needs [`crate::container::VOLUMES_PATH`].
    pub has_volumes: bool,
    /// The host-wide sysctls of which a namespace machine gets writable copies, as paths below /proc/sys.
    pub shadowed_sysctls: Vec<String>,
}

/// One step of a boot plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Stops mount events from propagating to and from the host.
    MakePrivate,
    /// Creates a directory with mode 0700.
    Private {
        path: PathBuf,
    },
    /// Creates a directory and its parents.
    Directory {
        path: PathBuf,
    },
    /// Changes the working directory. Overlay mount options are limited to 4096 bytes, so layers are given as relative
    /// paths.
    Enter {
        path: PathBuf,
    },
    /// Mounts a filesystem.
    Mount {
        /// A device path, or a label for a virtual filesystem.
        source: String,
        /// An existing mount point.
        target: PathBuf,
        filesystem: String,
        flags: Vec<Flag>,
        /// Filesystem-specific options.
        data: String,
    },
    /// Bind-mounts a directory or file recursively.
    Bind {
        source: PathBuf,
        /// An existing mount point.
        target: PathBuf,
    },
    /// Bind-mounts `source` on `target`, unless this kernel does not provide `target`.
    Expose {
        source: PathBuf,
        target: PathBuf,
    },
    /// Makes a directory or file read-only, if it exists.
    ReadOnly {
        path: PathBuf,
    },
    /// Mounts a copy over a file, so that writes appear to succeed but do not reach the original.
    Shadow {
        path: PathBuf,
        /// Where to create the copy.
        copy: PathBuf,
    },
    /// Creates an empty file.
    File {
        path: PathBuf,
    },
    /// Creates a device node.
    Node {
        /// The /dev directory.
        #[serde(rename = "folder")]
        dir: PathBuf,
        device: Device,
    },
    /// Creates a symbolic link.
    Symlink {
        path: PathBuf,
        /// The link's target.
        to: PathBuf,
    },
    /// Mounts the data disk, first formatting it with the image's tools if it is completely blank.
    DataDisk {
        device: PathBuf,
        target: PathBuf,
        /// A root filesystem that contains the mkfs tools.
        tools: PathBuf,
    },
    /// If the layers differ from those of the previous boot, moves aside the files of a persistent root that would hide
    /// the new layers' files.
    AdoptLayers {
        /// The mounted data disk.
        data: PathBuf,
        /// The mounted layers, lowest first.
        layers: Vec<PathBuf>,
        keys: Vec<String>,
    },
    Unmount {
        path: PathBuf,
    },
    /// Bind-mounts this binary read-only into the new root, so that all nodes on the host share its memory pages. If
    /// the mount fails, the binary is copied instead.
    InstallSelf {
        /// The path in the new root.
        path: PathBuf,
    },
    /// Deletes the initrd's files to free their memory.
    FreeInitrd,
    /// Switches to the new root with pivot_root and detaches the host's mounts.
    PivotRoot {
        root: PathBuf,
    },
    /// Switches to the new root in a VM. pivot_root does not work on the initramfs, so the new root is moved over it.
    MoveRoot {
        root: PathBuf,
    },
}

/// A step, and whether the boot can continue without it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    #[serde(flatten)]
    pub step: Step,
    /// If true, a failure is only a warning.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

/// The ordered steps that assemble a root filesystem.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BootPlan(pub Vec<Planned>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("the image has {0} layers, but overlayfs allows at most {MAX_LAYERS}")]
    TooManyLayers(usize),
}

impl BootPlan {
    fn required(&mut self, step: Step) {
        self.0.push(Planned { step, optional: false });
    }
    fn optional(&mut self, step: Step) {
        self.0.push(Planned { step, optional: true });
    }
    fn mount(&mut self, source: &str, target: PathBuf, filesystem: &str, flags: &[Flag], data: &str) {
        self.required(Step::Directory { path: target.clone() });
        self.required(mount(source, target, filesystem, flags, data));
    }
    fn optional_mount(
        &mut self,
        source: &str,
        target: PathBuf,
        filesystem: &str,
        flags: &[Flag],
        data: &str,
    ) {
        self.optional(Step::Directory { path: target.clone() });
        self.optional(mount(source, target, filesystem, flags, data));
    }
}

fn mount(source: &str, target: PathBuf, filesystem: &str, flags: &[Flag], data: &str) -> Step {
    Step::Mount {
        source: source.to_owned(),
        target,
        filesystem: filesystem.to_owned(),
        flags: flags.to_vec(),
        data: data.to_owned(),
    }
}

/// Plans the boot. Fails if there are more layers than overlayfs allows.
pub fn plan(facts: &Facts) -> Result<BootPlan, PlanError> {
    if facts.layers.len() > MAX_LAYERS {
        return Err(PlanError::TooManyLayers(facts.layers.len()));
    }
    let mut plan = BootPlan::default();
    if facts.mode == Mode::Namespace {
        plan.required(Step::MakePrivate);
    }
    plan_root(facts, &mut plan);
    let root = facts.staging.join("root");
    plan_kernel_filesystems(facts, &root, &mut plan);
    plan_cgroups(&facts.cgroups, &root, &mut plan);
    plan.required(Step::Directory { path: root.join("run/stead") });
    if facts.has_volumes {
        let source = facts.staging.join("data/volumes");
        let target = root.join(crate::container::VOLUMES_PATH.trim_start_matches('/'));
        plan.required(Step::Directory { path: source.clone() });
        plan.required(Step::Directory { path: target.clone() });
        plan.required(Step::Bind { source, target });
    }
    if facts.mode == Mode::Namespace {
        if facts.apparmor_namespace {
            expose_apparmor(&root, &mut plan);
        }
        protect_host_settings(&root, &facts.shadowed_sysctls, &mut plan);
    }
    match facts.mode {
        Mode::Namespace => {
            plan.required(Step::InstallSelf { path: root.join(SELF_PATH.trim_start_matches('/')) });
            plan.required(Step::PivotRoot { root });
        }
        Mode::Vm => {
            plan.optional(Step::FreeInitrd);
            plan.required(Step::MoveRoot { root });
        }
    }
    Ok(plan)
}

/// Plans the mounts of the layers, the writable layer and the overlay at `<staging>/root`.
fn plan_root(facts: &Facts, plan: &mut BootPlan) {
    let staging = &facts.staging;
    let root = staging.join("root");
    let limit = match facts.upper {
        Upper::Tmpfs(Some(bytes)) => format!(",size={bytes}"),
        _ => String::new(),
    };
    plan.required(mount("stead", staging.clone(), "tmpfs", &[], &format!("mode=0755{limit}")));
    plan.required(Step::Directory { path: root.clone() });
    if facts.layers.is_empty() {
        plan.required(mount("stead-rescue", root, "tmpfs", &[], "mode=0755"));
        return;
    }
    for (n, layer) in facts.layers.iter().enumerate() {
        let target = staging.join(format!("layer/{n}"));
        plan.required(Step::Directory { path: target.clone() });
        plan.required(match facts.mode {
            Mode::Vm => mount(&layer.to_string_lossy(), target, "squashfs", &[Flag::Ro], ""),
            Mode::Namespace => Step::Bind { source: layer.clone(), target },
        });
    }
    plan.required(Step::Enter { path: staging.clone() });
    let lower = lower_dirs(facts.layers.len());
    let data = staging.join("data");
    plan.required(Step::Directory { path: data.clone() });
    if let Upper::Disk(volume) = &facts.upper
        && facts.volumes.values().any(|known| known == volume)
    {
        plan.required(Step::Bind { source: volume.clone(), target: data.clone() });
    } else if let Upper::Disk(device) = &facts.upper {
        let tools = staging.join("tools");
        plan.required(Step::Directory { path: tools.clone() });
        // An overlay without an upper directory needs two lower layers, so add the empty `data` directory.
        plan.required(mount(
            "stead-tools",
            tools.clone(),
            "overlay",
            &[Flag::Ro],
            &format!("lowerdir={lower}:data"),
        ));
        for dir in TOOL_DIRS {
            plan.required(Step::Bind { source: Path::new("/").join(dir), target: tools.join(dir) });
        }
        plan.required(Step::DataDisk { device: device.clone(), target: data.clone(), tools: tools.clone() });
        for dir in TOOL_DIRS {
            plan.required(Step::Unmount { path: tools.join(dir) });
        }
        plan.required(Step::Unmount { path: tools });
    }
    plan.required(Step::Directory { path: data.join("upper") });
    plan.required(Step::Directory { path: data.join("work") });
    if matches!(facts.upper, Upper::Disk(_)) && facts.layer_keys.len() == facts.layers.len() {
        let layers = (0..facts.layers.len()).map(|n| staging.join(format!("layer/{n}"))).collect();
        // A node with a full disk must still boot. The next boot then repeats the step.
        plan.optional(Step::AdoptLayers { data, layers, keys: facts.layer_keys.clone() });
    }
    plan.required(mount(
        "stead-root",
        root,
        "overlay",
        &[],
        &format!("lowerdir={lower},upperdir=data/upper,workdir=data/work"),
    ));
}

/// Directories that mkfs and modprobe need in their root.
const TOOL_DIRS: [&str; 3] = ["dev", "proc", "sys"];

/// Returns the `lowerdir` option, which lists the topmost layer first.
fn lower_dirs(layers: usize) -> String {
    (0..layers).rev().map(|n| format!("layer/{n}")).collect::<Vec<_>>().join(":")
}

fn plan_kernel_filesystems(facts: &Facts, root: &Path, plan: &mut BootPlan) {
    use Flag::{Nodev, Noexec, Nosuid};
    let all = [Nosuid, Nodev, Noexec];
    plan.mount("proc", root.join("proc"), "proc", &all, "");
    plan.mount("sysfs", root.join("sys"), "sysfs", &all, "");
    let dev = root.join("dev");
    match facts.mode {
        Mode::Vm => plan.mount("devtmpfs", dev.clone(), "devtmpfs", &[Nosuid], "mode=0755"),
        Mode::Namespace => {
            // Device nodes and symlinks fit in 64 KiB. The rest is for files that engines put in /dev.
            plan.mount("dev", dev.clone(), "tmpfs", &[Nosuid], "mode=0755,size=4m");
            plan_namespace_devices(facts, &dev, plan);
        }
    }
    plan.mount(
        "devpts",
        dev.join("pts"),
        "devpts",
        &[Nosuid, Noexec],
        "newinstance,ptmxmode=0666,mode=0620,gid=5",
    );
    plan.optional(Step::Symlink { path: dev.join("ptmx"), to: "pts/ptmx".into() });
    plan.mount("shm", dev.join("shm"), "tmpfs", &[Nosuid, Nodev], "mode=1777");
    plan.optional_mount("mqueue", dev.join("mqueue"), "mqueue", &all, "");
    for (name, to) in [("fd", "/proc/self/fd"), ("stdin", "fd/0"), ("stdout", "fd/1"), ("stderr", "fd/2")] {
        plan.optional(Step::Symlink { path: dev.join(name), to: to.into() });
    }
    let by_serial = dev.join("disk/by-serial");
    if facts.mode == Mode::Namespace {
        hide_memory_blocks(root, &all, plan);
    }
    plan.required(Step::Directory { path: by_serial.clone() });
    for (serial, device) in &facts.disks {
        if is_file_name(serial) {
            let to = Path::new("../..").join(&device.name);
            plan.required(Step::Symlink { path: by_serial.join(serial), to });
        }
    }
    // A container's /run is a part of its root filesystem, so that a pid file survives a crash.
    let in_memory = if facts.has_volumes { "run/stead" } else { "run" };
    plan.mount("run", root.join(in_memory), "tmpfs", &[Nosuid, Nodev], "mode=0755");
    if !facts.has_volumes {
        // /var/lock links here. Any user may write to it, so it must not be able to fill /run.
        plan.mount("lock", root.join("run/lock"), "tmpfs", &all, "mode=1777,size=5m");
    }
    for (serial, source) in facts.volumes.iter().filter(|(serial, _)| is_file_name(serial)) {
        let mount_point = Path::new("run/stead/volumes").join(serial);
        plan.required(Step::Directory { path: root.join(&mount_point) });
        plan.required(Step::Bind { source: source.clone(), target: root.join(&mount_point) });
        plan.required(Step::Symlink { path: by_serial.join(serial), to: Path::new("/").join(mount_point) });
    }
    plan.mount("tmp", root.join("tmp"), "tmpfs", &[Nosuid, Nodev], "mode=1777");
    if facts.mode == Mode::Vm {
        // In a namespace these belong to the host.
        plan.optional_mount("securityfs", root.join("sys/kernel/security"), "securityfs", &all, "");
        plan.optional_mount("tracefs", root.join("sys/kernel/tracing"), "tracefs", &all, "");
        plan.optional_mount("bpf", root.join("sys/fs/bpf"), "bpf", &all, "mode=0700");
    }
}

/// Mounts securityfs in a namespace machine. Only AppArmor's directory is writable, because it acts on the node's own
/// policy namespace, whereas the other security modules belong to the host.
fn expose_apparmor(root: &Path, plan: &mut BootPlan) {
    let security = root.join("sys/kernel/security");
    let flags = [Flag::Nosuid, Flag::Nodev, Flag::Noexec];
    plan.optional_mount("securityfs", security.clone(), "securityfs", &flags, "");
    plan.optional(Step::Expose { source: security.join("apparmor"), target: security.join("apparmor") });
    plan.required(Step::ReadOnly { path: security });
}

/// Path under /dev of a fully visible sysfs. LXC uses the same path for nested containers.
const UNMASKED_SYSFS: &str = ".lxc/sys";

/// Hides the host's memory blocks in a namespace machine's sysfs, because listing them is slow. An engine reads three
/// files per 128 MiB block whenever it reports its resources, and every member requests that report from every other
/// member. When the blocks are hidden, the engine uses the total from /proc/meminfo.
///
/// A second, unmasked sysfs is mounted too, because the kernel only lets an unprivileged container mount sysfs if a
/// fully visible sysfs mount exists.
fn hide_memory_blocks(root: &Path, flags: &[Flag], plan: &mut BootPlan) {
    plan.required(Step::Private { path: root.join(UNMASKED_DIR) });
    plan.mount("sysfs", root.join("dev").join(UNMASKED_SYSFS), "sysfs", flags, "");
    let read_only: Vec<Flag> = flags.iter().copied().chain([Flag::Ro]).collect();
    // A kernel without memory hotplug has no such directory.
    plan.optional_mount(
        "stead",
        root.join("sys/devices/system/memory"),
        "tmpfs",
        &read_only,
        "mode=0555,size=4k",
    );
}

/// Directory for unmasked proc and sysfs mounts. The kernel only lets an unprivileged container mount proc or sysfs if
/// a fully visible mount exists (`mount_too_revealing` in fs/namespace.c), and the regular mounts are partly masked.
/// The directory has the same name as in LXC, because container runtimes skip that name when they list devices for a
/// privileged container.
const UNMASKED_DIR: &str = "dev/.lxc";
/// Entries of /proc that affect the entire host and are not namespaced.
pub const HOST_PROC: [&str; 8] =
    ["acpi", "bus", "dynamic_debug", "fs", "irq", "mtrr", "scsi", "sysrq-trigger"];
/// Entries of /proc/sys that are scoped to the node's own namespaces.
const NAMESPACED_SYSCTLS: [&str; 16] = [
    "net",
    "fs/mqueue",
    "kernel/hostname",
    "kernel/domainname",
    "kernel/shmall",
    "kernel/shmmax",
    "kernel/shmmni",
    "kernel/shm_rmid_forced",
    "kernel/shm_next_id",
    "kernel/msgmax",
    "kernel/msgmnb",
    "kernel/msgmni",
    "kernel/msg_next_id",
    "kernel/auto_msgmni",
    "kernel/sem",
    "kernel/sem_next_id",
];

/// Prevents a namespace node from changing the host's kernel settings. Host-wide settings become read-only, and
/// namespaced settings stay writable. The settings in `shadowed` are replaced by writable copies.
fn protect_host_settings(root: &Path, shadowed: &[String], plan: &mut BootPlan) {
    use Flag::{Nodev, Noexec, Nosuid};
    let (proc, sys, unmasked) = (root.join("proc"), root.join("sys"), root.join(UNMASKED_DIR));
    plan.mount("proc", unmasked.join("proc"), "proc", &[Nosuid, Nodev, Noexec], "");
    for part in HOST_PROC {
        plan.optional(Step::ReadOnly { path: proc.join(part) });
    }
    plan.required(Step::ReadOnly { path: proc.join("sys") });
    for part in NAMESPACED_SYSCTLS {
        let source = unmasked.join("proc/sys").join(part);
        plan.optional(Step::Expose { source, target: proc.join("sys").join(part) });
    }
    for key in shadowed {
        let copy = root.join(sysctl::SHADOWS.trim_start_matches('/')).join(key);
        plan.optional(Step::Shadow { path: proc.join("sys").join(key), copy });
    }
    plan.required(Step::ReadOnly { path: sys.clone() });
    // Keep the node's own interfaces writable. sysfs shows the network namespace in which it was mounted.
    let interfaces = "devices/virtual/net";
    plan.optional(Step::Expose {
        source: unmasked.join("sys").join(interfaces),
        target: sys.join(interfaces),
    });
}

/// Returns whether an untrusted serial is safe to use as a file name.
fn is_file_name(name: &str) -> bool {
    !name.is_empty() && name != "." && name != ".." && !name.contains(['/', '\0'])
}

/// Character devices that every node gets (the kernel's Documentation/admin-guide/devices.txt).
const STANDARD_DEVICES: [(&str, u32, u32, u32); 8] = [
    ("null", 1, 3, 0o666),
    ("zero", 1, 5, 0o666),
    ("full", 1, 7, 0o666),
    ("random", 1, 8, 0o666),
    ("urandom", 1, 9, 0o666),
    ("tty", 5, 0, 0o666),
    ("fuse", 10, 229, 0o666),
    ("net/tun", 10, 200, 0o666),
];

fn plan_namespace_devices(facts: &Facts, dev: &Path, plan: &mut BootPlan) {
    let node = |device: Device| Step::Node { dir: dev.to_owned(), device };
    plan.required(Step::Directory { path: dev.join("net") });
    for (name, major, minor, mode) in STANDARD_DEVICES {
        plan.required(node(Device { name: name.to_owned(), block: false, major, minor, mode }));
    }
    for device in &facts.devices {
        if let Some(parent) = Path::new(&device.name).parent().filter(|p| *p != Path::new("")) {
            plan.optional(Step::Directory { path: dev.join(parent) });
        }
        plan.optional(node(device.clone()));
    }
    for device in facts.disks.values() {
        plan.required(node(device.clone()));
    }
    match &facts.console {
        Some(path) => {
            plan.optional(Step::File { path: dev.join("console") });
            plan.optional(Step::Bind { source: path.clone(), target: dev.join("console") });
        }
        // Without a terminal, /dev/console is a null device, so that processes can still open it.
        None => plan.optional(node(Device {
            name: "console".into(),
            block: false,
            major: 1,
            minor: 3,
            mode: 0o600,
        })),
    }
}

fn plan_cgroups(layout: &Layout, root: &Path, plan: &mut BootPlan) {
    let all = [Flag::Nosuid, Flag::Nodev, Flag::Noexec];
    let base = root.join("sys/fs/cgroup");
    if !layout.v1.is_empty() {
        plan.mount("cgroups", base.clone(), "tmpfs", &all, "mode=0755,size=1m");
    }
    for group in &layout.v1 {
        let dir = Layout::v1_dir(group);
        let data = match group.iter().any(|o| o.starts_with("name=")) {
            true => format!("none,{}", group.join(",")),
            false => group.join(","),
        };
        plan.optional_mount("cgroup", base.join(&dir), "cgroup", &all, &data);
        if group.len() > 1 {
            for controller in group {
                plan.optional(Step::Symlink { path: base.join(controller), to: dir.clone().into() });
            }
        }
    }
    if let Some(dir) = layout.unified_dir() {
        let target = if dir.is_empty() { base } else { base.join(dir) };
        plan.optional_mount("cgroup2", target, "cgroup2", &all, "nsdelegate");
    }
}

#[cfg(test)]
mod tests;
