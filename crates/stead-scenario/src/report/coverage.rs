//! Compares the random faults that a test has planned with those that have occurred.

use super::{Report, RunReport};
use crate::{
    Experiment, Scenario,
    checks::{Verdict, counted},
    file::Kind,
    history::History,
    schedule::{Coverage, Schedule},
};
use stead_spec::faults::CrashPoint;

impl RunReport {
    pub(crate) fn cover(&mut self, schedule: &Schedule, experiment: &Experiment, history: &History) {
        let points = experiment.survey.get().map_or(&[][..], |survey| &survey.points);
        // A command or a kill that only leads a service to a trigger is meant to be interrupted.
        self.planned = Coverage::of(schedule, points, |index| !schedule.leads_to_trigger(index));
        let has_occurred = |index: usize| {
            let is_idle = schedule.faults[index].idle && !history.idle.is_empty();
            is_idle || history.faults.iter().any(|fault| fault.index == index)
        };
        self.occurred = Coverage::of(schedule, points, has_occurred);
    }
}

impl Report {
    /// Adds a problem for what the runs were meant to test, and none of them has.
    pub(crate) fn add_coverage(&mut self, scenario: &Scenario) {
        let Some(random) = &scenario.random else { return };
        let mut planned = Coverage::default();
        let mut occurred = Coverage::default();
        for run in &self.runs {
            occurred.add(&run.occurred);
            // Any other run may have skipped faults, and explains that itself.
            if run.verdict == Verdict::Passed {
                planned.add(&run.planned);
            }
        }
        let kinds: Vec<&str> = planned.kinds.difference(&occurred.kinds).copied().collect();
        // Nobody has asked the default test of a compose file for a kind, and more seeds may not reach its moment either.
        let is_default = !self.not_checked.is_empty() && random.kinds == [Kind::Mix];
        if !kinds.is_empty() && is_default && !occurred.kinds.is_empty() {
            self.not_checked
                .push(format!("faults of the kind {}, because none occurred", kinds.join(" or ")));
        } else if !kinds.is_empty() {
            self.problems
                .push(format!("no fault of the kind {} occurred; run more seeds", kinds.join(" or ")));
        }
        let points: Vec<&CrashPoint> = planned.crash_points.difference(&occurred.crash_points).collect();
        if let Some(CrashPoint { service, file, call, .. }) = points.first().filter(|_| random.exhaustive) {
            let count = counted(points.len(), "crash point");
            self.problems.push(format!(
                "no seed reached {count}, such as the {call} of {file} by {service}; run more seeds, or raise `random.for`"
            ));
        }
        self.coverage = Some(occurred);
    }

    /// Returns a line such as `covered 7 kinds of fault, 3 pairs of them at once, and 5 of 20 crash points`.
    pub(super) fn coverage_summary(&self) -> Option<String> {
        let Coverage { kinds, pairs, crash_points } = self.coverage.as_ref()?;
        let mut line = format!(
            "covered {} of fault, with {} at once",
            counted(kinds.len(), "kind"),
            counted(pairs.len(), "pair")
        );
        if !self.crash_points.is_empty() {
            line += &format!(
                ", and {} of {}",
                crash_points.len(),
                counted(self.crash_points.len(), "crash point")
            );
        }
        Some(line)
    }
}
