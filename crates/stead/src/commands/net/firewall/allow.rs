//! `stead net firewall allow`.

use super::{apply, observe};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::Args;

/// Allow the outgoing connections of all clusters in Docker, ufw, firewalld, nftables or iptables.
///
/// Each firewall that drops them is configured to forward connections from the interfaces `stead-*`, and their
/// replies. No port of the host is opened. Except with plain iptables, or nftables without nftables.service, the change
/// survives reloads and reboots. firewalld is reloaded, which discards its runtime-only settings.
///
/// Requires root. Undo it with `stead net firewall revoke`.
#[derive(Debug, Args)]
pub struct Allow {
    /// Print the changes without making them.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Allow {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let firewall = observe(app)?;
        let sets = firewall.allow();
        apply(app, &sets, self.dry_run, self.json)?;
        let remaining = match sets.is_empty() {
            true => firewall.blockers(),
            false if self.dry_run => Vec::new(),
            false => observe(app)?.blockers(),
        };
        if let Some(blocker) = remaining.first() {
            return Err(Error::failed_hint(
                format!("the host's firewall still drops outgoing cluster traffic ({blocker})"),
                "another rule takes precedence over Stead's; change it to accept traffic from the interfaces `stead-*`",
            ));
        }
        if self.json {
            app.output.json(&sets)?;
        } else if sets.is_empty() {
            app.output.print("nothing to do: found no firewall that drops outgoing cluster traffic\n")?;
        } else if !self.dry_run {
            app.output.print(
                "outgoing cluster traffic is allowed; undo this with `sudo stead net firewall revoke`\n",
            )?;
        }
        Ok(Exit::SUCCESS)
    }
}
