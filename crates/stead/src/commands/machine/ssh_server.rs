//! `stead machine ssh-server`: the `ProxyCommand` that `ssh-config` prints.

use crate::{
    cli::{App, Exit, Run},
    commands::exec,
    error::Result,
};
use clap::Args;
use stead_core::NodeName;

/// Serve one SSH connection to a machine on stdin and stdout (used by ssh).
#[derive(Debug, Args)]
#[command(hide = true)]
pub struct SshServer {
    /// Name of the machine.
    name: NodeName,
}

impl Run for SshServer {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let request = machine.ssh_server_request()?;
        exec::run_to_exit(app, &machine.agent()?, &request)
    }
}
