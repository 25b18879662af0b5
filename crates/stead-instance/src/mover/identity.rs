//! The settings that distinguish an original from its copy during a move, and that give the copy its identity.

use super::{MoveError, RetryReason};
use crate::power;
use serde::{Deserialize, Serialize};
use stead_core::{
    format::{self, Format, FormatError, Stored},
    instance::IDENTITY,
};
use stead_incus::types::{Config, Instance, InstancePut};

pub(super) const AUTOSTART: &str = "boot.autostart";
pub(super) const CLOUD_INIT_ID: &str = "volatile.cloud-init.instance-id";
pub(super) const TEMPLATE: &str = "volatile.apply_template";
/// Settings that change during a move and are restored afterwards. Stead disables autostart, and a rename resets the
/// cloud-init ID.
const TEMPORARY_KEYS: [&str; 2] = [AUTOSTART, CLOUD_INIT_ID];
/// Prefixes of the ID map settings. The copy keeps the ID map that the target member assigned to it.
const IDMAPS: [&str; 2] = ["volatile.idmap.", "volatile.last_state.idmap"];

/// The value of [`IDENTITY`], which holds the settings to restore after the move.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedSettings {
    #[serde(rename = "boot.autostart", default, skip_serializing_if = "Option::is_none")]
    autostart: Option<String>,
    #[serde(rename = "volatile.cloud-init.instance-id", default, skip_serializing_if = "Option::is_none")]
    cloud_init_id: Option<String>,
    /// The templates that the next start must apply. A copy and a rename both ask for others.
    #[serde(rename = "volatile.apply_template", default, skip_serializing_if = "Option::is_none")]
    template: Option<String>,
    /// Whether the move ends without a start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stays_stopped: bool,
}

impl Stored for SavedSettings {
    const FORMAT: Format = Format::implicit("move record");
}

pub fn saved_settings(config: &Config) -> Result<Option<SavedSettings>, FormatError> {
    config.get(IDENTITY).map(format::decode).transpose()
}

/// Fails if the instance has a move record that cannot be read.
pub(super) fn readable(instance: Instance) -> Result<Instance, RetryReason> {
    match saved_settings(&instance.config) {
        Ok(_) => Ok(instance),
        Err(cause) => Err(MoveError::Record { name: instance.name, cause }.into()),
    }
}

/// Returns whether `instance` is part of a move that ends without a start.
pub(super) fn stays_stopped(instance: &Instance) -> bool {
    saved_settings(&instance.config).is_ok_and(|saved| saved.is_some_and(|saved| saved.stays_stopped))
}

/// Returns the configuration with autostart disabled and the original settings saved.
pub(super) fn with_hold(config: &Config, stays_stopped: bool) -> Config {
    let saved = saved_settings(config).ok().flatten().unwrap_or_else(|| {
        let [autostart, cloud_init_id] = TEMPORARY_KEYS.map(|key| config.get(key).cloned());
        SavedSettings { autostart, cloud_init_id, template: config.get(TEMPLATE).cloned(), stays_stopped }
    });
    let record = format::encode(&SavedSettings { stays_stopped, ..saved }).expect("strings always serialize");
    let mut held = config.clone();
    held.insert(IDENTITY.to_owned(), record.to_string());
    held.insert(AUTOSTART.to_owned(), "false".to_owned());
    held
}

/// Undoes [`with_hold`] and returns the original configuration. Returns `None` if the instance has no saved settings.
pub(super) fn without_hold(instance: &Instance) -> Option<Config> {
    let config = &instance.config;
    let SavedSettings { autostart, cloud_init_id, template, .. } = saved_settings(config).ok()??;
    let gone = |key: &str| TEMPORARY_KEYS.contains(&key) || [IDENTITY, TEMPLATE].contains(&key);
    let mut now: Config =
        config.iter().filter(|(k, _)| !gone(k)).map(|(k, v)| (k.clone(), v.clone())).collect();
    let saved = TEMPORARY_KEYS.into_iter().zip([autostart, cloud_init_id]);
    now.extend(saved.filter_map(|(key, value)| Some((key.to_owned(), value?))));
    // A start has applied the templates.
    now.extend(template.filter(|_| !power::may_run(instance)).map(|value| (TEMPLATE.to_owned(), value)));
    Some(now)
}

/// Returns the update that gives a copy the identity of its stopped original.
pub(super) fn identity(original: &Instance, copy: &Instance) -> InstancePut {
    let of_files = |key: &str| IDMAPS.iter().any(|idmap| key.starts_with(idmap));
    let mut same = original.writable();
    same.config.retain(|key, _| !of_files(key));
    same.config.extend(copy.config.clone().into_iter().filter(|(key, _)| of_files(key)));
    same
}

/// Like [`identity`], for a copy that was started before it got its identity. Keeps the volatile keys of the current
/// boot.
pub(super) fn late_identity(original: &Instance, copy: &Instance) -> InstancePut {
    let of_run = |key: &str| {
        key.starts_with("volatile.") && (key.ends_with(".host_name") || key.contains(".last_state."))
    };
    let mut same = identity(original, copy);
    same.config.remove(TEMPLATE);
    same.config.extend(copy.config.clone().into_iter().filter(|(key, _)| of_run(key)));
    same
}

/// Returns whether an instance has ever been started.
pub(super) fn has_run(instance: &Instance) -> bool {
    let at = &instance.last_used_at;
    !(at.is_empty() || ["0001-", "1970-"].iter().any(|never| at.starts_with(never)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<SavedSettings>("move-settings.");
    }
}
