//! `assertions`: the system's own assertions, which it reports with Antithesis's SDKs, hold.

use super::{
    Check, Subject, Topic, counted,
    evidence::{Evidence, missing},
    finding::{Judgement, MAX_EVIDENCE, QUOTE},
};
use crate::{
    file::Checks,
    history::{Assertion, AssertionKind},
};
use std::collections::BTreeSet;
use stead_core::text::one_line;

struct Assertions;

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    checks.assertions.map(|_| Box::new(Assertions) as _)
}

impl Check for Assertions {
    fn name(&self) -> &'static str {
        "assertions"
    }

    fn topic(&self) -> Topic {
        Topic::Services
    }

    fn violation(&self, Subject { history, .. }: &Subject<'_>) -> Option<Judgement> {
        let log = history.services.as_ref()?.assertions.as_ref()?;
        let violations: Vec<String> = log.assertions.iter().filter_map(describe_violation).collect();
        if violations.is_empty() {
            return None;
        }
        let shown = violations[..violations.len().min(MAX_EVIDENCE)].concat();
        // The SDKs record no times.
        Some(Judgement::failed(
            format!("{} failed{shown}", counted(violations.len(), "assertion")),
            history.stopped_us,
        ))
    }

    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        let services = subject.services()?;
        let Some(log) = &services.assertions else {
            return missing("the recorded run did not collect assertions", "run the test again");
        };
        if let Some(gap) = log.gaps.iter().chain(&services.unwatched).next() {
            return missing(
                format!("not all assertions are known: {gap}"),
                "report fewer, or shorten the run",
            );
        }
        if log.assertions.is_empty() {
            return missing("no program reported an assertion", "build it with the SDK enabled");
        }
        let satisfied = log.assertions.iter().filter(|assertion| assertion.is_satisfied).count();
        if satisfied == 0 && log.assertions.iter().any(|assertion| assertion.kind == AssertionKind::Always) {
            return missing(
                "the programs declared assertions, but reached none of them",
                "make the workload run that code",
            );
        }
        let total = log.assertions.len();
        Ok(format!("no assertion is violated, and this run satisfied {satisfied} of {total}"))
    }
}

fn describe_violation(assertion: &Assertion) -> Option<String> {
    let violation = assertion.violation.as_ref()?;
    Some(format!("\n{:?} is violated\n{QUOTE}{}", assertion.id, one_line(violation)))
}

/// Describes the required assertions that no run has satisfied, given those of all runs.
pub(crate) fn unsatisfied<'a>(assertions: impl IntoIterator<Item = &'a Assertion>) -> Option<String> {
    let mut required = BTreeSet::new();
    let mut reached = BTreeSet::new();
    for assertion in assertions.into_iter().filter(|assertion| assertion.is_required) {
        required.insert(&assertion.id);
        // A violation is reported by its own run.
        if assertion.is_satisfied || assertion.violation.is_some() {
            reached.insert(&assertion.id);
        }
    }
    let unreached: Vec<_> = required.difference(&reached).collect();
    if unreached.is_empty() {
        return None;
    }
    let names: String = unreached.iter().take(MAX_EVIDENCE).map(|id| format!("\n{id:?}")).collect();
    Some(format!("no seed satisfied {}, such as:{names}", counted(unreached.len(), "assertion")))
}
