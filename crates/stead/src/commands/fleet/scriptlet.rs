//! `stead fleet scriptlet`.

use super::{PolicyFile, Target};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_fleet::scriptlet;

/// Print or install a placement scriptlet, so that the server places new instances like `stead fleet place`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").args(["install", "remove"]))]
pub struct Scriptlet {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    policy: PolicyFile,
    /// Install the scriptlet on the server.
    #[arg(long, conflicts_with = "remove")]
    install: bool,
    /// Remove the scriptlet from the server.
    #[arg(long, conflicts_with = "policy")]
    remove: bool,
    /// Replace or remove a scriptlet that Stead did not write.
    #[arg(long, requires = "change")]
    force: bool,
}

impl Run for Scriptlet {
    fn run(self, app: &App) -> Result<Exit> {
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
            app.output.print(match self.install {
                true if scriptlet::install(&client, &text, self.force).await? => {
                    "installed the scriptlet; the server now uses it to place new instances\n"
                }
                true => "the scriptlet is already installed\n",
                false => &text,
            })?;
            Ok(Exit::SUCCESS)
        })
    }
}
