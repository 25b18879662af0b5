//! `stead fleet channel sync`.

use super::{ChannelArgs, connect_to_source, now};
use crate::{
    cli::{App, Exit, Run},
    commands::fleet::{directory, print_result},
    error::{Result, ResultExt},
};
use clap::Args;
use stead_core::RemoteName;
use stead_fleet::channel::{ChannelName, Channels, short};

/// Update channels to match another cluster.
///
/// Missing images are copied through this host, so the clusters do not need to reach each other. Each channel is
/// updated only after its image has been copied completely.
///
/// Example: stead fleet channel sync --from lab --remote prod
#[derive(Debug, Args)]
pub struct Sync {
    /// The channels to sync [default: all channels of the source cluster]
    #[arg(value_name = "CHANNEL")]
    channels: Vec<ChannelName>,
    /// The source cluster, which may be a remote or a local cluster.
    #[arg(long, value_name = "NAME")]
    from: RemoteName,
    #[command(flatten)]
    place: ChannelArgs,
}

impl Run for Sync {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let client = self.place.client(app).await?;
            let target = self.place.channels(&client).await?;
            let source = connect_to_source(app, &self.from).await?;
            let source = Channels::open(&source, &self.place.project).await?;
            let names = if self.channels.is_empty() { source.names().await? } else { self.channels };
            let dir = directory(app);
            stead_files::private_dir(&dir).context(format!("cannot create {}", dir.display()))?;
            let mut all = Vec::new();
            for name in names {
                let image = target.copy(&source, &source.target(&name).await?, &dir).await?;
                self.place.sync_images(app, &client).await?;
                let moved = target.set(&name, &image, now()).await?;
                if moved.from.as_ref() != Some(&moved.to) {
                    app.output.print_err(format!("{name} now points to {}", short(&moved.to)));
                }
                all.push(moved);
            }
            let changed = all.iter().filter(|moved| moved.from.as_ref() != Some(&moved.to)).count();
            print_result(
                app,
                self.place.json,
                &all,
                format!("{changed} updated, {} unchanged\n", all.len() - changed),
            )?;
            Ok(Exit::SUCCESS)
        })
    }
}
