//! `stead machine attach`, and the device arguments that it shares with `detach`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::{Args, ValueHint};
use stead_core::NodeName;
use stead_spec::machine::{DiskArg, NicArg, NicKind};
use stead_standalone::Devices;

/// Hotplug disks or NICs (QEMU only); the change persists.
///
/// Devices use the same syntax as in `stead machine run`. A NIC must connect to a tap device or a switch. The command
/// prints each disk's device path in the guest. The path may change at the next start, so mount the disk by file system
/// label or UUID.
///
/// Example: stead machine attach web --disk data.img
#[derive(Debug, Args)]
pub struct Attach {
    /// Name of the machine.
    name: NodeName,
    #[command(flatten)]
    devices: DeviceArgs,
}

/// The `--disk` and `--nic` arguments.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct DeviceArgs {
    /// A disk image or block device; may be repeated.
    #[arg(long = "disk", value_name = "PATH[:ro][:OPTION]", value_hint = ValueHint::FilePath)]
    disks: Vec<DiskArg>,
    /// A NIC: `switch:SOCKET` or the name of a tap device; may be repeated.
    #[arg(long = "nic", value_name = "WORD[/MAC][:OPTION]")]
    nics: Vec<NicArg>,
}

impl DeviceArgs {
    /// Resolves the paths against the current directory.
    pub fn resolve(self, app: &App) -> Devices {
        let absolute = |disk: DiskArg| DiskArg { path: app.context.absolute(&disk.path), ..disk };
        Devices {
            disks: self.disks.into_iter().map(absolute).collect(),
            nics: self.nics.into_iter().map(|nic| expand_nic(app, nic)).collect(),
        }
    }
}

/// Expands `~` in the socket path of the switch that a NIC connects to.
pub fn expand_nic(app: &App, mut nic: NicArg) -> NicArg {
    if let (NicKind::Switch(socket), Some(home)) = (&mut nic.kind, app.context.tilde(&app.context.directory))
    {
        home.expand(socket);
    }
    nic
}

impl Run for Attach {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let devices = self.devices.resolve(app);
        let warn = |text| app.output.print_err(format_args!("warning: {text}"));
        for name in app.block_on(async { Ok(machine.attach(devices, warn).await?) })? {
            app.output.print(format!("{name}\n"))?;
        }
        Ok(Exit::SUCCESS)
    }
}
