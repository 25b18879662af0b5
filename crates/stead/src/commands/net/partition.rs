//! `stead net partition`.

use super::show_partitions;
use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    commands::fault::{Group, parse_group},
    error::Result,
    progress,
};
use clap::Args;
use stead_cluster_file::FaultRule;
use stead_core::ClusterName;

/// Split the nodes into groups that cannot reach each other, as `stead fault --partition` does.
///
/// The nodes that you do not list form one more group, so a single group is cut off from all other nodes. The partition
/// applies to all networks, and replaces the one from an earlier command. Interfaces keep their carrier, and this host
/// still reaches every node.
///
/// Example: stead net partition dev node1,node2 node3
#[derive(Debug, Args)]
pub struct Partition {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Node or role names, separated by commas.
    #[arg(value_name = "GROUP", required = true, value_parser = parse_group)]
    groups: Vec<Group>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Partition {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Group;

    fn run(self, app: &App) -> Result<Exit> {
        let groups = self.groups.into_iter().map(|group| group.0).collect();
        let rule = FaultRule { partition: Some(groups), ..FaultRule::default() };
        app.block_on(progress::show(app, async |events| {
            Ok(stead_faults::inject(&app.host, &self.cluster, &rule, events).await?)
        }))?;
        if self.json {
            return super::show_json(app, &self.cluster);
        }
        show_partitions(app, &self.cluster, &super::applied(app, &self.cluster))
    }
}
