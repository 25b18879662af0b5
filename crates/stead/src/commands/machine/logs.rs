//! `stead machine logs`.

use crate::{
    cli::{App, Exit, Run},
    commands::logs::Part,
    error::{Error, Result},
};
use clap::Args;
use stead_core::NodeName;
use stead_standalone::StandaloneError;

/// Show the logs of a machine's init or of one of its services.
///
/// Each line starts with a timestamp, followed by `+` and the milliseconds since boot. For kernel messages, use `stead
/// machine console`.
#[derive(Debug, Args)]
pub struct Logs {
    /// Name of the machine.
    name: NodeName,
    #[command(flatten)]
    part: Part,
}

impl Run for Logs {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (machine, name) = (super::find(app, &self.name)?, &self.name);
        let agent = machine.agent().map_err(|e| match e {
            StandaloneError::NotRunning(_) | StandaloneError::NotResumed(_) => Error::failed_hint(
                e.to_string(),
                format!("view its last output with `stead machine console {name}`, or start it with `stead machine \
                 start {name}`"),
            ),
            e => e.into(),
        })?;
        self.part.show(app, &agent)
    }
}
