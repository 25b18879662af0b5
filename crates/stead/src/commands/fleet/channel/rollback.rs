//! `stead fleet channel rollback`.

use super::{ChannelArgs, print_moved};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_fleet::channel::ChannelName;

/// Point a channel back at its previous version. Repeat to go back further.
///
/// Example: stead fleet channel rollback alpine/stable --remote lab
#[derive(Debug, Args)]
pub struct Rollback {
    /// The channel to roll back.
    channel: ChannelName,
    #[command(flatten)]
    place: ChannelArgs,
}

impl Run for Rollback {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let client = self.place.client(app).await?;
            let channels = self.place.channels(&client).await?;
            print_moved(app, &channels.roll_back(&self.channel).await?, self.place.json)
        })
    }
}
