//! `stead node start`.

use super::stop::Nodes;
use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::plan::Power;

/// Start stopped nodes with their previous configuration.
///
/// A node without a disk loses its engine state when it stops. Run `stead up` to rejoin such a node to the
/// cluster.
#[derive(Debug, Args)]
pub struct Start {
    #[command(flatten)]
    nodes: Nodes,
}

impl Run for Start {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        self.nodes.switch(app, Power::On, false)
    }
}
