//! `stead machine import-config`.

use crate::{
    cli::{App, Exit, Run},
    commands::read_text,
    error::Result,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_standalone::{firecracker_config, firecracker_config::Imported};

/// Convert a Firecracker configuration file to a machine file.
///
/// Prints YAML for `stead machine run --spec` that works with any backend. Paths are copied unchanged, so save the
/// output in the same directory as the input. Unsupported settings are listed on standard error.
#[derive(Debug, Args)]
pub struct ImportConfig {
    /// A file for `firecracker --config-file`, or `-` for standard input.
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
}

impl Run for ImportConfig {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (name, text) = read_text(app, &self.file)?;
        let Imported { file, unsupported } = firecracker_config::import(&name, &text)?;
        for what in unsupported {
            app.output.print_err(format_args!("stead: not converted: {what}"));
        }
        app.output.print(firecracker_config::to_yaml(&file)?)?;
        Ok(Exit::SUCCESS)
    }
}
