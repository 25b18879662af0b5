//! Decides whether an instance can be moved off its cluster member. These rules apply to rebalancing, to evacuation and
//! to moves that relieve memory pressure. The caller chooses and checks the target member.
//!
//! The rules follow `CanMigrate` for each device type (`internal/server/device` in Incus, `lxd/device` in LXD) and the
//! checks in `instance_post.go`. An unknown device type or configuration value blocks the move.
//!
//! Two rules differ from the engines' own evacuation:
//! - A `bridged` or `macvlan` NIC on an unmanaged parent interface does not block a move. The caller must check that
//!   the target has the interface.
//! - `cluster.evacuate=migrate` overrides only the blockers that concern networking. A disk or hardware device still
//!   blocks the move unless it is listed in `user.stead.portable-devices`, because a volume or path with the same name on
//!   another member contains different data.

mod instance;

use crate::{
    Client, Dialect, Error, Request,
    dialect::version_numbers,
    request::encode,
    requests,
    types::{Config, Instance, Network, StoragePool},
};
use serde::Deserialize;
use std::{collections::BTreeSet, fmt, net::IpAddr};
use stead_core::instance::{EVACUATE, Evacuation, is_true, parse_bool};

/// Device types that pass through host hardware.
const HOST_DEVICES: [&str; 7] =
    ["gpu", "infiniband", "pci", "unix-block", "unix-char", "unix-hotplug", "usb"];
/// Disk sources that the engine regenerates on every start (`IsSpecialDisk`).
const GENERATED_DISKS: [&str; 4] = ["agent:config", "cloud-init:config", "tmpfs:", "tmpfs-overlay:"];
/// The reason why an OpenNebula VM stays on its member.
const OPENNEBULA_REASON: &str = "it is an OpenNebula VM, which only OpenNebula may move or stop";
const TERRAFORM_REASON: &str = "Terraform may destroy it after a move; if its resource has no `target`, or ignores \
                                changes to it, set user.stead.pin=false there";

/// A reason why an instance cannot be moved off its member.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum MoveBlocker {
    /// A device passes through host hardware.
    Hardware {
        /// The device name.
        device: String,
        /// The device type or NIC type.
        kind: String,
    },
    /// A disk's source is outside the storage pools, such as a host directory.
    HostPath {
        /// The device name.
        device: String,
        /// The disk's `source` option.
        source: String,
    },
    /// A custom volume from a local pool is attached. A volume with the same name on another member would contain
    /// different data.
    LocalVolume {
        /// The device name.
        device: String,
        /// The pool name.
        pool: String,
        /// The volume name.
        volume: String,
    },
    /// A proxy device or a `routed`, `ipvlan` or `p2p` NIC depends on the host's addresses or routes.
    HostNetwork {
        /// The device name.
        device: String,
        /// The device type or NIC type.
        kind: String,
    },
    /// A network forward targets the instance. A forward on a bridge network exists on only one member.
    Forward {
        /// The network name.
        network: String,
        /// The forward's listen address.
        listen_address: String,
    },
    /// A device has an unrecognized device type, NIC type or network type.
    UnknownDevice {
        /// The device name.
        device: String,
        /// The unrecognized type.
        kind: String,
    },
    /// A configuration key that affects moves has an unrecognized value.
    UnknownValue {
        /// The configuration key.
        key: &'static str,
        /// The unrecognized value.
        value: String,
    },
    /// The instance has the listed backups. Neither engine moves an instance that has backups.
    Backups(Vec<String>),
    /// The instance is running, and `security.protection.start` would prevent it from starting on the target.
    StartProtected,
    /// The instance has `security.protection.delete`, and this server moves instances by copying and then deleting
    /// them.
    DeleteProtected,
    /// OpenNebula deployed the instance. Its root filesystem is a mount of OpenNebula's disk, and deleting the source of
    /// a move would empty that disk.
    OpenNebula,
    /// Terraform manages the instance, and would replace it after a move if its resource has a `target`.
    Terraform,
}

