//! `stead stop`, and the code it shares with `start`, `reset` and `reboot`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    progress,
};
use clap::Args;
use std::time::Instant;
use stead_cluster::{plan::Power, power};
use stead_model::ClusterName;

/// Stop individual nodes. `start` or `up` starts them again.
///
/// The nodes are not evacuated and quorum is not checked, so the other members see them as failed. Disks are kept.
#[derive(Debug, Args)]
pub struct Stop {
    #[command(flatten)]
    nodes: Nodes,
    /// Cut the nodes' power: unsynced writes are lost, and peers get no notice. This also works while another command
    /// changes the cluster.
    #[arg(long)]
    kill: bool,
    /// Print the plan and the data that it loses, without applying it.
    #[arg(long)]
    dry_run: bool,
}

/// A selection of nodes.
#[derive(Debug, Args)]
pub struct Nodes {
    /// Cluster name.
    cluster: ClusterName,
    /// Node names.
    #[arg(required = true, value_name = "NODE")]
    names: Vec<String>,
}

impl Run for Stop {
    fn run(self, app: &App) -> Result<Exit> {
        self.nodes.switch(app, if self.kill { Power::Kill } else { Power::Off }, self.dry_run)
    }
}

impl Nodes {
    pub fn switch(&self, app: &App, power: Power, dry_run: bool) -> Result<Exit> {
        let state = if power.ends_off() { "stopped" } else { "running" };
        if let Some(seconds) = switch(app, &self.cluster, &self.names, power, dry_run)? {
            app.output.print(format!("{}: {state} ({seconds:.1} s)\n", self.names.join(", ")))?;
        }
        Ok(Exit::SUCCESS)
    }
}

/// Brings nodes to a power state and returns how many seconds that took. A dry run prints the plan and returns `None`.
pub fn switch(
    app: &App,
    cluster: &ClusterName,
    names: &[String],
    power: Power,
    dry_run: bool,
) -> Result<Option<f64>> {
    let began = Instant::now();
    app.block_on(async {
        if dry_run {
            app.output.print(power::dry_run(&app.host, cluster, names, power).await?.to_string())?;
            return Ok(None);
        }
        progress::show(app, async |events| power::switch(&app.host, cluster, names, power, events).await)
            .await?;
        Ok(Some(began.elapsed().as_secs_f64()))
    })
}
