//! `stead logs`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_agent::Client;
use stead_cluster::remote;
use stead_model::ClusterName;

/// Show the logs of a node or of one of its services.
///
/// Each line begins with its time and, after a plus sign, the milliseconds since the node began to boot.
#[derive(Debug, Args)]
pub struct Logs {
    /// The cluster.
    cluster: ClusterName,
    /// The node.
    node: String,
    #[command(flatten)]
    part: Part,
}

/// What of the logs is shown.
#[derive(Debug, Args)]
pub struct Part {
    /// The service; `node` is the node's own log.
    #[arg(default_value = "node")]
    service: String,
    /// Keep printing what is added.
    #[arg(long, short)]
    follow: bool,
    /// Start with the last N lines.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100)]
    tail: u32,
}

impl Run for Logs {
    fn run(self, app: &App) -> Result<Exit> {
        self.part.show(app, &remote::connect(&app.host, &self.cluster, &self.node)?)
    }
}

impl Part {
    /// Prints it.
    pub fn show(&self, app: &App, agent: &Client) -> Result<Exit> {
        app.wait(async {
            let tail = Some(u64::from(self.tail));
            let mut chunks = agent.logs(Some(&self.service), tail, self.follow).await?;
            loop {
                match chunks.next_chunk().await {
                    Ok(Some(bytes)) => app.output.print_raw(&bytes)?,
                    Ok(None) => break,
                    // The node's end is the end of what is followed.
                    Err(e) if self.follow && e.is_unreachable() => {
                        app.output.note(format!("node {} has stopped or boots again", agent.node()));
                        break;
                    }
                    Err(e) => return Err(e.into()),
                }
            }
            Ok(Exit::SUCCESS)
        })
    }
}
