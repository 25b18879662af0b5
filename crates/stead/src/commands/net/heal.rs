//! `stead net heal`.

use super::{show, show_partitions};
use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
    progress,
};
use clap::Args;
use stead_cluster_file::FaultRule;
use stead_core::ClusterName;
use stead_faults::Selection;

/// End the faults of one link, or those of all links and all partitions. `stead heal` also ends those of nodes.
#[derive(Debug, Args)]
pub struct Heal {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// A link, or `NODE:INTERFACE` to heal only the faults that were set on that end [default: all].
    link: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Heal {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Link;

    fn run(self, app: &App) -> Result<Exit> {
        let rule = FaultRule { link: self.link, ..FaultRule::default() };
        let selection = match &rule.link {
            Some(end) if end.contains(':') => Selection::LinkEnd(end),
            Some(_) => Selection::Target(&rule),
            None => Selection::Network,
        };
        app.block_on(progress::show(app, async |events| {
            Ok(stead_faults::heal(&app.host, &self.cluster, selection, events).await?)
        }))?;
        if self.json {
            return super::show_json(app, &self.cluster);
        }
        let state = super::applied(app, &self.cluster);
        // Show the faults that remain on other links.
        show(app, &state.wires)?;
        show_partitions(app, &self.cluster, &state)
    }
}
