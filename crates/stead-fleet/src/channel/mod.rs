//! Channels: aliases of images that move only when an operator says so, as `alpine/stable`.
//!
//! | module | owns |
//! |---|---|
//! | [`record`] | the versions of a channel, in the server's settings: any operator can go back from any host |
//! | [`rebuild`](mod@rebuild) | instances that are made anew from the present version |
//!
//! A channel is what its alias points to: clients of every kind use it as an alias. The record is written first and
//! the alias moves last, by one request, so that a killed run leaves the channel as it was or as it is to be. Does
//! not own how images are copied: that is `stead-incus`.

pub mod rebuild;
pub mod record;

use crate::snapshot::id_of;
use jiff::Timestamp;
use rebuild::COPY_OF;
use record::{Lag, Record, Version};
use serde::Serialize;
use std::{cell::Cell, collections::BTreeMap, fmt, path::Path, str::FromStr};
use stead_incus::{
    Client, Error, Scope,
    client::OnServer,
    requests::instances::Detail,
    types::{Config, Image, Instance, InstanceKind},
};
use stead_model::{
    Failure, FailureKind,
    format::{self, FormatError, Stored},
    instance::{CHANNEL, REBUILD},
};
use stead_placement::snapshot::InstanceId;

/// The server's settings, by channel.
const RECORDS: &str = "user.stead.channel.";
/// The owner of those settings, in errors.
const SERVER: &str = "the server";
/// How often a record is written anew because somebody else has changed a setting of the server.
const TRIES: u32 = 5;
/// The longest name, in bytes.
const LONGEST: usize = 100;
/// So many digits of a fingerprint are shown, as the engines' clients do.
const DIGITS: usize = 12;

/// Name of a channel, and of its alias.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(transparent)]
pub struct ChannelName(String);

impl FromStr for ChannelName {
    type Err = String;
    fn from_str(name: &str) -> Result<Self, String> {
        let plain = |b: u8| b.is_ascii_alphanumeric() || b"._-/".contains(&b);
        let begins = name.starts_with(|c: char| c.is_ascii_alphanumeric());
        match begins && name.len() <= LONGEST && name.bytes().all(plain) {
            true => Ok(Self(name.to_owned())),
            false => {
                Err("a channel's name has letters, digits, '.', '_', '-' and '/', as alpine/stable"
                    .to_owned())
            }
        }
    }
}
impl fmt::Display for ChannelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Why a channel cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// There is no such channel.
    #[error("there is no channel {0}")]
    Unknown(ChannelName),
    /// It has had no other version.
    #[error("{0} has no former version")]
    NoFormer(ChannelName),
    /// There is no such image.
    #[error("there is no image {image} on {on}")]
    NoImage {
        /// As it was asked for.
        image: String,
        /// The server.
        on: String,
    },
    /// The engine will delete the image.
    #[error("image {} is only a copy that the engine made for an instance, and deletes when it is not used", short(.0))]
    Cached(String),
    /// An instance cannot be rebuilt.
    #[error("{instance} cannot be rebuilt: {why}")]
    Unfit {
        /// The instance.
        instance: InstanceId,
        /// The reason.
        why: String,
    },
    /// What an earlier run has asked for does not end.
    #[error("the server has been busy with {0} for an hour")]
    Busy(InstanceId),
    /// An instance was not well after it was rebuilt.
    #[error("{instance} did not run from the new image: {why}; {now}")]
    Unwell {
        /// The instance.
        instance: InstanceId,
        /// What was wrong.
        why: String,
        /// What has become of it.
        now: String,
    },
    /// A record in a setting of the server or of an instance is invalid, or from a newer release. It is left unchanged.
    #[error("cannot read the setting {key} of {owner}")]
    Record {
        /// The setting.
        key: String,
        /// The instance's name, or `the server`.
        owner: String,
        /// Why.
        #[source]
        source: FormatError,
    },
    /// A test instance could not be created from the new image.
    #[error("{instance} was not rebuilt, because no test instance can be created from image {image}")]
    Probe {
        /// The instance that was to be rebuilt.
        instance: InstanceId,
        /// The image's short fingerprint.
        image: String,
        /// The engine's error.
        #[source]
        source: Box<Error>,
    },
    /// A rebuild failed, and so did undoing it.
    #[error("cannot return {instance} to its previous state ({why}) after its rebuild failed")]
    NotRestored {
        /// The instance.
        instance: InstanceId,
        /// Why undoing the rebuild failed.
        why: String,
        /// Why the rebuild failed.
        #[source]
        source: Box<ChannelError>,
    },
    /// A request failed.
    #[error("cannot {what}")]
    Ask {
        /// What was tried.
        what: &'static str,
        /// Why.
        #[source]
        source: Box<Error>,
    },
}

