//! `stead machine inspect`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use serde::Serialize;
use std::path::Path;
use stead_core::NodeName;
use stead_machine::Machine;
use stead_spec::agent::NodeStatus;
use stead_standalone::Summary;

/// Show a machine's configuration and status as JSON.
#[derive(Debug, Args)]
pub struct Inspect {
    /// Name of the machine.
    name: NodeName,
}

#[derive(Serialize)]
struct MachineDetails<'a> {
    #[serde(flatten)]
    summary: Summary,
    /// The machine's state directory.
    directory: &'a Path,
    /// The spec of the current or most recent run.
    machine: Option<Machine>,
    /// The agent's status, if it responds.
    node: Option<NodeStatus>,
}

impl Run for Inspect {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let node = match machine.agent() {
            Ok(agent) => app.block_on(async { Ok(agent.status().await.ok()) })?,
            Err(_) => None,
        };
        let details = MachineDetails {
            summary: machine.summary()?,
            directory: machine.dir(),
            machine: machine.spec()?,
            node,
        };
        app.output.json(&details)?;
        Ok(Exit::SUCCESS)
    }
}
