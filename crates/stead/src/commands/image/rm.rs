//! `stead image rm`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::Args;
use std::collections::BTreeSet;
use stead_core::ImageName;
use stead_image::ImageError;

/// Remove images. Their files are deleted by the next `stead image gc`.
#[derive(Debug, Args)]
pub struct Rm {
    /// Names of the images to remove.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<ImageName>,
    /// Print what would be deleted, without changing anything.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Rm {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let store = app.host.store()?;
        // Check all names first, so that a mistyped one removes nothing.
        for name in &self.names {
            if app.host.stores().of(name)?.dir() != store.dir() {
                let hint = format!("run `sudo stead image rm {name}`");
                return Err(Error::failed_hint(format!("image {name} is in the shared store"), hint));
            }
            if !app.host.stores().contains(name)? {
                return Err(ImageError::NoImage { name: name.clone() }.into());
            }
        }
        for name in BTreeSet::from_iter(&self.names) {
            match self.dry_run {
                true => app.output.print(format!("would remove image {name}\n"))?,
                false => store.remove(name)?,
            }
        }
        Ok(Exit::SUCCESS)
    }
}
