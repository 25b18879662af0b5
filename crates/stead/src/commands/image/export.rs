//! `stead image export`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    output,
};
use clap::{Args, ValueHint};
use std::{fs::File, io, path::PathBuf};
use stead_core::ImageName;
use stead_image::oci::export;

/// Export a container image as an OCI archive or directory.
///
/// The archive is a tar file of an OCI layout. Both current and older versions of `docker load` and `podman load`
/// accept it. In skopeo, use `oci-archive:FILE` for the archive and `oci:DIR` for the directory.
#[derive(Debug, Args)]
pub struct Export {
    /// Name of an image built from a recipe with `kind: container`.
    name: ImageName,
    /// Output file, or `-` for stdout. A path that ends in a slash creates a new directory [default: NAME.tar]
    #[arg(short, long, value_name = "FILE|DIR/|-", value_hint = ValueHint::AnyPath)]
    output: Option<PathBuf>,
}

impl Run for Export {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (archive, size) = super::archive(app, &self.name)?;
        let typed = self.output.unwrap_or_else(|| format!("{}.tar", self.name).into());
        if typed.as_os_str() == "-" {
            return to_standard_output(app, &archive);
        }
        let to = app.context.absolute(&typed);
        if typed.as_os_str().as_encoded_bytes().ends_with(b"/") || to.is_dir() {
            export::directory(&archive, &to)?;
        } else {
            export::archive(&archive, &to)?;
        }
        app.output.print(format!("image {}: {}, {}\n", self.name, typed.display(), output::size(size)))?;
        Ok(Exit::SUCCESS)
    }
}

fn to_standard_output(app: &App, archive: &std::path::Path) -> Result<Exit> {
    if app.context.terminals.stdout {
        return Err(Error::bad_input(
            "refusing to write an archive to a terminal; redirect stdout or pass --output FILE",
        ));
    }
    match io::copy(&mut File::open(archive)?, &mut app.output.out()) {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Err(Error::BrokenPipe),
        other => Ok(other.map(|_| Exit::SUCCESS)?),
    }
}
