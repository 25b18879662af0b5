//! Manages the helper instances of a rebuild: a probe that tests the image, and a copy to restore after a failure.
//!
//! The engines delete the root volume before they unpack the new image (`rebuildCommon` in `driver_common.go`). If
//! unpacking fails, the instance can only be deleted. It is then recreated from its copy, using settings that were
//! saved on the copy beforehand. Nothing else on the copy changes, so an interrupted restore can always be repeated.

use super::{
    COPY_OF, InstanceRebuild, RECORD_KEY, RebuildRecord, helper_name, lost_by_deletion, name_of_copy,
};
use crate::{
    channel::{ChannelError, encode, read_setting, request_failed, short},
    deletion::{self, Evidence},
    instance::power,
};
use serde::{Deserialize, Serialize};
use stead_core::format::{Format, Stored};
use stead_incus::{
    requests::instances::{InstanceSource, NewInstance},
    types::{Config, Devices, Instance, InstanceKind, InstancePut},
};

/// The key in the copy's configuration that holds [`Saved`] while a restore is in progress.
const SAVED: &str = "user.stead.restoring";
const BASE_IMAGE: &str = "volatile.base_image";
const APPLY_TEMPLATE: &str = "volatile.apply_template";

/// Returns the name of the test instance that is created from the new image.
pub(super) fn name_of_probe(name: &str) -> String {
    helper_name(name, "-probe")
}

/// If an instance is being restored from this copy, returns that instance's name and its rebuild record.
pub(super) fn restore_in_progress(copy: &Instance) -> Result<Option<(&String, RebuildRecord)>, ChannelError> {
    let name = copy.config.get(COPY_OF).filter(|name| copy.name == name_of_copy(name));
    Ok(name.zip(Saved::read(copy)?.map(|saved| saved.record)))
}

/// The settings of an instance, saved before the instance is deleted and recreated from its copy.
#[derive(Debug, Serialize, Deserialize)]
struct Saved {
    #[serde(rename = "note")]
    record: RebuildRecord,
    config: Config,
    devices: Devices,
    expanded_devices: Devices,
    profiles: Vec<String>,
    description: String,
}

impl Stored for Saved {
    const FORMAT: Format = Format::new("restore record");
}

impl Saved {
    fn read(copy: &Instance) -> Result<Option<Self>, ChannelError> {
        read_setting(&copy.config, SAVED, &copy.name)
    }

    /// Captures the instance's settings. Keys that describe the root disk are left out, because the engine takes them
    /// from the copy.
    fn new(instance: &Instance, copy: &Instance, record: &RebuildRecord) -> Self {
        let mut config = instance.config.clone();
        config.retain(|key, _| {
            !["image.", "volatile.idmap.", "volatile.last_state."]
                .iter()
                .any(|prefix| key.starts_with(prefix))
                && ![RECORD_KEY, APPLY_TEMPLATE].contains(&key.as_str())
        });
        config.extend(copy.config.clone().into_iter().filter(|(key, _)| key.starts_with("image.")));
        config.insert(BASE_IMAGE.to_owned(), record.from.clone());
        Self {
            record: record.clone(),
            config,
            devices: instance.devices.clone(),
            expanded_devices: instance.expanded_devices.clone(),
            profiles: instance.profiles.clone(),
            description: instance.description.clone(),
        }
    }
}

fn is_root_disk(device: &Config) -> bool {
    device.get("path").is_some_and(|path| path == "/")
}

/// Builds the request that creates a helper instance (the probe or the copy). The helper gets only a root disk, because
/// it cannot share an address or a volume with the original instance.
fn helper(instance: &Instance, name: String, source: InstanceSource) -> NewInstance {
    let stead_keys = instance.config.keys().filter(|key| key.starts_with("user.stead."));
    let mut config: Config = stead_keys.map(|key| (key.clone(), String::new())).collect();
    config.insert(COPY_OF.to_owned(), instance.name.clone());
    config.insert("boot.autostart".to_owned(), "false".to_owned());
    let none = Config::from([("type".to_owned(), "none".to_owned())]);
    let devices = instance.expanded_devices.iter();
    NewInstance {
        name,
        kind: kind_of(instance),
        source,
        config,
        devices: devices
            .map(|(name, device)| (name.clone(), if is_root_disk(device) { device } else { &none }.clone()))
            .collect(),
        profiles: instance.profiles.clone(),
        ..NewInstance::default()
    }
}

fn kind_of(instance: &Instance) -> InstanceKind {
    match instance.kind.as_str() {
        "virtual-machine" => InstanceKind::VirtualMachine,
        _ => InstanceKind::Container,
    }
}

fn copy_source(name: &str) -> InstanceSource {
    InstanceSource::Copy {
        name: name.to_owned(),
        project: None,
        instance_only: true,
        refresh: false,
        allow_inconsistent: false,
    }
}

fn member_of(instance: &Instance) -> Option<&str> {
    Some(instance.location.as_str()).filter(|member| !["", "none"].contains(member))
}