impl Failure for ChannelError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Busy(_)
            | Self::Record { .. }
            | Self::Unwell { .. }
            | Self::Probe { .. }
            | Self::NotRestored { .. } => FailureKind::Failed,
            Self::Ask { source, .. } => source.failure_kind(),
            _ => FailureKind::BadInput,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unknown(name) => Some(format!(
                "`stead fleet channel status` lists those there are; `stead fleet channel set {name} IMAGE` makes it"
            )),
            Self::Cached(image) => Some(format!(
                "delete image {}, which harms no instance, and name its source instead, as images:alpine/3.21",
                short(image)
            )),
            Self::NotRestored { .. } => Some(
                "fix the cause and rerun the command to restore the instance; keep its copy (suffix -before), if it has one"
                    .into(),
            ),
            Self::Ask { source, .. } => source.hint(),
            _ => None,
        }
    }
}

fn asking(what: &'static str) -> impl Fn(Error) -> ChannelError {
    move |e| ChannelError::Ask { what, source: Box::new(e) }
}

/// Decodes the record in a setting. An empty value counts as unset, as it does for the engines.
fn read_setting<T: Stored>(config: &Config, key: &str, owner: &str) -> Result<Option<T>, ChannelError> {
    let record = config.get(key).filter(|text| !text.is_empty()).map(format::decode).transpose();
    record.map_err(|source| ChannelError::Record { key: key.to_owned(), owner: owner.to_owned(), source })
}

fn encode<T: Stored>(record: &T) -> String {
    format::encode(record).expect("a record has only strings, numbers and maps").to_string()
}

/// A fingerprint as people see it.
pub fn short(fingerprint: &str) -> &str {
    fingerprint.get(..DIGITS).unwrap_or(fingerprint)
}

/// The channels of a project.
#[derive(Debug, Clone)]
pub struct Channels<'a> {
    client: &'a Client,
    /// The project whose instances use them.
    project: &'a str,
    /// The project that has the images.
    home: &'a str,
}

/// How a channel moved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Moved {
    /// The channel.
    pub channel: ChannelName,
    /// The image it had.
    pub from: Option<String>,
    /// The image it has.
    pub to: String,
}

impl<'a> Channels<'a> {
    /// Those that instances of a project use: its own, or those of the default project, if it has no images of its own.
    ///
    /// # Errors
    /// The project does not exist, or the server does not answer.
    pub async fn of(client: &'a Client, project: &'a str) -> Result<Self, ChannelError> {
        let has_own = project == "default"
            || client
                .project(project)
                .await
                .map_err(asking("ask for the project"))?
                .value
                .is("features.images");
        Ok(Self { client, project, home: if has_own { project } else { "default" } })
    }

