//! `stead net status`.

use super::show_partitions;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output::{size, table},
};
use clap::Args;
use std::collections::BTreeSet;
use stead_cluster_file::separation;
use stead_core::{ClusterName, NodeName};
use stead_network::faults::WiresState;
use stead_operations::{lab, lab::Lab};

/// Show the traffic and faults on a cluster's links, and its partitions.
#[derive(Debug, Args)]
pub struct Status {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Status {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let lab = Lab::open(&app.host, &self.cluster)?;
        lab.require_up()?;
        let traffic = lab::traffic(&lab)?;
        let state = lab.faults();
        let mut rows = Vec::new();
        let mut list = Vec::new();
        let partitions: Vec<_> = state
            .partitions
            .iter()
            .map(|one| {
                separation(&Vec::from_iter(one.groups.iter().map(|group| group.nodes.clone())), one.one_way)
            })
            .collect();
        for wire in lab.wires() {
            let node: NodeName = wire.name.split(':').next().unwrap_or_default().parse()?;
            let is_cut_off = |other: &&NodeName| partitions.iter().any(|separates| separates(&node, other));
            let partitioned_from: BTreeSet<_> =
                lab.topology().nodes.iter().map(|other| &other.name).filter(is_cut_off).collect();
            let (sent, got) = traffic.get(&wire.name).copied().unwrap_or_default();
            let bad = state.wires.iter().find(|bad| bad.wire.device == wire.device);
            rows.push(vec![
                wire.name.clone(),
                wire.bridge.clone(),
                size(sent),
                size(got),
                bad.map_or_else(|| "none".to_owned(), |bad| bad.faults.to_string()),
                bad.map(|bad| bad.backend.to_string()).unwrap_or_default(),
            ]);
            list.push(serde_json::json!({
                "link": wire.name, "network": wire.bridge, "sent_bytes": sent, "received_bytes": got,
                "faults": bad.map(|bad| bad.faults), "carried_by": bad.map(|bad| bad.backend),
                "partitioned_from": partitioned_from
            }));
        }
        if self.json {
            app.output.json(&list)?;
            return Ok(Exit::SUCCESS);
        }
        app.output.print(table(&["LINK", "NETWORK", "SENT", "RECEIVED", "FAULTS", ""], &rows))?;
        if let Some(error) = &state.error {
            app.output.print_err(format_args!("warning: {error}"));
        }
        show_partitions(app, &self.cluster, &WiresState { error: None, ..state })
    }
}
