//! `stead fleet snapshot`.

use super::{Target, directory, plan::recorded_rejections};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::Args;
use stead_fleet::{
    observe,
    observe::{GatherOptions, size::Sizes, snapshot::snapshot_with, usage},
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
    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let client = self.target.client(app).await?;
            let (cache_dir, on_wait) = (directory(app), |message: String| app.output.print_err(message));
            let gather = GatherOptions { cache_dir: Some(&cache_dir), on_wait: &on_wait };
            let mut facts = self.target.with_quorum(app, observe::gather(&client, gather)).await?;
            let shell = self.shell.resolve(app, self.target.cluster.as_ref(), &client).await?;
            facts.usage =
                usage::measure(&client, &facts, &Policy::default(), shell.as_ref(), Some(&cache_dir)).await;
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
