//! `stead node stop`, and the code it shares with `start`, `reset` and `reboot`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
    naming::NodeList,
    progress,
};
use clap::Args;
use std::time::Instant;
use stead_cluster::{plan::Power, power};
use stead_core::ClusterName;

/// Stop individual nodes. `stead node start` or `stead up` starts them again.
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
    /// Print the plan and the instances and volumes that it loses, without applying it.
    #[arg(long)]
    dry_run: bool,
}

/// A selection of nodes.
#[derive(Debug, Args)]
pub struct Nodes {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Node names, separated by commas or spaces.
    #[arg(required = true, value_name = "NODE")]
    node: Vec<NodeList>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Stop {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        self.nodes.switch(app, if self.kill { Power::Kill } else { Power::Off }, self.dry_run)
    }
}

impl Nodes {
    pub fn names(&self) -> Vec<String> {
        let mut seen = std::collections::BTreeSet::new();
        self.node.iter().flat_map(NodeList::names).filter(|name| seen.insert(name.clone())).collect()
    }

    pub fn switch(&self, app: &App, power: Power, dry_run: bool) -> Result<Exit> {
        let state = if power.ends_off() { "stopped" } else { "running" };
        self.switch_with(app, power, dry_run, |seconds| {
            format!("{}: {state} ({seconds:.1} s)\n", self.names().join(", "))
        })
    }

    /// Brings the nodes to a power state, or prints the plan. `text` describes the result, given its duration in seconds.
    pub fn switch_with(
        &self,
        app: &App,
        power: Power,
        dry_run: bool,
        text: impl FnOnce(f64) -> String,
    ) -> Result<Exit> {
        let Self { cluster, json, node } = self;
        node.iter().try_for_each(NodeList::check)?;
        let names = &self.names();
        let began = Instant::now();
        app.block_on(async {
            if dry_run {
                let plan = power::dry_run(&app.host, cluster, names, power).await?;
                return app.output.result(*json, &plan, plan.to_string());
            }
            progress::show(app, async |events| power::switch(&app.host, cluster, names, power, events).await)
                .await?;
            let seconds = began.elapsed().as_secs_f64();
            let result = serde_json::json!({ "cluster": cluster, "nodes": names, "seconds": seconds });
            app.output.result(*json, &result, text(seconds))
        })?;
        Ok(Exit::SUCCESS)
    }
}
