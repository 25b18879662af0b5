//! `stead net firewall`.

mod allow;
mod revoke;

use crate::{
    cli::{App, command_group},
    error::{Error, Result},
};
use stead_network::{firewall, firewall::ChangeSet};

command_group! {
    /// Let clusters with NAT through the host's firewall, or undo that.
    Firewall {
        Allow(allow::Allow),
        Revoke(revoke::Revoke),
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
