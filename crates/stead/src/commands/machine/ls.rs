//! `stead machine ls`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use stead_os::chain;
use stead_standalone::{Detached, Summary};

/// The reason for a machine's state is truncated to this many characters in the table.
const MAX_REASON_CHARS: usize = 50;

/// List background machines.
#[derive(Debug, Args)]
pub struct Ls {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Ls {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let mut all = Vec::new();
        for machine in Detached::list(&app.standalone_host())? {
            match machine.summary() {
                Ok(summary) => all.push(summary),
                Err(e) => app.output.print_err(format_args!(
                    "warning: {}; run `stead machine start {}` to regenerate its state; its disks are kept",
                    chain(&e),
                    machine.name()
                )),
            }
        }
        match self.json {
            true => app.output.json(&all)?,
            false => {
                let rows: Vec<Vec<String>> = all.iter().map(row).collect();
                app.output
                    .print(output::table(&["MACHINE", "STATE", "IMAGE", "CPUS", "MEMORY", "PORTS"], &rows))?;
            }
        }
        Ok(Exit::SUCCESS)
    }
}

/// Truncates the reason for a machine's state to fit the table. `stead machine inspect` shows the full text.
fn truncate(reason: &str) -> String {
    let short: String = reason.chars().take(MAX_REASON_CHARS).collect();
    if short.len() < reason.len() { format!("{short}…") } else { short }
}

/// Shortens an image or kernel path to its file name, or to 12 characters if the name is a digest.
fn short_image_name(path: &str) -> String {
    let name = path.rsplit('/').next().unwrap_or(path);
    let is_digest = name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_digest { name[..12].to_owned() } else { name.to_owned() }
}

fn row(machine: &Summary) -> Vec<String> {
    let phase = format!("{:?}", machine.phase).to_lowercase();
    // Use only the first line, because an error may include console output.
    let reason = machine.reason.as_ref().and_then(|reason| reason.lines().next());
    let publish: Vec<String> = machine.publish.iter().map(ToString::to_string).collect();
    vec![
        machine.name.to_string(),
        reason.map_or(phase.clone(), |reason| format!("{phase}: {}", truncate(reason))),
        short_image_name(&machine.boots),
        machine.cpus.map_or_else(|| "-".to_owned(), |cpus| cpus.to_string()),
        machine.memory.map_or_else(|| "-".to_owned(), |memory| memory.to_string()),
        publish.join(" "),
    ]
}
