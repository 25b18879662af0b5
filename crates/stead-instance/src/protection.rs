//! Chooses how a move keeps an instance's data through a power cut, or refuses the move.
//!
//! The engines delete the source of a move without syncing the target. Plans and the mover share this choice.

use crate::{
    project_of,
    temporary::name_of_original,
    volumes::{UNIT_DRIVERS, has_directories},
};
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use stead_core::instance::{DROP_LINKS_AND_ACLS, EVACUATE, UNPROTECTED_MOVE, is_true};
use stead_incus::{
    Client, Error,
    mobility::is_dependent,
    requests::disks::Disk,
    types::{Config, Instance, Network, Project, StoragePool},
};

const USE_SHELL: &str = "move it with `stead fleet` and shell access (--shell)";
const MAX_NAME_BYTES: usize = 63;
/// The local drivers whose containers the engine syncs after a file request.
const COPYABLE_DRIVERS: [&str; 4] = ["btrfs", "dir", "lvm", "zfs"];
/// The drivers that the engines copy with rsync, which splits hard links and, in Debian's Incus, drops ACLs. The API can
/// neither show nor set ACLs, so only a safety copy restores them.
const RSYNC_DRIVERS: [&str; 2] = ["dir", "lvm"];
/// The types of managed network that keep no state about a NIC outside its member.
const LOCAL_NETWORKS: [&str; 4] = ["bridge", "macvlan", "physical", "sriov"];
/// Prefixes of the project settings that do not affect a copy. `limits.*` and `restricted` are not listed. In a project
/// that sets them, the copy counts against the project's limits, and the engine refuses to give the copy the original's
/// `volatile.*` keys (`checkRestrictionsOnVolatileConfig`).
const PROJECT_PREFIXES: [&str; 4] = ["backups.", "features.", "images.", "user."];

/// How a move keeps the instance's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protection {
    /// No data moves.
    SharedStorage,
    /// The engine moves the stopped instance, and the source keeps a safety copy until the target is synced.
    SafetyCopy,
    /// Stead copies the container, syncs the copy, and gives it the original's place.
    Replacement,
    /// The instance has [`UNPROTECTED_MOVE`].
    Waived,
}

impl Protection {
    /// Returns whether the engine may move the instance while it runs.
    pub fn allows_online_move(self) -> bool {
        matches!(self, Self::SharedStorage | Self::Waived)
    }
}

/// Why Stead cannot protect a move, and what would allow it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{risk}{}{}", if self.remedies().is_empty() { "" } else { "; " }, self.remedies().join(", or "))]
pub struct Unprotected {
    risk: String,
    remedy: Option<String>,
    waiver: Option<&'static str>,
}

impl Unprotected {
    fn remedies(&self) -> Vec<String> {
        let waiver = self.waiver.map(|key| format!("set {key}=true on it to accept that risk"));
        self.remedy.clone().into_iter().chain(waiver).collect()
    }
}

/// The parts of a cluster that decide the protection.
#[derive(Debug, Clone, Default)]
pub struct Storage {
    pub pools: Vec<StoragePool>,
    /// The names of the pools that all members can access.
    pub shared: BTreeSet<String>,
    pub networks: Vec<Network>,
    pub projects: Vec<Project>,
}

/// What the caller of one move has and needs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Access {
    /// Whether commands can run on both the source and the target.
    pub has_shell: bool,
    /// Whether a placement scriptlet must see the move. It would take a copy for a new instance.
    pub scriptlet_checks_moves: bool,
}

/// Fetches the storage of each project once. A pool lists all its volumes, so doing that for each instance takes quadratic time.
#[derive(Debug, Default)]
pub struct StorageCache(BTreeMap<String, Storage>);

impl StorageCache {
    pub async fn get(&mut self, client: &Client, project: &str) -> Result<&Storage, Error> {
        Ok(match self.0.entry(project.to_owned()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Storage::fetch(client, project).await?),
        })
    }
}

impl Storage {
    /// Fetches what the instances of `project` can use.
    pub async fn fetch(client: &Client, project: &str) -> Result<Self, Error> {
        let (pools, networks, project) =
            tokio::try_join!(client.storage_pools(), client.networks(project), client.project(project))?;
        Ok(Self {
            shared: client.shared_pools(&pools).await?,
            networks,
            projects: vec![project.value],
            pools,
        })
    }

