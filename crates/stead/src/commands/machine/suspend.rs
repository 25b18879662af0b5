//! `stead machine suspend`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_core::NodeName;
use stead_standalone::Detached;

/// Save the state of VMs and stop them; `start` resumes them.
#[derive(Debug, Args)]
pub struct Suspend {
    /// Names of the machines.
    #[arg(required = true)]
    names: Vec<NodeName>,
}

impl Run for Suspend {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machines: Vec<Detached> =
            self.names.iter().map(|name| super::find(app, name)).collect::<Result<_, _>>()?;
        for machine in machines {
            app.block_on(async { Ok(machine.suspend().await?) })?;
        }
        Ok(Exit::SUCCESS)
    }
}
