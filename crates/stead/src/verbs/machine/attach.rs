//! `stead machine attach`, and the devices that `detach` takes away again.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::{Args, ValueHint};
use stead_cluster::alone::{detached::Detached, devices::Devices};
use stead_model::{
    NodeName,
    machine::{DiskWord, NicKind, NicWord},
};

/// Give a machine more disks and interfaces while it runs, and for later (QEMU).
///
/// The words are those of `stead machine run`. Prints what an image calls the disk. That may change at the next start: mount it by
/// the name or identifier of its filesystem. Interfaces are taps and switches.
///
/// Example: stead machine attach web --disk data.img
#[derive(Debug, Args)]
pub struct Attach {
    /// The machine.
    name: NodeName,
    #[command(flatten)]
    devices: Words,
}

/// Devices, as they are typed.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct Words {
    /// A file or block device as a disk; may be repeated.
    #[arg(long = "disk", value_name = "PATH[:ro][:OPTION]", value_hint = ValueHint::FilePath)]
    disks: Vec<DiskWord>,
    /// An interface: `switch:SOCKET`, or the name of a tap; may be repeated.
    #[arg(long = "nic", value_name = "WORD[/MAC][:OPTION]")]
    nics: Vec<NicWord>,
}

impl Words {
    /// With the paths of disks as seen from here.
    pub fn here(self, app: &App) -> Devices {
        let here = |disk: DiskWord| DiskWord { path: app.context.absolute(&disk.path), ..disk };
        Devices {
            disks: self.disks.into_iter().map(here).collect(),
            nics: self.nics.into_iter().map(|nic| expand_nic(app, nic)).collect(),
        }
    }
}

/// A NIC from the command line, with `~` expanded in the path of its switch.
pub fn expand_nic(app: &App, mut nic: NicWord) -> NicWord {
    if let (NicKind::Switch(socket), Some(home)) = (&mut nic.kind, app.context.tilde(&app.context.directory))
    {
        home.expand(socket);
    }
    nic
}

impl Run for Attach {
    fn run(self, app: &App) -> Result<Exit> {
        let machine = Detached::find(&app.host, &self.name)?;
        let devices = self.devices.here(app);
        for name in app.wait(async { Ok(machine.attach(devices).await?) })? {
            app.output.print(format!("{name}\n"))?;
        }
        Ok(Exit::SUCCESS)
    }
}