    pub fn protection(&self, instance: &Instance, access: Access) -> Result<Protection, Unprotected> {
        let refuse = |cause: String, remedy: Option<String>| {
            let risk = format!("a power cut during its move could destroy its data, because {cause}");
            Err(Unprotected { risk, remedy, waiver: Some(UNPROTECTED_MOVE) })
        };
        self.check_volumes(instance, access)?;
        if is_true(instance.setting(UNPROTECTED_MOVE)) {
            return Ok(Protection::Waived);
        }
        let is_shared = |disk: &Config| disk.get("pool").is_some_and(|pool| self.shared.contains(pool));
        if let Some((name, _)) =
            instance.expanded_devices.iter().find(|(_, d)| is_dependent(d) && !is_shared(d))
        {
            return refuse(
                format!("the engine deletes the volume of its disk {name} before it has synced the copy"),
                None,
            );
        }
        let Some(pool) = self.pools.iter().find(|pool| instance.root_pool() == Some(&pool.name)) else {
            return refuse("its storage pool is unknown".into(), None);
        };
        if self.shared.contains(&pool.name) {
            return Ok(Protection::SharedStorage);
        }
        if instance.status != "Stopped" && instance.moves_live() {
            return refuse(
                "a live migration deletes the source before the target is synced".into(),
                Some(stop_for_the_move()),
            );
        }
        let can_keep = has_directories(&pool.driver);
        if can_keep && access.has_shell {
            return Ok(Protection::SafetyCopy);
        }
        let remedy = can_keep.then(|| USE_SHELL.into());
        if let Some(cause) = self.copy_obstacle(instance, &pool.driver, access) {
            return refuse(cause, remedy);
        }
        if RSYNC_DRIVERS.contains(&pool.driver.as_str()) && !is_true(instance.setting(DROP_LINKS_AND_ACLS)) {
            let risk = format!(
                "the engine's copy from a {} pool turns hard links into separate files, and may drop ACLs",
                pool.driver
            );
            return Err(Unprotected { risk, remedy, waiver: Some(DROP_LINKS_AND_ACLS) });
        }
        Ok(Protection::Replacement)
    }

    /// Fails unless the instance's custom volumes can be copied while it is stopped, and then synced.
    fn check_volumes(&self, instance: &Instance, access: Access) -> Result<(), Unprotected> {
        for Disk { name, driver, .. } in self.volumes_of(instance) {
            let (cause, remedy) = if !UNIT_DRIVERS.contains(&driver.as_str()) {
                (format!("Stead cannot sync a volume in a {driver} pool"), None)
            } else if !access.has_shell {
                ("the engine has no request that syncs a volume".into(), Some(USE_SHELL.into()))
            } else if instance.status != "Stopped" && instance.moves_live() {
                ("a live migration cannot take it along".into(), Some(stop_for_the_move()))
            } else {
                continue;
            };
            let risk = format!("its local volume {name} cannot move, because {cause}");
            return Err(Unprotected { risk, remedy, waiver: None });
        }
        Ok(())
    }

    /// Returns why a copy could not be synced, or could not take the instance's place.
    pub(crate) fn copy_obstacle(&self, instance: &Instance, driver: &str, access: Access) -> Option<String> {
        let project = self.projects.iter().filter(|project| project.name == project_of(instance));
        let mut project_keys = project.flat_map(|project| project.config.keys());
        let device = instance.expanded_devices.iter().find(|(_, device)| self.has_cluster_wide_state(device));
        Some(if instance.kind == "virtual-machine" {
            "the engine has no request that syncs a virtual machine".into()
        } else if !COPYABLE_DRIVERS.contains(&driver) {
            format!("Stead does not know the storage driver {driver}")
        } else if access.scriptlet_checks_moves {
            "the placement scriptlet must check its move".into()
        } else if name_of_original(&instance.name).len() > MAX_NAME_BYTES {
            "its name is too long to add the prefix of a temporary copy".into()
        } else if instance.stateful {
            "it has a saved process state".into()
        } else if let Some((name, _)) = device {
            format!("a copy and its original cannot both have the device {name}")
        } else {
            let key =
                project_keys.find(|key| !PROJECT_PREFIXES.iter().any(|prefix| key.starts_with(prefix)))?;
            format!("its project sets {key}")
        })
    }

    /// An OVN port is named after the instance's UUID, and the engine attaches most shared volumes to only one member.
    fn has_cluster_wide_state(&self, device: &Config) -> bool {
        let value = |key: &str| device.get(key).map_or("", String::as_str);
        let is_named = |network: &&Network| network.managed && network.name == value("network");
        match value("type") {
            "disk" => self.shared.contains(value("pool")),
            "nic" => {
                self.networks.iter().filter(is_named).any(|n| !LOCAL_NETWORKS.contains(&n.kind.as_str()))
            }
            _ => false,
        }
    }
}

