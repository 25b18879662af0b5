//! Prepares the host for Kubernetes: state directories, shared mounts, devices, a machine ID and IP forwarding.

use crate::{paths, shims};
use rustix::{
    mount::{MountPropagationFlags, mount_bind, mount_change},
    thread::{CapabilitySet, capabilities},
};
use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, PermissionsExt, chown, symlink},
    path::Path,
};
use stead_init::{
    disks,
    sys::{files, mounts, sysctl},
};
use stead_os::chain;
use stead_os::{PathContext, PathError};

/// Sysctls that let the node forward its pods' traffic.
const FORWARDING: [(&str, &str); 4] = [
    ("net.ipv4.ip_forward", "1"),
    ("net.ipv6.conf.all.forwarding", "1"),
    // These apply Services and NetworkPolicies between pods on the same bridge. They only exist with br_netfilter.
    ("net.bridge.bridge-nf-call-iptables", "1"),
    ("net.bridge.bridge-nf-call-ip6tables", "1"),
];
/// The kubelet requires this device, which a namespace node does not have.
const KMSG: &str = "/dev/kmsg";
/// The ID of the group `disk` in Debian.
const DISK_GROUP: u32 = 6;

/// Prepares the host and returns warnings. `directory` is the engine's state directory. Blocks on I/O.
pub fn prepare(directory: &Path) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut check = |done: Result<(), PathError>| {
        if let Err(e) = done {
            warnings.push(format!("kubernetes: {}", chain(&e)));
        }
    };
    for (name, target) in paths::BINDS {
        check(bind(&directory.join(name), Path::new(target)));
    }
    check(make_mounts_shared());
    if fs::read("/etc/machine-id").map_or(true, |id| id.len() < 32) {
        check(write_machine_id(&directory.join("machine-id")).at("write", Path::new("/etc/machine-id")));
    }
    if !Path::new(KMSG).exists() {
        check(symlink("/dev/null", KMSG).at("create", Path::new(KMSG)));
    }
    // Only a namespace node has copies of the host's sysctls.
    if Path::new(sysctl::SHADOWS).exists() {
        check(shims::install());
    }
    for (_, device) in disks::attached() {
        check(share_with_disk_group(&device).at("change the permissions of", &device));
    }
    for (key, value) in FORWARDING {
        let path = sysctl::path(key);
        if path.exists() {
            check(fs::write(&path, value).at("write", &path));
        }
    }
    warnings
}

fn bind(source: &Path, target: &Path) -> Result<(), PathError> {
    let mut private = fs::DirBuilder::new();
    private.recursive(true).mode(0o711);
    private.create(source).at("create directory", source)?;
    fs::create_dir_all(target).at("create directory", target)?;
    if mounts::current().iter().any(|m| m.at == target) {
        return Ok(());
    }
    mount_bind(source, target).map_err(io::Error::from).at("mount", target)
}

/// Sets the permissions that udev gives a disk. A pod's block volume gets the same ones.
fn share_with_disk_group(device: &Path) -> io::Result<()> {
    chown(device, None, Some(DISK_GROUP))?;
    fs::set_permissions(device, fs::Permissions::from_mode(0o660))
}

/// Makes all mounts shared, which volumes with mount propagation require.
fn make_mounts_shared() -> Result<(), PathError> {
    let flags = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
    mount_change("/", flags).map_err(io::Error::from).at("enable mount propagation on", Path::new("/"))
}

/// Writes the machine ID that the file `saved` has. If there is none, a random one is saved there first.
fn write_machine_id(saved: &Path) -> io::Result<()> {
    let mut id = fs::read_to_string(saved).unwrap_or_default();
    if id.len() < 32 {
        id = fs::read_to_string("/proc/sys/kernel/random/uuid")?.replace('-', "");
        // A full disk must not leave the node without an ID.
        let _ = files::replace(saved, id.as_bytes());
    }
    files::replace(Path::new("/etc/machine-id"), id.as_bytes())?;
    let readable = PermissionsExt::from_mode(0o444);
    fs::set_permissions("/etc/machine-id", readable)
}

/// Returns whether this process may lower OOM scores.
pub fn can_adjust_oom() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_RESOURCE))
}

/// Returns whether the firewall sees bridged traffic.
pub fn has_br_netfilter() -> bool {
    Path::new("/proc/sys/net/bridge/bridge-nf-call-iptables").exists()
}
