//! `stead machine screenshot`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    output_file,
};
use clap::{Args, ValueHint};
use std::{fs, path::PathBuf};
use stead_core::NodeName;

/// Save a machine's screen as a PNG file. The machine must be created with `--screen`.
#[derive(Debug, Args)]
pub struct Screenshot {
    /// Name of the machine.
    name: NodeName,
    /// Output file [default: NAME.png]
    #[arg(value_hint = ValueHint::FilePath)]
    file: Option<PathBuf>,
}

impl Run for Screenshot {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let picture = app.block_on(async { Ok(machine.screenshot().await?) })?;
        let file = self.file.unwrap_or_else(|| format!("{}.png", self.name).into());
        let path = output_file::path(app, &file)?;
        fs::write(&path, picture)
            .map_err(|e| Error::failed(format!("cannot write {}: {e}", path.display())))?;
        app.output.print(format!("{}\n", file.display()))?;
        Ok(Exit::SUCCESS)
    }
}
