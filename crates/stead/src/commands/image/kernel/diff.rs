//! `stead image kernel diff`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use serde_json::json;

/// Compare the configurations of two kernels.
///
/// Like diff(1), exits 1 if they differ.
#[derive(Debug, Args)]
pub struct Diff {
    #[command(flatten)]
    sources: super::Sources,
    /// First kernel: a configuration or kernel file, an image name, or a node.
    one: String,
    /// Second kernel, in any of the same forms.
    other: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Diff {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let one = self.sources.read(app, &self.one)?;
        let other = self.sources.read(app, &self.other)?;
        let differences = one.differences(&other);
        if self.json {
            let rows = differences
                .iter()
                .map(|(name, one, other)| json!({ "option": name, "one": one, "other": other }));
            app.output.json(&rows.collect::<Vec<_>>())?;
        } else if !differences.is_empty() {
            let rows: Vec<Vec<String>> = differences
                .iter()
                .map(|(name, one, other)| vec![format!("CONFIG_{name}"), one.to_string(), other.to_string()])
                .collect();
            app.output.print(output::table(&["OPTION", &self.one, &self.other], &rows))?;
        }
        Ok(Exit::success_if(differences.is_empty()))
    }
}