fn stop_for_the_move() -> String {
    format!("set {EVACUATE}=migrate on it to stop it for the move")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHELL: Access = Access { has_shell: true, scriptlet_checks_moves: false };

    fn config(pairs: &[(&str, &str)]) -> Config {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    /// Each pool is named after its driver.
    fn storage() -> Storage {
        let pool = |driver: &str| StoragePool {
            name: driver.into(),
            driver: driver.into(),
            ..StoragePool::default()
        };
        let network = |kind: &str| Network {
            name: kind.into(),
            kind: kind.into(),
            managed: true,
            ..Network::default()
        };
        Storage {
            pools: ["btrfs", "dir", "lvm", "zfs", "ceph", "future"].map(pool).into(),
            shared: ["ceph".to_owned()].into(),
            networks: ["bridge", "ovn"].map(network).into(),
            projects: vec![Project {
                name: "tenant".into(),
                config: config(&[("restricted", "true")]),
                ..Project::default()
            }],
        }
    }

    fn container(pool: &str) -> Instance {
        let root = config(&[("type", "disk"), ("path", "/"), ("pool", pool)]);
        let nic = config(&[("type", "nic"), ("network", "bridge")]);
        Instance {
            name: "db".into(),
            kind: "container".into(),
            status: "Running".into(),
            expanded_devices: [("root".into(), root), ("eth0".into(), nic)].into(),
            ..Instance::default()
        }
    }

    #[test]
    fn a_container_is_protected_on_every_known_driver() {
        use Protection::{Replacement, SafetyCopy, SharedStorage};
        for (pool, with_shell, without) in [
            ("btrfs", SafetyCopy, Replacement),
            ("dir", SafetyCopy, Replacement),
            ("lvm", Replacement, Replacement),
            ("zfs", Replacement, Replacement),
            ("ceph", SharedStorage, SharedStorage),
        ] {
            let instance =
                Instance { expanded_config: config(&[(DROP_LINKS_AND_ACLS, "true")]), ..container(pool) };
            assert_eq!(storage().protection(&instance, SHELL), Ok(with_shell), "{pool}");
            assert_eq!(storage().protection(&instance, Access::default()), Ok(without), "{pool}");
        }
        assert!(storage().protection(&container("future"), SHELL).is_err());
    }

    #[test]
    fn a_move_that_would_drop_links_or_acls_is_refused_by_default() {
        let refusal =
            |pool, access| storage().protection(&container(pool), access).err().map(|e| e.to_string());
        for (pool, access) in [("btrfs", Access::default()), ("zfs", Access::default()), ("dir", SHELL)] {
            assert_eq!(refusal(pool, access), None, "{pool}");
        }
        let on_dir = refusal("dir", Access::default()).unwrap();
        assert!(on_dir.contains("--shell") && on_dir.contains(DROP_LINKS_AND_ACLS), "{on_dir}");
        let on_lvm = refusal("lvm", SHELL).unwrap();
        assert!(!on_lvm.contains("--shell") && on_lvm.contains(DROP_LINKS_AND_ACLS), "{on_lvm}");
    }

    #[test]
    fn what_a_copy_cannot_replace_needs_a_safety_copy_or_a_waiver() {
        let changes: [fn(&mut Instance); 6] = [
            |i| i.kind = "virtual-machine".into(),
            |i| i.name = "x".repeat(50),
            |i| i.stateful = true,
            |i| i.project = "tenant".into(),
            |i| {
                drop(i.expanded_devices.insert("eth0".into(), config(&[("type", "nic"), ("network", "ovn")])))
            },
            |i| drop(i.expanded_devices.insert("data".into(), config(&[("type", "disk"), ("pool", "ceph")]))),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let [mut on_dir, mut on_zfs] = ["dir", "zfs"].map(container);
            change(&mut on_dir);
            change(&mut on_zfs);
            assert_eq!(storage().protection(&on_dir, SHELL), Ok(Protection::SafetyCopy), "{number}");
            let refusal = storage().protection(&on_dir, Access::default()).unwrap_err().to_string();
            assert!(refusal.contains("--shell") && refusal.contains(UNPROTECTED_MOVE), "{refusal}");
            let refusal = storage().protection(&on_zfs, SHELL).unwrap_err().to_string();
            assert!(!refusal.contains("--shell") && refusal.contains(UNPROTECTED_MOVE), "{refusal}");
            on_zfs.expanded_config.insert(UNPROTECTED_MOVE.into(), "true".into());
            assert_eq!(storage().protection(&on_zfs, SHELL), Ok(Protection::Waived), "{number}");
        }
    }

    #[test]
    fn live_migrations_and_dependent_volumes_need_shared_storage() {
        let live = |pool| Instance {
            kind: "virtual-machine".into(),
            expanded_config: config(&[("migration.stateful", "true")]),
            ..container(pool)
        };
        assert_eq!(storage().protection(&live("ceph"), SHELL), Ok(Protection::SharedStorage));
        let mut local = live("btrfs");
        assert!(
            storage().protection(&local, SHELL).unwrap_err().to_string().contains("cluster.evacuate=migrate")
        );
        local.expanded_config.insert(EVACUATE.into(), "migrate".into());
        assert_eq!(storage().protection(&local, SHELL), Ok(Protection::SafetyCopy));

        let mut dependent = container("ceph");
        let disk = config(&[("type", "disk"), ("pool", "btrfs"), ("dependent", "true")]);
        dependent.expanded_devices.insert("data".into(), disk);
        assert!(storage().protection(&dependent, SHELL).is_err());
    }
}
