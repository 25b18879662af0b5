//! `stead fleet sysctl plan`.

use super::{SysctlArgs, text};
use crate::{
    cli::{App, Exit, Run},
    commands::fleet::print_result,
    error::Result,
};
use clap::Args;
use stead_fleet::sysctl::plan::State;

/// Show what `apply` would change.
///
/// Example: stead fleet sysctl plan --remote lab --shell 'ssh root@{member}'
#[derive(Debug, Args)]
pub struct Plan {
    #[command(flatten)]
    members: SysctlArgs,
}

impl Run for Plan {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let (_, _, plan) = self.members.plan(app).await?;
            let text = text(&plan, |item| item.state != State::Met, "nothing to change\n");
            print_result(app, self.members.json, &plan, text)?;
            Ok(Exit::SUCCESS)
        })
    }
}
