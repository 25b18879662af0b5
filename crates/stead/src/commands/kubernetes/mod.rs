//! `stead kubernetes`: commands that only apply to Kubernetes clusters.

mod backup;
mod restore;

use crate::{
    cli::{App, Exit, Run, subcommands},
    error::Result,
};
use clap::Args;

/// Back up and restore a Kubernetes cluster.
#[derive(Debug, Args)]
pub struct Kubernetes {
    #[command(subcommand)]
    subcommand: Subcommand,
}

subcommands! {
    Backup(backup::Backup),
    Restore(restore::Restore),
}

impl Run for Kubernetes {
    fn run(self, app: &App) -> Result<Exit> {
        self.subcommand.run(app)
    }
}
