//! `stead shell`.

use super::exec;
use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::Args;
use stead_cluster::{ClusterError, Record, access::remote};
use stead_core::ClusterName;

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
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        let is_node =
            |cluster: &ClusterName| remote::require_node(&app.host, cluster, self.cluster.as_str()).is_ok();
        let record = Record::require(&app.host.any_layout(&self.cluster));
        // In `stead ssh node1 uptime`, the node has the cluster's place.
        let has_command =
            matches!(record, Err(ClusterError::NoCluster(_))) && app.host.all_clusters()?.iter().any(is_node);
        if has_command || self.node.as_ref().is_some_and(|node| node.contains(',')) {
            return Err(Error::bad_input_hint(
                "a shell takes one node and no command",
                "to run a command on nodes, use `stead exec`",
            ));
        }
        let record = record?;
        let first = record.spec.node_names().first().map(ToString::to_string).unwrap_or_default();
        let request = exec::interactive_request(app, LOGIN_SHELL.map(str::to_owned).to_vec());
        let agent = remote::connect(&app.host, &self.cluster, self.node.as_deref().unwrap_or(&first))?;
        exec::run_to_exit(app, &agent, &request)
    }
}
