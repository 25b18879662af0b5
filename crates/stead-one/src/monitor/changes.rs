//! Reduces the status probe's output to the states that have changed.
//!
//! The probe runs every few seconds, and oned writes to its database for each VM that is listed (`_vm_state` in its
//! InformationManager.cc). Like OpenNebula's own probes, it therefore lists all VMs only once in SYNC_STATE_VM seconds.

use super::{report::SYNC_HEADER, saved};
use crate::context::Context;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long a new state is repeated. oned ignores a VM's state for 30 s after it has started or stopped the VM.
const REPEAT_S: u64 = 60;

/// The probe's earlier output. Times are in seconds since boot.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Sent {
    synced_at: Option<u64>,
    /// The lines of the last complete report, each with the time at which it first appeared.
    lines: BTreeMap<String, u64>,
}

/// Returns the part of a complete status report that is due, and records it as sent.
pub(crate) fn due_states(context: &Context, report: &str, sync_period_s: u64) -> String {
    let file = context.run.join(format!("states-{}.json", context.driver().name()));
    let mut sent: Sent = saved::load(&file);
    let due = sent.update(report, sync_period_s, saved::uptime().as_secs());
    saved::save(&file, &sent);
    due
}

impl Sent {
    fn update(&mut self, report: &str, sync_period_s: u64, now: u64) -> String {
        let before = std::mem::take(&mut self.lines);
        let mut changes = String::new();
        for line in report.trim_start_matches(SYNC_HEADER).split_inclusive('\n') {
            let since = before.get(line).copied();
            // oned logs each state that it ignores, and RUNNING normally follows its own action.
            let is_repeated =
                |since| now.saturating_sub(since) < REPEAT_S && !line.contains("STATE=\"RUNNING\"");
            if since.is_none_or(is_repeated) {
                changes.push_str(line);
            }
            self.lines.insert(line.to_owned(), since.unwrap_or(now));
        }
        if self.synced_at.is_some_and(|at| now.saturating_sub(at) < sync_period_s) {
            return changes;
        }
        if report.starts_with(SYNC_HEADER) {
            self.synced_at = Some(now);
        }
        report.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUNNING: &str = "VM = [ ID=\"7\", DEPLOY_ID=\"one-7\", STATE=\"RUNNING\" ]\n";
    const OFF: &str = "VM = [ ID=\"7\", DEPLOY_ID=\"one-7\", STATE=\"POWEROFF\" ]\n";

    #[test]
    fn only_changes_are_sent_between_syncs() {
        let running = format!("{SYNC_HEADER}{RUNNING}");
        let off = format!("{SYNC_HEADER}{OFF}");
        let mut sent = Sent::default();
        for (now, report, expected) in [
            (0, &running, running.as_str()),
            (5, &running, ""),
            (10, &off, OFF),
            (45, &off, OFF),
            (70, &off, ""),
            (75, &running, RUNNING),
            (80, &running, ""),
            (180, &running, running.as_str()),
            (185, &running, ""),
        ] {
            assert_eq!(sent.update(report, 180, now), expected, "after {now} s");
        }
    }

    #[test]
    fn a_sync_that_a_script_prevents_stays_due() {
        let mut sent = Sent::default();
        assert_eq!(sent.update(RUNNING, 180, 0), RUNNING);
        assert_eq!(sent.update(SYNC_HEADER, 180, 5), SYNC_HEADER);
        assert_eq!(sent.update(SYNC_HEADER, 180, 10), "");
    }
}
