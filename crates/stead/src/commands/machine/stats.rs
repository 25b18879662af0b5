//! `stead machine stats`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use stead_core::NodeName;
use stead_standalone::{Detached, Usage};

/// Show the CPU, memory and disk usage of running machines.
#[derive(Debug, Args)]
pub struct Stats {
    /// Names of the machines [default: all]
    names: Vec<NodeName>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Stats {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machines: Vec<Detached> = match self.names.is_empty() {
            true => Detached::list(&app.standalone_host())?,
            false => self.names.iter().map(|name| super::find(app, name)).collect::<Result<_, _>>()?,
        };
        let usages = app.block_on(async { Ok(Usage::measure(&machines).await?) })?;
        if self.json {
            app.output.json(&usages)?;
            return Ok(Exit::SUCCESS);
        }
        let mut titles = vec!["MACHINE", "CPU", "MEMORY", "DISK"];
        let has_counts = usages.iter().any(|one| one.traffic.is_some());
        let has_packets =
            usages.iter().filter_map(|one| one.traffic).any(|traffic| traffic.received.is_some());
        if has_counts {
            titles.extend(["READ", "WRITTEN"]);
        }
        if has_packets {
            titles.extend(["RECEIVED", "SENT"]);
        }
        let row = |one: &Usage| {
            let percent = format!("{:.1} %", one.cpu_percent);
            let mut row =
                vec![one.name.to_string(), percent, output::size(one.memory.0), output::size(one.disk.0)];
            if has_counts {
                let counts = one.traffic.map(|t| [Some(t.read), Some(t.written), t.received, t.sent]);
                let columns = if has_packets { 4 } else { 2 };
                let shown =
                    counts.unwrap_or_default().map(|n| n.map_or("-".to_owned(), |n| output::size(n.0)));
                row.extend(shown.into_iter().take(columns));
            }
            row
        };
        let rows: Vec<Vec<String>> = usages.iter().map(row).collect();
        app.output.print(output::table(&titles, &rows))?;
        Ok(Exit::SUCCESS)
    }
}
