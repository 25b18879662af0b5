//! `stead net play`.

use super::{show, show_partitions};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    progress,
};
use clap::Args;
use stead_core::ClusterName;

/// Replay the cluster file's fault timeline. `stead up` also plays it whenever it changes the cluster.
#[derive(Debug, Args)]
pub struct Play {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Play {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let state = app.block_on(progress::show(app, async |events| {
            Ok(stead_faults::play(&app.host, &self.cluster, events).await?)
        }))?;
        if self.json {
            return super::show_json(app, &self.cluster);
        }
        show(app, &state.wires)?;
        show_partitions(app, &self.cluster, &state)
    }
}
