//! Tries the shorter schedules that [`shrink`] proposes, and writes and confirms the smallest one.

use super::{Purpose, Session};
use crate::{
    Scenario, ScenarioError,
    checks::{Finding, Verdict},
    output,
    report::{RunReport, Smallest},
    schedule::Schedule,
    shrink::shrink,
};
use std::cmp::Reverse;

/// The most runs that shrinking takes, and how often its result is run to see how reliably it fails.
const MAX_SHRINK_RUNS: usize = 40;
const CONFIRMATIONS: usize = 5;

/// Returns the first run with the failure that most seeds have. A rare failure would seldom recur in a shorter schedule.
pub(super) fn most_typical(runs: &[RunReport]) -> Option<&RunReport> {
    let failed = runs.iter().filter(|run| run.verdict == Verdict::Failed);
    failed.min_by_key(|run| Reverse(runs.iter().filter(|other| fails_alike(run, other)).count()))
}

/// Returns whether some check has failed in both runs.
fn fails_alike(one: &RunReport, other: &RunReport) -> bool {
    let is_failed = |found: &&Finding| found.verdict == Verdict::Failed;
    let mut own = one.findings.iter().filter(is_failed);
    own.any(|own| other.findings.iter().filter(is_failed).any(|found| found.check == own.check))
}

impl Session<'_> {
    /// Sets `result` also if the search is interrupted.
    pub(super) fn shrink(
        &self,
        failed: &RunReport,
        result: &mut Option<Smallest>,
    ) -> Result<(), ScenarioError> {
        let (experiment, seed) = (self.clusters.experiment, failed.seed);
        let recurs = |run: &RunReport| fails_alike(failed, run);
        let (schedule, mut trials, mut error) = (Schedule::new(experiment, seed), 0, None);
        let faults_before = schedule.faults.len();
        (self.progress)(&format!("shrinking the faults of seed {seed}; Ctrl-C keeps the results so far"));
        let schedule = shrink(schedule, &failed.suspects(), |candidates| {
            for (number, batch) in candidates.chunks(self.options.jobs).enumerate() {
                if trials >= MAX_SHRINK_RUNS || error.is_some() {
                    break;
                }
                trials += batch.len();
                let runs = self.in_parallel(batch, |candidate| {
                    let has_recurred = recurs(&self.execute(candidate, seed, Purpose::Trial)?);
                    let outcome = if has_recurred { "fails" } else { "does not fail" };
                    (self.progress)(&format!("shrinking: {}: {outcome}", candidate.summary()));
                    Ok(has_recurred)
                });
                match runs.into_iter().collect::<Result<Vec<bool>, _>>() {
                    Ok(runs) if let Some(at) = runs.iter().position(|has_recurred| *has_recurred) => {
                        return Some(number * self.options.jobs + at);
                    }
                    Ok(_) => {}
                    Err(e) => error = Some(e),
                }
            }
            None
        });
        let scenario = Scenario {
            directory: Some(self.output.route_to(&experiment.directory)),
            duration: Some(schedule.duration),
            faults: schedule.faults.clone(),
            random: None,
            ..experiment.scenario.clone()
        };
        let comment =
            format!("# The smallest scenario that failed as seed {seed} did. Run it with --seed {seed}.\n");
        self.output.write(output::SMALLEST, &(comment + &scenario.to_yaml()))?;
        let file = self.output.path.join(output::SMALLEST);
        let smallest = result.insert(Smallest {
            seed,
            file,
            faults_before,
            schedule,
            trials,
            failures: 0,
            runs: 0,
            run: None,
        });
        error.map_or(Ok(()), Err)?;
        (self.progress)(&format!("running the smallest scenario {CONFIRMATIONS} times"));
        for run in self.in_parallel(&[Purpose::Confirmation; CONFIRMATIONS], |purpose| {
            self.execute(&smallest.schedule, seed, *purpose)
        }) {
            let run = run?;
            smallest.runs += 1;
            smallest.failures += usize::from(recurs(&run));
            if run.has_files {
                smallest.run = Some(run);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::History;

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
