//! Image channels: image aliases such as `alpine/stable` that move only on an operator's command.
//!
//! | module | purpose |
//! |---|---|
//! | [`record`] | a channel's version history, stored in the server configuration so that any host can roll back |
//! | [`rebuild`](mod@rebuild) | rebuilding instances from a channel's current image |
//!
//! The alias is the source of truth, and any client can launch from it. The history is written first and the alias is
//! moved last, in a single request, so an interrupted command leaves either the old or the new version in place.
//! Copying images is left to `stead-incus`.

pub mod rebuild;
pub mod record;

use crate::instance::id_of;
use crate::request::{RequestError, request_failed};
use jiff::Timestamp;
use rebuild::COPY_OF;
use record::{Lag, Record, Version};
use serde::Serialize;
use std::{cell::Cell, collections::BTreeMap, fmt, path::Path, str::FromStr};
use stead_core::{
    Failure, FailureKind,
    format::{self, FormatError, Stored},
    instance::{CHANNEL, REBUILD},
};
use stead_incus::{
    Client, Error, Scope,
    client::CopySource,
    requests::instances::Detail,
    types::{Config, Image, Instance, InstanceKind},
};
use stead_placement::snapshot::InstanceId;

/// Prefix of the server configuration keys that hold channel records.
const KEY_PREFIX: &str = "user.stead.channel.";
/// The name that error messages use for the owner of a setting in the server configuration.
const SERVER: &str = "the server";
/// Maximum number of attempts to move an alias that is being modified concurrently.
const MAX_ATTEMPTS: u32 = 5;
const MAX_NAME_BYTES: usize = 100;
/// Length of an abbreviated fingerprint, as in the `incus` and `lxc` clients.
const SHORT_FINGERPRINT_LEN: usize = 12;

/// The name of a channel, which is also its image alias.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(transparent)]
pub struct ChannelName(String);

#[derive(Debug, thiserror::Error)]
#[error("a channel name may contain only letters, digits, '.', '_', '-' and '/', for example alpine/stable")]
pub struct InvalidChannelName;

impl FromStr for ChannelName {
    type Err = InvalidChannelName;
    fn from_str(name: &str) -> Result<Self, InvalidChannelName> {
        let plain = |b: u8| b.is_ascii_alphanumeric() || b"._-/".contains(&b);
        let begins = name.starts_with(|c: char| c.is_ascii_alphanumeric());
        match begins && name.len() <= MAX_NAME_BYTES && name.bytes().all(plain) {
            true => Ok(Self(name.to_owned())),
            false => Err(InvalidChannelName),
        }
    }
}
impl fmt::Display for ChannelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    #[error("channel {0} not found")]
    Unknown(ChannelName),
    #[error("channel {0} has no previous version")]
    NoPrevious(ChannelName),
    #[error("image {image} not found on {server}")]
    NoImage { image: String, server: String },
    #[error("image {} is only cached, and the engine will delete it once it is unused", short(.0))]
    Cached(String),
    #[error("cannot rebuild {instance}: {reason}")]
    NotRebuildable { instance: InstanceId, reason: String },
    /// An operation started by an earlier run has not finished.
    #[error("an operation on {0} is still running after an hour")]
    Busy(InstanceId),
    #[error("{instance} failed to run on the new image: {reason}; {outcome}")]
    Unhealthy {
        instance: InstanceId,
        reason: String,
        /// The state of the instance after the rollback.
        outcome: String,
    },
    /// A record in the configuration of the server or an instance is invalid or was written by a newer release. The
    /// record is left unchanged.
    #[error("cannot read the setting {key} of {owner}")]
    Record {
        key: String,
        /// The instance's name, or `the server`.
        owner: String,
        #[source]
        source: FormatError,
    },
    #[error("{instance} was not rebuilt: cannot create a test instance from image {image}")]
    Probe {
        instance: InstanceId,
        /// The image's short fingerprint.
        image: String,
        #[source]
        source: Box<Error>,
    },
    /// A rebuild failed, and so did its rollback.
    #[error("the rebuild of {instance} failed, and so did the rollback ({reason})")]
    NotRestored {
        instance: InstanceId,
        /// The reason why the rollback failed.
        reason: String,
        /// The reason why the rebuild failed.
        #[source]
        source: Box<ChannelError>,
    },
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Failure for ChannelError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Busy(_)
            | Self::Record { .. }
            | Self::Unhealthy { .. }
            | Self::Probe { .. }
            | Self::NotRestored { .. } => FailureKind::Failed,
            Self::Request(e) => e.source.failure_kind(),
            _ => FailureKind::BadInput,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unknown(name) => Some(format!(
                "list the channels with `stead fleet channel status`, or create this one with `stead fleet \
                 channel set {name} IMAGE`"
            )),
            Self::Cached(image) => Some(format!(
                "delete image {} (existing instances are not affected) and pass its source instead, for \
                 example images:alpine/3.21",
                short(image)
            )),
            Self::NotRestored { .. } => Some(
                "fix the cause and rerun the command to restore the instance; do not delete its copy \
                 (suffix -before), if there is one"
                    .into(),
            ),
            Self::Request(e) => e.source.hint(),
            _ => None,
        }
    }
}