    /// The image that an alias, a fingerprint or its beginning means on this server.
    ///
    /// # Errors
    /// [`ChannelError::NoImage`].
    pub async fn find(&self, image: &str) -> Result<Image, ChannelError> {
        let fingerprint = match self.alias(image).await? {
            Some(target) => target,
            None => image.to_owned(),
        };
        let missing =
            || ChannelError::NoImage { image: image.to_owned(), on: self.client.endpoint().to_string() };
        if fingerprint.is_empty() || !fingerprint.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(missing());
        }
        match self.client.image(self.home, &fingerprint).await {
            Ok(found) => Ok(found.value),
            Err(e) if e.is_not_found() => Err(missing()),
            Err(e) => Err(asking("ask for the image")(e)),
        }
    }

    /// Copies an image from another cluster, if it is not here yet. It passes through `folder`. Returns its
    /// fingerprint.
    ///
    /// # Errors
    /// [`ChannelError::NoImage`]; the copy failed.
    pub async fn copy(
        &self,
        from: &Channels<'_>,
        image: &str,
        folder: &Path,
    ) -> Result<String, ChannelError> {
        let Image { fingerprint, .. } = from.find(image).await?;
        match self.find(&fingerprint).await {
            Err(ChannelError::NoImage { .. }) => {
                let server = OnServer { client: from.client, project: from.home };
                let copied = self.client.relay_image(self.home, server, &fingerprint, folder).await;
                copied.map_err(asking("copy the image from the other cluster"))?;
            }
            found => drop(found?),
        }
        Ok(fingerprint)
    }

    /// Uploads an image of a system container, if it is not here yet. Returns its fingerprint.
    ///
    /// # Errors
    /// The server refuses it, or a file cannot be read.
    pub async fn upload(&self, metadata: &Path, rootfs: &Path) -> Result<String, ChannelError> {
        let uploaded = self.client.upload_image(self.home, metadata, Some(rootfs)).await;
        uploaded.map_err(asking("upload the image"))
    }

    /// Has the server fetch an image from a public image server. Returns its fingerprint.
    ///
    /// # Errors
    /// The server does not reach that one, or it has no such image.
    pub async fn fetch(&self, server: &str, alias: &str, kind: InstanceKind) -> Result<String, ChannelError> {
        let fetched = self.client.fetch_public_image(self.home, server, alias, kind).await;
        fetched.map_err(asking("have the server fetch the image"))
    }

    /// Moves a channel to an image of this server, and makes the channel if there is none.
    ///
    /// # Errors
    /// [`ChannelError`]; the channel is where it was.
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
        // First, because it refuses a record that it cannot read.
        self.note(channel, before.as_deref(), &fingerprint, now).await?;
        self.client
            .pin_image(self.home, &fingerprint)
            .await
            .map_err(asking("end the updates of the image"))?;
        self.point(channel, before, fingerprint).await
    }

    /// Moves a channel to the version that it had before the present one.
    ///
    /// # Errors
    /// [`ChannelError::Unknown`], [`ChannelError::NoFormer`], [`ChannelError::NoImage`] if it was deleted.
    pub async fn roll_back(&self, channel: &ChannelName) -> Result<Moved, ChannelError> {
        let now = self.target(channel).await?;
        let records = self.records().await?;
        let former = records.get(channel).and_then(|record| record.former(&now));
        let Version { image, .. } = former.ok_or_else(|| ChannelError::NoFormer(channel.clone()))?;
        let Image { fingerprint, .. } = self.find(image).await?;
        self.point(channel, Some(now), fingerprint).await
    }

    /// The image of a channel.
    ///
    /// # Errors
    /// [`ChannelError::Unknown`].
    pub async fn target(&self, channel: &ChannelName) -> Result<String, ChannelError> {
        self.alias(&channel.0).await?.ok_or_else(|| ChannelError::Unknown(channel.clone()))
    }

    /// The names of all channels.
    ///
    /// # Errors
    /// The server does not answer.
    pub async fn names(&self) -> Result<Vec<ChannelName>, ChannelError> {
        Ok(self.records().await?.into_keys().collect())
    }

    async fn alias(&self, name: &str) -> Result<Option<String>, ChannelError> {
        match self.client.image_alias(self.home, name).await {
            Ok(alias) => Ok(Some(alias.value.target)),
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(asking("ask for the image's alias")(e)),
        }
    }

    async fn point(
        &self,
        channel: &ChannelName,
        from: Option<String>,
        to: String,
    ) -> Result<Moved, ChannelError> {
        let mut tries = 1;
        loop {
            match self.client.set_image_alias(self.home, &channel.0, &to).await {
                // The last request of a killed run.
                Err(Error::Changed { .. }) if tries < TRIES => tries += 1,
                moved => {
                    moved.map_err(asking("move the channel's alias"))?;
                    return Ok(Moved { channel: channel.clone(), from, to });
                }
            }
        }
    }

    /// The setting of a channel's record. Names of projects have no colon.
    fn setting(&self, channel: &str) -> String {
        match self.home {
            "default" => format!("{RECORDS}{channel}"),
            home => format!("{RECORDS}{home}:{channel}"),
        }
    }

    async fn records(&self) -> Result<BTreeMap<ChannelName, Record>, ChannelError> {
        let server = self.client.server().await.map_err(asking("ask for the channels' records"))?.value;
        let beginning = self.setting("");
        let mut records = BTreeMap::new();
        for key in server.config.keys() {
            let Some(name) = key.strip_prefix(&beginning).and_then(|name| name.parse().ok()) else {
                continue;
            };
            records.extend(read_setting(&server.config, key, SERVER)?.map(|record| (name, record)));
        }
        Ok(records)
    }

    /// Writes down that a channel is about to move.
    async fn note(
        &self,
        channel: &ChannelName,
        from: Option<&str>,
        to: &str,
        at: Timestamp,
    ) -> Result<(), ChannelError> {
        let key = self.setting(&channel.0);
        let unreadable = Cell::new(None);
        let noted = |now: &Config| {
            let record =
                read_setting::<Record>(now, &key, SERVER).map_err(|e| unreadable.set(Some(e))).ok()?;
            let record = record.unwrap_or_default();
            let next = record.set(from, to, at);
            (next != record).then(|| Config::from([(key.clone(), encode(&next))]))
        };
        self.client.change_config(noted).await.map_err(asking("write the channel's record"))?;
        unreadable.into_inner().map_or(Ok(()), Err)
    }
}

