//! Keeps the engine from starting an instance by itself until a move has proven its volume.

use super::{
    Mover, RetryReason,
    identity::{AUTOSTART, CLOUD_INIT_ID},
};
use serde::{Deserialize, Serialize};
use stead_core::{
    engine_names::InstanceId,
    format::{self, Format, Stored},
    instance::{UNPROVEN, parse_bool},
};
use stead_incus::{Dialect, types::Instance};

/// The value of [`UNPROVEN`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Unproven {
    /// The member that has the safety copy.
    pub source: String,
    /// The instance's own `boot.autostart`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    autostart: Option<String>,
    /// LXD's move assigns a new ID, after which cloud-init would treat the next boot as the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cloud_init_id: Option<String>,
}

impl Stored for Unproven {
    const FORMAT: Format = Format::new("autostart record");
}

impl Unproven {
    pub(super) fn of(instance: &Instance) -> Option<Self> {
        format::decode(instance.config.get(UNPROVEN)?).ok()
    }
}

impl Mover<'_> {
    /// Disables autostart, and saves the settings that the move would change.
    pub(super) async fn hold_back(&self, id: &InstanceId, instance: &Instance) -> Result<(), RetryReason> {
        let is_lxd = self.client.dialect() == Dialect::Lxd;
        let cloud_init_id = instance.config.get(CLOUD_INIT_ID).filter(|_| is_lxd);
        let starts =
            instance.setting(AUTOSTART).and_then(parse_bool).unwrap_or_else(|| instance.was_running());
        if !starts && cloud_init_id.is_none() {
            return Ok(());
        }
        let held = |now: &Instance| {
            let mut config = now.config.clone();
            let autostart = config.insert(AUTOSTART.to_owned(), "false".to_owned());
            let cloud_init_id = cloud_init_id.cloned();
            let record = format::encode(&Unproven { source: now.location.clone(), autostart, cloud_init_id });
            config
                .entry(UNPROVEN.to_owned())
                .or_insert(record.expect("strings always serialize").to_string());
            Some(config)
        };
        Ok(self.rewrite(&id.project, &id.name, held).await?)
    }

    /// Undoes [`Self::hold_back`].
    pub(super) async fn let_go(&self, id: &InstanceId, instance: &Instance) -> Result<(), RetryReason> {
        if !instance.config.contains_key(UNPROVEN) {
            return Ok(());
        }
        let released = |now: &Instance| {
            let mut config = now.config.clone();
            config.retain(|key, _| key != AUTOSTART && key != UNPROVEN);
            let Unproven { autostart, cloud_init_id, .. } = Unproven::of(now)?;
            config.extend(autostart.map(|value| (AUTOSTART.to_owned(), value)));
            config.extend(cloud_init_id.map(|value| (CLOUD_INIT_ID.to_owned(), value)));
            Some(config)
        };
        Ok(self.rewrite(&id.project, &id.name, released).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Unproven>("unproven.");
    }
}