/// Decodes the record in a setting. An empty value counts as unset, as it does for the engines.
fn read_setting<T: Stored>(config: &Config, key: &str, owner: &str) -> Result<Option<T>, ChannelError> {
    let record = config.get(key).filter(|text| !text.is_empty()).map(format::decode).transpose();
    record.map_err(|source| ChannelError::Record { key: key.to_owned(), owner: owner.to_owned(), source })
}

fn encode<T: Stored>(record: &T) -> String {
    format::encode(record).expect("a record has only strings, numbers and maps").to_string()
}

/// Abbreviates a fingerprint for display.
pub fn short(fingerprint: &str) -> &str {
    fingerprint.get(..SHORT_FINGERPRINT_LEN).unwrap_or(fingerprint)
}

/// The channels of a project.
#[derive(Debug, Clone)]
pub struct Channels<'a> {
    client: &'a Client,
    /// The project whose instances use the channels.
    project: &'a str,
    /// The project that stores the images.
    image_project: &'a str,
}

/// The result of moving a channel to another image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Moved {
    pub channel: ChannelName,
    /// Fingerprint of the previous image.
    pub from: Option<String>,
    /// Fingerprint of the new image.
    pub to: String,
}

impl<'a> Channels<'a> {
    /// Opens the channels of `project`. A project without `features.images` uses the channels of the default project.
    pub async fn open(client: &'a Client, project: &'a str) -> Result<Self, ChannelError> {
        let has_own = project == "default"
            || client
                .project(project)
                .await
                .map_err(request_failed("get the project"))?
                .value
                .is("features.images");
        Ok(Self { client, project, image_project: if has_own { project } else { "default" } })
    }

