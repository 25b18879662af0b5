//! `stead machine adjust`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::{Args, ValueHint};
use stead_cluster::alone::{detached::Detached, devices::Adjustment};
use stead_model::{
    Bytes, NodeName,
    machine::{DiskWord, NicWord},
};

/// Change limits of a machine's devices while it runs, and for later.
///
/// The words are those of `stead machine run`; a limit that is not named any more is lifted. The guest learns the new size of a disk
/// that has grown.
///
/// Example: stead machine adjust web --disk data.img:bytes=10MiB/s
#[derive(Debug, Args)]
pub struct Adjust {
    /// The machine.
    name: NodeName,
    #[command(flatten)]
    limits: Words,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct Words {
    /// One of its disks, with its limits; may be repeated.
    #[arg(long = "disk", value_name = "PATH[:OPTION]", value_hint = ValueHint::FilePath)]
    disks: Vec<DiskWord>,
    /// One of its interfaces, with its limits; may be repeated.
    #[arg(long = "nic", value_name = "WORD[:OPTION]")]
    nics: Vec<NicWord>,
    /// Memory that this host takes back.
    #[arg(long, value_name = "SIZE")]
    balloon: Option<Bytes>,
}

impl Run for Adjust {
    fn run(self, app: &App) -> Result<Exit> {
        let machine = Detached::find(&app.host, &self.name)?;
        let here = |disk: DiskWord| DiskWord { path: app.context.absolute(&disk.path), ..disk };
        let disks = self.limits.disks.into_iter().map(here).collect();
        let nics = self.limits.nics.into_iter().map(|nic| super::attach::expand_nic(app, nic)).collect();
        let wanted = Adjustment { disks, nics, balloon: self.limits.balloon };
        app.wait(async { Ok(machine.adjust(&wanted).await?) })?;
        Ok(Exit::SUCCESS)
    }
}
