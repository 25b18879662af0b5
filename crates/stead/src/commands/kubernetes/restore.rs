//! `stead kubernetes restore`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::{Error, Result},
    naming::Select,
    progress,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_cluster::Cluster;
use stead_core::ClusterName;
use stead_operations::backup;

/// Restore a running cluster from a backup, discarding all later changes.
///
/// The backup may come from a different cluster, such as one that was lost. One control plane node is restored from the
/// backup, and the other nodes then rejoin.
#[derive(Debug, Args)]
pub struct Restore {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// A file written by `stead kubernetes backup`.
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Check the file and the cluster, and print what would be replaced, without changing anything.
    #[arg(long, conflicts_with = "json")]
    dry_run: bool,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Restore {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::File;

    fn run(self, app: &App) -> Result<Exit> {
        let file = app.context.absolute(&self.file);
        let host = self.select.host(app);
        app.block_on(async {
            if self.dry_run {
                let (_, first, others) = backup::check_restore(&Cluster::inspect(&host, &self.cluster)?, &file).await?;
                let rejoins: String = others.iter().map(|other| format!("{} would rejoin\n", other.node())).collect();
                app.output.print(format!(
                    "{} would be reset to the backup, which discards all later changes to the cluster's objects\n{rejoins}",
                    first.node()
                ))?;
                return Ok(Exit::SUCCESS);
            }
            let cluster = progress::show(app, async |events| Cluster::open(&host, &self.cluster, events).await).await?;
            let (events, display) = progress::start(app);
            let result = tokio::select! {
                result = backup::restore(&cluster, &file, &events) => result.map_err(Error::from),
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