    /// Resolves an alias, a fingerprint or a fingerprint prefix to an image on this server.
    pub async fn find(&self, image: &str) -> Result<Image, ChannelError> {
        let fingerprint = match self.alias(image).await? {
            Some(target) => target,
            None => image.to_owned(),
        };
        let missing =
            || ChannelError::NoImage { image: image.to_owned(), server: self.client.endpoint().to_string() };
        if fingerprint.is_empty() || !fingerprint.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(missing());
        }
        match self.client.image(self.image_project, &fingerprint).await {
            Ok(found) => Ok(found.value),
            Err(e) if e.is_not_found() => Err(missing()),
            Err(e) => Err(request_failed("get the image")(e).into()),
        }
    }

    /// Copies an image from another cluster unless it is already present, and returns its fingerprint. The image is
    /// staged in `dir`.
    pub async fn copy(&self, from: &Channels<'_>, image: &str, dir: &Path) -> Result<String, ChannelError> {
        let Image { fingerprint, .. } = from.find(image).await?;
        match self.find(&fingerprint).await {
            Err(ChannelError::NoImage { .. }) => {
                let server = CopySource { client: from.client, project: from.image_project };
                let copied = self.client.relay_image(self.image_project, server, &fingerprint, dir).await;
                copied.map_err(request_failed("copy the image from the other cluster"))?;
            }
            found => drop(found?),
        }
        Ok(fingerprint)
    }

    /// Uploads a system container image unless it is already present, and returns its fingerprint.
    pub async fn upload(&self, metadata: &Path, rootfs: &Path) -> Result<String, ChannelError> {
        let uploaded = self.client.upload_image(self.image_project, metadata, Some(rootfs)).await;
        Ok(uploaded.map_err(request_failed("upload the image"))?)
    }

    /// Makes the server download an image from a public image server, and returns its fingerprint.
    pub async fn fetch(&self, server: &str, alias: &str, kind: InstanceKind) -> Result<String, ChannelError> {
        let fetched = self.client.fetch_public_image(self.image_project, server, alias, kind).await;
        Ok(fetched.map_err(request_failed("download the image to the server"))?)
    }

    /// Points a channel at an image on this server, creating the channel if needed. On failure the channel keeps its
    /// image.
    pub async fn set(
        &self,
        channel: &ChannelName,
        image: &str,
        now: Timestamp,
    ) -> Result<Moved, ChannelError> {
        let Image { fingerprint, cached, .. } = self.find(image).await?;
        if cached {
            return Err(ChannelError::Cached(fingerprint));
        }
        let before = self.alias(&channel.0).await?;
        // Write the record first, so that an unreadable record fails the command before anything changes.
        self.record_version(channel, before.as_deref(), &fingerprint, now).await?;
        self.client
            .pin_image(self.image_project, &fingerprint)
            .await
            .map_err(request_failed("disable auto-update of the image"))?;
        self.move_alias(channel, before, fingerprint).await
    }

    /// Moves a channel back to its previous version. Fails if there is none or its image has been deleted.
    pub async fn roll_back(&self, channel: &ChannelName) -> Result<Moved, ChannelError> {
        let current = self.target(channel).await?;
        let records = self.records().await?;
        let previous = records.get(channel).and_then(|record| record.previous(&current));
        let Version { image, .. } = previous.ok_or_else(|| ChannelError::NoPrevious(channel.clone()))?;
        let Image { fingerprint, .. } = self.find(image).await?;
        self.move_alias(channel, Some(current), fingerprint).await
    }

    /// Returns the fingerprint of a channel's current image.
    pub async fn target(&self, channel: &ChannelName) -> Result<String, ChannelError> {
        self.alias(&channel.0).await?.ok_or_else(|| ChannelError::Unknown(channel.clone()))
    }

    pub async fn names(&self) -> Result<Vec<ChannelName>, ChannelError> {
        Ok(self.records().await?.into_keys().collect())
    }

    async fn alias(&self, name: &str) -> Result<Option<String>, ChannelError> {
        match self.client.image_alias(self.image_project, name).await {
            Ok(alias) => Ok(Some(alias.value.target)),
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(request_failed("get the image alias")(e).into()),
        }
    }

    async fn move_alias(
        &self,
        channel: &ChannelName,
        from: Option<String>,
        to: String,
    ) -> Result<Moved, ChannelError> {
        let mut tries = 1;
        loop {
            match self.client.set_image_alias(self.image_project, &channel.0, &to).await {
                // The last request of an interrupted run may have changed the alias concurrently.
                Err(Error::Changed { .. }) if tries < MAX_ATTEMPTS => tries += 1,
                moved => {
                    moved.map_err(request_failed("update the channel's alias"))?;
                    return Ok(Moved { channel: channel.clone(), from, to });
                }
            }
        }
    }

    /// Returns the configuration key of a channel's record. The key is unambiguous because project names contain no
    /// colon.
    fn config_key(&self, channel: &str) -> String {
        match self.image_project {
            "default" => format!("{KEY_PREFIX}{channel}"),
            home => format!("{KEY_PREFIX}{home}:{channel}"),
        }
    }

    async fn records(&self) -> Result<BTreeMap<ChannelName, Record>, ChannelError> {
        let server = self.client.server().await.map_err(request_failed("get the channel records"))?.value;
        let prefix = self.config_key("");
        let mut records = BTreeMap::new();
        for key in server.config.keys() {
            let Some(name) = key.strip_prefix(&prefix).and_then(|name| name.parse().ok()) else {
                continue;
            };
            records.extend(read_setting(&server.config, key, SERVER)?.map(|record| (name, record)));
        }
        Ok(records)
    }

    /// Adds the new version to the channel's record. Must be called before the alias moves.
    async fn record_version(
        &self,
        channel: &ChannelName,
        from: Option<&str>,
        to: &str,
        at: Timestamp,
    ) -> Result<(), ChannelError> {
        let key = self.config_key(&channel.0);
        let unreadable = Cell::new(None);
        let update = |now: &Config| {
            let record =
                read_setting::<Record>(now, &key, SERVER).map_err(|e| unreadable.set(Some(e))).ok()?;
            let record = record.unwrap_or_default();
            let next = record.set(from, to, at);
            (next != record).then(|| Config::from([(key.clone(), encode(&next))]))
        };
        self.client.change_config(update).await.map_err(request_failed("write the channel's record"))?;
        unreadable.into_inner().map_or(Ok(()), Err)
    }
}