impl fmt::Display for MoveBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hardware { device, kind } => {
                write!(f, "device {device} ({kind}) passes through host hardware")
            }
            Self::HostPath { device, source } => {
                write!(f, "disk {device} mounts {source}, which is not in a storage pool")
            }
            Self::LocalVolume { device, pool, volume } => {
                write!(f, "disk {device} uses volume {volume} in local pool {pool}")
            }
            Self::HostNetwork { device, kind } => {
                write!(f, "device {device} ({kind}) depends on the host's addresses or routes")
            }
            Self::Forward { network, listen_address } => {
                write!(
                    f,
                    "network forward {listen_address} on network {network} targets the instance on this member"
                )
            }
            Self::UnknownDevice { device, kind } => {
                write!(f, "device {device} has unknown type {kind:?}")
            }
            Self::UnknownValue { key, value } => write!(f, "Stead does not support {key}={value:?}"),
            Self::Backups(names) => {
                write!(f, "the engine cannot move an instance that has backups ({})", names.join(", "))
            }
            Self::StartProtected => {
                f.write_str("security.protection.start would prevent the instance from starting after a move")
            }
            Self::Terraform => f.write_str(TERRAFORM_REASON),
            Self::DeleteProtected => {
                f.write_str("this version of LXD cannot move an instance with security.protection.delete")
            }
            Self::OpenNebula => f.write_str(OPENNEBULA_REASON),
        }
    }
}

/// An entry in the response to `GET /1.0/networks/NAME/forwards`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Forward {
    #[serde(skip)]
    network: String,
    listen_address: String,
    location: String,
    config: Option<Config>,
    ports: Option<Vec<ForwardPort>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct ForwardPort {
    target_address: String,
}

impl Forward {
    fn targets(&self, instance: &Instance) -> bool {
        let mut nics =
            instance.expanded_devices.values().filter(|d| network_of(d) == self.network).peekable();
        if self.location != instance.location || nics.peek().is_none() {
            return false;
        }
        let fixed =
            nics.flat_map(|nic| ["ipv4.address", "ipv6.address"].map(|key| value(nic, key).to_owned()));
        let addresses: Vec<IpAddr> =
            fixed.chain(instance.global_addresses()).filter_map(|address| address.parse().ok()).collect();
        let default = self.config.iter().filter_map(|config| config.get("target_address"));
        let ports = self.ports.iter().flatten().map(|port| &port.target_address);
        default
            .chain(ports)
            .filter_map(|target| target.parse().ok())
            .any(|target| addresses.contains(&target))
    }
}

/// The cluster state that the move rules depend on. The default has no shared pools and no managed networks.
#[derive(Debug, Clone, Default)]
pub struct MoveRules {
    shared_pools: BTreeSet<String>,
    networks: Vec<Network>,
    forwards: Vec<Forward>,
    /// Whether the server deletes the original after a move; see [`lxd_deletes_original`].
    is_old_lxd: bool,
}

