//! Describes instances that do not exist yet, by expanding their profiles and settings as the server would.
//!
//! `stead_placement::place` chooses their members.

use super::{
    unfit::{Examiner, UnfitMembers},
    vetoes::Vetoes,
};
use crate::{
    instance::units,
    observe::{Facts, snapshot, usage},
    request::{RequestError, request_failed},
    scriptlet::installed::{Candidate, Installed},
    shell::{NoShell, Shell},
    sysctl,
};
use std::{collections::BTreeMap, path::Path};
use stead_core::{Failure, FailureKind};
use stead_incus::{
    Client,
    requests::instances::{InstanceSource, NewInstance},
    types::{Config, Devices, Instance, InstanceKind as EngineKind, InstancePut, Profile},
};
use stead_placement::{
    Policy,
    place::Placement,
    snapshot::{InstanceId, InstanceKind, SnapshotError, Workload},
};

#[derive(Debug, thiserror::Error)]
pub enum NewInstanceError {
    #[error("profile {profile} not found in project {project}")]
    NoProfile { project: String, profile: String },
    #[error("{key}: {value:?} is not a valid size or limit")]
    Amount { key: String, value: String },
    /// The new instances conflict with existing ones, for example because a name is taken.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Failure for NewInstanceError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NoProfile { .. } | Self::Amount { .. } => FailureKind::BadInput,
            Self::Snapshot(source) => source.failure_kind(),
            Self::Request(e) => e.source.failure_kind(),
        }
    }
}

/// The options shared by a batch of new instances. They correspond to those of `incus launch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchOptions {
    pub kind: InstanceKind,
    /// Defaults to the architecture of the member that handles the request.
    pub architecture: Option<String>,
    pub project: String,
    /// Profile names. Later profiles override earlier ones.
    pub profiles: Vec<String>,
    /// Instance configuration, which overrides the profiles.
    pub config: Config,
    /// Device settings, merged into the profile device with the same name.
    pub devices: Devices,
    /// Restricts placement to this cluster group.
    pub cluster_group: Option<String>,
}

impl LaunchOptions {
    /// Validates limits and sizes. The engines would reject invalid values, and the planner would ignore them.
    pub fn check(&self) -> Result<(), NewInstanceError> {
        let is_amount = |key: &str, value: &str| match key {
            "limits.memory" => units::memory_mib(value, 1).is_some(),
            "limits.cpu" => units::cpu_milli(value).is_some(),
            "size" => units::bytes(value).is_some(),
            _ => true,
        };
        let settings = self.config.iter().map(|(key, value)| (key.clone(), value));
        let sizes = self
            .devices
            .iter()
            .flat_map(|(name, device)| device.iter().map(move |(key, value)| (name, key, value)))
            .filter(|(_, key, _)| *key == "size")
            .map(|(name, key, value)| (format!("{name},{key}"), value));
        for (key, value) in settings.chain(sizes) {
            let setting = key.rsplit(',').next().unwrap_or(&key);
            if !value.is_empty() && !is_amount(setting, value) {
                return Err(NewInstanceError::Amount { key, value: value.clone() });
            }
        }
        Ok(())
    }
}

/// Chooses members for a batch of new instances. `cache_dir` holds CPU usage samples, and `shell` is used to query the
/// members' kernels and to test their pools.
pub async fn place(
    client: &Client,
    facts: Facts,
    policy: &Policy,
    names: &[String],
    options: &LaunchOptions,
    cache_dir: &Path,
    shell: &dyn Shell,
) -> Result<Placement, NewInstanceError> {
    place_batches(client, facts, policy, &[(names, options)], cache_dir, shell).await
}

/// Like [`place`], for instances that each have their own options.
pub async fn place_each(
    client: &Client,
    facts: Facts,
    policy: &Policy,
    instances: &[(String, LaunchOptions)],
    cache_dir: &Path,
    shell: &dyn Shell,
) -> Result<Placement, NewInstanceError> {
    let batches: Vec<_> =
        instances.iter().map(|(name, options)| (std::slice::from_ref(name), options)).collect();
    place_batches(client, facts, policy, &batches, cache_dir, shell).await
}

