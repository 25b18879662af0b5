//! What happened in one run: the workload's operations, the faults, and the exits of services. The checks need nothing else.
//!
//! `recorder` builds a history from the workloads' lines, `stored` has its file format, and `edn` exports it for Jepsen.

mod assertions;
mod edn;
mod operation;
mod recorder;
mod services;
mod stored;

pub use assertions::{Assertion, AssertionKind, AssertionLog};
pub(crate) use operation::shown;
pub use operation::{Action, Operation, Outcome};
pub(crate) use recorder::RecordError;
pub use recorder::{Line, MAX_LINE_BYTES, Recorder};
pub(crate) use services::StuckCause;
pub use services::{Exit, LogMatch, LogSearch, Services, Start, Stuck};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use stead_model::faults::Fault;

const SCHEMA: u32 = 1;
/// The size limit for a stored history. A recorder stays below it.
pub const MAX_BYTES: u64 = 512 << 20;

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
    /// `None` until the nodes' logs have been read, and in the histories of releases up to 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services: Option<Services>,
    /// Sorted by their start.
    #[serde(skip)]
    pub operations: Vec<Operation>,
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
    /// When the fault was in effect on all its targets. Releases up to 0.3.0 stored neither this nor `parts`.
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
            services: None,
            operations: Vec::new(),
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

    /// Returns the operations of all workloads that started at or after a time.
    pub(crate) fn started_since(&self, since_us: u64) -> &[Operation] {
        let first = self.operations.partition_point(|operation| operation.start_us < since_us);
        &self.operations[first..]
    }

    /// Returns whether a problem of the run, such as a fault that did not end, may have made a correct system unavailable.
    pub fn is_disturbed(&self) -> bool {
        self.problems.len() > self.late_problems
    }

    /// Returns whether the host was overloaded for at least a third of these times.
    pub fn is_overloaded(&self, times: &Range<u64>) -> bool {
        let overlaps_us = self.overloads.iter().map(|overload| overlap_us(overload, times));
        let overloaded_us = overlaps_us.fold(0, u64::saturating_add);
        overloaded_us > 0 && overloaded_us.saturating_mul(3) >= times.end - times.start
    }

    /// Returns when a fault first damaged a file of a node.
    pub fn damaged_us(&self, node: &str) -> Option<u64> {
        let damaging = self.faults.iter().filter(|fault| fault.damages(node));
        damaging.map(|fault| fault.start_us).min()
    }
}

fn overlap_us(left: &Range<u64>, right: &Range<u64>) -> u64 {
    let start_us = left.start.max(right.start);
    let end_us = left.end.min(right.end);
    end_us.saturating_sub(start_us)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::history;

    #[test]
    fn a_history_is_read_back_whole_or_refused() {
        let history = history("0 invoke write 1; 1 invoke read; 1 ok read 1");
        let text = history.to_lines();
        assert_eq!(History::from_lines("h", &text).unwrap(), history);
        let refusal = |text: &str| History::from_lines("h", text).unwrap_err().to_string();
        assert!(refusal(text.trim_end().rsplit_once('\n').unwrap().0).contains("should have 2 operations"));
        assert!(refusal(&text.replace(r#""schema":1"#, r#""schema":2"#)).contains("newer Stead"));
        assert!(refusal(&text.replace(r#""workload":0"#, r#""workload":1"#)).starts_with("h:2:"));
        assert!(refusal("").contains("not a history"));
    }
}
