//! `longest_outage`: no workload goes without an answer for longer than the limit.

use super::{
    Check, Subject, Topic,
    availability::{self, Outage},
    evidence::{Evidence, missing},
    finding::Judgement,
    seconds,
};
use crate::file::Checks;
use stead_spec::faults::Time;

struct LongestOutage {
    limit: Time,
}

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    Some(Box::new(LongestOutage { limit: checks.longest_outage? }))
}

/// Returns each outage with the index of its workload.
fn outages<'a>(subject: &'a Subject<'_>) -> impl Iterator<Item = (usize, Outage)> + 'a {
    subject.workloads.iter().flat_map(|&workload| {
        availability::outages(subject.history, workload).into_iter().map(move |outage| (workload, outage))
    })
}

impl Check for LongestOutage {
    fn name(&self) -> &'static str {
        "longest_outage"
    }

    fn topic(&self) -> Topic {
        Topic::Availability
    }

    fn is_irreversible(&self) -> bool {
        true
    }

    fn violation(&self, subject: &Subject<'_>) -> Option<Judgement> {
        let history = subject.history;
        let too_long = outages(subject).filter(|(_, outage)| outage.length_us > self.limit.0);
        let (workload, outage) = too_long.max_by_key(|(_, outage)| outage.unexplained_us)?;
        if let Some(objection) = availability::buffered_output(history, workload) {
            return Some(objection);
        }
        let mut summary = format!(
            "{} had no success for {}, from {:.1} s; the limit is {}",
            history.workloads[workload],
            seconds(outage.length_us),
            history.seconds(outage.times.start),
            self.limit
        );
        let mut errors = availability::errors(history, workload, outage.times.clone()).peekable();
        if errors.peek().is_none() {
            summary += "; no operation failed meanwhile, so one hung, or the client paused or did not flush its output";
        }
        let failure =
            Judgement::failed(summary, outage.times.start).showing(errors).unless_disturbed(history);
        Some(failure.unless_overloaded(outage.unexplained_us <= self.limit.0))
    }

    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        for workload in &subject.workloads {
            availability::require_commits(subject.history, *workload)?;
        }
        match outages(subject).map(|(_, outage)| outage.length_us).max() {
            Some(length_us) => Ok(format!("the longest outage took {}", seconds(length_us))),
            None => missing("the history has no workload", "add one to the scenario"),
        }
    }
}
