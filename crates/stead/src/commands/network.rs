//! `stead network run`: the supervisor of a cluster's network, which `up` starts in the background.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Supervise a cluster's network (started by `up`).
#[derive(Debug, Args)]
#[command(hide = true)]
pub struct Network {
    #[command(subcommand)]
    subcommand: NetworkCommand,
}

#[derive(Debug, Subcommand)]
enum NetworkCommand {
    /// Run the network supervisor in the foreground.
    Run {
        /// Path to the network's spec file.
        file: PathBuf,
    },
}

impl Run for Network {
    fn run(self, app: &App) -> Result<Exit> {
        let NetworkCommand::Run { file } = self.subcommand;
        stead_os::process_state::reset();
        stead_os::process_state::raise_open_file_limit();
        stead_network::run_with_cache(
            super::read_spec(app, &file)?,
            Some(stead_cluster::downloads::serve_cache),
        )?;
        Ok(Exit::SUCCESS)
    }
}
