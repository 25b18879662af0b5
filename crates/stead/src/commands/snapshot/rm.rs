//! `stead snapshot rm`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::ClusterError;
use stead_operations::{snapshot, snapshot::SnapshotName};

/// Delete a snapshot. Clusters that were made from it are not affected.
#[derive(Debug, Args)]
pub struct Rm {
    /// Name of the snapshot.
    snapshot: SnapshotName,
    /// Print what would be deleted, without changing anything.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Rm {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        if self.dry_run {
            let about = match snapshot::describe(&app.host, &self.snapshot) {
                Ok(found) => format!("of cluster {}, taken {}", found.cluster, found.created_text()),
                Err(ClusterError::Damaged { .. }) => "damaged".to_owned(),
                Err(e) => return Err(e.into()),
            };
            app.output.print(format!("would delete snapshot {} ({about})\n", self.snapshot))?;
            return Ok(Exit::SUCCESS);
        }
        snapshot::remove(&app.host, &self.snapshot)?;
        app.output.print(format!("deleted snapshot {}\n", self.snapshot))?;
        Ok(Exit::SUCCESS)
    }
}