/// The state of one channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Channel {
    pub name: ChannelName,
    /// Fingerprint of the current image, or `None` if the image or the alias has been deleted.
    pub image: Option<String>,
    /// Time at which the current image was added to the channel.
    pub since: Option<Timestamp>,
    /// Fingerprint of the previous image.
    #[serde(rename = "former")]
    pub previous: Option<String>,
}

/// An instance that was created from one of a channel's images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Follower {
    pub instance: InstanceId,
    pub channel: ChannelName,
    /// Fingerprint of the instance's base image.
    pub image: String,
    /// How the base image compares with the channel's current image.
    pub lag: Lag,
    /// Whether the instance has opted in to rebuilds with `user.stead.rebuild`.
    pub may_be_rebuilt: bool,
    /// The channels that the instance may follow. If there are several, `channel` is a guess.
    #[serde(skip)]
    candidates: Vec<ChannelName>,
}

/// A project's channels and the instances that follow them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Status {
    pub channels: Vec<Channel>,
    pub followers: Vec<Follower>,
}

impl Channels<'_> {
    /// Lists all channels and the instances that follow them.
    pub async fn status(&self) -> Result<Status, ChannelError> {
        let records = self.records().await?;
        let aliases = self
            .client
            .image_aliases(self.image_project)
            .await
            .map_err(request_failed("list the image aliases"))?;
        let channels = records.iter().map(|(name, record)| {
            let image = aliases.iter().find(|alias| alias.name == name.0).map(|alias| alias.target.clone());
            let version = |of: &dyn Fn(&str) -> Option<Version>| image.as_deref().and_then(of);
            Channel {
                name: name.clone(),
                since: version(&|image| record.version(image).cloned()).map(|v| v.since),
                previous: version(&|image| record.previous(image).cloned()).map(|v| v.image),
                image,
            }
        });
        let channels: Vec<Channel> = channels.collect();
        let instances = self.instances().await?;
        let followers = instances.iter().filter_map(|i| follower(i, &channels, &records)).collect();
        Ok(Status { channels, followers })
    }

    async fn instances(&self) -> Result<Vec<Instance>, ChannelError> {
        let listed = self.client.list_instances(Scope::Project(self.project), Detail::State, None).await;
        Ok(listed.map_err(request_failed("list the project's instances"))?)
    }
}

