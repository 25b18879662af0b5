//! `stead snapshot ls`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use stead_cluster::error::chain;
use stead_operations::{snapshot, snapshot::Snapshot};

/// List the snapshots on this host.
#[derive(Debug, Args)]
pub struct Ls {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Ls {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let mut snapshots = Vec::new();
        for name in snapshot::names(&app.host)? {
            match snapshot::describe(&app.host, &name) {
                Ok(found) => snapshots.push(found),
                Err(e) => app.output.print_err(format_args!("warning: snapshot {name}: {}", chain(&e))),
            }
        }
        if self.json {
            app.output.json(&snapshots)?;
        } else {
            let rows: Vec<_> = snapshots.iter().map(row).collect();
            let header = ["SNAPSHOT", "CLUSTER", "ENGINE", "NODES", "SIZE", "CREATED (UTC)", "MEMORY"];
            app.output.print(output::table(&header, &rows))?;
        }
        Ok(Exit::SUCCESS)
    }
}

fn row(it: &Snapshot) -> Vec<String> {
    let (name, cluster, engine) = (it.name.to_string(), it.cluster.to_string(), it.engine.to_string());
    let memory = if it.memory.is_empty() { "no" } else { "yes" };
    vec![
        name,
        cluster,
        engine,
        it.nodes.to_string(),
        output::size(it.size_bytes),
        it.created_text(),
        memory.to_owned(),
    ]
}
