//! Describes instances that do not exist yet, by expanding their profiles and settings as the server would.
//!
//! `stead_placement::place` chooses their members.

use crate::{
    amounts, contract,
    facts::Facts,
    shell::{NoShell, Shell},
    snapshot, usage,
};
use std::path::Path;
use stead_incus::{
    Client, Error,
    requests::instances::{InstanceSource, NewInstance},
    types::{Config, Devices, InstanceKind as EngineKind, Profile},
};
use stead_model::{Failure, FailureKind};
use stead_placement::{
    Policy,
    place::Placement,
    snapshot::{InstanceId, InstanceKind, SnapshotError, Workload},
};

#[derive(Debug, thiserror::Error)]
pub enum NewcomersError {
    #[error("profile {profile} not found in project {project}")]
    NoProfile {
        project: String,
        profile: String,
    },
    #[error("{key}: {value:?} is not a valid size or limit")]
    Amount {
        key: String,
        value: String,
    },
    /// The new instances conflict with existing ones, for example because a name is taken.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("cannot {what}")]
    Ask {
        what: &'static str,
        #[source]
        source: Box<Error>,
    },
}

impl Failure for NewcomersError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NoProfile { .. } | Self::Amount { .. } => FailureKind::BadInput,
            Self::Snapshot(source) => source.failure_kind(),
            Self::Ask { source, .. } => source.failure_kind(),
        }
    }
}

/// The options shared by a batch of new instances. They correspond to those of `incus launch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Asked {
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

impl Asked {
    /// Validates limits and sizes. The engines would reject invalid values, and the planner would ignore them.
    pub fn check(&self) -> Result<(), NewcomersError> {
        let is_amount = |key: &str, value: &str| match key {
            "limits.memory" => amounts::memory_mib(value, 1).is_some(),
            "limits.cpu" => amounts::cpu_milli(value).is_some(),
            "size" => amounts::bytes(value).is_some(),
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
                return Err(NewcomersError::Amount { key, value: value.clone() });
            }
        }
        Ok(())
    }
}

/// Chooses members for a batch of new instances. `cache_dir` holds CPU usage samples, and `shell` is used to query the
/// members' kernels.
pub async fn place(
    client: &Client,
    mut facts: Facts,
    policy: &Policy,
    names: &[String],
    asked: &Asked,
    memory: &Path,
    shell: &dyn Shell,
) -> Result<Placement, NewcomersError> {
    facts.usage = usage::measure(client, &facts, policy, &NoShell, Some(memory)).await;
    let mut batch = newcomers(client, &facts, names, asked).await?;
    contract::admit(client, &facts.all_members(), &facts.instances, shell, &mut batch).await;
    Ok(stead_placement::place(&snapshot::snapshot(&facts), policy, &batch)?)
}

/// Converts the batch into workloads for the planner.
async fn newcomers(
    client: &Client,
    facts: &Facts,
    names: &[String],
    asked: &Asked,
) -> Result<Vec<Workload>, NewcomersError> {
    let profiles = profiles(client, asked).await?;
    let server = client.server_info().await.map_err(ask("get the server's architectures"))?;
    let native = server.environment.architectures.first().cloned();
    let architecture = asked.architecture.clone().or(native).unwrap_or_default();
    let (config, devices) = expanded(&profiles, asked);
    // Resolve a memory percentage against the largest member, so that it is never underestimated.
    let largest =
        facts.members.iter().filter_map(|m| m.resources.as_ref()).map(|r| r.memory.total >> 20).max();
    let workload = |name: &String| {
        let id = InstanceId { project: asked.project.clone(), name: name.clone() };
        snapshot::workload(id, asked.kind, &architecture, &config, &devices, largest.unwrap_or(0))
    };
    Ok(names.iter().map(workload).collect())
}

