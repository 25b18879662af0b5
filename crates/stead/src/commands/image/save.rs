//! `stead image save`.

use super::transfer::display;
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    output,
};
use clap::{Args, ValueHint};
use std::{io, path::PathBuf};
use stead_core::ImageName;
use stead_image::{transfer, transfer::TransferError};

/// Save an image of any kind to a file, for `stead image import` on another host.
///
/// The file is an OCI archive, which skopeo can copy to a registry as `oci-archive:FILE`. To get a container image
/// that Docker or podman can load, use `stead image export`.
#[derive(Debug, Args)]
pub struct Save {
    /// Name of the image.
    name: ImageName,
    /// Output file, or `-` for stdout [default: NAME.tar]
    #[arg(short, long, value_name = "FILE|-", value_hint = ValueHint::FilePath)]
    output: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Save {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (store, name) = (app.host.stores().of(&self.name)?, &self.name);
        let typed = self.output.unwrap_or_else(|| format!("{name}.tar").into());
        let title = format!("saving {name}");
        if typed.as_os_str() == "-" {
            if self.json {
                return Err(Error::bad_input(
                    "--json cannot be used with `--output -`, because both write to stdout",
                ));
            }
            if app.context.terminals.stdout {
                return Err(Error::bad_input(
                    "refusing to write an archive to a terminal; redirect stdout or pass --output FILE",
                ));
            }
            return match display(app, title, false, |progress| {
                transfer::save(&store, name, &mut app.output.out(), progress)
            }) {
                Err(TransferError::Write(e)) if e.kind() == io::ErrorKind::BrokenPipe => {
                    Err(Error::BrokenPipe)
                }
                other => Ok(other.map(|_| Exit::SUCCESS)?),
            };
        }
        let to = app.context.absolute(&typed);
        if typed.as_os_str().as_encoded_bytes().ends_with(b"/")
            || !to.parent().is_some_and(|dir| dir.is_dir())
        {
            return Err(Error::bad_input(format!(
                "{} is not a file in an existing directory",
                typed.display()
            )));
        }
        let saved =
            display(app, title, self.json, |progress| transfer::save_to_file(&store, name, &to, progress))?;
        match self.json {
            true => app.output.json(&saved)?,
            false => app.output.print(format!(
                "image {name}: {}, {}\n",
                typed.display(),
                output::size(saved.bytes)
            ))?,
        }
        Ok(Exit::SUCCESS)
    }
}
