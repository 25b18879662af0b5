//! The versions that a channel had, and which of them instances run.
//!
//! Owns the record that the cluster keeps, and its rules. Where the channel is, only its alias says: the record helps
//! to go back from there. Functions without effects.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use stead_model::format::{Format, Stored};

/// Older versions are forgotten: each is 100 bytes in the server's settings, which every client reads.
const MOST: usize = 30;

/// One version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Version {
    /// The image's fingerprint.
    pub image: String,
    /// Since when it is one of the channel's.
    pub since: Timestamp,
}

/// What a cluster remembers of a channel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// Its versions, the oldest first. After the present one may be some that were rolled back, or never came to be.
    versions: Vec<Version>,
    /// Versions that were rolled back before another one was set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    withdrawn: Vec<String>,
}

impl Stored for Record {
    const FORMAT: Format = Format::implicit("channel record");
}

/// How an instance's image compares with its channel's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Lag {
    /// It is the same.
    None,
    /// It is older by so many versions.
    Behind(usize),
    /// It was rolled back.
    Withdrawn,
    /// It never was one of the channel's, as far as is known.
    Foreign,
}

impl Record {
    /// With another image as the present version, after the one that the alias points to now.
    #[must_use]
    pub fn set(&self, now: Option<&str>, image: &str, at: Timestamp) -> Self {
        let mut next = self.clone();
        let version = |image: &str| Version { image: image.to_owned(), since: at };
        if let Some(now) = now {
            match next.position(now) {
                // What came after it is not to be gone back to.
                Some(n) => next.withdrawn.extend(next.versions.drain(n + 1..).map(|v| v.image)),
                // Somebody else has pointed the alias there.
                None => next.versions.push(version(now)),
            }
        }
        if now != Some(image) {
            next.versions.retain(|v| v.image != image);
            next.versions.push(version(image));
        }
        let Self { versions, withdrawn } = &mut next;
        withdrawn.retain(|old| versions.iter().all(|v| v.image != *old));
        versions.drain(..versions.len().saturating_sub(MOST));
        withdrawn.drain(..withdrawn.len().saturating_sub(MOST));
        next
    }

    /// The version before this one.
    pub fn former(&self, now: &str) -> Option<&Version> {
        self.versions.get(self.position(now)?.checked_sub(1)?)
    }

    /// This version.
    pub fn version(&self, image: &str) -> Option<&Version> {
        self.versions.get(self.position(image)?)
    }

    /// How an image compares with the present one.
    pub fn lag(&self, now: &str, image: &str) -> Lag {
        match (self.position(now), self.position(image)) {
            _ if now == image => Lag::None,
            (Some(now), Some(image)) if image < now => Lag::Behind(now - image),
            (_, Some(_)) => Lag::Withdrawn,
            (_, None) if self.withdrawn.iter().any(|old| old == image) => Lag::Withdrawn,
            (_, None) => Lag::Foreign,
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
    fn a_channel_goes_forward_and_back() {
        let r = Record::default().set(Some("a"), "b", AT).set(Some("b"), "c", AT);
        let former = |r: &Record, now: &str| r.former(now).map(|v| v.image.clone());
        assert_eq!(
            (former(&r, "c"), former(&r, "b"), former(&r, "a")),
            (Some("b".into()), Some("a".into()), None)
        );
        assert_eq!(
            (r.lag("c", "a"), r.lag("c", "c"), r.lag("b", "c")),
            (Lag::Behind(2), Lag::None, Lag::Withdrawn)
        );
        // Back at b, something new: c is not gone back to, but instances that run it are known.
        let r = r.set(Some("b"), "d", AT);
        assert_eq!((former(&r, "d"), r.lag("d", "c")), (Some("b".into()), Lag::Withdrawn));
        assert_eq!(r.lag("d", "x"), Lag::Foreign);
        // An old version is set again.
        let r = r.set(Some("d"), "a", AT);
        assert_eq!((former(&r, "a"), former(&r, "b")), (Some("d".into()), None));
    }

    #[derive(Debug, Clone)]
    enum Act {
        Set(u8),
        /// Killed before the alias moved.
        HalfSet(u8),
        Back,
    }

    proptest! {
        /// `rollback` undoes `set`, whatever happened before and whatever runs were killed.
        #[test]
        fn going_back_undoes(acts in prop::collection::vec(
            prop_oneof![(0u8..6).prop_map(Act::Set), (0u8..6).prop_map(Act::HalfSet), Just(Act::Back)], 0..40)) {
            let (mut record, mut alias) = (Record::default(), None::<String>);
            for act in acts {
                match act {
                    Act::Set(n) => {
                        let image = n.to_string();
                        record = record.set(alias.as_deref(), &image, AT);
                        if let Some(before) = alias.filter(|before| *before != image) {
                            prop_assert_eq!(&record.former(&image).unwrap().image, &before);
                        }
                        alias = Some(image);
                    }
                    Act::HalfSet(n) => record = record.set(alias.as_deref(), &n.to_string(), AT),
                    Act::Back => {
                        let former = alias.as_deref().and_then(|now| record.former(now));
                        alias = former.map(|v| v.image.clone()).or(alias);
                    }
                }
                prop_assert!(record.versions.len() <= MOST);
                let versions = record.versions.iter().map(|v| &v.image);
                let mut images: Vec<&String> = versions.chain(&record.withdrawn).collect();
                let count = images.len();
                images.sort();
                images.dedup();
                prop_assert_eq!(images.len(), count, "twice in {:?}", record);
            }
        }
    }
}
