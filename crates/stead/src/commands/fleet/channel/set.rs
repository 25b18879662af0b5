//! `stead fleet channel set`.

use super::{ChannelArgs, connect_to_source, now, print_moved};
use crate::{
    cli::{App, Exit, Run},
    commands::fleet::directory,
    error::{Error, Result, ResultExt},
};
use clap::Args;
use stead_core::{ImageName, RemoteName};
use stead_fleet::channel::{ChannelName, Channels};
use stead_incus::{Dialect, types::InstanceKind};

/// Point a channel at an image, creating the channel if needed.
///
/// The channel's alias is updated only after the image has been transferred completely. Auto-update is disabled for the
/// image, so that only channel commands change the alias.
///
/// Example: stead fleet channel set alpine/stable images:alpine/3.21 --remote lab
#[derive(Debug, Args)]
pub struct Set {
    /// The channel to set.
    channel: ChannelName,
    /// The image: an alias or fingerprint on the cluster, images:ALIAS or https://SERVER:ALIAS for an image on an image
    /// server, or store:NAME for a Stead image on this host.
    image: String,
    /// Copy the image from another cluster, which may be a remote or a local cluster. The data passes through this
    /// host.
    #[arg(long, value_name = "NAME")]
    from: Option<RemoteName>,
    /// Download the virtual machine variant from the image server.
    #[arg(long)]
    vm: bool,
    #[command(flatten)]
    place: ChannelArgs,
}

#[derive(Debug, PartialEq, Eq)]
enum Source<'a> {
    /// An alias or fingerprint on the cluster.
    Cluster(&'a str),
    /// The URL of a public image server, and an alias on it.
    Server(&'a str, &'a str),
    /// An image in the local store.
    Store(&'a str),
}

impl<'a> Source<'a> {
    fn parse(image: &'a str, dialect: Dialect) -> Result<Self> {
        Ok(match image.rsplit_once(':') {
            None => Self::Cluster(image),
            Some(("store", name)) => Self::Store(name),
            Some(("images", alias)) => Self::Server(dialect.image_server(), alias),
            Some((server, alias)) if server.starts_with("https://") && !alias.starts_with("//") => {
                Self::Server(server, alias)
            }
            Some((server, _)) => {
                return Err(Error::bad_input_hint(
                    format!("{server:?} is not an image server"),
                    "use images:ALIAS, https://SERVER:ALIAS or store:NAME, or pass --from to copy from another cluster",
                ));
            }
        })
    }
}

impl Run for Set {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        if self.vm && (self.from.is_some() || !self.image.contains(':') || self.image.starts_with("store:")) {
            crate::input::warn_no_effect(app, "--vm", "it applies only to an image from an image server");
        }
        app.block_on(async {
            let client = self.place.client(app).await?;
            let channels = self.place.channels(&client).await?;
            let image = match &self.from {
                Some(from) => {
                    let from = connect_to_source(app, from).await?;
                    let from = Channels::open(&from, &self.place.project).await?;
                    let dir = directory(app);
                    stead_files::private_dir(&dir).context(format!("cannot create {}", dir.display()))?;
                    channels.copy(&from, &self.image, &dir).await?
                }
                None => match Source::parse(&self.image, client.dialect())? {
                    Source::Cluster(image) => image.to_owned(),
                    Source::Server(server, alias) => {
                        let kind =
                            if self.vm { InstanceKind::VirtualMachine } else { InstanceKind::Container };
                        channels.fetch(server, alias, kind).await?
                    }
                    Source::Store(name) => upload(app, &channels, &name.parse()?).await?,
                },
            };
            self.place.sync_images(app, &client).await?;
            let moved = channels.set(&self.channel, &image, now()).await?;
            print_moved(app, &moved, self.place.json)
        })
    }
}

/// Uploads an image from the local store and returns its fingerprint.
async fn upload(app: &App, channels: &Channels<'_>, name: &ImageName) -> Result<String> {
    let store = app.host.stores().of(name)?;
    let (_, manifest) = store.manifest(name)?;
    let Some(instance) = &manifest.instance else {
        return Err(Error::bad_input(format!("image {name} is not a system container image")));
    };
    let (metadata, rootfs) = (store.blob(&instance.metadata.digest), store.blob(&instance.rootfs.digest));
    Ok(channels.upload(&metadata, &rootfs).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_image_sources() {
        let of = |image| Source::parse(image, Dialect::Incus);
        assert_eq!(of("alpine/3.21").unwrap(), Source::Cluster("alpine/3.21"));
        let public = Source::Server("https://images.linuxcontainers.org", "alpine/3.21");
        assert_eq!(of("images:alpine/3.21").unwrap(), public);
        let own = Source::Server("https://images.example:8443/lab", "alpine/3.21");
        assert_eq!(of("https://images.example:8443/lab:alpine/3.21").unwrap(), own);
        assert_eq!(of("store:debian-12").unwrap(), Source::Store("debian-12"));
        for bad in ["lab:alpine", "https://images.example/alpine", "http://images.example:alpine"] {
            assert!(of(bad).unwrap_err().is_bad_input(), "{bad}");
        }
    }
}