async fn place_batches(
    client: &Client,
    mut facts: Facts,
    policy: &Policy,
    batches: &[(&[String], &LaunchOptions)],
    cache_dir: &Path,
    shell: &dyn Shell,
) -> Result<Placement, NewInstanceError> {
    facts.usage = usage::measure(client, &facts, policy, &NoShell, Some(cache_dir)).await;
    let mut batch = Vec::new();
    let mut candidates = BTreeMap::new();
    for (names, options) in batches {
        for (workload, candidate) in workloads(client, &facts, names, options).await? {
            candidates.insert(workload.id.clone(), candidate);
            batch.push(workload);
        }
    }
    sysctl::add_constraints(client, &facts.all_members(), &facts.instances, shell, &mut batch).await;
    let scriptlet = Installed::fetch(client).await.map_err(request_failed("get the placement scriptlet"))?;
    // The scriptlet is asked without an image, so its answer is meaningless if it depends on the source.
    let mut vetoes = Vetoes::new(client, scriptlet.as_ref().filter(|s| !s.reads("source")), &facts);
    let examiner = Examiner::new(client, shell, &facts);
    let mut unfit = UnfitMembers::new(&examiner);
    let snapshot = snapshot::snapshot(&facts);
    loop {
        let placement = stead_placement::place(&snapshot, policy, &batch)?;
        let members = placement.placed.iter().map(|placed| placed.member.clone()).collect();
        if Box::pin(unfit.check(members)).await {
            batch.iter_mut().for_each(|workload| unfit.apply(workload, None));
            continue;
        }
        let chosen: Vec<_> = placement
            .placed
            .iter()
            .filter_map(|p| Some((candidates.get(&p.instance)?.clone(), &p.member)))
            .collect();
        if !Box::pin(vetoes.check(&chosen, |_| None)).await {
            return Ok(placement);
        }
        batch.iter_mut().for_each(|workload| vetoes.apply(workload));
    }
}

/// Describes the batch for the planner and for the server's scriptlet.
async fn workloads(
    client: &Client,
    facts: &Facts,
    names: &[String],
    options: &LaunchOptions,
) -> Result<Vec<(Workload, Candidate)>, NewInstanceError> {
    let profiles = profiles(client, options).await?;
    let server = client.server_info().await.map_err(request_failed("get the server's architectures"))?;
    let native = server.environment.architectures.first().cloned();
    let architecture = options.architecture.clone().or(native).unwrap_or_default();
    let (config, devices) = expanded(&profiles, options);
    // Resolve a memory percentage against the largest member, so that it is never underestimated.
    let largest =
        facts.members.iter().filter_map(|m| m.resources.as_ref()).map(|r| r.memory.total >> 20).max();
    let kind = match options.kind {
        InstanceKind::Container => "container",
        InstanceKind::VirtualMachine => "virtual-machine",
    };
    let workload = |name: &String| {
        let id = InstanceId { project: options.project.clone(), name: name.clone() };
        let candidate = Candidate::new(id.clone(), kind, &options.profiles, &config, &devices);
        let mut workload =
            snapshot::workload(id, options.kind, &architecture, &config, &devices, largest.unwrap_or(0));
        let instance = Instance {
            name: name.clone(),
            project: options.project.clone(),
            expanded_devices: devices.clone(),
            ..Instance::default()
        };
        workload.barred = facts.resources.constraints(&instance, &facts.all_members());
        (workload, candidate)
    };
    Ok(names.iter().map(workload).collect())
}

/// Builds the request that creates one instance of the batch.
pub async fn new_instance(
    client: &Client,
    name: &str,
    source: InstanceSource,
    options: &LaunchOptions,
) -> Result<NewInstance, NewInstanceError> {
    // An instance's device replaces the profile device with the same name, so send the merged device.
    let (_, mut devices) = expanded(&profiles(client, options).await?, options);
    devices.retain(|name, _| options.devices.contains_key(name));
    let kind = match options.kind {
        InstanceKind::Container => EngineKind::Container,
        InstanceKind::VirtualMachine => EngineKind::VirtualMachine,
    };
    let (config, profiles) = (options.config.clone(), options.profiles.clone());
    Ok(NewInstance {
        name: name.to_owned(),
        kind,
        source,
        config,
        devices,
        profiles,
        ..NewInstance::default()
    })
}

