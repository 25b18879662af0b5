//! `stead machine detach`.

use super::attach::DeviceArgs;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_core::NodeName;

/// Hot-unplug disks or NICs (QEMU only); the change persists.
///
/// A disk that is in use cannot be detached. Unmount it in the guest first.
///
/// Example: stead machine detach web --disk data.img
#[derive(Debug, Args)]
pub struct Detach {
    /// Name of the machine.
    name: NodeName,
    #[command(flatten)]
    devices: DeviceArgs,
    /// Detach disks without checking that they are unused, for example on a machine without an agent.
    #[arg(long)]
    force: bool,
}

impl Run for Detach {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let devices = self.devices.resolve(app);
        app.block_on(async { Ok(machine.detach(devices, self.force).await?) })?;
        Ok(Exit::SUCCESS)
    }
}
