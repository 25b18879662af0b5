//! `stead machine supervise`: the background process that supervises one machine.

use crate::{
    cli::{App, Exit, Run},
    commands::read_spec,
    error::Result,
};
use clap::Args;
use std::path::PathBuf;
use stead_machine::{NodeMachine, StandaloneMachine, StoredMachine, supervise};

/// Supervise a machine until it exits (internal).
#[derive(Debug, Args)]
#[command(hide = true)]
pub struct Supervise {
    /// Path of the machine spec.
    file: PathBuf,
    /// The machine is standalone, not a cluster node.
    #[arg(long)]
    standalone: bool,
    /// Stop the machine when the command that started it exits.
    #[arg(long)]
    tied: bool,
}

impl Run for Supervise {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        stead_os::process_state::reset();
        stead_os::process_state::raise_open_file_limit();
        let machine = match self.standalone {
            true => read_spec::<StandaloneMachine>(app, &self.file)?.to_machine(),
            false => read_spec::<NodeMachine>(app, &self.file)?.to_machine(),
        };
        supervise::run(machine, self.tied)?;
        Ok(Exit::SUCCESS)
    }
}
