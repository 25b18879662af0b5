//! `stead kubernetes token`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    naming::Select,
};
use clap::Args;
use stead_cluster::access::token;
use stead_core::ClusterName;

/// Print a `kubeadm join` command that adds an external machine as a worker.
///
/// The machine must be able to reach the cluster's network, and needs a container runtime, kubelet and kubeadm.
/// The token is valid for one day.
#[derive(Debug, Args)]
pub struct Token {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Token {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let command =
            app.block_on(async { Ok(token::join_command(&self.select.host(app), &self.cluster).await?) })?;
        app.output.result(self.json, &serde_json::json!({ "command": command }), format!("{command}\n"))?;
        Ok(Exit::SUCCESS)
    }
}
