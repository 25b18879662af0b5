//! Records that an instance should run, before Stead stops it for a move.
//!
//! Stopping an instance erases the engine's own record of that. Stead's record is a setting of the instance's member.
//! It therefore survives the loss of that member and of the operator's host, and can be written while the instance's
//! pool is full or read-only.

use crate::{
    Client, Dialect, Error,
    types::{Instance, Member},
};
use serde::{Deserialize, Serialize};
use stead_core::format::{self, Format, Stored};

/// The prefix of the member's setting. `PROJECT/NAME` follows.
pub const KEY_PREFIX: &str = "user.stead.should-run.";

/// An instance that Stead has stopped, or is about to stop, and has not seen running since.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShouldRun {
    /// The instance's project.
    #[serde(skip)]
    pub project: String,
    /// The instance's name.
    #[serde(skip)]
    pub name: String,
    /// Whether the instance must be frozen again once it runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub frozen: bool,
    /// Whether the move has shell access, and may therefore keep a safety copy that the API does not show.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_shell: bool,
    /// The instance's `volatile.uuid` when the record was written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
}

impl Stored for ShouldRun {
    const FORMAT: Format = Format::new("power record");
}

impl ShouldRun {
    /// Returns the records in a member's configuration. An unreadable value still means that the instance should run.
    pub fn of_member(member: &Member) -> Vec<Self> {
        let parse = |(key, value): (&String, &String)| {
            let (project, name) = key.strip_prefix(KEY_PREFIX)?.rsplit_once('/')?;
            let details: Self = format::decode(value).unwrap_or_default();
            Some(Self { project: project.to_owned(), name: name.to_owned(), ..details })
        };
        member.config.iter().filter_map(parse).collect()
    }

    /// Returns whether this record is about `instance`, and not about a deleted instance of the same name.
    pub fn is_about(&self, instance: &Instance, dialect: Dialect) -> bool {
        let project = if instance.project.is_empty() { "default" } else { &instance.project };
        let uuids = self.uuid.as_ref().zip(instance.config.get("volatile.uuid"));
        // LXD gives a moved instance a new UUID.
        let is_another = dialect != Dialect::Lxd && uuids.is_some_and(|(was, is)| was != is);
        self.project == project && self.name == instance.name && !is_another
    }
}

fn key(project: &str, name: &str) -> String {
    format!("{KEY_PREFIX}{project}/{name}")
}

impl Client {
    /// Stores `record` in the configuration of `member`. The engines can lose one of two concurrent updates of a member.
    pub async fn record_should_run(&self, member: &str, record: &ShouldRun) -> Result<(), Error> {
        let value = format::encode(record).expect("a power record always serializes").to_string();
        let with_record = |now: &Member| {
            let mut changed = now.writable();
            changed.config.insert(key(&record.project, &record.name), value.clone());
            changed
        };
        self.change_member(member, with_record).await
    }

    /// Removes an instance's record from every member that has one.
    pub async fn forget_should_run(&self, project: &str, name: &str) -> Result<(), Error> {
        let key = key(project, name);
        let without_record = |now: &Member| {
            let mut changed = now.writable();
            changed.config.remove(&key);
            changed
        };
        for member in self.members().await?.iter().filter(|member| member.config.contains_key(&key)) {
            self.change_member(&member.server_name, without_record).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_applies_to_one_instance_even_if_its_value_is_unreadable() {
        let record = |value: &str| {
            let config = [(key("shop", "db"), value.to_owned()), ("user.note".to_owned(), String::new())];
            let mut all = ShouldRun::of_member(&Member { config: config.into(), ..Member::default() });
            assert_eq!(all.len(), 1);
            all.remove(0)
        };
        let instance = |project: &str, uuid: &str| Instance {
            project: project.into(),
            name: "db".into(),
            config: [("volatile.uuid".into(), uuid.into())].into(),
            ..Instance::default()
        };
        let known = record(r#"{"schema":1,"uuid":"1"}"#);
        assert!(known.is_about(&instance("shop", "1"), Dialect::Incus));
        assert!(!known.is_about(&instance("", "1"), Dialect::Incus));
        assert!(!known.is_about(&instance("shop", "2"), Dialect::Incus));
        assert!(known.is_about(&instance("shop", "2"), Dialect::Lxd));
        assert!(record(r#"{"schema":99}"#).is_about(&instance("shop", "2"), Dialect::Incus));
    }
}
