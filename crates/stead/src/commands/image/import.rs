//! `stead image import`.

use super::transfer::{display, print_received};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
};
use clap::{Args, ValueHint};
use std::{io, io::Read, path::PathBuf};
use stead_core::ImageName;
use stead_image::transfer;

/// Import an image from a file that `stead image save` wrote.
///
/// Also accepts an OCI archive of a container image. Every file is verified against its digest, and damaged files in
/// the store are repaired.
#[derive(Debug, Args)]
pub struct Import {
    /// The archive, or `-` for stdin. It may be compressed with gzip, xz or zstd.
    #[arg(value_name = "FILE|-", value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Name for the image in the store [default: the name that it was saved with]
    #[arg(long)]
    name: Option<ImageName>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Import {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (origin, archive): (String, Box<dyn Read>) = if self.file.as_os_str() == "-" {
            if app.context.terminals.stdin {
                return Err(Error::bad_input(
                    "refusing to read an archive from a terminal; redirect stdin or pass a file",
                ));
            }
            ("stdin".to_owned(), Box::new(io::stdin()))
        } else {
            let origin = self.file.display().to_string();
            let file = stead_files::input::open(&app.context.absolute(&self.file));
            let file = file.input_context(format!("cannot open {origin}"))?;
            (origin, Box::new(file))
        };
        let store = app.host.store()?;
        let received = display(app, format!("importing {origin}"), self.json, |progress| {
            transfer::import(&store, archive, &origin, self.name.as_ref(), progress)
        })?;
        stead_image::share_if_builtin(&store, &received.name)?;
        print_received(app, &received, "imported", self.json)?;
        Ok(Exit::SUCCESS)
    }
}
