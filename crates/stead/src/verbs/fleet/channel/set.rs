//! `stead fleet channel set`.

use super::{Place, now, other, tell};
use crate::{
    cli::{App, Exit, Run},
    error::{Doing, Error, Result},
    verbs::fleet::directory,
};
use clap::Args;
use stead_fleet::channel::{ChannelName, Channels};
use stead_incus::{Dialect, types::InstanceKind};
use stead_model::{ImageName, RemoteName};

/// Move a channel to an image, and make the channel if there is none.
///
/// The alias moves last, when the image is complete. From then on nothing but these verbs moves it: the image's own
/// updates end.
///
/// Example: stead fleet channel set alpine/stable images:alpine/3.21 --remote lab
#[derive(Debug, Args)]
pub struct Set {
    /// The channel.
    channel: ChannelName,
    /// An alias or fingerprint on the cluster; images:ALIAS or https://SERVER:ALIAS of an image server; or
    /// store:NAME, an image of Stead's on this host.
    image: String,
    /// Copy the image from another cluster, by way of this host: a registered one, or one of this host.
    #[arg(long, value_name = "NAME")]
    from: Option<RemoteName>,
    /// Fetch an image of virtual machines from an image server.
    #[arg(long)]
    vm: bool,
    #[command(flatten)]
    place: Place,
}

/// Where an image comes from.
#[derive(Debug, PartialEq, Eq)]
enum Source<'a> {
    /// It is on the cluster.
    Here(&'a str),
    /// A public image server and an alias there.
    Server(&'a str, &'a str),
    /// An image of Stead's.
    Store(&'a str),
}

impl<'a> Source<'a> {
    fn parse(image: &'a str, dialect: Dialect) -> Result<Self> {
        Ok(match image.rsplit_once(':') {
            None => Self::Here(image),
            Some(("store", name)) => Self::Store(name),
            Some(("images", alias)) => Self::Server(dialect.image_server(), alias),
            Some((server, alias)) if server.starts_with("https://") && !alias.starts_with("//") => {
                Self::Server(server, alias)
            }
            Some((server, _)) => {
                return Err(Error::bad_input_hint(
                    format!("{server:?} is not an image server"),
                    "write images:ALIAS, https://SERVER:ALIAS or store:NAME; --from names another cluster",
                ));
            }
        })
    }
}

impl Run for Set {
    fn run(self, app: &App) -> Result<Exit> {
        if self.vm && (self.from.is_some() || !self.image.contains(':') || self.image.starts_with("store:")) {
            return Err(Error::bad_input("--vm applies only to an image from an image server"));
        }
        app.wait(async {
            let client = self.place.client(app).await?;
            let channels = self.place.channels(&client).await?;
            let image = match &self.from {
                Some(from) => {
                    let from = other(app, from).await?;
                    let from = Channels::of(&from, &self.place.project).await?;
                    let folder = directory(app);
                    stead_files::private_dir(&folder).context(format!("cannot make {}", folder.display()))?;
                    channels.copy(&from, &self.image, &folder).await?
                }
                None => match Source::parse(&self.image, client.dialect())? {
                    Source::Here(image) => image.to_owned(),
                    Source::Server(server, alias) => {
                        let kind =
                            if self.vm { InstanceKind::VirtualMachine } else { InstanceKind::Container };
                        channels.fetch(server, alias, kind).await?
                    }
                    Source::Store(name) => uploaded(app, &channels, &name.parse()?).await?,
                },
            };
            let moved = channels.set(&self.channel, &image, now()).await?;
            tell(app, &moved, self.place.json)
        })
    }
}

/// The fingerprint of one of Stead's images, once it is on the cluster.
async fn uploaded(app: &App, channels: &Channels<'_>, name: &ImageName) -> Result<String> {
    let store = app.host.store()?;
    let (_, manifest) = store.manifest(name)?;
    let Some(instance) = &manifest.instance else {
        return Err(Error::bad_input(format!("image {name} is not one of a system container")));
    };
    let (metadata, rootfs) = (store.blob(&instance.metadata.digest), store.blob(&instance.rootfs.digest));
    Ok(channels.upload(&metadata, &rootfs).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_found_in_four_places() {
        let of = |image| Source::parse(image, Dialect::Incus);
        assert_eq!(of("alpine/3.21").unwrap(), Source::Here("alpine/3.21"));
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
