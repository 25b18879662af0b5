//! `stead fleet scriptlet`.

use super::{PolicyFile, Target};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_core::text::printable;
use stead_fleet::scriptlet;

/// Print or install a placement scriptlet, so that the server places new instances like `stead fleet place`.
#[derive(Debug, Args)]
pub struct Scriptlet {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    policy: PolicyFile,
    /// Install the scriptlet on the server.
    #[arg(long, conflicts_with = "remove")]
    install: bool,
    /// Remove the scriptlet from the server.
    #[arg(long)]
    remove: bool,
    /// Replace or remove a scriptlet that Stead did not write.
    #[arg(long)]
    force: bool,
}

impl Run for Scriptlet {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        if self.remove && self.policy.policy.is_some() {
            app.output.print_err("warning: --policy has no effect with --remove");
        }
        if self.force && !self.install && !self.remove {
            app.output.print_err("warning: --force has no effect without --install or --remove");
        }
        let policy = self.policy.read(app)?;
        app.block_on(async {
            let client = self.target.client(app).await?;
            if self.remove {
                app.output.print(match scriptlet::remove(&client, self.force).await? {
                    true => "removed the scriptlet; the server now uses its default placement\n",
                    false => "no scriptlet is installed\n",
                })?;
                return Ok(Exit::SUCCESS);
            }
            let text = scriptlet::generate(&client, &policy).await?;
            if !self.install {
                // The printed text must equal the installed one, so the command in its header is not completed.
                app.output.print_raw(printable(&text))?;
            } else if scriptlet::install(&client, &text, self.force).await? {
                app.output
                    .print("installed the scriptlet; the server now uses it to place new instances\n")?;
            } else {
                app.output.print("the scriptlet is already installed\n")?;
            }
            Ok(Exit::SUCCESS)
        })
    }
}
