//! `stead net`: commands for the links between a cluster's nodes, the host's firewall, and standalone switches.

mod capture;
mod connect;
mod fault;
mod firewall;
mod graph;
mod heal;
mod partition;
mod play;
mod status;
mod switch;
mod trace;

use crate::{
    cli::{App, Exit, command_group},
    error::{Error, Result},
    output,
};
use stead_core::ClusterName;
use stead_network::faults::{WireState, WiresState};
use stead_operations::lab::Lab;

command_group! {
    /// Draw, trace and test networks, and manage links, firewalls and switches.
    ///
    /// Refer to a link by its name in the cluster file (`r1-r2`), or by a node and its interface or network (`node1:eth1`,
    /// `node1:lan`).
    Net {
        Graph(graph::Graph),
        Capture(capture::Capture),
        Trace(trace::Trace),
        Connect(connect::Connect),
        Status(status::Status),
        Fault(fault::Fault),
        Partition(partition::Partition),
        Heal(heal::Heal),
        Play(play::Play),
        Firewall(firewall::Firewall),
        Switch(switch::Switch),
    }
}

fn applied(app: &App, cluster: &ClusterName) -> WiresState {
    stead_network::faults::state(&app.host.layout(cluster).network())
}

/// Prints one line for each partition. Fails if the supervisor reports an error that belongs to no link.
fn show_partitions(app: &App, cluster: &ClusterName, state: &WiresState) -> Result<Exit> {
    if !state.partitions.is_empty() {
        let lab = Lab::open(&app.host, cluster)?;
        state.partitions.iter().try_for_each(|partition| app.output.print(lab.describe(partition) + "\n"))?;
    }
    state.error.clone().map_or(Ok(Exit::SUCCESS), |reason| Err(Error::failed(reason)))
}

/// Prints each link with its faults and the backend that applies them. Fails if a fault could not be applied.
fn show(app: &App, wires: &[WireState]) -> Result<Exit> {
    let row =
        |wire: &WireState| vec![wire.wire.name.clone(), wire.faults.to_string(), wire.backend.to_string()];
    let rows: Vec<Vec<String>> = wires.iter().map(row).collect();
    if !rows.is_empty() {
        app.output.print(output::table(&["LINK", "FAULTS", ""], &rows))?;
    }
    match wires.iter().find_map(|wire| Some((&wire.wire.name, wire.error.as_ref()?))) {
        Some((wire, reason)) => Err(Error::failed(format!("{wire}: {reason}"))),
        None => Ok(Exit::SUCCESS),
    }
}

/// Prints all faults of a cluster, as `stead heal --json` does.
fn show_json(app: &App, cluster: &ClusterName) -> Result<Exit> {
    super::fault::show(app, &stead_faults::list(&app.host.layout(cluster)), true)
}
