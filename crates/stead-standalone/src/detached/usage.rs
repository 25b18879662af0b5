//! Measures the host resources that running machines use.

use super::Detached;
use crate::error::Result;
use futures_util::future::join_all;
use serde::Serialize;
use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};
use stead_core::{Bytes, NodeName};
use stead_machine::{Machine, backend, backend::Traffic};

/// The period over which CPU usage is measured.
const SAMPLE_PERIOD: Duration = Duration::from_millis(500);
/// CPU times in /proc are in `USER_HZ` ticks, and there are always 100 ticks per second (proc_pid_stat(5)).
const TICKS_PER_S: f64 = 100.0;
/// The unit of `st_blocks`, in bytes (stat(2)).
const BLOCK: u64 = 512;

/// The host resources that one machine uses.
#[derive(Debug, Serialize)]
pub struct Usage {
    pub name: NodeName,
    /// CPU usage, where 100 means one fully used CPU.
    pub cpu_percent: f64,
    /// Resident memory of the machine's process.
    pub memory: Bytes,
    /// Space used by the machine's state directory, including its root disk.
    pub disk: Bytes,
    /// Disk and network traffic since boot, if the backend reports it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Traffic>,
}

impl Usage {
    /// Samples the machines for half a second. Machines that are not running are left out.
    pub async fn measure(machines: &[Detached]) -> Result<Vec<Self>> {
        let mut running = Vec::new();
        for machine in machines {
            if let Some((pid, ticks)) = machine.summary()?.pid.and_then(|pid| Some((pid, ticks(pid)?))) {
                running.push((machine, pid, ticks, Instant::now()));
            }
        }
        if !running.is_empty() {
            tokio::time::sleep(SAMPLE_PERIOD).await;
        }
        let specs = running.iter().map(|(machine, ..)| machine.spec()).collect::<Result<Vec<_>>>()?;
        let count = async |spec: &Option<Machine>| backend::traffic(spec.as_ref()?).await;
        let counts = join_all(specs.iter().map(count)).await;
        let usages =
            running.into_iter().zip(counts).filter_map(|((machine, pid, before, since), traffic)| {
                let ran = (ticks(pid)? - before) / TICKS_PER_S;
                Some(Self {
                    name: machine.name().clone(),
                    cpu_percent: (ran / since.elapsed().as_secs_f64() * 1000.0).round() / 10.0,
                    memory: resident(pid)?,
                    disk: allocated(machine.dir()),
                    traffic,
                })
            });
        Ok(usages.collect())
    }
}

/// Returns the CPU time of a process in ticks, or `None` if it has exited.
fn ticks(pid: i32) -> Option<f64> {
    Some((stat_field(pid, 14)? + stat_field(pid, 15)?) as f64)
}

/// Returns a numeric field of `/proc/PID/stat`, numbered as in proc_pid_stat(5).
pub(super) fn stat_field(pid: i32, number: usize) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Split after field 2, the command name, which may contain spaces and parentheses.
    text.rsplit_once(')')?.1.split_ascii_whitespace().nth(number - 3)?.parse().ok()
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
