//! `stead net firewall`.

mod allow;
mod revoke;

use crate::{
    cli::{App, Exit, Run, subcommands},
    error::{Error, Result},
};
use clap::Args;
use stead_network::{firewall, firewall::ChangeSet};

/// Let clusters with NAT through the host's firewall, or undo that.
#[derive(Debug, Args)]
pub struct Firewall {
    #[command(subcommand)]
    subcommand: Subcommand,
}

subcommands! {
    Allow(allow::Allow),
    Revoke(revoke::Revoke),
}

impl Run for Firewall {
    fn run(self, app: &App) -> Result<Exit> {
        self.subcommand.run(app)
    }
}

fn observe(app: &App) -> Result<firewall::Firewall> {
    if !app.context.is_root {
        return Err(Error::failed_hint(
            "reading or changing the host's firewall requires root",
            "run the command with sudo; rootless clusters need no firewall changes",
        ));
    }
    Ok(firewall::Firewall::observe()?)
}

/// Prints each change and then makes it. A dry run prints the content of files instead.
fn apply(app: &App, sets: &[ChangeSet], dry_run: bool, json: bool) -> Result<()> {
    let print = |text: String| if json { Ok(()) } else { app.output.print(text) };
    for set in sets {
        print(format!("{}:\n", set.firewall))?;
        for change in &set.changes {
            print(format!("  {change}\n"))?;
            if !dry_run {
                change.apply()?;
            } else if let firewall::Change::Write { content, .. } = change {
                content.lines().try_for_each(|line| print(format!("      {line}\n")))?;
            }
        }
        set.note.iter().try_for_each(|note| print(format!("  note: {note}\n")))?;
    }
    Ok(())
}
