//! `stead image rm`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::Args;
use stead_model::ImageName;

/// Remove images. Their files are deleted by the next `stead image gc`.
#[derive(Debug, Args)]
pub struct Rm {
    /// Names of the images to remove.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<ImageName>,
}

impl Run for Rm {
    fn run(self, app: &App) -> Result<Exit> {
        let store = app.host.store()?;
        for name in &self.names {
            if app.host.stores().of(name)?.dir() != store.dir() {
                let hint = format!("run `sudo stead image rm {name}`");
                return Err(Error::failed_hint(format!("image {name} is in the shared store"), hint));
            }
            store.remove(name)?;
        }
        Ok(Exit::SUCCESS)
    }
}
