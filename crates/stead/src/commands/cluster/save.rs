//! `stead cluster save`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    commands::up,
    error::Result,
    output::size,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_core::ClusterName;
use stead_operations::archive;

/// Save a stopped cluster, with its disks and images, to one file.
///
/// Start the saved cluster on this or another host with `stead up --from`. The file contains the cluster's private
/// keys, so keep it secret.
///
/// Example: stead down lab --keep-disks && stead cluster save lab lab.stead
#[derive(Debug, Args)]
pub struct Save {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// The file to create. It must not exist.
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
}

impl Run for Save {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::File;

    fn run(self, app: &App) -> Result<Exit> {
        let file = app.context.absolute(&self.file);
        let bytes =
            app.block_on(async { Ok(archive::pack(&up::open(app, &self.cluster).await?, &file).await?) })?;
        app.output.print(format!(
            "saved cluster {} to {} ({})\n",
            self.cluster,
            self.file.display(),
            size(bytes)
        ))?;
        Ok(Exit::SUCCESS)
    }
}
