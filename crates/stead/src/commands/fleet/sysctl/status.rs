//! `stead fleet sysctl status`.

use super::{SysctlArgs, text};
use crate::{
    cli::{App, Exit, Run},
    commands::fleet::print_result,
    error::Result,
};
use clap::Args;

/// Show the instances' kernel requirements and whether each member meets them.
///
/// The exit code is 1 if a requirement is not met now, or will no longer be met after the next reboot.
///
/// Example: stead fleet sysctl status --remote lab --shell 'ssh root@{member}'
#[derive(Debug, Args)]
pub struct Status {
    #[command(flatten)]
    members: SysctlArgs,
}

impl Run for Status {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let (_, _, plan) = self.members.plan(app).await?;
            let text = text(&plan, |_| true, "no instance has kernel requirements\n");
            print_result(app, self.members.json, &plan, text)?;
            Ok(Exit::success_if(plan.is_satisfied()))
        })
    }
}