impl MoveRules {
    /// Fetches the server's storage drivers and the forwards of its bridge networks.
    pub async fn fetch(client: &Client, pools: &[StoragePool], networks: &[Network]) -> Result<Self, Error> {
        let server = client.server_info().await?;
        let bridges: BTreeSet<&str> =
            networks.iter().filter(|n| n.managed && n.kind == "bridge").map(|n| n.name.as_str()).collect();
        let mut forwards = Vec::new();
        for bridge in bridges.into_iter().filter(|_| server.has("network_forward")) {
            // Bridges exist only in the default project. Load balancers exist only in OVN networks, which span all members.
            let request = Request::get(format!("/1.0/networks/{}/forwards?recursion=1", encode(bridge)));
            let listed: Vec<Forward> = match client.list(&request).await {
                Err(e) if e.is_not_found() => continue,
                listed => listed?,
            };
            forwards
                .extend(listed.into_iter().map(|forward| Forward { network: bridge.to_owned(), ..forward }));
        }
        let mut networks = Vec::from_iter(networks.iter().filter(|n| n.managed).cloned());
        for bridge in
            networks.iter_mut().filter(|n| n.kind == "bridge" && server.environment.server_clustered)
        {
            // Only this request has the settings of one member, such as the bridge's external interfaces.
            let request = requests::networks::get("default", &bridge.name);
            let request = request.query("target", &server.environment.server_name);
            if let Ok(local) = client.fetch::<Network>(&request).await {
                bridge.config = local.config;
            }
        }
        Ok(Self {
            shared_pools: client.shared_pools(pools).await?,
            networks,
            forwards,
            is_old_lxd: client.dialect() == Dialect::Lxd
                && lxd_deletes_original(&server.environment.server_version),
        })
    }

    /// Returns whether every member can access the volumes in `pool`.
    pub fn is_shared(&self, pool: &str) -> bool {
        self.shared_pools.contains(pool)
    }

    /// Returns whether the pools of an instance's root disk and dependent volumes allow the engine's refresh migration
    /// (`nearLiveMigrationSupported` in Incus). The server also needs [`crate::Feature::RefreshMigration`].
    pub fn pool_supports_refresh(&self, instance: &Instance, pools: &[StoragePool]) -> bool {
        let supports = |name: &str| {
            let pool = pools.iter().find(|p| p.name == name);
            pool.is_some_and(|p| self.is_shared(name) || ["btrfs", "zfs"].contains(&p.driver.as_str()))
        };
        let mut dependent = instance.expanded_devices.values().filter(|device| is_dependent(device));
        instance.root_pool().is_some_and(supports) && dependent.all(|disk| supports(value(disk, "pool")))
    }

    /// Returns the first reason why an instance cannot be moved off its member, if any.
    ///
    /// Backups and leased addresses are checked only if the instance was fetched with its state. Settings that
    /// deliberately pin an instance are checked by [`Instance::unmovable`].
    pub fn blocker(&self, instance: &Instance) -> Option<MoveBlocker> {
        self.first_blocker(instance, |_| true)
    }

    /// Like [`Self::blocker`], for a caller that also moves the instance's [`Instance::own_volumes`].
    pub fn blocker_besides_volumes(&self, instance: &Instance) -> Option<MoveBlocker> {
        self.first_blocker(instance, |blocker| match blocker {
            MoveBlocker::LocalVolume { device, .. } => is_dependent(&instance.expanded_devices[device]),
            _ => true,
        })
    }

    fn first_blocker(
        &self,
        instance: &Instance,
        counts: impl Fn(&MoveBlocker) -> bool,
    ) -> Option<MoveBlocker> {
        if instance.is_opennebula_vm() {
            return Some(MoveBlocker::OpenNebula);
        }
        if instance.is_held_for_terraform() {
            return Some(MoveBlocker::Terraform);
        }
        let forward = || {
            let forward =
                self.forwards.iter().find(|f| !forces_migration(instance) && f.targets(instance))?;
            Some(MoveBlocker::Forward {
                network: forward.network.clone(),
                listen_address: forward.listen_address.clone(),
            })
        };
        self.config_blocker(instance).or_else(|| self.device_blockers(instance).find(counts)).or_else(forward)
    }

    /// Returns the managed bridges through which an instance reaches only the instances on its own member. NICs that the
    /// user has declared movable do not count.
    pub fn local_bridges<'a>(&'a self, instance: &'a Instance) -> impl Iterator<Item = &'a str> {
        let spans_members = |(key, value): (&String, &String)| {
            !value.is_empty() && (key == "bridge.external_interfaces" || key.starts_with("tunnel."))
                || key == "bridge.mode" && value == "fan"
        };
        let is_local = move |name: &&str| {
            self.network(name).is_some_and(|n| n.kind == "bridge" && !n.config.iter().any(spans_members))
        };
        let nics = instance.expanded_devices.iter().filter(|(name, device)| {
            value(device, "type") == "nic" && !instance.is_portable(name) && !forces_migration(instance)
        });
        nics.map(|(_, nic)| network_of(nic)).filter(is_local)
    }

