//! Describes a backup. The exports have only the data, because they are made from a copy without devices.

use crate::instance::{id_of, project_of};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use stead_core::format::{Format, Stored};
use stead_incus::{
    Client, Error,
    types::{Config, Devices, Instance, InstancePut, Network, Profile},
};
use stead_instance::{
    protection::Storage,
    unit::{Unit, copies, tie},
};
use stead_placement::snapshot::InstanceId;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    pub instance: InstanceId,
    /// The moment of the data.
    pub taken: Timestamp,
    pub member: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub settings: Settings,
    pub expanded_config: Config,
    pub expanded_devices: Devices,
    pub project_config: Config,
    pub profiles: Vec<Profile>,
    /// The managed networks of the instance's NICs.
    pub networks: Vec<Network>,
    /// In the order of their exports.
    pub volumes: Vec<Volume>,
    /// The size of each export, starting with the root disk.
    pub export_bytes: Vec<u64>,
}

impl Stored for Manifest {
    const FORMAT: Format = Format::new("backup of an instance");
}

/// An instance's own settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    pub architecture: String,
    pub description: String,
    pub profiles: Vec<String>,
    pub config: Config,
    pub devices: Devices,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    pub pool: String,
    pub name: String,
    pub config: Config,
    /// Whether something else uses the volume too, so that a restore keeps an existing one.
    pub is_shared: bool,
    /// The octal mode of its top directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
}

impl Settings {
    pub fn put(&self) -> InstancePut {
        let Self { architecture, description, profiles, config, devices } = self.clone();
        InstancePut { architecture, description, profiles, config, devices, ..InstancePut::default() }
    }
}

impl Manifest {
    pub async fn of(
        client: &Client,
        storage: &Storage,
        unit: &Unit,
        taken: Timestamp,
    ) -> Result<Self, Error> {
        let instance = &unit.instance;
        let mut profiles = client.profiles(project_of(instance)).await?;
        profiles.retain(|profile| instance.profiles.contains(&profile.name));
        let is_attached = |network: &&Network| {
            network.managed
                && instance
                    .expanded_devices
                    .values()
                    .any(|device| device.get("network") == Some(&network.name))
        };
        let networks = storage.networks.iter().filter(is_attached);
        let volumes = unit.volumes.iter().map(|(disk, volume)| Volume {
            pool: disk.pool.clone(),
            name: disk.name.clone(),
            config: copies::volume_settings(volume).config,
            is_shared: tie(instance, volume).is_some(),
            mode: None,
        });
        let InstancePut { architecture, description, profiles: names, config, devices, .. } =
            instance.writable();
        Ok(Self {
            instance: id_of(instance),
            taken,
            member: instance.location.clone(),
            kind: instance.kind.clone(),
            settings: Settings { architecture, description, profiles: names, config, devices },
            expanded_config: instance.expanded_config.clone(),
            expanded_devices: instance.expanded_devices.clone(),
            project_config: storage
                .projects
                .first()
                .map(|project| project.config.clone())
                .unwrap_or_default(),
            profiles: profiles
                .into_iter()
                .map(|profile| Profile { used_by: Vec::new(), ..profile })
                .collect(),
            networks: networks.map(|network| Network { used_by: Vec::new(), ..network.clone() }).collect(),
            volumes: volumes.collect(),
            export_bytes: Vec::new(),
        })
    }

    /// Returns the instance as it was, on a member without a name.
    pub fn to_instance(&self) -> Instance {
        Instance {
            name: self.instance.name.clone(),
            project: self.instance.project.clone(),
            kind: self.kind.clone(),
            status: "Running".to_owned(),
            location: " ".to_owned(),
            architecture: self.settings.architecture.clone(),
            expanded_config: self.expanded_config.clone(),
            expanded_devices: self.expanded_devices.clone(),
            ..Instance::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Manifest>("instance-backup.");
    }
}
