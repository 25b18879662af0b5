//! `stead fleet channel promote`.

use super::{Place, now, tell};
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
    place: Place,
}

impl Run for Promote {
    fn run(self, app: &App) -> Result<Exit> {
        app.wait(async {
            let client = self.place.client(app).await?;
            let channels = self.place.channels(&client).await?;
            let image = channels.target(&self.from).await?;
            tell(app, &channels.set(&self.to, &image, now()).await?, self.place.json)
        })
    }
}