    /// Returns whether the engine's default evacuation is certain to leave the instance on its member.
    pub fn engine_keeps_in_place(&self, instance: &Instance) -> bool {
        let unmanaged = |d: &Config| value(d, "type") == "nic" && self.network(network_of(d)).is_none();
        let is_host_disk = |d: &Config| value(d, "type") == "disk" && value(d, "pool").is_empty();
        match instance.setting(EVACUATE).unwrap_or("auto") {
            // On LXD 5.0.2, `CanMigrate` crashes the daemon for a disk that has no pool.
            "auto" if self.is_old_lxd && instance.expanded_devices.values().any(is_host_disk) => false,
            "auto" => {
                instance.expanded_devices.iter().any(|(name, device)| {
                    match self.device_blocker(name, device) {
                        Some(MoveBlocker::UnknownDevice { .. }) => false,
                        // Newer Incus versions can move NICs on physical networks.
                        _ if value(device, "type") == "nic" => {
                            value(device, "network").is_empty() && unmanaged(device)
                        }
                        blocker => blocker.is_some(),
                    }
                })
            }
            value => Evacuation::parse(Some(value)) == Some(Evacuation::Stop),
        }
    }

    fn config_blocker(&self, instance: &Instance) -> Option<MoveBlocker> {
        let unknown = |key: &'static str, is_known: fn(&str) -> bool| {
            let value = instance.setting(key).filter(|value| !value.is_empty() && !is_known(value))?;
            Some(MoveBlocker::UnknownValue { key, value: value.to_owned() })
        };
        let is_bool = |value: &str| parse_bool(value).is_some();
        let unknown = unknown(EVACUATE, |value| Evacuation::parse(Some(value)).is_some())
            .or_else(|| unknown("migration.stateful", is_bool))
            .or_else(|| unknown("security.protection.start", is_bool))
            // Any placement group blocks the move, because LXD does not check an explicit target member against the
            // group.
            .or_else(|| unknown("placement.group", |_| false));
        let backups: Vec<String> = instance.backups.iter().flatten().map(|b| b.name.clone()).collect();
        if unknown.is_some() {
            unknown
        } else if !backups.is_empty() {
            Some(MoveBlocker::Backups(backups))
        } else if instance.status != "Stopped" && is_true(instance.setting("security.protection.start")) {
            Some(MoveBlocker::StartProtected)
        } else if self.is_old_lxd && is_true(instance.setting("security.protection.delete")) {
            Some(MoveBlocker::DeleteProtected)
        } else {
            None
        }
    }

    /// Returns the blockers from an instance's devices, except those that its configuration overrides.
    fn device_blockers<'a>(&'a self, instance: &'a Instance) -> impl Iterator<Item = MoveBlocker> + 'a {
        instance.expanded_devices.iter().filter_map(move |(name, device)| {
            // A dependent volume moves together with its instance.
            let follows = |blocker: &MoveBlocker| {
                matches!(blocker, MoveBlocker::HostNetwork { .. }) || is_dependent(device)
            };
            let blocker = self.device_blocker(name, device)?;
            let overridden = instance.is_portable(name) || forces_migration(instance) && follows(&blocker);
            (!overridden).then_some(blocker)
        })
    }

    fn device_blocker(&self, name: &str, config: &Config) -> Option<MoveBlocker> {
        let device = name.to_owned();
        match value(config, "type") {
            "none" | "tpm" => None,
            "disk" => self.disk_blocker(device, config),
            "nic" => self.nic_blocker(device, config),
            kind @ "proxy" => Some(MoveBlocker::HostNetwork { device, kind: kind.into() }),
            kind if HOST_DEVICES.contains(&kind) => Some(MoveBlocker::Hardware { device, kind: kind.into() }),
            kind => Some(MoveBlocker::UnknownDevice { device, kind: kind.into() }),
        }
    }

    fn disk_blocker(&self, device: String, config: &Config) -> Option<MoveBlocker> {
        match (value(config, "pool"), value(config, "source")) {
            _ if value(config, "path") == "/" => None,
            ("", source) if GENERATED_DISKS.contains(&source) => None,
            ("", source) => Some(MoveBlocker::HostPath { device, source: source.into() }),
            (pool, _) if self.is_shared(pool) => None,
            (pool, volume) => {
                Some(MoveBlocker::LocalVolume { device, pool: pool.into(), volume: volume.into() })
            }
        }
    }

    fn nic_blocker(&self, device: String, config: &Config) -> Option<MoveBlocker> {
        if let Some(network) = config.get("network").filter(|name| !name.is_empty()) {
            // Networks in different projects can share a name. A missing network is detected later, when the target is
            // checked.
            let mut kinds = self.networks.iter().filter(|n| n.name == *network).map(|n| n.kind.as_str());
            return match kinds.find(|kind| !["bridge", "macvlan", "ovn", "sriov"].contains(kind))? {
                kind @ "physical" => Some(MoveBlocker::Hardware { device, kind: format!("{kind} NIC") }),
                kind => Some(MoveBlocker::UnknownDevice { device, kind: kind.into() }),
            };
        }
        match value(config, "nictype") {
            "bridged" | "macvlan" => None,
            kind @ ("physical" | "sriov") => {
                Some(MoveBlocker::Hardware { device, kind: format!("{kind} NIC") })
            }
            kind @ ("ipvlan" | "p2p" | "routed") => {
                Some(MoveBlocker::HostNetwork { device, kind: format!("{kind} NIC") })
            }
            kind => Some(MoveBlocker::UnknownDevice { device, kind: kind.into() }),
        }
    }

    fn network(&self, name: &str) -> Option<&Network> {
        self.networks.iter().find(|n| n.name == name)
    }
}

