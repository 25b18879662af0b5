//! `stead node reset`.

use super::stop::Nodes;
use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::plan::Power;

/// Hard-reset nodes: cut their power and start them again, even if they are hung.
///
/// Disks are kept, without their unsynced writes. A node without a disk loses its instances, which the command lists before the reset. Run `stead up`
/// to rejoin such a node to the cluster.
#[derive(Debug, Args)]
pub struct Reset {
    #[command(flatten)]
    nodes: Nodes,
    /// Print the plan and the instances and volumes that it loses, without applying it.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Reset {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        self.nodes.switch(app, Power::Reset, self.dry_run)
    }
}
