//! `stead switch`: one module per subcommand.

mod fault;
mod run;
mod status;

use crate::{
    cli::{App, Exit, Run, subcommands},
    error::Result,
};
use clap::Args;
use stead_switch::{control::PortStatus, fault::Faults};

/// Connect machines with a rootless Ethernet switch.
///
/// Start the switch, then attach machines with `stead machine run IMAGE --nic switch:SOCKET`. The switch provides no
/// DHCP or internet access, so give the machines static addresses, or give one of them a second NIC.
#[derive(Debug, Args)]
pub struct Switch {
    #[command(subcommand)]
    subcommand: Subcommand,
}

subcommands! {
    Run(run::Start),
    Status(status::Status),
    Fault(fault::Fault),
}

impl Run for Switch {
    fn run(self, app: &App) -> Result<Exit> {
        self.subcommand.run(app)
    }
}

/// Describes a port's faults, such as `delay 20ms`. The two directions are listed separately if their faults differ.
fn faults(port: &PortStatus) -> String {
    let (from, to) = (port.from.faults, port.to.faults);
    let is_good = |faults| faults == Faults::default();
    match (is_good(from), is_good(to)) {
        _ if from == to => from.to_string(),
        (true, _) => format!("to machine: {to}"),
        (_, true) => format!("from machine: {from}"),
        _ => format!("from machine: {from}; to machine: {to}"),
    }
}
