//! `stead kubernetes restore`.

use crate::{
    cli::{App, Exit, Run},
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
            let report = result?;
            if self.json {
                app.output.json(&report)?;
            } else {
                app.output.print(format!("cluster {} is restored ({:.1} s)\n", self.cluster, report.seconds))?;
            }
            Ok(Exit::SUCCESS)
        })
    }
}
