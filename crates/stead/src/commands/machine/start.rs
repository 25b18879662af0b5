//! `stead machine start`, and the code that waits for a machine to become ready, which other subcommands also use.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    progress,
};
use clap::Args;
use stead_core::NodeName;
use stead_machine::backend;
use stead_standalone::Detached;

/// Start stopped machines, or resume suspended ones.
#[derive(Debug, Args)]
pub struct Start {
    /// Names of the machines.
    #[arg(required = true)]
    names: Vec<NodeName>,
}

impl Run for Start {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machines: Vec<Detached> =
            self.names.iter().map(|name| super::find(app, name)).collect::<Result<_, _>>()?;
        let facts = backend::observe(&app.host.state_dir);
        for machine in &machines {
            machine.start(&app.standalone_host(), &facts)?;
        }
        for machine in &machines {
            if !app.block_on(wait(app, machine))? {
                return Err(Error::interrupted("interrupted; the started machines are still running"));
            }
            app.output.print(format!("{}\n", machine.name()))?;
        }
        crate::logout_note::print_once(app);
        Ok(Exit::SUCCESS)
    }
}

/// Waits until a machine is ready, showing progress. Returns `false` if the user interrupts the wait.
pub async fn wait(app: &App, machine: &Detached) -> Result<bool> {
    let (events, display) = progress::start(app);
    let result = tokio::select! {
        result = machine.wait(|phase, uptime| events.node(machine.name(), phase, uptime)) => Some(result),
        interrupted = progress::interrupted() => { interrupted?; None }
    };
    display.end(events).await;
    Ok(result.transpose()?.is_some())
}
