//! `stead image iso`.

use super::disk::{Common, note_missing_spec};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_image::metal::iso;

/// Write an image as a CD, which boots from a USB stick, too: by BIOS and UEFI.
///
/// The node keeps what it has to keep on a disk of the machine, if that is blank. The medium must stay in the machine.
#[derive(Debug, Args)]
pub struct Iso {
    #[command(flatten)]
    common: Common,
    /// Use the boot loaders that machines with Secure Boot take.
    #[arg(long)]
    secure_boot: bool,
}

impl Run for Iso {
    fn run(self, app: &App) -> Result<Exit> {
        let (typed, to) = self.common.output(app, ".iso");
        let options = iso::Options {
            spec: self.common.spec(app)?,
            arguments: self.common.arguments(app)?,
            secure_boot: self.secure_boot,
        };
        iso::write(&app.host.store()?, &self.common.image(app)?, &options, &to)?;
        app.output.print(format!("{}\n", typed.display()))?;
        if options.spec.is_none() {
            note_missing_spec(app, "");
        }
        Ok(Exit::SUCCESS)
    }
}
