//! `stead machine exec`.

use crate::{
    cli::{App, Exit, Run},
    commands::exec,
    error::Result,
};
use clap::Args;
use stead_core::NodeName;

/// Run a command in a machine and exit with its exit code.
///
/// Example: stead machine exec web -- ps aux
#[derive(Debug, Args)]
pub struct Exec {
    /// Name of the machine.
    name: NodeName,
    #[command(flatten)]
    command: exec::Command,
}

impl Run for Exec {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let agent = super::find(app, &self.name)?.agent()?;
        exec::run_to_exit(app, &agent, &self.command.request(app))
    }
}
