//! `recovers_within`: soon after the faults, every kind of operation and every node works again, and keeps working until
//! the end.

use super::{
    Check, Subject, Topic,
    availability::{self, Recovery, STEADY_US},
    evidence::{Evidence, missing},
    finding::{Judgement, MAX_EVIDENCE},
    seconds,
};
use crate::{
    file::Checks,
    history::{History, Operation},
};
use std::ops::RangeInclusive;
use stead_spec::faults::Time;

struct RecoversWithin {
    limit: Time,
}

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    Some(Box::new(RecoversWithin { limit: checks.recovers_within? }))
}

impl Check for RecoversWithin {
    fn name(&self) -> &'static str {
        "recovers_within"
    }

    fn topic(&self) -> Topic {
        Topic::Availability
    }

    fn violation(&self, Subject { history, workloads, .. }: &Subject<'_>) -> Option<Judgement> {
        let late = workloads.iter().filter_map(|workload| self.late_recovery(history, *workload));
        late.rev().max_by_key(Judgement::verdict)
    }

    fn evidence(&self, Subject { history, workloads, .. }: &Subject<'_>) -> Evidence {
        let observed = seconds(history.stopped_us.saturating_sub(history.healed_us));
        let mut slowest_us = None;
        for &workload in workloads {
            let Some(time_us) = availability::recovery(history, workload, history.stopped_us).time_us()
            else {
                let name = &history.workloads[workload];
                let observation =
                    format!("{name} was stopped {observed} after the faults, before it recovered");
                return missing(observation, "let it run until SIGTERM");
            };
            availability::require_retries(history, workload, history.stopped_us)?;
            availability::require_commits(history, workload)?;
            slowest_us = slowest_us.max(Some(time_us));
        }
        let Some(time_us) = slowest_us else {
            return missing("the history has no workload", "add one to the scenario");
        };
        Ok(format!(
            "recovered after {}, and worked until the end, {observed} after the faults",
            seconds(time_us)
        ))
    }
}

impl RecoversWithin {
    /// Returns the kind of operation that ended a late recovery, if everything that the client did try worked in time.
    fn rare_kind<'a>(&self, history: &'a History, workload: usize, taken_us: u64) -> Option<&'a str> {
        let deadline_us = history.healed_us + self.limit.0;
        let recovered_us = history.healed_us + taken_us;
        let ending_in = |times: RangeInclusive<u64>| {
            let operations = history.operations_of(workload);
            operations.filter(move |operation| operation.end_us.is_some_and(|end_us| times.contains(&end_us)))
        };
        let is_prompt = |operation: &Operation| {
            operation.answered_us().is_some_and(|time_us| time_us - operation.start_us <= STEADY_US)
        };
        let last = ending_in(recovered_us..=recovered_us).next()?;
        let worked_in_time = ending_in(history.healed_us..=deadline_us).any(Operation::is_answered);
        let kept_working = ending_in(deadline_us + 1..=recovered_us).all(is_prompt);
        let was_tried_late = last.start_us > deadline_us;
        (worked_in_time && kept_working && was_tried_late).then_some(last.f.as_str())
    }

    fn late_recovery(&self, history: &History, workload: usize) -> Option<Judgement> {
        let name = &history.workloads[workload];
        let observed_us = history.stopped_us.saturating_sub(history.healed_us);
        let recovery = availability::recovery(history, workload, history.stopped_us);
        // The least time that the recovery can have taken.
        let taken_us = recovery.time_us().unwrap_or(observed_us.saturating_sub(STEADY_US) + 1);
        if taken_us <= self.limit.0 {
            return None;
        }
        if let Some(objection) = availability::buffered_output(history, workload) {
            return Some(objection);
        }
        if let Some(kind) = recovery.time_us().and_then(|time_us| self.rare_kind(history, workload, time_us))
        {
            return Some(Judgement::inconclusive(format!(
                "`{kind}` of {name} failed, and was not tried again within {}; repeat each kind of operation that fails",
                self.limit
            )));
        }
        let (summary, last_setback) = match recovery {
            Recovery::After(time_us) => (format!("{name} recovered after {}", seconds(time_us)), None),
            Recovery::Pending(operation) => {
                let kind = operation.map(|operation| format!("`{}` of ", operation.f)).unwrap_or_default();
                (
                    format!("{kind}{name} had not recovered {} after the faults", seconds(observed_us)),
                    operation,
                )
            }
        };
        let moment_us = history.stopped_us.min(history.healed_us + self.limit.0);
        let errors = availability::errors(history, workload, history.healed_us..history.stopped_us);
        let overloaded_us = history.overloaded_us(&(history.healed_us..history.healed_us + taken_us));
        let failure = Judgement::failed(format!("{summary}; the limit is {}", self.limit), moment_us)
            .showing(errors.rev().take(MAX_EVIDENCE / 2).chain(last_setback))
            .unless_disturbed(history);
        Some(failure.unless_slow_to_start(history, taken_us - overloaded_us <= self.limit.0))
    }
}
