//! `stead fleet channel promote`.

use super::{ChannelArgs, now, print_moved};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_fleet::channel::ChannelName;

/// Point a channel at the current image of another channel.
///
/// Example: stead fleet channel promote alpine/testing alpine/stable --remote lab
#[derive(Debug, Args)]
pub struct Promote {
    /// The source channel.
    from: ChannelName,
    /// The channel to update.
    to: ChannelName,
    #[command(flatten)]
    place: ChannelArgs,
}

impl Run for Promote {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let client = self.place.client(app).await?;
            let channels = self.place.channels(&client).await?;
            let image = channels.target(&self.from).await?;
            print_moved(app, &channels.set(&self.to, &image, now()).await?, self.place.json)
        })
    }
}
