//! `stead fleet channel status`.

use super::ChannelArgs;
use crate::{
    cli::{App, Exit, Run},
    commands::fleet::print_result,
    error::Result,
    output,
};
use clap::Args;
use stead_fleet::{
    channel,
    channel::{Follower, record::Lag, short},
};

/// List the channels and the instances that are not on their channel's current image.
///
/// An instance follows the channel named in `user.stead.channel`. If that key is not set, the instance follows the
/// channel that contains its base image.
///
/// Example: stead fleet channel status --remote lab
#[derive(Debug, Args)]
pub struct Status {
    #[command(flatten)]
    place: ChannelArgs,
}

impl Run for Status {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let client = self.place.client(app).await?;
            let status = self.place.channels(&client).await?.status().await?;
            print_result(app, self.place.json, &status, text(&status))?;
            Ok(Exit::SUCCESS)
        })
    }
}

fn text(status: &channel::Status) -> String {
    if status.channels.is_empty() {
        return "no channels; create one with `stead fleet channel set`\n".to_owned();
    }
    let shown = |image: &Option<String>| image.as_deref().map_or("-", short).to_owned();
    let rows = status.channels.iter().map(|c| {
        let followers = status.followers.iter().filter(|f| f.channel == c.name);
        let old = followers.clone().filter(|f| f.lag != Lag::None).count();
        vec![
            c.name.to_string(),
            shown(&c.image),
            c.since.map_or("-".to_owned(), |since| since.strftime("%F %R UTC").to_string()),
            shown(&c.previous),
            format!("{}", followers.count()),
            old.to_string(),
        ]
    });
    let header = ["CHANNEL", "IMAGE", "SINCE", "PREVIOUS", "INSTANCES", "OUTDATED"];
    let mut text = output::table(&header, &rows.collect::<Vec<_>>());
    let old: Vec<&Follower> = status.followers.iter().filter(|f| f.lag != Lag::None).collect();
    if !old.is_empty() {
        let rows = old.iter().map(|f| {
            let lag = match f.lag {
                Lag::None => String::new(),
                Lag::Behind(1) => "1 version behind".to_owned(),
                Lag::Behind(n) => format!("{n} versions behind"),
                Lag::Withdrawn => "rolled back".to_owned(),
                Lag::Unrelated => "not in the channel".to_owned(),
            };
            let may = if f.may_be_rebuilt { "yes" } else { "no" };
            vec![
                f.instance.to_string(),
                f.channel.to_string(),
                short(&f.image).to_owned(),
                lag,
                may.to_owned(),
            ]
        });
        let header = ["INSTANCE", "CHANNEL", "IMAGE", "", "REBUILDABLE"];
        text += &format!("\n{}", output::table(&header, &rows.collect::<Vec<_>>()));
    }
    text
}
