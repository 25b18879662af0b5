//! Works out how long each step of a machine's last boot took.

use super::{Detached, usage::stat_field};
use crate::error::{Result, StandaloneError};
use serde::Serialize;
use std::fs;
use stead_machine::backend;
use stead_spec::agent::{EventKind, ExecRequest, TimelineEvent};

/// Process start times in /proc are in `USER_HZ` ticks, which are always 10 ms (proc_pid_stat(5)).
const MS_PER_TICK: u64 = 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BootStep {
    pub what: String,
    /// Time from the start of the machine's process to the end of this step.
    pub at_ms: u64,
    pub took_ms: u64,
}

impl Detached {
    /// Returns the steps of a running machine's last boot.
    pub async fn boot_steps(&self) -> Result<Vec<BootStep>> {
        let (agent, pid) = (self.agent()?, self.summary()?.pid);
        let output = agent.exec(&ExecRequest::new(["cat", "/proc/uptime"])).await?.collect(b"").await;
        let uptime = output
            .ok()
            .and_then(|output| parse_uptime_ms(&output.stdout))
            .ok_or(StandaloneError::NoUptime)?;
        let status = agent.status().await?;
        let age = pid.and_then(age).ok_or_else(|| StandaloneError::NoProcess(self.name.clone()))?;
        let spec = self.spec()?.ok_or_else(|| StandaloneError::NotRunning(self.name.clone()))?;
        let first = backend::before_kernel(spec.backend);
        let after = |age: u64| steps(first, age, uptime, status.uptime_ms, &status.timeline);
        Ok(if !spec.backend.has_kernel() {
            // A namespace machine has no firmware or kernel step.
            after(age).split_off(2)
        } else if age < uptime {
            // After a resume, the process is younger than the guest, so the time before the kernel is unknown.
            after(uptime).split_off(1)
        } else {
            after(age)
        })
    }
}

/// Returns the age of a host process in milliseconds.
fn age(pid: i32) -> Option<u64> {
    let started = stat_field(pid, 22)?;
    parse_uptime_ms(&fs::read_to_string("/proc/uptime").ok()?)?.checked_sub(started * MS_PER_TICK)
}

/// Parses the first field of `/proc/uptime` as milliseconds.
fn parse_uptime_ms(uptime: &str) -> Option<u64> {
    Some((uptime.split(' ').next()?.parse::<f64>().ok()? * 1000.0) as u64)
}

/// Returns the boot steps up to the point where all services are running. `first` names the step before the kernel.
///
/// `age`, `kernel` and `init` are the uptimes in milliseconds of the machine's process, its kernel and its init,
/// sampled at the same time.
fn steps(first: &str, age: u64, kernel: u64, init: u64, timeline: &[TimelineEvent]) -> Vec<BootStep> {
    let firmware = age.saturating_sub(kernel);
    let init_began = age.saturating_sub(init).max(firmware);
    let of_node = timeline.iter().map(|event| (event.event.clone(), init_began + event.at_ms, event.kind));
    let begin =
        [(first.to_owned(), firmware, EventKind::Boot), ("kernel".to_owned(), init_began, EventKind::Boot)];
    let mut steps: Vec<BootStep> = Vec::new();
    for (what, at_ms, kind) in begin.into_iter().chain(of_node) {
        let before = steps.last().map_or(0, |step| step.at_ms);
        steps.push(BootStep { what, at_ms, took_ms: at_ms.saturating_sub(before) });
        if kind == EventKind::Running {
            break;
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_follow_each_other_from_the_process_to_the_services() {
        let event = |at_ms, kind, event: &str| TimelineEvent { at_ms, kind, event: event.to_owned() };
        let timeline = [
            event(20, EventKind::Boot, "init began"),
            event(300, EventKind::Boot, "root <mounted>"),
            event(900, EventKind::Running, "running"),
            event(5000, EventKind::ServiceEnded, "service x ended"),
        ];
        let steps = steps("QEMU and firmware", 10_000, 9_500, 6_000, &timeline);
        let took: Vec<(&str, u64)> = steps.iter().map(|step| (step.what.as_str(), step.took_ms)).collect();
        assert_eq!(
            took,
            [
                ("QEMU and firmware", 500),
                ("kernel", 3500),
                ("init began", 20),
                ("root <mounted>", 280),
                ("running", 600)
            ]
        );
        assert_eq!(steps[4].at_ms, 4900);
    }
}
