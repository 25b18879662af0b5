//! `stead net switch`: one module per subcommand.

mod fault;
mod partition;
mod run;
mod status;

use crate::cli::command_group;
use std::collections::BTreeMap;
use stead_switch::{
    control::{PortStatus, Status},
    fault::Faults,
};

command_group! {
    /// Connect machines with a rootless Ethernet switch.
    ///
    /// Start the switch, then attach machines with `stead machine run IMAGE --nic switch:SOCKET`. The switch provides no
    /// DHCP or internet access, so give the machines static addresses, or give one of them a second NIC.
    Switch {
        Run(run::Start),
        Status(status::Status),
        Fault(fault::Fault),
        Partition(partition::Partition),
    }
}

/// Describes the partition, such as `partition: web,db | 3 | all other ports`. Returns `None` if there is none.
fn partition_line(status: &Status) -> Option<String> {
    let mut groups: BTreeMap<usize, Vec<String>> = BTreeMap::new();
    for (group, port) in status.ports.iter().filter_map(|port| Some((port.group?, port))) {
        groups.entry(group).or_default().push(port.name.clone().unwrap_or_else(|| port.number.to_string()));
    }
    let sides: Vec<String> = groups.values().map(|names| names.join(",")).collect();
    (!sides.is_empty()).then(|| format!("partition: {} | all other ports\n", sides.join(" | ")))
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
