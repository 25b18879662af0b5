//! Tries the shorter schedules that [`shrink`] proposes, and writes and confirms the smallest one.

use super::{Purpose, Session, attempt::Attempt, secrets};
use crate::{
    Scenario, ScenarioError,
    checks::{Verdict, restart_policy},
    output::{self, RunDir},
    report::{RunReport, Smallest},
    schedule::Schedule,
    shrink::{self, Trials},
};
use std::cmp::Reverse;

/// The most runs that the search takes.
const MAX_SHRINK_RUNS: usize = 80;
/// How often a result is run to see how reliably it fails.
const CONFIRMATIONS: usize = 5;

/// Returns the first run with the failure that most seeds have. A rare failure would seldom recur in a shorter schedule.
pub(super) fn most_typical(runs: &[RunReport]) -> Option<&RunReport> {
    let failed = runs.iter().filter(|run| failed_checks(run).next().is_some());
    failed.min_by_key(|run| Reverse(runs.iter().filter(|other| fails_alike(run, other)).count()))
}

/// Returns whether some check has failed in both runs.
fn fails_alike(run: &RunReport, other: &RunReport) -> bool {
    failed_checks(run).any(|check| failed_checks(other).any(|other_check| other_check == check))
}

/// A missing restart policy is left out, because any crash shows it. It must not end or mislead the search for other failures.
pub(super) fn failed_checks(run: &RunReport) -> impl Iterator<Item = &str> {
    let failures = run.findings.iter().filter(|finding| finding.verdict == Verdict::Failed);
    failures.map(|finding| finding.check.as_str()).filter(|check| *check != restart_policy::NAME)
}

/// Runs the candidates of one search on real clusters.
struct ClusterTrials<'s> {
    session: &'s Session<'s>,
    failed: &'s RunReport,
    count: usize,
    error: Option<ScenarioError>,
}

impl Trials for ClusterTrials<'_> {
    fn at_once(&self) -> usize {
        self.session.jobs.limit()
    }

    fn run(&mut self, schedules: &[&Schedule]) -> Option<Vec<bool>> {
        if self.count + schedules.len() > MAX_SHRINK_RUNS || self.error.is_some() {
            return None;
        }
        self.count += schedules.len();
        match self.run_all(schedules) {
            Ok(recurrences) => Some(recurrences),
            Err(error) => {
                self.error = Some(error);
                None
            }
        }
    }
}

impl ClusterTrials<'_> {
    /// Returns whether the failure recurred in each schedule.
    fn run_all(&self, schedules: &[&Schedule]) -> Result<Vec<bool>, ScenarioError> {
        let Self { session, failed, .. } = *self;
        let results = session.in_parallel(schedules, |schedule, permit| {
            let attempt = session.execute(schedule, failed.seed, Purpose::Trial, permit)?;
            let has_recurred = fails_alike(failed, &attempt.report);
            let outcome = if has_recurred { "fails" } else { "does not fail" };
            (session.progress)(&format!("shrinking: {}: {outcome}", schedule.summary()));
            Ok(has_recurred)
        });
        let recurrences = results.into_iter().collect::<Result<_, ScenarioError>>()?;
        session.output.remove_trials()?;
        Ok(recurrences)
    }
}

impl Session<'_> {
    /// Sets `result` also if the search is interrupted.
    pub(super) fn shrink(
        &self,
        failed: &RunReport,
        result: &mut Option<Smallest>,
    ) -> Result<(), ScenarioError> {
        let seed = failed.seed;
        let original = Schedule::new(self.clusters.experiment, seed);
        let faults_before = original.faults.len();
        (self.progress)(&format!("shrinking the faults of seed {seed}; Ctrl-C keeps the results so far"));
        let mut trials = ClusterTrials { session: self, failed, count: 0, error: None };
        let steps = shrink::shrink(original, &failed.suspects(), &mut trials);
        let finalists = shrink::finalists(steps);
        let smallest = result.insert(Smallest {
            seed,
            file: self.output.path.join(output::SMALLEST),
            faults_before,
            schedule: finalists[0].clone(),
            trials: trials.count,
            failures: 0,
            runs: 0,
            run: None,
        });
        self.write_smallest(smallest)?;
        // The file is written first, so that an interrupted search keeps its result.
        if let Some(error) = trials.error {
            return Err(error);
        }

        for schedule in finalists {
            let failures = self.confirm(&schedule, failed)?;
            if smallest.runs == 0 || failures.len() > smallest.failures {
                smallest.schedule = schedule;
                smallest.runs = CONFIRMATIONS;
                smallest.failures = failures.len();
                self.write_smallest(smallest)?;
                if let Some(Attempt { report, directory, .. }) = failures.into_iter().next() {
                    self.output.move_run(directory, RunDir::Smallest)?;
                    smallest.run = Some(report);
                }
            }
            if smallest.failures == CONFIRMATIONS {
                break;
            }
        }
        Ok(())
    }

    /// Returns the runs of a schedule that fail as `failed` did.
    fn confirm(&self, schedule: &Schedule, failed: &RunReport) -> Result<Vec<Attempt>, ScenarioError> {
        (self.progress)(&format!("running {} {CONFIRMATIONS} times", schedule.summary()));
        let attempts = self.in_parallel(&[(); CONFIRMATIONS], |(), permit| {
            self.execute(schedule, failed.seed, Purpose::Trial, permit)
        });
        let mut attempts: Vec<Attempt> = attempts.into_iter().collect::<Result<_, _>>()?;
        attempts.retain(|attempt| fails_alike(failed, &attempt.report));
        Ok(attempts)
    }

    fn write_smallest(&self, Smallest { seed, schedule, .. }: &Smallest) -> Result<(), ScenarioError> {
        let experiment = self.clusters.experiment;
        let scenario = Scenario {
            directory: Some(self.output.route_to(&experiment.directory)),
            duration: Some(schedule.duration),
            faults: schedule.faults.clone(),
            random: None,
            ..experiment.scenario.clone()
        };
        let comment =
            format!("# The smallest scenario that failed as seed {seed} did. Run it with --seed {seed}.\n");
        self.output.write(output::SMALLEST, &(comment + &secrets::scenario_file(scenario)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{checks::Finding, history::History};

    #[test]
    fn the_most_common_failure_is_shrunk() {
        let run = |seed, check| {
            RunReport::new(
                &History::new(seed, Vec::new()),
                vec![Finding::new(check, Verdict::Failed, String::new())],
            )
        };
        let runs = [run(1, "recovers_within"), run(2, "no_lost_writes"), run(3, "no_lost_writes")];
        assert_eq!(most_typical(&runs).map(|run| run.seed), Some(2));
    }
}
