//! Computes the steps that take the engine from its observed state to the desired one. Has no side effects.

use super::{
    disk::{Content, Disk},
    preseed,
    preseed::Preseed,
};
use serde::Serialize;
use std::path::PathBuf;
use stead_incus::types::{Config, Devices, Network, Profile, Project, StoragePool};

/// One change to the engine. Repeating a plan is safe: a step is either idempotent, or is no longer planned once it has
/// been applied.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The fields mirror the API's.
pub enum Step {
    /// Changes server settings.
    SetConfig {
        config: Config,
    },
    /// Wipes the filesystem of an unused pool.
    WipeDisk {
        device: PathBuf,
    },
    /// Removes the directory of a pool that the engine has no record of.
    RemoveLeftover {
        path: PathBuf,
    },
    CreatePool {
        name: String,
        driver: String,
        config: Config,
        description: String,
    },
    PatchPool {
        name: String,
        config: Config,
    },
    /// Deletes a pool left by a failed join.
    DeletePool {
        name: String,
    },
    CreateNetwork {
        project: String,
        name: String,
        kind: String,
        config: Config,
        description: String,
    },
    PatchNetwork {
        project: String,
        name: String,
        config: Config,
    },
    /// Deletes a network left by a failed join.
    DeleteNetwork {
        project: String,
        name: String,
    },
    CreateProject {
        name: String,
        config: Config,
        description: String,
    },
    PatchProject {
        name: String,
        config: Config,
    },
    CreateProfile {
        project: String,
        name: String,
        config: Config,
        devices: Devices,
        description: String,
    },
    PatchProfile {
        project: String,
        name: String,
        config: Config,
        devices: Devices,
    },
    /// Makes this server the first member of a cluster.
    Bootstrap {
        member: String,
    },
}

/// The engine's observed state.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Observed {
    pub clustered: bool,
    /// Server settings.
    pub config: Config,
    pub pools: Vec<StoragePool>,
    /// Managed networks, with their projects.
    pub networks: Vec<(String, Network)>,
    pub projects: Vec<Project>,
    /// Profiles, with their projects.
    pub profiles: Vec<(String, Profile)>,
    pub disk: Option<Disk>,
    /// Whether the disk has a pool without any instance, image or volume.
    pub disk_unused: bool,
    /// Directories of pools that the engine has no record of, each paired with `true` if it contains files. Such a
    /// directory is left behind if the engine is killed while creating a pool, and it prevents the pool from being
    /// created again.
    pub leftovers: Vec<(PathBuf, bool)>,
    /// The engine's `storage-pools` directory.
    pub pools_directory: PathBuf,
}

/// The desired state cannot be reached safely from the observed one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error(
        "storage disk {0} contains data that is not a pool of this engine, and was left unchanged: specify \
         a blank disk for the pool in the cluster file"
    )]
    DiskHasOtherData(PathBuf),
    #[error(
        "storage disk {0} holds this node's state or system, and was left unchanged: specify another disk \
         for the pool in the cluster file"
    )]
    DiskUsedByNode(PathBuf),
    #[error(
        "storage disk {0} contains a pool with data that this engine has no record of, and was left \
         unchanged: specify a blank disk for the pool in the cluster file"
    )]
    DiskInUse(PathBuf),
    #[error(
        "disk {0} is not blank, and was left unchanged: specify a blank disk as the pool's source, or set \
         `source.wipe: true` in the pool's config to erase it"
    )]
    SourceNotBlank(PathBuf),
    #[error("{0} contains files from a storage pool that this engine has no record of: move them elsewhere")]
    LeftoverInUse(PathBuf),
    #[error("storage pool {name} uses driver {found}, but the preseed specifies {desired}")]
    PoolDriver { name: String, found: String, desired: String },
    #[error("storage pool {name} is used by {by}: a joining server must not have pools in use")]
    PoolInUse {
        name: String,
        /// The first entry of the pool's `used_by` list.
        by: String,
    },
}

