//! `stead image pxe`.

use super::disk::{Common, note_missing_spec};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_image::metal::pxe;

/// Write an image as files for a web server, from which iPXE boots it: a script, a kernel and an initrd.
///
/// Have machines load `boot.ipxe`. A spec that is given here is in the initrd, for everybody who asks the server: `stead serve` gives each
/// machine its own, and only to that machine.
#[derive(Debug, Args)]
pub struct Pxe {
    #[command(flatten)]
    common: Common,
}

impl Run for Pxe {
    fn run(self, app: &App) -> Result<Exit> {
        let (typed, to) = self.common.output(app, ".pxe");
        let options = pxe::Options { spec: self.common.spec(app)?, arguments: self.common.arguments(app)? };
        pxe::write(&self.common.image(app)?, &options, &to)?;
        app.output.print(format!("{}/boot.ipxe\n", typed.display()))?;
        if options.spec.is_none() {
            note_missing_spec(app, ", or have `stead serve` boot its machine");
        }
        Ok(Exit::SUCCESS)
    }
}
