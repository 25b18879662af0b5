//! `stead image pxe`.

use super::disk::{Common, note_missing_spec};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_image::boot_media::pxe;

/// Write network boot files for iPXE: a script, a kernel and an initrd.
///
/// Serve the directory with any web server and have machines load `boot.ipxe`. A spec passed with --spec is embedded in
/// the initrd, where anyone who can reach the server can read it. Use `stead cluster serve` to give each machine its own spec
/// privately, and for an image with overlays, which this command refuses.
#[derive(Debug, Args)]
pub struct Pxe {
    #[command(flatten)]
    common: Common,
}

impl Run for Pxe {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (typed, to) = self.common.output(app, ".pxe");
        let options = pxe::Options { spec: self.common.spec(app)?, arguments: self.common.arguments(app)? };
        pxe::write(&self.common.image(app)?, &options, &to)?;
        app.output.print(format!("{}/boot.ipxe\n", typed.display()))?;
        if options.spec.is_none() {
            note_missing_spec(app, ", or boot the machine with `stead cluster serve`");
        }
        Ok(Exit::SUCCESS)
    }
}