/// Returns whether the engine moves this disk's volume together with the instance (Incus API extension `dependent`).
pub fn is_dependent(disk: &Config) -> bool {
    is_true(disk.get("dependent").map(String::as_str))
}

/// Returns the pool and name of the custom volume that a device attaches, in whole or in part.
pub fn volume_of(device: &Config) -> Option<(&str, &str)> {
    let (pool, name) = (value(device, "pool"), value(device, "source").split('/').next()?);
    (value(device, "type") == "disk" && !pool.is_empty() && !name.is_empty()).then_some((pool, name))
}

/// Returns whether `cluster.evacuate` forces a move, in which case the engines skip their device checks.
fn forces_migration(instance: &Instance) -> bool {
    matches!(instance.setting(EVACUATE), Some("migrate" | "live-migrate" | "refresh-migrate"))
}

/// Returns whether this LXD version moves an instance by copying it and deleting the original through the API
/// (`instancePostClusteringMigrate`). Versions before 5.0.3 do this, as do versions 5.1 to 5.11. The version number is
/// checked because no API extension indicates this behaviour.
fn lxd_deletes_original(version: &str) -> bool {
    let numbers: Vec<u32> = version_numbers(version).collect();
    let version = numbers.as_slice();
    version < &[5, 0, 3][..] || (&[5, 1][..]..&[5, 12][..]).contains(&version)
}

/// Returns the managed network or parent interface of a NIC.
fn network_of(nic: &Config) -> &str {
    nic.get("network").or_else(|| nic.get("parent")).map_or("", String::as_str)
}

fn value<'a>(config: &'a Config, key: &str) -> &'a str {
    config.get(key).map_or("", String::as_str)
}

#[cfg(test)]
mod tests;
