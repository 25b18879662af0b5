//! What happened in one run: the workload's operations, the faults, and the exits of services. The checks need nothing else.
//!
//! `event` reads a workload's line, `recorder` builds a history from them, `stored` has its file format, and `edn` exports it for Jepsen.

mod assertions;
mod edn;
mod error;
mod event;
#[cfg(test)]
mod fixtures;
mod numbers;
mod operation;
mod operations;
mod recorder;
mod services;
mod stored;

pub use assertions::{Assertion, AssertionKind, AssertionLog};
pub use error::RecordError;
pub use numbers::restore as restore_numbers;
pub use operation::{Action, Operation, Outcome};
pub use operation::{NULL, shown};
pub use operations::Operations;
pub use recorder::{Line, MAX_LINE_BYTES, Recorder};
pub use services::StuckCause;
pub use services::{Exit, LogMatch, LogSearch, Services, Start, Stuck};
pub use stored::MAX_TIME_US;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::Range};
use stead_spec::faults::Fault;

const SCHEMA: u32 = 1;
/// The size limit for a stored history. A recorder stays below it.
pub const MAX_BYTES: u64 = 512 << 20;
const MAX_OPERATIONS: usize = 1_000_000;
/// The limit for all lines together. It leaves room for the keys that a stored operation adds.
const MAX_RECORDED_BYTES: usize = MAX_BYTES as usize / 2;
/// How long after its suspension the lines of a workload may still arrive.
const SUSPENSION_DELAY_US: u64 = 1_000_000;

