//! `stead net partition`.

use super::show_partitions;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::lab::Lab;
use stead_model::{ClusterName, NodeName, names::NameError};

/// Split the nodes into groups that cannot reach each other, until `stead net heal`.
///
/// The nodes that you do not list form one more group, so a single group is cut off from all other nodes. The partition
/// applies to all networks, and replaces the one from an earlier command. Interfaces keep their carrier, and this host
/// still reaches every node.
///
/// Example: stead net partition dev node1,node2 node3
#[derive(Debug, Args)]
pub struct Partition {
    /// Cluster name.
    cluster: ClusterName,
    /// Node or role names, separated by commas.
    #[arg(value_name = "GROUP", required = true, value_parser = parse_group)]
    groups: Vec<Group>,
}

#[derive(Debug, Clone)]
struct Group(Vec<NodeName>);

fn parse_group(text: &str) -> std::result::Result<Group, NameError> {
    text.split(',').map(str::parse).collect::<std::result::Result<_, _>>().map(Group)
}

impl Run for Partition {
    fn run(self, app: &App) -> Result<Exit> {
        let lab = Lab::open(&app.host, &self.cluster)?;
        let groups: Vec<Vec<NodeName>> = self.groups.into_iter().map(|group| group.0).collect();
        let state = app.block_on(async { Ok(lab.partition(&groups).await?) })?;
        show_partitions(app, &lab, &state)
    }
}
