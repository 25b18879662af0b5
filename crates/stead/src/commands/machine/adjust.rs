//! `stead machine adjust`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::{Args, ValueHint};
use stead_core::{Bytes, NodeName};
use stead_spec::machine::{DiskArg, NicArg};
use stead_standalone::Adjustment;

/// Change a machine's rate limits or balloon size; the change persists.
///
/// Devices use the same syntax as in `stead machine run`. Limits that you omit are removed. If a disk image was
/// resized, the guest is notified of the new size.
///
/// Example: stead machine adjust web --disk data.img:bytes=10MiB/s
#[derive(Debug, Args)]
pub struct Adjust {
    /// Name of the machine.
    name: NodeName,
    #[command(flatten)]
    limits: LimitArgs,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct LimitArgs {
    /// An attached disk and its new rate limits; may be repeated.
    #[arg(long = "disk", value_name = "PATH[:OPTION]", value_hint = ValueHint::FilePath)]
    disks: Vec<DiskArg>,
    /// An attached NIC and its new rate limits; may be repeated.
    #[arg(long = "nic", value_name = "WORD[:OPTION]")]
    nics: Vec<NicArg>,
    /// Amount of memory to reclaim from the guest.
    #[arg(long, value_name = "SIZE")]
    balloon: Option<Bytes>,
}

impl Run for Adjust {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let absolute = |disk: DiskArg| DiskArg { path: app.context.absolute(&disk.path), ..disk };
        let disks = self.limits.disks.into_iter().map(absolute).collect();
        let nics = self.limits.nics.into_iter().map(|nic| super::attach::expand_nic(app, nic)).collect();
        let adjustment = Adjustment { disks, nics, balloon: self.limits.balloon };
        let warn = |text| app.output.print_err(format_args!("warning: {text}"));
        app.block_on(async { Ok(machine.adjust(&adjustment, warn).await?) })?;
        Ok(Exit::SUCCESS)
    }
}
