//! `stead net heal`.

use super::{show, show_partitions};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::lab::Lab;
use stead_model::ClusterName;

/// Clear the faults of one link, or clear all of a cluster's faults and partitions and stop its fault timeline.
#[derive(Debug, Args)]
pub struct Heal {
    /// Cluster name.
    cluster: ClusterName,
    /// The link to heal [default: all].
    link: Option<String>,
}

impl Run for Heal {
    fn run(self, app: &App) -> Result<Exit> {
        let lab = Lab::open(&app.host, &self.cluster)?;
        let state = app.block_on(async { Ok(lab.heal(self.link.as_deref()).await?) })?;
        // Show the faults that remain on other links.
        show(app, &state.wires)?;
        show_partitions(app, &lab, &state)
    }
}
