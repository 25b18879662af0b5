//! `stead stop`, and the code it shares with `start` and `reset`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    progress,
};
use clap::Args;
use std::time::Instant;
use stead_cluster::{
    plan::StopMode,
    power,
    power::{Power, losses},
};
use stead_model::ClusterName;

/// Stop individual nodes. `start` or `up` starts them again.
///
/// The nodes are not evacuated and quorum is not checked, so the other members see them as failed. Disks are kept.
#[derive(Debug, Args)]
pub struct Stop {
    #[command(flatten)]
    nodes: Nodes,
    /// Kill the nodes immediately, as in a power failure.
    #[arg(long)]
    kill: bool,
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
        self.nodes.switch(app, Power::Off(if self.kill { StopMode::Kill } else { StopMode::Clean }))
    }
}

/// Warns about the data that these nodes lose when they stop. An empty `names` selects all nodes.
pub async fn warn_of_losses(app: &App, cluster: &ClusterName, names: &[String], clean: bool) {
    for warning in losses::stop_warnings(&app.host, cluster, names, clean).await {
        app.output.print_err(format_args!("warning: {warning}"));
    }
}

impl Nodes {
    pub fn switch(&self, app: &App, power: Power) -> Result<Exit> {
        let began = Instant::now();
        app.block_on(async {
            if power != Power::On {
                let clean = !matches!(power, Power::Reset | Power::Off(StopMode::Kill));
                warn_of_losses(app, &self.cluster, &self.names, clean).await;
            }
            let (events, display) = progress::start(app);
            let result = power::switch(&app.host, &self.cluster, &self.names, power, &events).await;
            display.end(events).await;
            Ok(result?)
        })?;
        let state = if matches!(power, Power::Off(_)) { "stopped" } else { "running" };
        let seconds = began.elapsed().as_secs_f64();
        app.output.print(format!("{}: {state} ({seconds:.1} s)\n", self.names.join(", ")))?;
        Ok(Exit::SUCCESS)
    }
}
