//! `stead net trace`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use std::time::Duration;
use stead_cluster::lab::{self, Way};
use stead_model::{ClusterName, faults::parse_time};

/// Trace a packet from one node to another, and show the return path if it differs.
///
/// Sends a real packet and follows it across every link. With `--connections`, sends several from different ports and
/// counts them per path. Exits with 1 if a packet is lost.
///
/// Example: stead net trace diamond node1 tester1 --connections 16
#[derive(Debug, Args)]
pub struct Trace {
    /// Cluster name.
    cluster: ClusterName,
    /// Source node.
    from: String,
    /// Destination: a node, `NODE:NETWORK` or an address.
    to: String,
    /// Number of packets to send, each from a different port.
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    connections: u32,
    /// How long to wait for more packets before counting the missing ones as lost.
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = parse_time)]
    wait: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Trace {
    fn run(self, app: &App) -> Result<Exit> {
        let wait = Duration::from_micros(self.wait);
        let ways = app.wait(async {
            let ways = lab::trace(&app.host, &self.cluster, &self.from, &self.to, self.connections, wait);
            Ok(ways.await?)
        })?;
        let arrives = !ways.is_empty() && ways.iter().all(|way| way.arrives);
        if self.json {
            app.output.json(&ways)?;
        } else {
            app.output.print(ways.iter().map(|way| text(way, self.connections)).collect::<String>())?;
            if ways.is_empty() {
                app.output.note(format_args!("{}: no packet left the node", self.from));
            }
        }
        Ok(Exit::success_if(arrives))
    }
}

fn text(way: &Way, connections: u32) -> String {
    let share = if connections > 1 { format!("{:>4}  ", way.connections) } else { String::new() };
    let took = format!("{}.{:03} ms", way.took_us / 1000, way.took_us % 1000);
    let mut text = format!("{share}{}  ({took})\n", way.text());
    if let Some(back) = way.other_way_back() {
        text += &format!("{}back: {back}\n", " ".repeat(share.len()));
    }
    text
}
