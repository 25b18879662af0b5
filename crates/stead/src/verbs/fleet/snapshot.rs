//! `stead fleet snapshot`.

use super::{Target, directory, plan::learned};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::Args;
use stead_fleet::{contract::Kernels, facts, facts::Asking, size::Sizes, snapshot::with_learned, usage};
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
        app.wait(async {
            let client = self.target.client(app).await?;
            let (memory, tell) = (directory(app), |who: String| app.output.note(who));
            let asking = Asking { memory: Some(&memory), tell: &tell };
            let mut facts = self.target.answer(app, facts::gather(&client, asking)).await?;
            let shell = self.shell.of(app, self.target.cluster.as_ref(), &client).await?;
            facts.usage =
                usage::measure(&client, &facts, &Policy::default(), shell.as_ref(), Some(&memory)).await;
            let kernels = Kernels::of(&client, &facts.all_members(), shell.as_ref(), &facts.needs()).await;
            facts.kernels = kernels;
            app.output.json(&with_learned(&facts, &Sizes::new(), &learned(app, &client).await?))?;
            Ok(Exit::SUCCESS)
        })
    }
}
