//! `stead fleet forget`.

use crate::{
    cli::{App, Exit, Run},
    error::{Result, ResultExt},
};
use clap::Args;
use stead_core::RemoteName;

/// Remove a remote and revoke this host's access to its cluster.
#[derive(Debug, Args)]
pub struct Forget {
    /// The remote to remove.
    name: RemoteName,
}

impl Run for Forget {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let (remotes, name) = (super::remotes(app), &self.name);
        let remote = remotes.get(name)?;
        let revoked = app.block_on(async { Ok(remote.revoke().await) })?;
        remotes.remove(name)?;
        if revoked.is_err() {
            let own = remote.own_fingerprint()?;
            revoked.context(format!(
                "{name} was removed from this host, but the cluster may still trust the certificate {own}"
            ))?;
        }
        Ok(Exit::SUCCESS)
    }
}
