//! `stead machine stats`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use futures_util::future::join_all;
use serde::Serialize;
use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    thread,
    time::{Duration, Instant},
};
use stead_machine::{backend, backend::Traffic, machine::Machine};
use stead_model::{Bytes, NodeName};
use stead_standalone::{Detached, Summary};

/// The period over which CPU usage is measured.
const SAMPLE_PERIOD: Duration = Duration::from_millis(500);
/// CPU times in /proc are in `USER_HZ` ticks, and there are always 100 ticks per second (proc_pid_stat(5)).
const TICKS_PER_S: f64 = 100.0;
/// The unit of `st_blocks`, in bytes (stat(2)).
const BLOCK: u64 = 512;

/// Show the CPU, memory and disk usage of running machines.
#[derive(Debug, Args)]
pub struct Stats {
    /// Names of the machines [default: all]
    names: Vec<NodeName>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The host resources that one machine uses.
#[derive(Serialize)]
struct Usage {
    name: NodeName,
    /// CPU usage, where 100 means one fully used CPU.
    cpu_percent: f64,
    /// Resident memory of the machine's process.
    memory: Bytes,
    /// Space used by the machine's state directory, including its root disk.
    disk: Bytes,
    /// Disk and network traffic since boot, if the backend reports it.
    #[serde(skip_serializing_if = "Option::is_none")]
    traffic: Option<Traffic>,
}

impl Run for Stats {
    fn run(self, app: &App) -> Result<Exit> {
        let machines: Vec<Detached> = match self.names.is_empty() {
            true => Detached::list(&app.standalone_host())?,
            false => self.names.iter().map(|name| super::find(app, name)).collect::<Result<_, _>>()?,
        };
        let mut running = Vec::new();
        for machine in &machines {
            let summary: Summary = machine.summary()?;
            if let Some((pid, ticks)) = summary.pid.and_then(|pid| Some((pid, ticks(pid)?))) {
                running.push((machine, pid, ticks, Instant::now()));
            }
        }
        if !running.is_empty() {
            thread::sleep(SAMPLE_PERIOD);
        }
        let specs = running.iter().map(|(machine, ..)| machine.spec()).collect::<Result<Vec<_>, _>>()?;
        let count = async |spec: &Option<Machine>| backend::traffic(spec.as_ref()?).await;
        let counts = app.block_on(async { Ok(join_all(specs.iter().map(count)).await) })?;
        let usages: Vec<Usage> = running
            .into_iter()
            .zip(counts)
            .filter_map(|((machine, pid, before, since), traffic)| {
                let ran = (ticks(pid)? - before) / TICKS_PER_S;
                Some(Usage {
                    name: machine.name().clone(),
                    cpu_percent: (ran / since.elapsed().as_secs_f64() * 1000.0).round() / 10.0,
                    memory: resident(pid)?,
                    disk: allocated(machine.dir()),
                    traffic,
                })
            })
            .collect();
        if self.json {
            app.output.json(&usages)?;
            return Ok(Exit::SUCCESS);
        }
        let mut titles = vec!["MACHINE", "CPU", "MEMORY", "DISK"];
        let has_counts = usages.iter().any(|one| one.traffic.is_some());
        let has_packets =
            usages.iter().filter_map(|one| one.traffic).any(|traffic| traffic.received.is_some());
        if has_counts {
            titles.extend(["READ", "WRITTEN"]);
        }
        if has_packets {
            titles.extend(["RECEIVED", "SENT"]);
        }
        let row = |one: &Usage| {
            let percent = format!("{:.1} %", one.cpu_percent);
            let mut row =
                vec![one.name.to_string(), percent, output::size(one.memory.0), output::size(one.disk.0)];
            if has_counts {
                let counts = one.traffic.map(|t| [Some(t.read), Some(t.written), t.received, t.sent]);
                let columns = if has_packets { 4 } else { 2 };
                let shown =
                    counts.unwrap_or_default().map(|n| n.map_or("-".to_owned(), |n| output::size(n.0)));
                row.extend(shown.into_iter().take(columns));
            }
            row
        };
        let rows: Vec<Vec<String>> = usages.iter().map(row).collect();
        app.output.print(output::table(&titles, &rows))?;
        Ok(Exit::SUCCESS)
    }
}

/// Returns the CPU time of a process in ticks, or `None` if it has exited.
fn ticks(pid: i32) -> Option<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Split after the command name, which may contain spaces and parentheses.
    let mut fields = text.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
    let mut next = || fields.next()?.parse::<f64>().ok();
    Some(next()? + next()?)
}

fn resident(pid: i32) -> Option<Bytes> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(Bytes(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10))
}

fn allocated(dir: &Path) -> Bytes {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    Bytes(files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.blocks() * BLOCK).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_and_memory_of_a_process_are_read() {
        let me = std::process::id() as i32;
        let before = ticks(me).unwrap();
        let until = Instant::now() + Duration::from_secs(30);
        while ticks(me).unwrap() == before {
            assert!(Instant::now() < until);
        }
        assert!(resident(me).unwrap() > Bytes(100 << 10));
        assert!(ticks(i32::MAX).is_none() && resident(i32::MAX).is_none());
    }
}