/// A channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Channel {
    /// Its name.
    pub name: ChannelName,
    /// Its image; none if somebody deleted it or the alias.
    pub image: Option<String>,
    /// Since when it is one of the channel's.
    pub since: Option<Timestamp>,
    /// The image before it.
    pub former: Option<String>,
}

/// An instance that was made from a channel's image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Follower {
    /// The instance.
    pub instance: InstanceId,
    /// Its channel.
    pub channel: ChannelName,
    /// The image that it was made from.
    pub image: String,
    /// How that compares with the channel's present one.
    pub lag: Lag,
    /// Whether it says that it may be rebuilt.
    pub may_be_rebuilt: bool,
}

/// All channels of a project, and who runs which version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Status {
    /// The channels.
    pub channels: Vec<Channel>,
    /// The instances that follow one.
    pub followers: Vec<Follower>,
}

impl Channels<'_> {
    /// All of them, with their followers.
    ///
    /// # Errors
    /// The server does not answer.
    pub async fn status(&self) -> Result<Status, ChannelError> {
        let records = self.records().await?;
        let aliases =
            self.client.image_aliases(self.home).await.map_err(asking("ask for the images' aliases"))?;
        let channels = records.iter().map(|(name, record)| {
            let image = aliases.iter().find(|alias| alias.name == name.0).map(|alias| alias.target.clone());
            let version = |of: &dyn Fn(&str) -> Option<Version>| image.as_deref().and_then(of);
            Channel {
                name: name.clone(),
                since: version(&|image| record.version(image).cloned()).map(|v| v.since),
                former: version(&|image| record.former(image).cloned()).map(|v| v.image),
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
        listed.map_err(asking("ask for the project's instances"))
    }
}

/// Which channel an instance follows: that which it names, else that whose image it has, and of several the one in
/// which it is least behind. An engine does not keep the alias that an instance was made from.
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
        (named.is_some() || lag != Lag::Foreign).then_some((lag, &channel.name))
    });
    let (lag, channel) = lags.min()?;
    Some(Follower {
        instance: id_of(instance),
        channel: channel.clone(),
        image: image.clone(),
        lag,
        may_be_rebuilt: may_be_rebuilt(instance),
    })
}

/// Whether an instance says that nothing on its root disk is to be kept. Anything but a clear yes is a no.
fn may_be_rebuilt(instance: &Instance) -> bool {
    matches!(instance.expanded_config.get(REBUILD).map(String::as_str), Some("true" | "1" | "yes" | "on"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_aliases_and_settings() {
        for good in ["alpine/stable", "a", "debian-12.7_x"] {
            assert_eq!(good.parse::<ChannelName>().unwrap().to_string(), good);
        }
        for bad in ["", "/stable", "a b", "images:alpine", "a=b", "ä", &"a".repeat(101)] {
            assert!(bad.parse::<ChannelName>().is_err(), "{bad}");
        }
    }

    /// After a promotion from testing to stable, who came from stable is not behind because testing went on.
    #[test]
    fn an_instance_follows_the_channel_that_it_is_least_behind() {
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
            former: None,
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
        assert_eq!((of("9", ""), of("9", "stable")), (None, Some(("stable".into(), Lag::Foreign))));
    }
}