/// Plans the steps that make this server the first member of a cluster, as the preseed describes.
///
/// Cluster-wide settings are applied last, for two reasons. The engines lose them if they are set before the cluster
/// exists. LXD, and Incus up to 6.0.4, also fail to set `cluster.offline_threshold` at that stage, because there are no
/// heartbeats to reset. For a server that is already clustered, only the cluster-wide settings are planned.
pub fn init(desired: &Preseed, member: &str, observed: &Observed) -> Result<Vec<Step>, PlanError> {
    let (cluster_wide, config) = changed(&desired.config, &observed.config)
        .into_iter()
        .partition::<Config, _>(|(key, _)| preseed::is_cluster_setting(key));
    let set = |config: Config| (!config.is_empty()).then_some(Step::SetConfig { config });
    if observed.clustered {
        return Ok(set(cluster_wide).into_iter().collect());
    }
    let mut steps: Vec<Step> = set(config).into_iter().collect();
    // Use the same order as `incus admin init`: the default project's networks, projects, then other networks.
    remove_leftovers(observed, &mut steps)?;
    plan_networks(desired, observed, true, &mut steps);
    plan_projects(desired, observed, &mut steps);
    plan_networks(desired, observed, false, &mut steps);
    plan_pools(desired, observed, &mut steps)?;
    plan_profiles(desired, observed, &mut steps);
    steps.push(Step::Bootstrap { member: member.to_owned() });
    steps.extend(set(cluster_wide));
    Ok(steps)
}

/// Plans the steps that prepare a server for a join. A joining server must have no pools, no networks and a blank
/// storage disk. A server that is already clustered needs no steps.
pub fn before_join(observed: &Observed) -> Result<Vec<Step>, PlanError> {
    if observed.clustered {
        return Ok(Vec::new());
    }
    let mut steps = Vec::new();
    remove_leftovers(observed, &mut steps)?;
    for (project, network) in &observed.networks {
        steps.push(Step::DeleteNetwork { project: project.clone(), name: network.name.clone() });
    }
    for pool in &observed.pools {
        if let Some(by) = pool.used_by.first() {
            return Err(PlanError::PoolInUse { name: pool.name.clone(), by: by.clone() });
        }
        steps.push(Step::DeletePool { name: pool.name.clone() });
        // After a crash the pool may be mounted twice, but the engine unmounts it only once.
        steps.push(Step::RemoveLeftover { path: observed.pools_directory.join(&pool.name) });
    }
    if let Some(disk) = &observed.disk {
        // Deleting an unused pool leaves its filesystem on the disk.
        plan_wipe(disk, observed.disk_unused || !observed.pools.is_empty(), &mut steps)?;
    }
    Ok(steps)
}

fn remove_leftovers(observed: &Observed, steps: &mut Vec<Step>) -> Result<(), PlanError> {
    for (path, holds_files) in &observed.leftovers {
        if *holds_files {
            return Err(PlanError::LeftoverInUse(path.clone()));
        }
        steps.push(Step::RemoveLeftover { path: path.clone() });
    }
    Ok(())
}

fn plan_wipe(disk: &Disk, unused: bool, steps: &mut Vec<Step>) -> Result<(), PlanError> {
    match &disk.content {
        Content::Blank => {}
        Content::Unfinished => steps.push(Step::WipeDisk { device: disk.device.clone() }),
        Content::Btrfs { .. } if unused => steps.push(Step::WipeDisk { device: disk.device.clone() }),
        Content::Btrfs { .. } => return Err(PlanError::DiskInUse(disk.device.clone())),
        Content::System => return Err(PlanError::DiskUsedByNode(disk.device.clone())),
        Content::Other => return Err(PlanError::DiskHasOtherData(disk.device.clone())),
    }
    Ok(())
}

