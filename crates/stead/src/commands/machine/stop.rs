//! `stead machine stop`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use std::{panic::resume_unwind, thread};
use stead_model::NodeName;
use stead_standalone::{Detached, StandaloneError};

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
    fn run(self, app: &App) -> Result<Exit> {
        for_each_machine(app, &self.names, |machine| {
            if let Some(reason) = machine.stop(self.kill)? {
                app.output.print_err(format_args!("warning: machine {}: {reason}", machine.name()));
            }
            Ok(())
        })
    }
}

/// Applies `action` to the machines in parallel, and reports all errors.
pub fn for_each_machine(
    app: &App,
    names: &[NodeName],
    action: impl Fn(Detached) -> Result<(), StandaloneError> + Sync,
) -> Result<Exit> {
    let found = names.iter().map(|name| super::find(app, name));
    let (machines, missing): (Vec<_>, Vec<_>) = found.partition(std::result::Result::is_ok);
    let machines: Vec<Detached> = machines.into_iter().flatten().collect();
    let missing = missing.into_iter().filter_map(std::result::Result::err);
    let errors = thread::scope(|scope| {
        let action = &action;
        let all: Vec<_> = machines.into_iter().map(|machine| scope.spawn(move || action(machine))).collect();
        let ended = all.into_iter().map(|one| one.join().unwrap_or_else(|panic| resume_unwind(panic)));
        ended.filter_map(std::result::Result::err).chain(missing).collect()
    });
    StandaloneError::all(errors)?;
    Ok(Exit::SUCCESS)
}
