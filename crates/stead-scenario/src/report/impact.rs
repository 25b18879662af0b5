//! Attributes the operations and their errors to the faults.

use crate::{
    checks::{proof, seconds},
    history::{History, InjectedFault, Operation},
};
use serde::Serialize;
use std::ops::Range;

/// A fault, and the operations that ended during it or, if no other fault was active, after it.
#[derive(Debug, Serialize)]
pub struct FaultReport {
    #[serde(skip)]
    pub(super) index: usize,
    pub description: String,
    pub start_us: u64,
    pub end_us: u64,
    pub operations: usize,
    pub errors: usize,
    /// How many of the errors are held connections that broke.
    #[serde(skip_serializing_if = "is_zero")]
    pub broken_connections: usize,
    /// The time from the start of the first error to the end of the last.
    pub errors_for_us: u64,
    /// Whether the system was answering when the fault began.
    pub hit_working_system: bool,
}

impl FaultReport {
    pub(super) fn all(history: &History) -> Vec<Self> {
        let mut by_end: Vec<_> =
            history.operations.iter().filter(|operation| operation.end_us.is_some()).collect();
        by_end.sort_by_key(|operation| operation.end_us);
        let position = |time_us: u64| by_end.partition_point(|operation| operation.end_us < Some(time_us));
        let report = |(fault, hit_working_system): (&InjectedFault, bool)| {
            let times = responsibility(history, fault);
            let operations = &by_end[position(times.start)..position(times.end)];
            let errors = operations.iter().filter(|operation| operation.error_us().is_some());
            let first_us = errors.clone().map(|operation| operation.start_us).min();
            let last_us = errors.clone().filter_map(|operation| operation.end_us).max();
            Self {
                index: fault.index,
                description: fault.description.clone(),
                start_us: fault.start_us,
                end_us: fault.end_us,
                operations: operations.len(),
                broken_connections: errors
                    .clone()
                    .filter(|error| error.extra.contains_key(Operation::BROKEN))
                    .count(),
                errors: errors.count(),
                errors_for_us: last_us.zip(first_us).map_or(0, |(last_us, first_us)| last_us - first_us),
                hit_working_system,
            }
        };
        history.faults.iter().zip(proof::hits(history)).map(report).collect()
    }

    /// Returns 0 for a time during the fault.
    pub(super) fn distance_us(&self, time_us: u64) -> u64 {
        self.start_us.saturating_sub(time_us) + time_us.saturating_sub(self.end_us)
    }

    pub(super) fn impact(&self) -> String {
        let Self { errors, operations, .. } = self;
        let mut impact = match errors {
            _ if *operations == 0 => "no operation ran".to_owned(),
            0 => format!("none of {operations} operations failed"),
            _ => format!("{errors} of {operations} operations failed, for {}", seconds(self.errors_for_us)),
        };
        if self.broken_connections > 0 {
            impact += &format!("; {} of the held connections broke", self.broken_connections);
        }
        if self.hit_working_system { impact } else { impact + "; the system was not working before it" }
    }
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// Returns the time of a fault, and the time after it in which no other fault is active. Faults that overlap share their errors.
fn responsibility(history: &History, fault: &InjectedFault) -> Range<u64> {
    // Faults that end together are recorded one after another, and a single event, such as a kill, has no duration.
    const TOLERANCE_US: u64 = 100_000;
    let later = history.faults.iter().filter(|other| other.end_us > fault.end_us + TOLERANCE_US);
    let next_us = later.map(|other| other.start_us).fold(history.stopped_us, u64::min);
    fault.start_us..next_us.max(fault.end_us).max(fault.start_us)
}
