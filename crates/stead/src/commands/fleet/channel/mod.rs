//! `stead fleet channel`: the list of subcommands and their shared arguments.

mod promote;
mod rebuild;
mod rollback;
mod set;
mod status;
mod sync;

use super::{Target, print_result, remotes};
use crate::{
    cli::{App, Exit, command_group},
    error::Result,
    member_shell::{self, ShellArgument},
};
use clap::Args;
use jiff::Timestamp;
use stead_core::RemoteName;
use stead_fleet::{
    channel::{Channels, Moved, short},
    remote::RemoteError,
};
use stead_incus::Client;

command_group! {
    /// Manage image channels: aliases such as alpine/stable that stay on the version you choose.
    ///
    /// `incus launch alpine/stable` and Terraform use a channel like any other image alias. Each channel's version history
    /// is stored in the cluster.
    Channel {
        Set(set::Set),
        Promote(promote::Promote),
        Rollback(rollback::Rollback),
        Status(status::Status),
        Rebuild(rebuild::Rebuild),
        Sync(sync::Sync),
    }
}

/// The cluster and project of a channel command.
#[derive(Debug, Args)]
struct ChannelArgs {
    #[command(flatten)]
    target: Target,
    /// The project whose instances use the channels.
    #[arg(long, value_name = "NAME", default_value = "default")]
    project: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl ChannelArgs {
    async fn client(&self, app: &App) -> Result<Client> {
        let client = self.target.client(app).await?;
        // Fail early if the cluster has no quorum, because later requests would hang.
        self.target.with_quorum(app, client.projects()).await?;
        Ok(client)
    }
    async fn channels<'a>(&'a self, client: &'a Client) -> Result<Channels<'a>> {
        Ok(Channels::open(client, &self.project).await?)
    }
    /// Call this before a channel points to a new image, so that a power cut cannot leave the channel with an empty one.
    async fn sync_images(&self, app: &App, client: &Client) -> Result<()> {
        let shell = self.target.shell(app, &ShellArgument::default(), client).await?;
        member_shell::sync_images(app, client, shell.as_ref()).await;
        Ok(())
    }
}

/// Connects to a source cluster by name. If a remote and a local cluster have the same name, the remote is used.
async fn connect_to_source(app: &App, name: &RemoteName) -> Result<Client> {
    match remotes(app).get(name) {
        Ok(remote) => Ok(remote.connect().await?),
        Err(unknown @ RemoteError::Unknown(_)) => {
            let Ok(cluster) = name.as_str().parse() else { return Err(unknown.into()) };
            if !app.host.any_layout(&cluster).dir().exists() {
                return Err(unknown.into());
            }
            Target { remote: None, cluster: Some(cluster), socket: None }.client(app).await
        }
        Err(e) => Err(e.into()),
    }
}

fn now() -> Timestamp {
    // Truncate to seconds for readability.
    Timestamp::from_second(Timestamp::now().as_second()).unwrap_or_default()
}

/// Prints the result of pointing a channel at another image.
fn print_moved(app: &App, moved: &Moved, json: bool) -> Result<Exit> {
    let Moved { channel, from, to } = moved;
    let text = match from {
        Some(from) if from == to => format!("{channel} already points to {}\n", short(to)),
        Some(from) => format!("{channel}: {} -> {}\n", short(from), short(to)),
        None => format!("{channel} now points to {}\n", short(to)),
    };
    print_result(app, json, moved, text)?;
    Ok(Exit::SUCCESS)
}
