//! `stead console`. The console is logged to a file on this host, so it is available even if the node is unreachable.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use std::{
    fs,
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::Path,
    time::Duration,
};
use stead_cluster::access::remote;
use stead_files::state;
use stead_machine::console;
use stead_model::ClusterName;

/// How often `--follow` checks for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const DEFAULT_LINES: u32 = 100;

/// Show a node's console output (kernel and init messages).
#[derive(Debug, Args)]
pub struct Console {
    /// Cluster name.
    cluster: ClusterName,
    /// Node name.
    node: String,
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
    fn run(self, app: &App) -> Result<Exit> {
        let node = remote::require_node(&app.host, &self.cluster, &self.node)?;
        if app.host.is_bare_metal(&self.cluster)? {
            return Err(crate::error::Error::bad_input_hint(
                format!("{node} is a bare-metal node, so this host has no log of its console"),
                format!("read the node's own log with `stead logs {} {node}`", self.cluster),
            ));
        }
        self.part.show(app, &console::path(&app.host.layout(&self.cluster).node(&node)))
    }
}

impl Part {
    pub fn new(follow: bool, tail: Option<u32>) -> Self {
        Self { follow, tail: tail.unwrap_or(DEFAULT_LINES) }
    }

    /// Prints the selected part of the console log at `path`.
    pub fn show(&self, app: &App, path: &Path) -> Result<Exit> {
        let text = state::tail_lines(path, self.tail as usize);
        if !text.is_empty() {
            app.output.print_raw(text + "\n")?;
        }
        if !self.follow {
            return Ok(Exit::SUCCESS);
        }
        let mut at = fs::metadata(path).map_or(0, |m| m.len());
        app.block_on(async {
            loop {
                tokio::select! {
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                    _ = tokio::signal::ctrl_c() => return Ok(Exit::SUCCESS),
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
                    app.output.print_raw(&more)?;
                }
            }
        })
    }
}
