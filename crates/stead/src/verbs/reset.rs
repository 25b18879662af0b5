//! `stead reset`.

use super::stop::Nodes;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::power::Power;

/// Kill nodes and start them again, as their reset button would: also those that hang.
///
/// Disks are kept. A node without a disk loses its instances, which are named first; `stead up FILE` lets it join again.
#[derive(Debug, Args)]
pub struct Reset {
    #[command(flatten)]
    nodes: Nodes,
}

impl Run for Reset {
    fn run(self, app: &App) -> Result<Exit> {
        self.nodes.switch(app, Power::Reset)
    }
}