/// Returns an existing instance's configuration with the options applied. Nothing that the options omit is removed.
pub async fn reconfigured(
    client: &Client,
    instance: &Instance,
    options: &LaunchOptions,
) -> Result<InstancePut, NewInstanceError> {
    let mut options = options.clone();
    // The default list cannot be told from one that the user gave.
    if options.profiles == ["default"] {
        options.profiles.clear();
    }
    options.profiles.retain(|profile| !instance.profiles.contains(profile));
    options.profiles.splice(0..0, instance.profiles.clone());
    let (_, inherited) = expanded(&profiles(client, &options).await?, &options);
    let mut put = InstancePut { profiles: options.profiles, ..instance.writable() };
    for (key, value) in options.config {
        // The engines do not store an empty value.
        drop(if value.is_empty() { put.config.remove(&key) } else { put.config.insert(key, value) });
    }
    for (name, settings) in options.devices {
        put.devices.entry(name.clone()).or_insert_with(|| inherited[&name].clone()).extend(settings);
    }
    Ok(put)
}

async fn profiles(client: &Client, options: &LaunchOptions) -> Result<Vec<Profile>, NewInstanceError> {
    let mut profiles = Vec::new();
    for name in &options.profiles {
        let profile = client.profile(&options.project, name).await.map_err(|e| match e.is_not_found() {
            true => NewInstanceError::NoProfile { project: options.project.clone(), profile: name.clone() },
            false => request_failed("get the instances' profiles")(e).into(),
        })?;
        profiles.push(profile.value);
    }
    Ok(profiles)
}

/// Expands the configuration as the server does: each profile in order, then the instance's own settings.
fn expanded(profiles: &[Profile], options: &LaunchOptions) -> (Config, Devices) {
    let mut config = Config::new();
    let mut devices = Devices::new();
    for profile in profiles {
        config.extend(profile.config.clone());
        devices.extend(profile.devices.clone());
    }
    config.extend(options.config.clone());
    if let Some(group) = &options.cluster_group {
        config.insert(stead_core::instance::CLUSTER_GROUP.to_owned(), group.clone());
    }
    for (name, settings) in &options.devices {
        devices.entry(name.clone()).or_default().extend(settings.clone());
    }
    (config, devices)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> Config {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn limits_and_sizes_are_validated() {
        let options = |config: &[(&str, &str)], size: &str| LaunchOptions {
            kind: InstanceKind::Container,
            architecture: None,
            project: "default".into(),
            profiles: Vec::new(),
            config: map(config),
            devices: Devices::from([("root".into(), map(&[("size", size)]))]),
            cluster_group: None,
        };
        options(&[("limits.memory", "50%"), ("limits.cpu", "0-3"), ("user.size", "large")], "")
            .check()
            .unwrap();
        let error =
            |config: &[(&str, &str)], size: &str| options(config, size).check().unwrap_err().to_string();
        assert_eq!(
            error(&[("limits.memory", "lots")], "1GiB"),
            "limits.memory: \"lots\" is not a valid size or limit"
        );
        assert!(error(&[("limits.cpu", "-1")], "").starts_with("limits.cpu: "));
        assert!(error(&[], "10 gigs").starts_with("root,size: "));
    }

    #[test]
    fn instance_settings_override_profiles() {
        let root = |size: &str| map(&[("type", "disk"), ("path", "/"), ("pool", "local"), ("size", size)]);
        let profile = |config: &[(&str, &str)], size: &str| Profile {
            config: map(config),
            devices: Devices::from([("root".into(), root(size))]),
            ..Profile::default()
        };
        let profiles = [
            profile(&[("limits.memory", "1GiB"), ("limits.cpu", "2")], "5GiB"),
            profile(&[("limits.memory", "2GiB")], "6GiB"),
        ];
        let options = LaunchOptions {
            kind: InstanceKind::Container,
            architecture: None,
            project: "default".into(),
            profiles: Vec::new(),
            config: map(&[("limits.cpu", "4")]),
            devices: Devices::from([("root".into(), map(&[("size", "7GiB")]))]),
            cluster_group: Some("gpu".into()),
        };
        let (config, devices) = expanded(&profiles, &options);
        assert_eq!(
            config,
            map(&[("limits.cpu", "4"), ("limits.memory", "2GiB"), ("volatile.cluster.group", "gpu")])
        );
        assert_eq!(devices["root"], root("7GiB"));
        let id = InstanceId { project: "default".into(), name: "n".into() };
        let workload = snapshot::workload(id, options.kind, "x86_64", &config, &devices, 4096);
        assert_eq!(
            (workload.limits.memory_mib, workload.limits.cpu_milli, workload.cluster_group.as_deref()),
            (Some(2048), Some(4000), Some("gpu"))
        );
        assert_eq!(workload.disk_mib.into_values().collect::<Vec<_>>(), [7 * 1024]);
    }
}
