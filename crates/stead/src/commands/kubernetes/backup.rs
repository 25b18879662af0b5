//! `stead kubernetes backup`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
    naming::Select,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_core::ClusterName;
use stead_operations::backup;

/// Back up a cluster's objects and keys to a file.
///
/// The file gives access to every Secret in the cluster. It does not include volumes or container images.
#[derive(Debug, Args)]
pub struct Backup {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// The backup file to create.
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    #[command(flatten)]
    select: Select,
}

impl Run for Backup {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::File;

    fn run(self, app: &App) -> Result<Exit> {
        let file = app.context.absolute(&self.file);
        let bytes =
            app.block_on(async { Ok(backup::save(&self.select.host(app), &self.cluster, &file).await?) })?;
        let mib = bytes as f64 / f64::from(1 << 20);
        app.output.print(format!(
            "{}: saved a backup of cluster {} ({mib:.1} MiB)\n",
            file.display(),
            self.cluster
        ))?;
        Ok(Exit::SUCCESS)
    }
}