/// Returns the desired settings that differ from the current ones.
fn changed(desired: &Config, found: &Config) -> Config {
    desired
        .iter()
        .filter(|(k, v)| found.get(*k).map_or("", String::as_str) != v.as_str())
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect()
}

fn plan_pools(desired: &Preseed, observed: &Observed, steps: &mut Vec<Step>) -> Result<(), PlanError> {
    for pool in &desired.storage_pools {
        match observed.pools.iter().find(|p| p.name == pool.name) {
            Some(found) if found.driver != pool.driver => {
                return Err(PlanError::PoolDriver {
                    name: pool.name.clone(),
                    found: found.driver.clone(),
                    desired: pool.driver.clone(),
                });
            }
            Some(found) => {
                // A pool's source cannot be changed, and the engine rewrites it to a UUID.
                let mut config = changed(&pool.config, &found.config);
                config.retain(|k, _| !preseed::MEMBER_POOL_KEYS.contains(&k.as_str()));
                if !config.is_empty() {
                    steps.push(Step::PatchPool { name: pool.name.clone(), config });
                }
            }
            None => {
                if let Some(disk) = &observed.disk
                    && pool.config.get("source").is_some_and(|s| disk.device.as_os_str() == s.as_str())
                {
                    plan_wipe(disk, observed.disk_unused, steps)?;
                }
                steps.push(Step::CreatePool {
                    name: pool.name.clone(),
                    driver: pool.driver.clone(),
                    config: pool.config.clone(),
                    description: pool.description.clone(),
                });
            }
        }
    }
    Ok(())
}

fn plan_networks(desired: &Preseed, observed: &Observed, default_project: bool, steps: &mut Vec<Step>) {
    for n in desired.networks.iter().filter(|n| (n.project == "default") == default_project) {
        let (project, name) = (n.project.clone(), n.name.clone());
        match observed.networks.iter().find(|(p, f)| *p == project && f.name == name) {
            Some((_, found)) => {
                let config = changed(&n.config, &found.config);
                if !config.is_empty() {
                    steps.push(Step::PatchNetwork { project, name, config });
                }
            }
            None => steps.push(Step::CreateNetwork {
                project,
                name,
                kind: n.kind.clone(),
                config: n.config.clone(),
                description: n.description.clone(),
            }),
        }
    }
}

fn plan_projects(desired: &Preseed, observed: &Observed, steps: &mut Vec<Step>) {
    for p in &desired.projects {
        match observed.projects.iter().find(|f| f.name == p.name) {
            Some(found) => {
                let config = changed(&p.config, &found.config);
                if !config.is_empty() {
                    steps.push(Step::PatchProject { name: p.name.clone(), config });
                }
            }
            None => steps.push(Step::CreateProject {
                name: p.name.clone(),
                config: p.config.clone(),
                description: p.description.clone(),
            }),
        }
    }
}

fn plan_profiles(desired: &Preseed, observed: &Observed, steps: &mut Vec<Step>) {
    for p in &desired.profiles {
        let (project, name) = (p.project.clone(), p.name.clone());
        // Every project is created with a `default` profile, which may not exist yet at planning time.
        let is_implicit = name == "default";
        match observed.profiles.iter().find(|(q, f)| *q == project && f.name == name) {
            None if !is_implicit => steps.push(Step::CreateProfile {
                project,
                name,
                config: p.config.clone(),
                devices: p.devices.clone(),
                description: p.description.clone(),
            }),
            found => {
                let found = found.map(|(_, f)| f);
                let config = changed(&p.config, found.map_or(&Config::new(), |f| &f.config));
                let devices: Devices = p
                    .devices
                    .iter()
                    .filter(|(k, v)| found.and_then(|f| f.devices.get(*k)) != Some(*v))
                    .map(|(k, v)| (k.clone(), v.clone()))
                    .collect();
                if !config.is_empty() || !devices.is_empty() {
                    steps.push(Step::PatchProfile { project, name, config, devices });
                }
            }
        }
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
