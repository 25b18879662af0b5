//! `stead snapshot`: one module per subcommand.

mod create;
mod ls;
pub mod restore;
mod rm;

use crate::{
    cli::{App, Exit, Run, subcommands},
    error::Result,
};
use clap::Args;

/// Take named snapshots of a cluster, and restore them later.
///
/// `stead create NAME --from-snapshot SNAPSHOT` makes an independent copy.
#[derive(Debug, Args)]
pub struct Snapshot {
    #[command(subcommand)]
    subcommand: Subcommand,
}

subcommands! {
    Create(create::Create),
    Restore(restore::Restore),
    Ls(ls::Ls),
    Rm(rm::Rm),
}

impl Run for Snapshot {
    fn run(self, app: &App) -> Result<Exit> {
        self.subcommand.run(app)
    }
}
