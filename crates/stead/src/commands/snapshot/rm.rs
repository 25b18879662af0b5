//! `stead snapshot rm`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::{snapshot, snapshot::SnapshotName};

/// Delete a snapshot. Clusters that were made from it are not affected.
#[derive(Debug, Args)]
pub struct Rm {
    /// Name of the snapshot.
    snapshot: SnapshotName,
}

impl Run for Rm {
    fn run(self, app: &App) -> Result<Exit> {
        snapshot::remove(&app.host, &self.snapshot)?;
        app.output.print(format!("deleted snapshot {}\n", self.snapshot))?;
        Ok(Exit::SUCCESS)
    }
}
