//! `stead session`: holds the namespaces in which an unprivileged user's clusters run.

use crate::{
    cli::{App, Exit, Run},
    error::{Result, ResultExt},
};
use clap::Args;
use std::path::PathBuf;
use stead_network::session;

/// Hold the namespaces of a rootless session (started by `up`).
#[derive(Debug, Args)]
#[command(hide = true)]
pub struct Session {
    /// The session's state directory.
    directory: PathBuf,
}

impl Run for Session {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let directory = app.context.absolute(&self.directory);
        session::hold(&directory).context(
            "cannot start a rootless session; this host may not allow unprivileged user namespaces",
        )?;
        Ok(Exit::SUCCESS)
    }
}
