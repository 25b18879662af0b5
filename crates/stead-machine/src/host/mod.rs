//! Facts about the host's kernel, devices, programs and resources.
//!
//! [`observe`] collects the facts without changing anything, and [`trials`] tries the kernel's features.
//! [`crate::backend`] and [`crate::doctor`] evaluate them.

mod access;
mod container_limits;
mod kvm;
mod observe;
pub mod trials;

pub use access::{DeviceProblem, Platform};
pub use container_limits::{containers, free_inotify_instances};
pub(crate) use observe::find_program;
pub use observe::{go_version, host_boot, observe};

use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};
use stead_core::Bytes;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct HostFacts {
    /// Whether this process runs as root.
    pub root: bool,
    /// The kernel release, as printed by `uname -r`.
    pub kernel: String,
    /// The path of each program that was searched for, or `None` if it is not installed.
    pub tools: BTreeMap<String, Option<PathBuf>>,
    /// The installed Go version. Only `stead doctor` collects it.
    pub go: Option<String>,
    /// The versions and missing features of backend programs, by name. Only `stead doctor` collects them.
    pub probed: BTreeMap<&'static str, Probed>,
    /// The CPU's virtualisation flag (`vmx` or `svm`, or `EL2` on arm64), if it has one.
    pub cpu_virtualisation: Option<String>,
    /// The state of `/dev/kvm`.
    pub kvm: Device,
    /// The KVM capabilities that Firecracker requires but this host lacks.
    #[serde(rename = "kvm_lacks")]
    pub missing_kvm_capabilities: Vec<&'static str>,
    /// The state of `/dev/net/tun`.
    pub tun: Device,
    /// The state of `/dev/loop-control`.
    pub loop_control: Device,
    /// The namespace types that the kernel supports, such as `mnt`, `pid` and `net`.
    pub namespaces: BTreeSet<String>,
    /// The filesystems that are built into the kernel or available as modules.
    pub filesystems: BTreeSet<String>,
    pub cgroups: CgroupFacts,
    /// Whether the kernel supports IPv6. It does not if it was booted with `ipv6.disable=1`.
    pub ipv6: bool,
    /// Whether root has ranges in /etc/subuid and /etc/subgid.
    pub subids: bool,
    /// How many more system containers the kernel's per-user limits allow ([`containers`]). Only `stead doctor`
    /// collects it.
    pub containers: u64,
    /// The total memory of the host, or this process's cgroup limit if that is lower.
    pub memory: Bytes,
    /// The memory available for machines.
    pub memory_available: Bytes,
    /// The free space on the filesystem that holds images and machines.
    pub disk_free: Bytes,
    /// The directory in which free space was measured.
    pub disk_at: PathBuf,
}

/// The result of querying a backend's program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Probed {
    /// The program's version, such as `7.2.19`.
    pub version: String,
    /// A message for each feature that machines need but the program lacks.
    #[serde(rename = "lacks")]
    pub problems: Vec<String>,
}

/// Whether a device node can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Device {
    /// The device node does not exist.
    #[default]
    Missing,
    /// The device node exists but cannot be opened.
    #[serde(rename = "refused")]
    Inaccessible,
    #[serde(rename = "opens")]
    Accessible,
}

/// The cgroup versions and controllers available on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct CgroupFacts {
    /// Whether the unified (v2) hierarchy is mounted.
    pub v2: bool,
    /// Whether any v1 hierarchy is mounted.
    pub v1: bool,
    /// The controllers available in any hierarchy.
    pub controllers: BTreeSet<String>,
}

/// A host program that Stead runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tool {
    pub name: &'static str,
    /// The Debian package that provides the program, if any.
    pub package: Option<&'static str>,
}

/// The daemon that shares host directories with a VM.
pub(crate) const VIRTIOFSD: Tool = Tool { name: "virtiofsd", package: Some("virtiofsd") };

/// The download pages of programs that have no Debian package.
const RELEASES: [(&str, &str); 1] =
    [("firecracker", "https://github.com/firecracker-microvm/firecracker/releases")];

impl Tool {
    /// Returns advice on how to install the program.
    pub(crate) fn install_hint(&self) -> String {
        match self.package {
            Some(package) => format!("it is provided by the package {package}"),
            None => {
                let releases = RELEASES.iter().find(|(name, _)| *name == self.name);
                let source = releases.map_or("its project", |(_, url)| url);
                format!(
                    "it has no Debian package, so download a release from {source} and install the program as \
                     /usr/local/bin/{}",
                    self.name
                )
            }
        }
    }
}

/// The KVM capabilities that Firecracker requires, with their numbers from linux/kvm.h. Nested KVM may lack some.
pub(crate) const KVM_CAPABILITIES: [(&str, usize); 14] = [
    ("KVM_CAP_IRQCHIP", 0),
    ("KVM_CAP_USER_MEMORY", 3),
    ("KVM_CAP_SET_TSS_ADDR", 4),
    ("KVM_CAP_EXT_CPUID", 7),
    ("KVM_CAP_MP_STATE", 14),
    ("KVM_CAP_IRQFD", 32),
    ("KVM_CAP_PIT2", 33),
    ("KVM_CAP_PIT_STATE2", 35),
    ("KVM_CAP_IOEVENTFD", 36),
    ("KVM_CAP_ADJUST_CLOCK", 39),
    ("KVM_CAP_VCPU_EVENTS", 41),
    ("KVM_CAP_DEBUGREGS", 50),
    ("KVM_CAP_XSAVE", 55),
    ("KVM_CAP_XCRS", 56),
];

/// The namespace types that the namespace backend requires.
pub(crate) const NAMESPACES: [&str; 6] = ["cgroup", "ipc", "mnt", "net", "pid", "uts"];

impl HostFacts {
    /// Returns whether KVM can run guests. Opening `/dev/kvm` is not enough: on some hosts it opens, but the CPU lacks
    /// virtualisation and guests never run.
    pub fn kvm_works(&self) -> bool {
        self.kvm == Device::Accessible && self.cpu_virtualisation.is_some()
    }
    /// Returns whether a program was searched for and found.
    pub fn has(&self, tool: &str) -> bool {
        self.tools.get(tool).is_some_and(Option::is_some)
    }
}
