//! `stead fleet snapshot`.

use super::{Target, directory, plan::recorded_rejections};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::Args;
use stead_fleet::{
    observe::{size::Sizes, snapshot::snapshot_with, usage},
    sysctl::Kernels,
};
use stead_placement::Policy;

/// Print a cluster's members and instances as JSON, for offline use with `stead fleet plan --snapshot`.
#[derive(Debug, Args)]
pub struct Snapshot {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
}

impl Run for Snapshot {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let client = self.target.client(app).await?;
            let mut facts = self.target.facts(app, &client).await?;
            let shell = self.target.shell(app, &self.shell, &client).await?;
            facts.usage =
                usage::measure(&client, &facts, &Policy::default(), shell.as_ref(), Some(&directory(app)))
                    .await;
            let kernels =
                Kernels::query(&client, &facts.all_members(), shell.as_ref(), &facts.kernel_requirements())
                    .await;
            facts.kernels = kernels;
            app.output.json(&snapshot_with(
                &facts,
                &Sizes::new(),
                &recorded_rejections(app, &client).await?,
            ))?;
            Ok(Exit::SUCCESS)
        })
    }
}
