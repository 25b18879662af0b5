//! `stead node reboot`.

use super::stop::Nodes;
use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::plan::{Power, RebootOptions};
use stead_core::ImageName;

/// Reboot nodes cleanly, one after another.
///
/// The nodes reboot in alphabetical order, and a failure leaves the remaining ones untouched. If another command
/// is changing the cluster, the reboot waits for it.
///
/// With --image, performs an A/B update of a bare-metal node that boots from disk. The new image gets one trial boot.
/// If the node does not become healthy and reachable from this host, it rolls back to the current image.
#[derive(Debug, Args)]
pub struct Reboot {
    #[command(flatten)]
    nodes: Nodes,
    /// How long a node's services may take to stop.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    deadline: u32,
    /// Update bare-metal nodes to this image.
    #[arg(long, value_name = "IMAGE")]
    image: Option<ImageName>,
    /// Reboot all the nodes at once, and do not wait for them to come back.
    #[arg(long, conflicts_with = "image")]
    no_wait: bool,
    /// Print the plan and the instances and volumes that it loses, without applying it.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Reboot {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        let Self { nodes, deadline, image, no_wait, dry_run } = self;
        let power = Power::Reboot(RebootOptions { deadline_s: deadline, image, no_wait });
        nodes.switch_with(app, power, dry_run, |seconds| match &nodes.names()[..] {
            _ if no_wait => String::new(),
            [node] => format!("node {node} is running again ({seconds:.1} s)\n"),
            all => format!("nodes {} are running again ({seconds:.1} s)\n", all.join(", ")),
        })
    }
}