impl InstanceRebuild<'_> {
    /// Verifies that the image unpacks on the instance's member and fits its pool and root disk size.
    pub(super) async fn probe(&self, instance: &Instance, image: &str) -> Result<(), ChannelError> {
        let name = name_of_probe(&self.id.name);
        let mut probe = helper(instance, name.clone(), InstanceSource::Fingerprint(image.to_owned()));
        // A project with resource limits rejects any instance that does not set its own limits.
        probe
            .config
            .extend(instance.config.clone().into_iter().filter(|(key, _)| key.starts_with("limits.")));
        let created = self.client.create_instance(&self.id.project, member_of(instance), &probe).await;
        let removed = self.remove_helper(&name).await;
        created.map_err(|source| ChannelError::Probe {
            instance: self.id.clone(),
            image: short(image).to_owned(),
            source: Box::new(source),
        })?;
        removed
    }

    /// Copies an intact, stopped instance, replacing any earlier copy.
    pub(super) async fn copy(&self, instance: &Instance) -> Result<(), ChannelError> {
        let name = name_of_copy(&self.id.name);
        self.remove_helper(&name).await?;
        let copy = helper(instance, name, copy_source(&self.id.name));
        let copied = self.client.create_instance(&self.id.project, member_of(instance), &copy).await;
        Ok(copied.map_err(request_failed("copy the instance before its rebuild"))?)
    }

    pub(super) async fn find(&self, name: &str) -> Result<Option<Instance>, ChannelError> {
        match self.client.instance(&self.id.project, name).await {
            Err(e) if e.is_not_found() => Ok(None),
            found => Ok(Some(found.map_err(request_failed("get the instance or its copy"))?.value)),
        }
    }

    /// Returns the instance called `name` if it is a helper of this rebuild.
    pub(super) async fn find_helper(&self, name: &str) -> Result<Option<Instance>, ChannelError> {
        Ok(self.find(name).await?.filter(|found| found.config.get(COPY_OF) == Some(&self.id.name)))
    }

    pub(super) async fn remove_helper(&self, name: &str) -> Result<(), ChannelError> {
        if self.find_helper(name).await?.is_none() {
            return Ok(());
        }
        // The user has asked to replace the root disk that this is a copy of.
        deletion::instance(self.client, &self.id.project, name, Evidence::Named)
            .await
            .map_err(request_failed("delete the instance's copy"))?;
        Ok(())
    }

    /// Recreates the instance from its copy. This works even if the instance is missing or has no root disk. Afterwards
    /// the instance is stopped, and its rebuild record marks the copy as no longer needed.
    pub(super) async fn restore(&self, record: &mut RebuildRecord) -> Result<(), ChannelError> {
        let (project, name) = (&self.id.project, &self.id.name);
        let refuse = |reason: String| ChannelError::NotRebuildable { instance: self.id.clone(), reason };
        let copy = self.find_helper(&name_of_copy(name)).await?;
        let copy = copy.ok_or_else(|| refuse("its copy is missing".to_owned()))?;
        let now = match self.find(name).await? {
            Some(_) => Some(self.fetch().await?),
            None => None,
        };
        // An instance that has the `COPY_OF` key was created by an interrupted restore and lacks the original settings.
        let saved = match now.as_ref().filter(|now| !now.config.contains_key(COPY_OF)) {
            Some(original) => Saved::new(original, &copy, record),
            None => Saved::read(&copy)?.ok_or_else(|| refuse("its copy has no saved settings".to_owned()))?,
        };
        if let Some(now) = &now {
            if let Some(reason) = lost_by_deletion(now) {
                return Err(refuse(reason));
            }
            let text = encode(&saved);
            self.set_key(&copy.name, SAVED, Some(text))
                .await
                .map_err(request_failed("save the instance's settings"))?;
            if power::is_running(now) {
                self.kill().await.map_err(request_failed("stop the instance"))?;
            }
            deletion::instance(self.client, project, name, Evidence::Named)
                .await
                .map_err(request_failed("delete the damaged instance"))?;
        }

        // The engine merges the copy's settings and masked devices into the request, so list all of the original's
        // devices here, including those from profiles. Listing them also reserves addresses for the original MAC
        // addresses. The update below removes the extra devices.
        let mut config = saved.config.clone();
        config.insert(RECORD_KEY.to_owned(), encode(&*record));
        config.insert(COPY_OF.to_owned(), name.clone());
        config.insert("boot.autostart".to_owned(), "false".to_owned());
        let new = NewInstance {
            name: name.clone(),
            kind: kind_of(&copy),
            source: copy_source(&copy.name),
            config,
            devices: saved.expanded_devices.clone(),
            profiles: saved.profiles.clone(),
            ..NewInstance::default()
        };
        let created = self.client.create_instance(project, member_of(&copy), &new).await;
        created.map_err(request_failed("create the instance from its copy"))?;

        let restored = RebuildRecord { copied: false, ..record.clone() };
        let original = |now: &Instance| {
            // Projects with limits forbid changing volatile keys, so keep the values that the engine set.
            let is_volatile = |key: &String| key.starts_with("volatile.");
            let mut config = now.config.clone();
            config.retain(|key, _| is_volatile(key) && key != APPLY_TEMPLATE);
            config.extend(saved.config.clone().into_iter().filter(|(key, _)| !is_volatile(key)));
            config.insert(RECORD_KEY.to_owned(), encode(&restored));
            InstancePut {
                config,
                devices: saved.devices.clone(),
                profiles: saved.profiles.clone(),
                description: saved.description.clone(),
                ..now.writable()
            }
        };
        let updated = self.client.change_instance(project, name, original).await;
        updated.map_err(request_failed("restore the instance's settings"))?;
        *record = restored;
        let cleared = self.set_key(&copy.name, SAVED, None).await;
        Ok(cleared.map_err(request_failed("update the instance's copy"))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Saved>("rebuild-restore.");
    }
}
