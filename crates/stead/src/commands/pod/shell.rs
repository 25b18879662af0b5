//! `stead pod shell`.

use crate::{
    cli::{App, Exit, Run},
    commands::{exec, shell::LOGIN_SHELL},
    error::Result,
};
use clap::Args;

/// Open a shell or run a command on this pod's node.
///
/// Example: kubectl exec -it stead-0 -- stead pod shell
#[derive(Debug, Args)]
pub struct Shell {
    /// A command to run instead of a shell.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

impl Run for Shell {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let command =
            if self.command.is_empty() { LOGIN_SHELL.map(str::to_owned).to_vec() } else { self.command };
        exec::run_to_exit(app, &super::node(app)?.agent()?, &exec::interactive_request(app, command))
    }
}
