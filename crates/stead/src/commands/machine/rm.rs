//! `stead machine rm`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_core::NodeName;
use stead_standalone::Detached;

/// Remove machines and their root disks. Disks added with --disk are kept.
#[derive(Debug, Args)]
pub struct Rm {
    /// Names of the machines.
    #[arg(required = true)]
    names: Vec<NodeName>,
    /// Kill running machines before removing them.
    #[arg(long, short)]
    force: bool,
    /// Print what would be deleted, without changing anything.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Rm {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        if self.dry_run {
            for name in &self.names {
                Detached::find(&app.standalone_host(), name)?.check_removable(self.force)?;
                app.output.print(format!("would remove machine {name} and its root disk\n"))?;
            }
            return Ok(Exit::SUCCESS);
        }
        Detached::for_each(&app.standalone_host(), &self.names, |machine| machine.remove(self.force))?;
        Ok(Exit::SUCCESS)
    }
}
