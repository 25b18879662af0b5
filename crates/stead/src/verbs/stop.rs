//! `stead stop`, and what it shares with `start` and `reset`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    progress,
};
use clap::Args;
use std::time::Instant;
use stead_cluster::{
    plan::StopHow,
    power::{self, Power, losses},
};
use stead_model::ClusterName;

/// Stop single nodes of a cluster; `start` or `up` brings them back.
///
/// Nothing is evacuated, and no quorum is kept: for the others the node is simply gone. It keeps its disks.
#[derive(Debug, Args)]
pub struct Stop {
    #[command(flatten)]
    nodes: Nodes,
    /// At once, as when its power fails.
    #[arg(long)]
    kill: bool,
}

/// Which nodes.
#[derive(Debug, Args)]
pub struct Nodes {
    /// The cluster.
    cluster: ClusterName,
    /// Its nodes.
    #[arg(required = true, value_name = "NODE")]
    names: Vec<String>,
}

impl Run for Stop {
    fn run(self, app: &App) -> Result<Exit> {
        self.nodes.switch(app, Power::Off(if self.kill { StopHow::Kill } else { StopHow::Clean }))
    }
}

/// Names what these nodes lose when they stop; all nodes if `names` is empty.
pub async fn warn_of_losses(app: &App, cluster: &ClusterName, names: &[String], clean: bool) {
    for warning in losses::of_stop(&app.host, cluster, names, clean).await {
        app.output.note(format_args!("warning: {warning}"));
    }
}

impl Nodes {
    pub fn switch(&self, app: &App, power: Power) -> Result<Exit> {
        let began = Instant::now();
        app.wait(async {
            if power != Power::On {
                let clean = !matches!(power, Power::Reset | Power::Off(StopHow::Kill));
                warn_of_losses(app, &self.cluster, &self.names, clean).await;
            }
            let (events, display) = progress::start(app);
            let result = power::switch(&app.host, &self.cluster, &self.names, power, &events).await;
            display.end(events).await;
            Ok(result?)
        })?;
        let state = if matches!(power, Power::Off(_)) { "stopped" } else { "running" };
        let seconds = began.elapsed().as_secs_f64();
        app.output.print(format!("{}: {state}, after {seconds:.1} s\n", self.names.join(", ")))?;
        Ok(Exit::SUCCESS)
    }
}
