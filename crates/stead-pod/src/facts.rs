//! Detects the privileges, devices and limits of the current pod.

use crate::memory;
use rustix::{io::Errno, thread::UnshareFlags};
use serde::Serialize;
use std::{fs, os::unix::fs::MetadataExt, path::Path, thread};
use stead_core::Bytes;
use stead_machine::{backend, host::HostFacts};
use stead_network::kernel_net;

/// Bits of `CapEff` (linux/capability.h).
const SYS_ADMIN: u64 = 1 << 21;
const NET_ADMIN: u64 = 1 << 12;

/// The environment that a pod runs in.
#[derive(Debug, Clone, Serialize)]
pub struct Facts {
    /// The host name, which ends in the pod's ordinal.
    pub hostname: String,
    /// Whether the pod has CAP_SYS_ADMIN, which is needed to mount and to create namespaces.
    #[serde(rename = "is_administrator")]
    pub has_sys_admin: bool,
    /// Whether the pod has CAP_NET_ADMIN.
    #[serde(rename = "changes_network")]
    pub has_net_admin: bool,
    /// The cgroup file system is writable.
    #[serde(rename = "writes_cgroups")]
    pub has_writable_cgroups: bool,
    /// The pod runs in a user namespace (`hostUsers: false`).
    #[serde(rename = "has_own_users")]
    pub has_user_namespace: bool,
    /// The lowest memory limit of the enclosing cgroups, if it is below the host's memory.
    pub memory_limit: Option<Bytes>,
    /// The number of CPUs that the pod may use.
    pub cpus: u32,
    /// Access to `/dev/kvm`.
    pub kvm: Access,
    /// Access to `/dev/net/tun`.
    pub tun: Access,
    pub seccomp: Seccomp,
    /// The requirements for kernel networking that the pod does not meet.
    pub network_obstacles: Vec<String>,
    pub host: HostFacts,
}

/// Whether a device can be opened, and if not, which layer denies access.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Access {
    /// The device can be opened for reading and writing.
    Opens,
    /// The device node does not exist.
    Missing,
    /// Denied by the device cgroup.
    Cgroup,
    /// Denied by the file permissions.
    Mode {
        /// The group that owns the device node.
        group: u32,
    },
    /// The kernel has no driver for the device.
    NoDriver,
}

impl Access {
    /// Tries to open `device`.
    pub fn probe(device: &Path) -> Self {
        let Err(e) = fs::File::options().read(true).write(true).open(device) else { return Self::Opens };
        match (Errno::from_io_error(&e), fs::metadata(device)) {
            (_, Err(_)) => Self::Missing,
            (Some(Errno::PERM), _) => Self::Cgroup,
            (Some(Errno::ACCESS), Ok(metadata)) => Self::Mode { group: metadata.gid() },
            _ => Self::NoDriver,
        }
    }
}

/// The system calls that a node needs and that the pod's seccomp filter blocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Seccomp {
    /// Whether the filter blocks unshare(2).
    #[serde(rename = "refuses_namespaces")]
    pub blocks_unshare: bool,
    /// Whether the filter blocks pivot_root(2). This can be detected only with CAP_SYS_ADMIN. Without that capability,
    /// the kernel returns the same error as the filter would.
    #[serde(rename = "refuses_new_root")]
    pub blocks_pivot_root: bool,
}

impl Seccomp {
    /// Makes harmless system calls that return EPERM or ENOSYS only if a filter blocks them.
    #[allow(unsafe_code)]
    fn probe(has_sys_admin: bool) -> Self {
        let is_blocked = |result| matches!(result, Err(Errno::PERM | Errno::NOSYS));
        // SAFETY: without flags nothing is unshared.
        let unshared = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::empty()) };
        Self {
            blocks_unshare: is_blocked(unshared),
            blocks_pivot_root: has_sys_admin && is_blocked(rustix::process::pivot_root("", "")),
        }
    }
}

impl Facts {
    /// Probes the current pod. `state_dir` is the directory that holds machine state.
    pub fn observe(state_dir: &Path) -> Self {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let capabilities = capabilities(&status);
        let system = rustix::system::sysinfo();
        let total = system.totalram * u64::from(system.mem_unit);
        Self {
            hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            has_sys_admin: capabilities & SYS_ADMIN != 0,
            has_net_admin: capabilities & NET_ADMIN != 0,
            has_writable_cgroups: ["/sys/fs/cgroup", "/sys/fs/cgroup/memory"].iter().any(|cgroup| {
                rustix::fs::access(*cgroup, rustix::fs::Access::WRITE_OK).is_ok()
                    && Path::new(cgroup).join("cgroup.procs").exists()
            }),
            has_user_namespace: fs::read_to_string("/proc/self/uid_map")
                .is_ok_and(|map| is_user_namespace(&map)),
            memory_limit: memory::limit().filter(|limit| limit.0 < total),
            cpus: thread::available_parallelism().map_or(1, |n| n.get() as u32),
            kvm: Access::probe(Path::new("/dev/kvm")),
            tun: Access::probe(Path::new("/dev/net/tun")),
            seccomp: Seccomp::probe(capabilities & SYS_ADMIN != 0),
            network_obstacles: kernel_net::unmet_requirements(),
            host: backend::observe(state_dir),
        }
    }
}

/// Returns whether a `uid_map` differs from the identity mapping of the initial user namespace.
fn is_user_namespace(map: &str) -> bool {
    !map.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Parses the effective capability set from `/proc/PID/status`.
fn capabilities(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    line.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_namespace_is_detected() {
        assert!(!is_user_namespace("         0          0 4294967295\n"));
        assert!(is_user_namespace("         0     131072      65536\n"));
    }

    #[test]
    fn capabilities_are_read() {
        let docker = capabilities("Name:\tx\nCapEff:\t00000000a80425fb\n");
        assert_eq!((docker & SYS_ADMIN, docker & NET_ADMIN), (0, 0));
        assert_ne!(capabilities("CapEff:\t000001ffffffffff\n") & SYS_ADMIN, 0);
    }
}
