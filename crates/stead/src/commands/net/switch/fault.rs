//! `stead net switch fault`.

use super::faults;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fault_args::FaultArgs,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_switch::{control, switch::Direction};

/// Inject or clear faults on a machine's link while the switch is running.
///
/// Faults that you omit are unchanged. Set a fault to 0 to remove it, or use --clear to remove all faults. Without --to
/// or --from, the change applies to both directions, so a delay of 20ms adds 40ms to a round trip. Only --jitter and
/// --reorder change the order of frames.
#[derive(Debug, Args)]
#[command(override_usage = "stead net switch fault <SOCKET> <PORT> [--to|--from] <FAULTS>")]
pub struct Fault {
    /// Path of the switch's socket.
    #[arg(value_hint = ValueHint::AnyPath)]
    socket: PathBuf,
    /// A port number or machine name.
    port: String,
    /// Apply only to traffic to the machine.
    #[arg(long)]
    to: bool,
    /// Apply only to traffic from the machine.
    #[arg(long)]
    from: bool,
    #[command(flatten)]
    faults: FaultArgs,
}

impl Run for Fault {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let directions = [(self.from, Direction::From), (self.to, Direction::To)];
        let directions = directions
            .into_iter()
            .filter(|(is_named, _)| *is_named)
            .map(|(_, direction)| direction)
            .collect();
        let port =
            control::fault(&app.context.absolute(&self.socket), self.port, directions, self.faults.change())?;
        app.output.print(format!("port {}: {}\n", port.number, faults(&port)))?;
        Ok(Exit::SUCCESS)
    }
}
