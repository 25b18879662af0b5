//! Decides whether a container may be copied while it runs, and whether a finished copy is still current.
//!
//! A copy of a running container is limited to the pools, devices and settings listed here. The differential test in
//! `crates/stead/tests/it/fleet/differential.rs` covers them. Extend that test before extending a list.

use crate::{temporary::BASE_SNAPSHOT, unit::point};
use stead_incus::{
    mobility::{is_dependent, volume_of},
    types::{Config, Instance, Network, StoragePool},
};

/// Prefixes of the settings that the copy preserves.
const SETTING_PREFIXES: [&str; 9] = [
    "boot.autostart",
    "cloud-init.",
    "environment.",
    "image.",
    "limits.cpu",
    "limits.memory",
    "user.",
    "volatile.idmap.",
    "volatile.last_state.",
];
/// Individual settings that the copy preserves.
const SETTINGS: [&str; 10] = [
    "boot.host_shutdown_timeout",
    "boot.stop.priority",
    "cluster.evacuate",
    "limits.processes",
    "volatile.apply_template",
    "volatile.base_image",
    "volatile.cloud-init.instance-id",
    "volatile.cluster.group",
    "volatile.uuid",
    "volatile.uuid.generation",
];
/// The `volatile.NIC.KEY` settings that the copy preserves.
const NIC_SETTINGS: [&str; 3] = ["host_name", "hwaddr", "name"];

/// How a running container's root disk is transferred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveMethod {
    /// Copy it while the container runs, then copy the changes after it has stopped.
    CopyAndRefresh,
    /// No transfer is needed because the disk is on shared storage.
    SharedStorage,
    /// Stop the container before it is copied, for the given reason.
    Stopped(String),
}

/// Chooses the method from the instance's pool, devices and settings. The instance must have been fetched with its
/// snapshots.
pub fn move_method(instance: &Instance, pools: &[StoragePool], networks: &[Network]) -> MoveMethod {
    let Some(pool) = instance.root_pool().and_then(|name| pools.iter().find(|p| p.name == name)) else {
        return MoveMethod::Stopped("its storage pool is unknown".into());
    };
    if pool.is_shared() {
        return MoveMethod::SharedStorage;
    }
    let device = instance.expanded_devices.iter().find(|(_, device)| !is_covered_device(device, networks));
    let setting = instance.expanded_config.keys().find(|key| !is_covered_setting(key));
    MoveMethod::Stopped(if instance.kind == "virtual-machine" {
        "it is a virtual machine".into()
    } else if pool.driver == "zfs" {
        "copying a running container is not verified on ZFS".into()
    } else if pool.driver != "btrfs" {
        // Incus 6.0 and 7.0 drop `allow_inconsistent` between members (instances_post.go, clusterCopyContainerInternal).
        "its storage driver would freeze it for the duration of the copy".into()
    } else if instance.snapshots.iter().flatten().any(|s| !is_own(&s.name) || s.stateful) {
        // Incus 6.0 resends the snapshots that an earlier move transferred, and then fails.
        "it has snapshots, which prevent the engine from refreshing a copy".into()
    } else if instance.profiles.is_empty() {
        "it has no profiles, and a copy would get the default profile".into()
    } else if let Some((name, _)) = device {
        format!("a copy is not known to preserve its device {name}")
    } else if let Some(key) = setting {
        format!("a copy is not known to preserve its setting {key}")
    } else {
        return MoveMethod::CopyAndRefresh;
    })
}

/// Returns whether a snapshot is one that a move makes or deletes before it copies anything.
fn is_own(snapshot: &str) -> bool {
    snapshot == BASE_SNAPSHOT || snapshot.starts_with(point::PREFIX)
}

/// Returns why a copy of `copied` must not replace that instance, which is now `instance`.
pub(super) fn late_obstacle(copied: &Instance, instance: &Instance) -> Option<String> {
    if instance.last_used_at != copied.last_used_at {
        return Some("it was started during the move".into());
    }
    let is_copied =
        |name: &str| name == BASE_SNAPSHOT || copied.snapshots.iter().flatten().any(|s| s.name == name);
    let snapshots = instance.snapshots.iter().flatten().filter(|s| !is_copied(&s.name));
    let snapshots = snapshots.map(|s| format!("snapshot {}", s.name));
    let backups = instance.backups.iter().flatten().map(|b| format!("backup {}", b.name));
    snapshots.chain(backups).next().map(|what| format!("its {what} was created during the move"))
}

/// Returns whether the device is a root disk without options, a custom volume, or a NIC on an unmanaged bridge. NICs on managed networks
/// are excluded. A managed network stores DHCP reservations and DNS names by instance name, and would keep the MAC
/// address that the copy was created with.
fn is_covered_device(device: &Config, networks: &[Network]) -> bool {
    let value = |key: &str| device.get(key).map_or("", String::as_str);
    let has_only = |keys: &[&str]| device.keys().all(|key| keys.contains(&key.as_str()));
    match value("type") {
        "none" => true,
        "disk" if volume_of(device).is_some() => !is_dependent(device),
        "disk" => value("path") == "/" && has_only(&["type", "path", "pool"]),
        "nic" => {
            value("nictype") == "bridged"
                && has_only(&["type", "nictype", "parent", "name", "mtu"])
                && !networks.iter().any(|n| n.managed && n.name == value("parent"))
        }
        _ => false,
    }
}

fn is_covered_setting(key: &str) -> bool {
    let of_nic = key.strip_prefix("volatile.").and_then(|rest| rest.rsplit_once('.'));
    SETTINGS.contains(&key)
        || SETTING_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
        || of_nic.is_some_and(|(_, last)| NIC_SETTINGS.contains(&last))
}
