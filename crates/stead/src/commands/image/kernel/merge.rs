//! `stead image kernel merge`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;

/// Merge kernel config fragments. If several fragments set the same option, the last one wins.
///
/// Prints the merged configuration, and reports overridden options on stderr.
#[derive(Debug, Args)]
pub struct Merge {
    #[command(flatten)]
    sources: super::Sources,
    /// The configurations to merge, in order. Each is a config file, a kernel, an image name or a node.
    #[arg(required = true)]
    parts: Vec<String>,
}

impl Run for Merge {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let mut merged = stead_image::kernel::config::Config::default();
        for part in &self.parts {
            for one in merged.merge(self.sources.read(app, part)?) {
                app.output.print_err(format_args!(
                    "{part}: CONFIG_{} is now {}, was {}",
                    one.name, one.now, one.before
                ));
            }
        }
        app.output.print(merged.to_string())?;
        Ok(Exit::SUCCESS)
    }
}
