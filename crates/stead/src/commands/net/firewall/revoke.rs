//! `stead net firewall revoke`.

use super::{apply, observe};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;

/// Remove the rules and files that `stead net firewall allow` added. Requires root.
#[derive(Debug, Args)]
pub struct Revoke {
    /// Print the changes without making them.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Revoke {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let sets = observe(app)?.revoke();
        apply(app, &sets, self.dry_run, self.json)?;
        if self.json {
            app.output.json(&sets)?;
        } else if sets.is_empty() {
            app.output.print("nothing to do: Stead has not changed the host's firewall\n")?;
        }
        Ok(Exit::SUCCESS)
    }
}