/// Determines which channel an instance follows. This has to be inferred, because the engines do not record the alias
/// that an instance was launched from.
///
/// `user.stead.channel` takes precedence. Otherwise the instance follows the channel whose history contains its base
/// image. If several channels contain that image, the one in which the image is most recent is used.
fn follower(
    instance: &Instance,
    channels: &[Channel],
    records: &BTreeMap<ChannelName, Record>,
) -> Option<Follower> {
    let image =
        instance.config.get("volatile.base_image").filter(|_| !instance.config.contains_key(COPY_OF))?;
    let named = instance.expanded_config.get(CHANNEL).filter(|name| !name.is_empty());
    let lags = channels.iter().filter(|channel| named.is_none_or(|name| *name == channel.name.0));
    let lags = lags.filter_map(|channel| {
        let lag = records.get(&channel.name)?.lag(channel.image.as_deref()?, image);
        (named.is_some() || lag != Lag::Unrelated).then_some((lag, &channel.name))
    });
    let lags: Vec<_> = lags.collect();
    let (lag, channel) = *lags.iter().min()?;
    Some(Follower {
        instance: id_of(instance),
        channel: channel.clone(),
        image: image.clone(),
        lag,
        may_be_rebuilt: may_be_rebuilt(instance),
        candidates: lags.into_iter().map(|(_, name)| name.clone()).collect(),
    })
}

/// Returns whether the instance has marked its root disk as disposable. Unknown values count as false. The
/// root disk of an OpenNebula VM is never disposable, even if a profile says so.
fn may_be_rebuilt(instance: &Instance) -> bool {
    let is_disposable = matches!(instance.setting(REBUILD), Some("true" | "1" | "yes" | "on"));
    is_disposable && !instance.is_opennebula_vm()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_names_are_validated() {
        for valid in ["alpine/stable", "a", "debian-12.7_x"] {
            assert_eq!(valid.parse::<ChannelName>().unwrap().to_string(), valid);
        }
        for bad in ["", "/stable", "a b", "images:alpine", "a=b", "ä", &"a".repeat(101)] {
            assert!(bad.parse::<ChannelName>().is_err(), "{bad}");
        }
    }

    /// An image is promoted from the testing channel to the stable channel, and an instance is launched from stable.
    /// That instance must not count as outdated when testing moves on to a newer image.
    #[test]
    fn instance_follows_the_channel_where_its_image_is_newest() {
        let name = |name: &str| name.parse::<ChannelName>().unwrap();
        let record = |images: &[&str]| {
            images.windows(2).fold(Record::default(), |r, w| r.set(Some(w[0]), w[1], Timestamp::UNIX_EPOCH))
        };
        let records = BTreeMap::from([
            (name("stable"), record(&["1", "2"])),
            (name("testing"), record(&["1", "2", "3", "4"])),
        ]);
        let channel = |of: &str, image: &str| Channel {
            name: name(of),
            image: Some(image.into()),
            since: None,
            previous: None,
        };
        let channels = [channel("stable", "2"), channel("testing", "4")];
        let of = |image: &str, named: &str| {
            let mut instance = Instance { name: "c".into(), ..Instance::default() };
            instance.config.insert("volatile.base_image".into(), image.into());
            instance.expanded_config.insert(CHANNEL.into(), named.into());
            follower(&instance, &channels, &records).map(|f| (f.channel.0, f.lag))
        };
        assert_eq!(of("2", ""), Some(("stable".into(), Lag::None)));
        assert_eq!(of("1", ""), Some(("stable".into(), Lag::Behind(1))));
        assert_eq!(of("3", ""), Some(("testing".into(), Lag::Behind(1))));
        assert_eq!(of("2", "testing"), Some(("testing".into(), Lag::Behind(2))));
        assert_eq!((of("9", ""), of("9", "stable")), (None, Some(("stable".into(), Lag::Unrelated))));
    }
}
