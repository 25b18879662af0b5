//! `stead machine stop`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_core::NodeName;
use stead_standalone::Detached;

/// Shut down machines cleanly, and kill them if their grace period expires.
#[derive(Debug, Args)]
pub struct Stop {
    /// Names of the machines.
    #[arg(required = true)]
    names: Vec<NodeName>,
    /// Kill immediately, as if the power were cut.
    #[arg(long)]
    kill: bool,
}

impl Run for Stop {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        Detached::for_each(&app.standalone_host(), &self.names, |machine| {
            if let Some(reason) = machine.stop(self.kill)? {
                app.output.print_err(format_args!("warning: machine {}: {reason}", machine.name()));
            }
            Ok(())
        })?;
        Ok(Exit::SUCCESS)
    }
}
