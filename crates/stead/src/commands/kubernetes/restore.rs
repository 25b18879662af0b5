//! `stead kubernetes restore`.

use crate::{
    cli::{App, Exit, Run},
    commands::up,
    error::{Error, Result},
    progress,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_cluster::backup;
use stead_model::ClusterName;

/// Restore a running cluster from a backup, discarding all later changes.
///
/// The backup may come from a different cluster, such as one that was lost. One control plane node is restored from the
/// backup, and the other nodes then rejoin.
#[derive(Debug, Args)]
pub struct Restore {
    /// Cluster name.
    cluster: ClusterName,
    /// A file written by `stead kubernetes backup`.
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Restore {
    fn run(self, app: &App) -> Result<Exit> {
        let file = app.context.absolute(&self.file);
        app.block_on(async {
            let (events, display) = progress::start(app);
            let result = tokio::select! {
                result = backup::restore(&app.host, &self.cluster, &file, &events) => result.map_err(Error::from),
                interrupted = progress::interrupted() => {
                    interrupted?;
                    Err(Error::interrupted("interrupted; rerun the command to restart the restore"))
                }
            };
            display.end(events).await;
            up::finish(app, &self.cluster, &result?, self.json).await
        })
    }
}
