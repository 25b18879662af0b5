//! `stead network run`: the supervisor of a cluster's network, which `up` starts in the background.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use stead_cluster::Host;
use stead_network::{Extensions, HostNetworkSpec};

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
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let NetworkCommand::Run { file } = self.subcommand;
        stead_os::process_state::reset();
        stead_os::process_state::raise_open_file_limit();
        let spec: HostNetworkSpec = super::read_spec(app, &file)?;
        // The network's directory is `clusters/NAME/network`.
        let user_dir = spec.dir.ancestors().nth(3).unwrap_or(&spec.dir).to_owned();
        let (host, cluster) =
            (Host { state_dir: user_dir.clone(), user_dir, ..app.host.clone() }, spec.cluster.clone());
        let background = Box::new(move || stead_faults::watch(&host, &cluster));
        stead_network::run_with(
            spec,
            Extensions { cache: Some(stead_cluster::downloads::serve_cache), background: Some(background) },
        )?;
        Ok(Exit::SUCCESS)
    }
}