/// All times are in microseconds since `began`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct History {
    pub schema: u32,
    pub seed: u64,
    /// When the workload was started.
    pub began: Timestamp,
    /// The name of each workload.
    pub workloads: Vec<String>,
    /// When the schedule started, or `None` if it never did.
    pub start_us: Option<u64>,
    /// When the schedule ended.
    pub healed_us: u64,
    /// When Stead began to stop the workload.
    pub stopped_us: u64,
    pub faults: Vec<InjectedFault>,
    /// The faults of the schedule that did not occur, such as one whose system call never came, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missed: Vec<String>,
    /// The reasons why this run cannot pass, such as a fault that was not applied.
    pub problems: Vec<String>,
    /// How many of the problems cannot have caused an outage, such as those that arose while the workload was being stopped.
    #[serde(default)]
    pub late_problems: usize,
    /// When the host had far more work than it could do, so that timings say little about the system.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overloads: Vec<Range<u64>>,
    /// The nodes that have booted without a disk, because a fault had damaged its filesystem.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_disks: Vec<String>,
    /// From when on the host's disk was full, which makes the nodes' disks fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_host_disk_us: Option<u64>,
    /// When the schedule had suspended the workloads that are programs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub idle: Vec<Range<u64>>,
    /// The names and addresses of the nodes on which a service has refused to run after a fault damaged a file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refusing: Vec<String>,
    /// The host's directories that nodes can write to. A power cut loses nothing there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writable_mounts: Vec<WritableMount>,
    /// How often Docker would restart the service of a node after a crash, if that has a limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub restart_limits: BTreeMap<String, u32>,
    /// Whether the nodes intercepted the system calls of services.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub watches_calls: bool,
    /// `None` unless the nodes' logs have been read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services: Option<Services>,
    /// Sorted by their start.
    #[serde(skip)]
    pub operations: Operations,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WritableMount {
    pub node: String,
    pub target: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InjectedFault {
    /// The fault's position in the schedule.
    pub index: usize,
    /// The nodes that the fault really had, and its effect.
    pub description: String,
    /// When Stead began to inject the fault.
    pub start_us: u64,
    /// When the fault was in effect on all its targets. `None` if that was not observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied_us: Option<u64>,
    pub end_us: u64,
    /// One entry for each target.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<Fault>,
}

impl InjectedFault {
    pub fn in_effect_us(&self) -> u64 {
        self.applied_us.unwrap_or(self.start_us)
    }

    fn damages(&self, name: &str) -> bool {
        self.parts.iter().any(|part| matches!(part, Fault::Damage { node, .. } if node.as_str() == name))
    }
}

impl History {
    pub fn new(seed: u64, workloads: Vec<String>) -> Self {
        Self {
            schema: SCHEMA,
            seed,
            began: Timestamp::now(),
            workloads,
            start_us: None,
            healed_us: 0,
            stopped_us: 0,
            faults: Vec::new(),
            missed: Vec::new(),
            problems: Vec::new(),
            late_problems: 0,
            overloads: Vec::new(),
            lost_disks: Vec::new(),
            full_host_disk_us: None,
            idle: Vec::new(),
            refusing: Vec::new(),
            writable_mounts: Vec::new(),
            restart_limits: BTreeMap::new(),
            watches_calls: false,
            services: None,
            operations: Operations::default(),
        }
    }

    /// Returns the seconds from the start of the schedule to a time of this history.
    pub fn seconds(&self, time_us: u64) -> f64 {
        (time_us as f64 - self.start_us.unwrap_or_default() as f64) / 1e6
    }

    /// Returns the operations of one workload, sorted by their start.
    pub fn operations_of(&self, workload: usize) -> impl DoubleEndedIterator<Item = &Operation> + Clone {
        self.operations.iter().filter(move |operation| operation.workload == workload)
    }

    /// Like [`Self::operations_of`], without those for the [`Self::refusing`] nodes, which need not answer.
    pub fn served_operations_of(
        &self,
        workload: usize,
    ) -> impl DoubleEndedIterator<Item = &Operation> + Clone {
        self.operations_of(workload).filter(|operation| !self.is_refused(operation))
    }

    pub fn is_refused(&self, operation: &Operation) -> bool {
        operation.node.as_ref().is_some_and(|node| self.refusing.contains(node))
    }

    /// Returns the times of `idle` faults in which a workload did stand still. Probes go on, and a program can evade the signal.
    pub fn suspensions_of(&self, workload: usize) -> Vec<Range<u64>> {
        let is_active = |idle: &Range<u64>| {
            let times = idle.start + SUSPENSION_DELAY_US..idle.end;
            let mut lines = self.operations_of(workload).flat_map(|one| [Some(one.start_us), one.end_us]);
            lines.any(|time_us| time_us.is_some_and(|time_us| times.contains(&time_us)))
        };
        self.idle.iter().filter(|idle| !is_active(idle)).cloned().collect()
    }

    /// Returns the faults that cut the power of a node.
    pub fn outages_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a InjectedFault> {
        let is_outage =
            move |part: &Fault| part.is_outage() && part.node().is_some_and(|node| node.as_str() == name);
        self.faults.iter().filter(move |fault| fault.parts.iter().any(is_outage))
    }

    /// Returns whether a problem of the run, such as a fault that did not end, may have made a correct system unavailable.
    pub fn is_disturbed(&self) -> bool {
        self.problems.len() > self.late_problems
    }

    /// Like [`Self::is_disturbed`], and also counts the other causes of outages that are not the system's fault.
    pub fn may_be_unavailable(&self) -> bool {
        self.is_disturbed() || !self.refusing.is_empty() || self.void_since_us().is_some()
    }

    /// Returns for how much of these times the host was overloaded.
    pub fn overloaded_us(&self, times: &Range<u64>) -> u64 {
        covered_us(&self.overloads, times)
    }

    /// Returns from when on the system may have failed without being at fault: because the host's disk was full, or because a
    /// node had forgotten everything.
    pub fn void_since_us(&self) -> Option<u64> {
        let first_outage_us = |node: &String| self.outages_of(node).next().map_or(0, |fault| fault.start_us);
        self.lost_disks.iter().map(first_outage_us).chain(self.full_host_disk_us).min()
    }

    pub fn damaged_nodes(&self) -> Vec<String> {
        let damage = self
            .faults
            .iter()
            .flat_map(|fault| &fault.parts)
            .filter(|part| matches!(part, Fault::Damage { .. }));
        damage.filter_map(|part| Some(part.node()?.to_string())).collect()
    }

    /// Returns when a fault first damaged a file of a node.
    pub fn damaged_us(&self, node: &str) -> Option<u64> {
        let damaging = self.faults.iter().filter(|fault| fault.damages(node));
        damaging.map(|fault| fault.start_us).min()
    }
}

/// Returns how much of `times` lies in at least one of the `spans`.
pub fn covered_us<'a>(spans: impl IntoIterator<Item = &'a Range<u64>>, times: &Range<u64>) -> u64 {
    let mut spans: Vec<&Range<u64>> = spans.into_iter().collect();
    spans.sort_unstable_by_key(|span| span.start);
    let mut counted_until_us = times.start;
    let mut total_us = 0;
    for span in spans {
        let end_us = span.end.min(times.end);
        total_us += end_us.saturating_sub(span.start.max(counted_until_us));
        counted_until_us = counted_until_us.max(end_us);
    }
    total_us
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::history;

    #[test]
    fn a_history_is_read_back_whole_or_refused() {
        let history = history(&[
            r#"{"type":"invoke","f":"write","value":1}"#,
            r#"{"type":"invoke","f":"read","process":1}"#,
            r#"{"type":"ok","value":1,"process":1}"#,
        ]);
        let text = history.to_lines();
        assert_eq!(History::from_lines("h", &text).unwrap(), history);
        let refusal = |text: &str| History::from_lines("h", text).unwrap_err().to_string();
        assert!(refusal(text.trim_end().rsplit_once('\n').unwrap().0).contains("should have 2 operations"));
        assert!(refusal(&text.replace(r#""schema":1"#, r#""schema":2"#)).contains("newer Stead"));
        assert!(refusal(&text.replace(r#""workload":0"#, r#""workload":1"#)).starts_with("h:2:"));
        assert!(refusal("").contains("not a history"));
    }
}
