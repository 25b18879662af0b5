//! `stead shell`.

use super::exec;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::{Record, access::remote};
use stead_model::ClusterName;

/// Starts bash if the image has it, and sh otherwise.
pub const LOGIN_SHELL: [&str; 3] =
    ["/bin/sh", "-c", "command -v bash >/dev/null && exec bash -l; exec sh -l"];

/// Open a shell on a node.
#[derive(Debug, Args)]
pub struct Shell {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Node name [default: the first node]
    node: Option<String>,
}

impl Run for Shell {
    fn run(self, app: &App) -> Result<Exit> {
        let record = Record::require(&app.host.any_layout(&self.cluster))?;
        let first = record.spec.node_names().first().map(ToString::to_string).unwrap_or_default();
        let request = exec::interactive_request(app, LOGIN_SHELL.map(str::to_owned).to_vec());
        let agent = remote::connect(&app.host, &self.cluster, self.node.as_deref().unwrap_or(&first))?;
        exec::run_to_exit(app, &agent, &request)
    }
}
