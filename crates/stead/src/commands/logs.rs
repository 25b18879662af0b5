//! `stead logs`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::{Error, Result},
    naming::{NodeList, report_failures},
    node_lines::NodeLines,
};
use clap::Args;
use futures_util::{StreamExt as _, future::try_join_all, stream};
use stead_agent::Client;
use stead_cluster::{access::remote, state::previous_logs};
use stead_core::{ClusterName, NodeName};

/// Show the logs of nodes, or of one of their services.
///
/// Each line starts with a timestamp, followed by `+` and the milliseconds since boot.
///
/// To export the logs of all nodes, services and pods, use `stead cluster support-bundle`.
#[derive(Debug, Args)]
pub struct Logs {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Node names, separated by commas. With several nodes, each line starts with the node name.
    node: NodeList,
    #[command(flatten)]
    part: Part,
    /// Show the log as it was at the node's last power cut. The node need not be running.
    #[arg(long, conflicts_with = "follow")]
    previous: bool,
}

/// Selects which log lines to show.
#[derive(Debug, Args)]
pub struct Part {
    /// Service name, or `node` for the node's own log.
    #[arg(default_value = "node")]
    service: String,
    /// Keep printing new lines.
    #[arg(long, short)]
    follow: bool,
    /// Show the last N lines.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100)]
    tail: u32,
    /// Show the entire log.
    #[arg(long, conflicts_with = "tail")]
    all: bool,
}

impl Run for Logs {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        let nodes = &self.node.resolve(&app.host, &self.cluster)?;
        let connect = |node: &NodeName| remote::connect(&app.host, &self.cluster, node.as_str());
        let print = async |node: &NodeName| match self.previous {
            true => self.print_previous(app, node, NodeLines::among(node, nodes)),
            false => self.part.print(app, &connect(node)?, NodeLines::among(node, nodes)).await,
        };
        app.block_on(async {
            if self.part.follow {
                try_join_all(nodes.iter().map(&print)).await?;
            } else {
                report_failures(app, stream::iter(nodes).then(&print).collect::<Vec<_>>().await)?;
            }
            Ok(Exit::SUCCESS)
        })
    }
}

impl Logs {
    fn print_previous(&self, app: &App, node: &NodeName, mut output: NodeLines) -> Result<()> {
        let logs = previous_logs::of_services(&app.host.any_layout(&self.cluster), node);
        let Some(log) = logs.get(&self.part.service) else {
            let hint = match logs.is_empty() {
                true => "logs are saved when Stead cuts the power of a node that still responds".to_owned(),
                false => {
                    format!("saved logs: {}", Vec::from_iter(logs.keys().map(String::as_str)).join(", "))
                }
            };
            return Err(Error::failed_hint(
                format!("{node} has no saved log of {:?}", self.part.service),
                hint,
            ));
        };
        let lines: Vec<&str> = log.split_inclusive('\n').collect();
        let skipped = if self.part.all { 0 } else { lines.len().saturating_sub(self.part.tail as usize) };
        app.output.print_raw(output.push(lines[skipped..].concat().as_bytes()))?;
        app.output.print_raw(output.finish())
    }
}

impl Part {
    /// Prints the selected log lines.
    pub fn show(&self, app: &App, agent: &Client) -> Result<Exit> {
        app.block_on(self.print(app, agent, NodeLines::default())).map(|()| Exit::SUCCESS)
    }

    async fn print(&self, app: &App, agent: &Client, mut lines: NodeLines) -> Result<()> {
        let tail = (!self.all).then_some(u64::from(self.tail));
        let mut chunks = agent.logs(Some(&self.service), tail, self.follow).await?;
        loop {
            match chunks.next_chunk().await {
                Ok(Some(bytes)) => app.output.print_raw(lines.push(&bytes))?,
                Ok(None) => break,
                // With --follow, the stream normally ends when the node becomes unreachable, so this is not an
                // error.
                Err(e) if self.follow && e.is_unreachable() => {
                    app.output.print_err(format!("node {} has stopped or is rebooting", agent.node()));
                    break;
                }
                Err(e) => return Err(e.into()),
            }
        }
        app.output.print_raw(lines.finish())
    }
}