/// Builds the request that creates one instance of the batch.
pub async fn new_instance(
    client: &Client,
    name: &str,
    source: InstanceSource,
    asked: &Asked,
) -> Result<NewInstance, NewcomersError> {
    // An instance's device replaces the profile device with the same name, so send the merged device.
    let (_, mut devices) = expanded(&profiles(client, asked).await?, asked);
    devices.retain(|name, _| asked.devices.contains_key(name));
    let kind = match asked.kind {
        InstanceKind::Container => EngineKind::Container,
        InstanceKind::VirtualMachine => EngineKind::VirtualMachine,
    };
    let (config, profiles) = (asked.config.clone(), asked.profiles.clone());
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

fn ask(what: &'static str) -> impl Fn(Error) -> NewcomersError {
    move |source| NewcomersError::Ask { what, source: Box::new(source) }
}

async fn profiles(client: &Client, asked: &Asked) -> Result<Vec<Profile>, NewcomersError> {
    let mut profiles = Vec::new();
    for name in &asked.profiles {
        let profile = client.profile(&asked.project, name).await.map_err(|e| match e.is_not_found() {
            true => NewcomersError::NoProfile { project: asked.project.clone(), profile: name.clone() },
            false => ask("get the instances' profiles")(e),
        })?;
        profiles.push(profile.value);
    }
    Ok(profiles)
}

/// Expands the configuration as the server does: each profile in order, then the instance's own settings.
fn expanded(profiles: &[Profile], asked: &Asked) -> (Config, Devices) {
    let mut config = Config::new();
    let mut devices = Devices::new();
    for profile in profiles {
        config.extend(profile.config.clone());
        devices.extend(profile.devices.clone());
    }
    config.extend(asked.config.clone());
    if let Some(group) = &asked.cluster_group {
        config.insert(snapshot::CLUSTER_GROUP.to_owned(), group.clone());
    }
    for (name, settings) in &asked.devices {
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
    fn amounts_are_amounts() {
        let asked = |config: &[(&str, &str)], size: &str| Asked {
            kind: InstanceKind::Container,
            architecture: None,
            project: "default".into(),
            profiles: Vec::new(),
            config: map(config),
            devices: Devices::from([("root".into(), map(&[("size", size)]))]),
            cluster_group: None,
        };
        asked(&[("limits.memory", "50%"), ("limits.cpu", "0-3"), ("user.size", "large")], "")
            .check()
            .unwrap();
        let error =
            |config: &[(&str, &str)], size: &str| asked(config, size).check().unwrap_err().to_string();
        assert_eq!(
            error(&[("limits.memory", "lots")], "1GiB"),
            "limits.memory: \"lots\" is not a valid size or limit"
        );
        assert!(error(&[("limits.cpu", "-1")], "").starts_with("limits.cpu: "));
        assert!(error(&[], "10 gigs").starts_with("root,size: "));
    }

    #[test]
    fn what_is_nearer_wins() {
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
        let asked = Asked {
            kind: InstanceKind::Container,
            architecture: None,
            project: "default".into(),
            profiles: Vec::new(),
            config: map(&[("limits.cpu", "4")]),
            devices: Devices::from([("root".into(), map(&[("size", "7GiB")]))]),
            cluster_group: Some("gpu".into()),
        };
        let (config, devices) = expanded(&profiles, &asked);
        assert_eq!(
            config,
            map(&[("limits.cpu", "4"), ("limits.memory", "2GiB"), ("volatile.cluster.group", "gpu")])
        );
        assert_eq!(devices["root"], root("7GiB"));
        let id = InstanceId { project: "default".into(), name: "n".into() };
        let workload = snapshot::workload(id, asked.kind, "x86_64", &config, &devices, 4096);
        assert_eq!(
            (workload.limits.memory_mib, workload.limits.cpu_milli, workload.cluster_group.as_deref()),
            (Some(2048), Some(4000), Some("gpu"))
        );
        assert_eq!(workload.disk_mib.into_values().collect::<Vec<_>>(), [7 * 1024]);
    }
}
