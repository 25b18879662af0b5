//! `stead image iso`.

use super::disk::{Common, note_missing_spec};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_image::boot_media::iso;

/// Write a bootable ISO image for a CD or USB stick (BIOS and UEFI).
///
/// The node stores its persistent data on one of the machine's disks, but only if that disk is blank. The CD or USB
/// stick must stay in the machine.
#[derive(Debug, Args)]
pub struct Iso {
    #[command(flatten)]
    common: Common,
    /// Use signed boot loaders for machines with Secure Boot.
    #[arg(long)]
    secure_boot: bool,
}

impl Run for Iso {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (typed, to) = self.common.output(app, ".iso");
        let options = iso::Options {
            spec: self.common.spec(app)?,
            arguments: self.common.arguments(app)?,
            secure_boot: self.secure_boot,
        };
        iso::write(&self.common.store(app)?, &self.common.image(app)?, &options, &to)?;
        app.output.print(format!("{}\n", typed.display()))?;
        if options.spec.is_none() {
            note_missing_spec(app, "");
        }
        Ok(Exit::SUCCESS)
    }
}
