//! Adds the protection that a deploy gives to instances that lack it.
//!
//! An earlier release or OpenNebula's own driver may have deployed an instance, and it can run for months without a script
//! being called. The status probe therefore checks every instance.

use super::{Job, ScriptError};
use crate::{
    disks::{is_mounted, marker_of},
    engine::{Engine, Status, root_pool, stored_document},
    ids::InstanceName,
    instance::{PROTECTION, guest_api_key},
};
use std::path::PathBuf;
use stead_incus::types::{Config, Instance};

/// Returns true if [`Job::protect`] has something to do for a local instance.
pub(super) fn is_due(engine: &Engine, instance: &Instance, name: &InstanceName) -> bool {
    // Every request for an instance in the Error state waits for a timeout in the engine.
    instance.is_opennebula_vm()
        && Status::of(instance) != Status::Error
        && (!missing_settings(instance).is_empty()
            || has_guest_api_by_default(engine, instance)
            || unmarked_rootfs(engine, instance, name).is_some())
}

fn missing_settings(instance: &Instance) -> Config {
    let is_missing = |(key, value): &(&str, &str)| instance.config.get(*key).is_none_or(|set| set != value);
    PROTECTION.into_iter().filter(is_missing).map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// Returns true if the guest API is enabled although neither RAW nor a profile asks for it.
fn has_guest_api_by_default(engine: &Engine, instance: &Instance) -> bool {
    instance.setting(guest_api_key(engine.client.dialect())).is_none()
}

/// Returns the root filesystem's path if a disk is mounted there without a marker.
fn unmarked_rootfs(engine: &Engine, instance: &Instance, name: &InstanceName) -> Option<PathBuf> {
    let rootfs = engine.rootfs(root_pool(instance)?, name);
    (!marker_of(&rootfs)?.exists() && is_mounted(&rootfs)).then_some(rootfs)
}

impl Job<'_, '_> {
    pub(super) async fn protect(&mut self) -> Result<(), ScriptError> {
        let Some(instance) = self.find().await?.filter(|i| self.engine.is_local(i)) else { return Ok(()) };
        let settings = missing_settings(&instance);
        if !settings.is_empty() {
            self.engine.patch(&self.name, &settings).await?;
        }
        if has_guest_api_by_default(self.engine, &instance) {
            let key = guest_api_key(self.engine.client.dialect()).to_owned();
            // A failure must not delay the protection of the disks.
            if let Err(error) =
                self.engine.patch(&self.name, &Config::from([(key, "false".to_owned())])).await
            {
                self.log.error(format_args!("{}: {}", self.name, stead_os::chain(&error)));
            }
        }
        let Some(rootfs) = unmarked_rootfs(self.engine, &instance, &self.name) else { return Ok(()) };
        let Some((vm, _)) = stored_document(&instance, &self.name)? else { return Ok(()) };
        let Some(root) = vm.root else { return Ok(()) };
        let mut mapper = self.mapper()?;
        // The marker comes last, so that an interrupted run is repeated.
        for disk in &vm.disks {
            if let Err(error) = mapper.lock_mounted(disk.id) {
                self.log.error(format_args!("{}: {}", self.name, stead_os::chain(&error)));
            }
        }
        Ok(mapper.add_marker(root, &rootfs)?)
    }
}
