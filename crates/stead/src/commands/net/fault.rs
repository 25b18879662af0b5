//! `stead net fault`.

use super::{show, show_partitions};
use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
    fault_args::FaultArgs,
    progress,
};
use clap::Args;
use stead_core::ClusterName;

/// Add or remove faults of a link. `stead fault` injects every kind of fault.
///
/// Faults apply in both directions, so a delay of 20ms adds 40ms to a round trip. The output shows whether the faults
/// are applied by the host kernel or by Stead's userspace fallback.
///
/// Example: stead net fault lab router1:eth2 --delay 20ms --loss 1%
#[derive(Debug, Args)]
#[command(override_usage = "stead net fault [OPTIONS] [CLUSTER] <LINK> <FAULTS>")]
pub struct Fault {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Link name, `NODE:INTERFACE` or `NODE:NETWORK`.
    link: String,
    /// Affect only the frames that the node sends. If the link is given by name, this means the link's first node.
    #[arg(long)]
    one_way: bool,
    /// Remove the interface's carrier, like unplugging its cable. Undo it with --up. Requires the namespace
    /// or qemu backend.
    #[arg(long, group = "change", conflicts_with_all = ["one_way", "up"])]
    no_carrier: bool,
    #[command(flatten)]
    faults: FaultArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Fault {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Link;

    fn run(self, app: &App) -> Result<Exit> {
        let change = self.faults.change();
        let is_up = change.down == Some(false);
        let no_carrier = (self.no_carrier || is_up).then_some(self.no_carrier);
        let state = app.block_on(progress::show(app, async |events| {
            Ok(stead_faults::change_link(
                &app.host,
                &self.cluster,
                &self.link,
                stead_faults::LinkChange { faults: change, one_way: self.one_way, no_carrier },
                events,
            )
            .await?)
        }))?;
        if self.json {
            return super::show_json(app, &self.cluster);
        }
        if state.wires.is_empty() {
            app.output.print(format!("{}: no faults\n", self.link))?;
        }
        show(app, &state.wires)?;
        show_partitions(app, &self.cluster, &state)
    }
}
