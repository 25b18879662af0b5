//! `stead ls`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use stead_cluster::Record;
use stead_core::format::NewerFormat;
use stead_operations::status;

/// List the clusters on this host.
#[derive(Debug, Args)]
pub struct Ls {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Ls {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let mut rows = Vec::new();
        let mut list = Vec::new();
        for name in app.host.all_clusters()? {
            let layout = app.host.any_layout(&name);
            let record = match Record::load(&layout) {
                Ok(Some(record)) => record,
                // The cluster is being created, or its files were deleted manually.
                Ok(None) if layout.existing_nodes()?.is_empty() => continue,
                Err(e) if NewerFormat::find(&e).is_some() => {
                    rows.push(vec![name.to_string(), "?".into(), "unknown".into(), "-".into()]);
                    list.push(serde_json::json!({ "name": name, "newer": true }));
                    app.output
                        .print_err(format!("warning: cluster {name}: {}", stead_cluster::error::chain(&e)));
                    continue;
                }
                Ok(None) | Err(_) => {
                    rows.push(vec![name.to_string(), "?".into(), "damaged".into(), "-".into()]);
                    list.push(serde_json::json!({ "name": name, "damaged": true }));
                    app.output.print_err(format!(
                        "warning: the record of cluster {name} is damaged or missing; repair or restore {}",
                        layout.record().display()
                    ));
                    continue;
                }
            };
            let running = app.block_on(async { Ok(status::running_nodes(&app.host, &name).await?) })?;
            let total = record.spec.node_names().len() + record.remaining(&layout).len();
            rows.push(vec![
                name.to_string(),
                format!("{running}/{total}"),
                record.engine.to_string(),
                record.spec.image.to_string(),
            ]);
            list.push(serde_json::json!({
                "name": name, "nodes": total, "running": running, "engine": record.engine,
                "image": record.spec.image
            }));
        }
        if self.json {
            app.output.json(&list)?;
        } else {
            app.output.print(output::table(&["CLUSTER", "RUNNING", "ENGINE", "IMAGE"], &rows))?;
        }
        Ok(Exit::SUCCESS)
    }
}
