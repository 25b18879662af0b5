//! `stead net trace`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
    naming::Select,
};
use clap::Args;
use std::time::Duration;
use stead_core::ClusterName;
use stead_operations::lab::{self, Destination, TracedPath};
use stead_spec::{
    connections::{MAX_TRACED, Reply},
    faults::parse_time,
};

/// Trace a packet from one node to another, and show the return path if it differs.
///
/// The command sends a real packet and follows it across every link. With `--connections`, it sends several packets
/// from different ports and counts how many take each path. With a port or a Service, it opens a connection, and follows
/// that to the pod. It exits with 1 if a packet is lost, or if such a connection is refused or gets no reply.
///
/// Example: stead net trace diamond node1 tester1 --connections 16
#[derive(Debug, Args)]
pub struct Trace {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Source node.
    from: String,
    /// Destination: a node, `NODE:NETWORK`, an address or `service/[NAMESPACE/]NAME`, each with an optional `:PORT`. For a
    /// Service or its address, the port defaults to the Service's first one.
    to: Destination,
    /// Send a UDP datagram to the port instead of opening a TCP connection.
    #[arg(long)]
    udp: bool,
    /// Number of packets to send, each from a different port.
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_TRACED)))]
    connections: u32,
    /// How long to wait for more packets before counting the missing ones as lost.
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = parse_time)]
    wait: u64,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Trace {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        let quiet = Duration::from_micros(self.wait);
        let trace = lab::Trace {
            from: &self.from,
            to: &self.to,
            udp: self.udp,
            connections: self.connections,
            quiet,
        };
        let paths =
            app.block_on(async { Ok(lab::trace(&self.select.host(app), &self.cluster, &trace).await?) })?;
        let unsent = self.connections.saturating_sub(paths.iter().map(|path| path.connections).sum());
        let works =
            |path: &TracedPath| path.arrives && path.reply.is_none_or(|reply| reply == Reply::Accepted);
        let arrives = unsent == 0 && paths.iter().all(works);
        if self.json {
            app.output.json(&paths)?;
        } else {
            app.output.print(paths.iter().map(|path| text(path, self.connections)).collect::<String>())?;
        }
        if paths.is_empty() {
            app.output.print_err(format_args!("{}: no packet left the node", self.from));
        } else if unsent > 0 {
            app.output.print_err(format_args!("{}: {unsent} packets did not leave the node", self.from));
        }
        Ok(Exit::success_if(arrives))
    }
}

fn text(path: &TracedPath, connections: u32) -> String {
    let share = if connections > 1 { format!("{:>4}  ", path.connections) } else { String::new() };
    let took = format!("{}.{:03} ms", path.took_us / 1000, path.took_us % 1000);
    let mut text = format!("{share}{}  ({took})\n", path.text());
    for back in path.asymmetric_returns() {
        text += &format!("{}back: {back}\n", " ".repeat(share.len()));
    }
    text
}
