//! `stead image rootfs`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    output,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_core::{Bytes, ImageName};
use stead_image::boot_media::filesystem;

/// Write an instance image as a raw ext4 disk, for an OpenNebula datastore. Requires root.
#[derive(Debug, Args)]
pub struct Rootfs {
    /// Name of an image built from a recipe with `kind: instance`.
    name: ImageName,
    /// File to create; an existing file is never overwritten [default: NAME.raw]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    output: Option<PathBuf>,
    /// Size of the disk [default: twice the size of the files, plus 256MiB]
    #[arg(long, value_name = "SIZE")]
    size: Option<Bytes>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Rootfs {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let store = app.host.stores().of(&self.name)?;
        let Some(image) = store.manifest(&self.name)?.1.instance else {
            return Err(Error::bad_input_hint(
                format!("image {} is not an instance image", self.name),
                "instance images are built from recipes with `kind: instance`, such as debian-12",
            ));
        };
        if !app.context.is_root {
            return Err(Error::bad_input("writing a root filesystem requires root, to preserve file owners"));
        }
        let typed = self.output.unwrap_or_else(|| format!("{}.raw", self.name).into());
        let path = app.context.absolute(&typed);
        let size = filesystem::write(&store, &image, self.size, &path)?;
        if self.json {
            app.output.json(&serde_json::json!({ "path": path.to_string_lossy(), "size_bytes": size.0 }))?;
        } else {
            app.output.print(format!("{}: {}\n", typed.display(), output::size(size.0)))?;
        }
        Ok(Exit::SUCCESS)
    }
}
