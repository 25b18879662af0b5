//! `stead tool man`.

use crate::{
    cli::{App, Exit, Run},
    commands::Cli,
    error::{Result, ResultExt},
    naming::default_cluster,
};
use clap::{Args, CommandFactory, ValueHint};
use std::{fs, path::PathBuf};

/// Generate man pages.
#[derive(Debug, Args)]
pub struct Man {
    /// Output directory.
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,
}

impl Run for Man {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (dir, name) = (app.context.absolute(&self.dir), self.dir.display());
        fs::create_dir_all(&dir).input_context(format!("cannot create directory {name}"))?;
        let command = default_cluster::document(Cli::command().disable_help_subcommand(true));
        clap_mangen::generate_to(command, &dir).context(format!("cannot write to {name}"))?;
        Ok(Exit::SUCCESS)
    }
}
