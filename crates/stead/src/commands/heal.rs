//! `stead heal`.

use super::fault::{Target, show};
use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
    naming::Select,
    progress,
};
use clap::Args;
use stead_cluster_file::FaultRule;
use stead_core::ClusterName;
use stead_faults::Selection;

/// End all faults of a cluster, or those of one target
///
/// This also stops their timeline, starts the nodes whose power was cut, and replaces lost nodes. It waits up to a
/// minute for the engine's members to come online, and prints the faults that remain.
#[derive(Debug, Args)]
pub struct Heal {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten, next_help_heading = "Target")]
    target: Target,
    /// All partitions.
    #[arg(long)]
    partition: bool,
}

impl Run for Heal {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Group;

    fn run(self, app: &App) -> Result<Exit> {
        let rule = FaultRule { partition: self.partition.then(Vec::new), ..self.target.rule() };
        let selection = if rule == FaultRule::default() { Selection::All } else { Selection::Target(&rule) };
        let layout = app.host.layout(&self.cluster);
        app.block_on(progress::show(app, async |events| {
            stead_faults::heal(&self.select.host(app), &self.cluster, selection, events).await?;
            stead_faults::await_engine(&layout, events).await;
            Ok(())
        }))?;
        show(app, &stead_faults::list(&layout), self.json)
    }
}
