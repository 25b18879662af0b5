//! `stead node console`. The console is logged to a file on this host, so it is available even if the node is unreachable.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
    naming::NodeList,
    node_lines::NodeLines,
};
use clap::Args;
use futures_util::future::try_join_all;
use std::{
    fs,
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::Path,
    time::Duration,
};
use stead_cluster::Capability;
use stead_core::ClusterName;
use stead_files::state;
use stead_machine::console;

/// How often `--follow` checks for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const DEFAULT_LINES: u32 = 100;

/// Show the console output of nodes (kernel and init messages).
#[derive(Debug, Args)]
pub struct Console {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Node names, separated by commas. With several nodes, each line starts with the node name.
    node: NodeList,
    #[command(flatten)]
    part: Part,
}

/// Selects which console output to show.
#[derive(Debug, Args)]
pub struct Part {
    /// Keep printing new output.
    #[arg(long, short)]
    follow: bool,
    /// Show the last N lines.
    #[arg(long, short = 'n', value_name = "N", default_value_t = DEFAULT_LINES)]
    tail: u32,
}

impl Run for Console {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        let nodes = self.node.resolve(&app.host, &self.cluster)?;
        if !app.host.site(&self.cluster)?.controls(Capability::Machines) {
            let node = &nodes[0];
            return Err(crate::error::Error::bad_input_hint(
                format!("{node} is a bare-metal node, so this host has no log of its console"),
                format!("read the node's own log with `stead logs {} {node}`", self.cluster),
            ));
        }
        let layout = app.host.layout(&self.cluster);
        let paths = Vec::from_iter(nodes.iter().map(|node| console::path(&layout.node(node))));
        let consoles = nodes
            .iter()
            .zip(&paths)
            .map(|(node, path)| self.part.print(app, path, NodeLines::among(node, &nodes)));
        app.block_on(try_join_all(consoles)).map(|_| Exit::SUCCESS)
    }
}

impl Part {
    pub fn new(follow: bool, tail: Option<u32>) -> Self {
        Self { follow, tail: tail.unwrap_or(DEFAULT_LINES) }
    }

    /// Prints the selected part of the console log at `path`.
    pub fn show(&self, app: &App, path: &Path) -> Result<Exit> {
        app.block_on(self.print(app, path, NodeLines::default())).map(|()| Exit::SUCCESS)
    }

    async fn print(&self, app: &App, path: &Path, mut lines: NodeLines) -> Result<()> {
        let text = state::tail_lines(path, self.tail as usize);
        if !text.is_empty() {
            app.output.print_raw(lines.push((text + "\n").as_bytes()))?;
        }
        if !self.follow {
            return Ok(());
        }
        let mut at = fs::metadata(path).map_or(0, |m| m.len());
        let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
        loop {
            tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = &mut interrupted => return app.output.print_raw(lines.finish()),
            }
            let Ok(mut file) = File::open(path) else { continue };
            let size = file.metadata().map_or(0, |m| m.len());
            if size < at {
                at = 0; // The log was rotated.
            }
            if size > at {
                let mut more = Vec::new();
                file.seek(SeekFrom::Start(at))?;
                at += file.take(size - at).read_to_end(&mut more)? as u64;
                app.output.print_raw(lines.push(&more))?;
            }
        }
    }
}
