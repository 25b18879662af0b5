//! `stead net play`.

use super::show;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::lab;
use stead_model::ClusterName;

/// Replay the fault timeline from the cluster file, which `stead up` first started.
#[derive(Debug, Args)]
pub struct Play {
    /// Cluster name.
    cluster: ClusterName,
}

impl Run for Play {
    fn run(self, app: &App) -> Result<Exit> {
        let state = app.block_on(async { Ok(lab::play(&app.host, &self.cluster).await?) })?;
        show(app, &state.wires)
    }
}
