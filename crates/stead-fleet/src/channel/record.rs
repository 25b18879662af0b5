//! The version history of a channel. This module does no I/O.
//!
//! The alias alone determines a channel's current version. The history is used for rollbacks and to find outdated
//! instances.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use stead_core::format::{Format, Stored};

/// Number of versions to keep. Each adds 100 bytes to the server configuration, which every client reads.
const MAX_VERSIONS: usize = 30;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Version {
    pub image: String,
    /// Time at which the image was added to the channel.
    pub since: Timestamp,
}

/// A channel's history, as stored in the server configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// Versions, oldest first. Entries after the current version were rolled back or belong to an interrupted `set`.
    versions: Vec<Version>,
    /// Versions that were rolled back, and were dropped from `versions` when a new version was set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    withdrawn: Vec<String>,
}

impl Stored for Record {
    const FORMAT: Format = Format::implicit("channel record");
}

/// How an instance's base image compares with its channel's current image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Lag {
    /// The instance has the current image.
    None,
    /// The instance's image is this many versions older than the current image.
    Behind(usize),
    /// The image was rolled back.
    Withdrawn,
    /// The image is not in the channel's history.
    #[serde(rename = "foreign")]
    Unrelated,
}

impl Record {
    /// Returns the record with `image` appended after `current`, the image that the alias points to.
    #[must_use]
    pub fn set(&self, current: Option<&str>, image: &str, at: Timestamp) -> Self {
        let mut next = self.clone();
        let version = |image: &str| Version { image: image.to_owned(), since: at };
        if let Some(current) = current {
            match next.position(current) {
                // A later rollback must not return to versions that were already rolled back.
                Some(n) => next.withdrawn.extend(next.versions.drain(n + 1..).map(|v| v.image)),
                // The alias was moved outside Stead.
                None => next.versions.push(version(current)),
            }
        }
        if current != Some(image) {
            next.versions.retain(|v| v.image != image);
            next.versions.push(version(image));
        }
        let Self { versions, withdrawn } = &mut next;
        withdrawn.retain(|old| versions.iter().all(|v| v.image != *old));
        versions.drain(..versions.len().saturating_sub(MAX_VERSIONS));
        withdrawn.drain(..withdrawn.len().saturating_sub(MAX_VERSIONS));
        next
    }

    /// Returns the version that precedes `current`.
    pub fn previous(&self, current: &str) -> Option<&Version> {
        self.versions.get(self.position(current)?.checked_sub(1)?)
    }

    pub fn version(&self, image: &str) -> Option<&Version> {
        self.versions.get(self.position(image)?)
    }

    /// Compares `image` with the channel's current image.
    pub fn lag(&self, current: &str, image: &str) -> Lag {
        match (self.position(current), self.position(image)) {
            _ if current == image => Lag::None,
            (Some(current), Some(image)) if image < current => Lag::Behind(current - image),
            (_, Some(_)) => Lag::Withdrawn,
            (_, None) if self.withdrawn.iter().any(|old| old == image) => Lag::Withdrawn,
            (_, None) => Lag::Unrelated,
        }
    }

    fn position(&self, image: &str) -> Option<usize> {
        self.versions.iter().position(|v| v.image == image)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const AT: Timestamp = Timestamp::UNIX_EPOCH;

    #[test]
    fn history_supports_set_and_rollback() {
        let r = Record::default().set(Some("a"), "b", AT).set(Some("b"), "c", AT);
        let former = |r: &Record, current: &str| r.previous(current).map(|v| v.image.clone());
        assert_eq!(
            (former(&r, "c"), former(&r, "b"), former(&r, "a")),
            (Some("b".into()), Some("a".into()), None)
        );
        assert_eq!(
            (r.lag("c", "a"), r.lag("c", "c"), r.lag("b", "c")),
            (Lag::Behind(2), Lag::None, Lag::Withdrawn)
        );
        // Set a new image after rolling back to b. Rollbacks skip c, but instances on c are still recognized.
        let r = r.set(Some("b"), "d", AT);
        assert_eq!((former(&r, "d"), r.lag("d", "c")), (Some("b".into()), Lag::Withdrawn));
        assert_eq!(r.lag("d", "x"), Lag::Unrelated);
        // Set an old version again.
        let r = r.set(Some("d"), "a", AT);
        assert_eq!((former(&r, "a"), former(&r, "b")), (Some("d".into()), None));
    }

    #[derive(Debug, Clone)]
    enum Action {
        Set(u8),
        /// A `set` that was interrupted before the alias moved.
        InterruptedSet(u8),
        Rollback,
    }

    proptest! {
        /// `rollback` undoes `set` after any sequence of commands, including interrupted ones.
        #[test]
        fn rollback_undoes_set(acts in prop::collection::vec(
            prop_oneof![(0u8..6).prop_map(Action::Set), (0u8..6).prop_map(Action::InterruptedSet), Just(Action::Rollback)], 0..40)) {
            let (mut record, mut alias) = (Record::default(), None::<String>);
            for act in acts {
                match act {
                    Action::Set(n) => {
                        let image = n.to_string();
                        record = record.set(alias.as_deref(), &image, AT);
                        if let Some(before) = alias.filter(|before| *before != image) {
                            prop_assert_eq!(&record.previous(&image).unwrap().image, &before);
                        }
                        alias = Some(image);
                    }
                    Action::InterruptedSet(n) => record = record.set(alias.as_deref(), &n.to_string(), AT),
                    Action::Rollback => {
                        let former = alias.as_deref().and_then(|current| record.previous(current));
                        alias = former.map(|v| v.image.clone()).or(alias);
                    }
                }
                prop_assert!(record.versions.len() <= MAX_VERSIONS);
                let versions = record.versions.iter().map(|v| &v.image);
                let mut images: Vec<&String> = versions.chain(&record.withdrawn).collect();
                let count = images.len();
                images.sort();
                images.dedup();
                prop_assert_eq!(images.len(), count, "duplicate image in {:?}", record);
            }
        }
    }
}
