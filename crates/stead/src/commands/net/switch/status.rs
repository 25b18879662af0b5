//! `stead net switch status`.

use super::{faults, partition_line};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output::{size, table},
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_switch::{
    control,
    control::{DirectionStatus, PortStatus},
};

/// Show a switch's ports, traffic, faults and learned MAC addresses.
///
/// LOST counts frames discarded by injected faults. DROPPED counts frames discarded because a machine did not read fast
/// enough.
#[derive(Debug, Args)]
pub struct Status {
    /// Path of the switch's socket.
    #[arg(value_hint = ValueHint::AnyPath)]
    socket: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Status {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let status = control::status(&app.context.absolute(&self.socket))?;
        if self.json {
            app.output.json(&status)?;
            return Ok(Exit::SUCCESS);
        }
        let rows: Vec<Vec<String>> = status.ports.iter().map(row).collect();
        let header = ["PORT", "MACHINE", "PROCESS", "SENT", "RECEIVED", "LOST", "DROPPED", "FAULTS"];
        let mut text = table(&header, &rows);
        text.extend(partition_line(&status));
        if !status.addresses.is_empty() {
            let rows = status.addresses.iter().map(|learnt| {
                let vlan = if learnt.vlan == 0 { "-".to_owned() } else { learnt.vlan.to_string() };
                vec![
                    learnt.address.to_string(),
                    vlan,
                    learnt.port.to_string(),
                    format!("{} s ago", learnt.age_s),
                ]
            });
            text.push('\n');
            text.push_str(&table(&["ADDRESS", "VLAN", "PORT", "SEEN"], &rows.collect::<Vec<_>>()));
        }
        let (ports, seed) = (status.size, status.seed);
        text.push_str(&format!("\n{ports} ports, process {}, seed {seed}\n", status.pid));
        app.output.print(text)?;
        Ok(Exit::SUCCESS)
    }
}

fn row(port: &PortStatus) -> Vec<String> {
    let traffic =
        |direction: &DirectionStatus| format!("{} frames, {}", direction.frames, size(direction.bytes));
    let sum = |of: fn(&DirectionStatus) -> u64| (of(&port.from) + of(&port.to)).to_string();
    let process = match port.pid {
        Some(pid) => pid.to_string(),
        None if port.is_connected => "?".to_owned(),
        None => "disconnected".to_owned(),
    };
    vec![
        port.number.to_string(),
        port.name.as_ref().map_or("-".to_owned(), |name| match port.is_trunk {
            true => format!("{name} (trunk)"),
            false => name.clone(),
        }),
        process,
        traffic(&port.from),
        traffic(&port.to),
        sum(|direction| direction.lost),
        sum(|direction| direction.dropped),
        faults(port),
    ]
}
