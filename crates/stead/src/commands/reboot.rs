//! `stead reboot`.

use super::stop::Nodes;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::plan::{Power, RebootOptions};
use stead_model::{ClusterName, ImageName};

/// Reboot a node cleanly.
///
/// Several nodes can reboot at the same time. If another command is changing the cluster, the reboot waits for it.
///
/// With --image, performs an A/B update of a bare-metal node that boots from disk. The new image gets one trial boot.
/// If the node does not become healthy and reachable from this host, it rolls back to the current image.
#[derive(Debug, Args)]
pub struct Reboot {
    /// Cluster name.
    cluster: ClusterName,
    /// Node name.
    node: String,
    /// How long the node's services may take to stop.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    deadline: u32,
    /// Update a bare-metal node to this image.
    #[arg(long, value_name = "IMAGE")]
    image: Option<ImageName>,
    /// Do not wait for the node to come back.
    #[arg(long, conflicts_with = "image")]
    no_wait: bool,
    /// Print the plan and the data that it loses, without applying it.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Reboot {
    fn run(self, app: &App) -> Result<Exit> {
        let Self { cluster, node, deadline, image, no_wait, dry_run, json } = self;
        let power = Power::Reboot(RebootOptions { deadline_s: deadline, image, no_wait });
        let nodes = Nodes { cluster, names: vec![node.clone()], json };
        nodes.switch_with(app, power, dry_run, |seconds| match no_wait {
            true => String::new(),
            false => format!("node {node} is running again ({seconds:.1} s)\n"),
        })
    }
}
