//! The two stages before the first seed: the set-up, whose snapshot all runs start from, and the survey, which finds what
//! random faults can choose from.

use super::{Session, TestError, inputs::Stage};
use crate::{
    Experiment,
    checks::counted,
    experiment::{Located, Survey},
    file::{Kind, Random},
    history::History,
    logs::Logs,
    output::RunDir,
    report::Report,
    run::{self, Journal, SurveyError, clusters::LifecycleError},
};
use stead_core::ClusterName;
use stead_operations::snapshot::{self, Snapshot, SnapshotName};

impl Session<'_> {
    /// Provides the snapshot, if the scenario needs one. After a failure, the report has the nodes' logs.
    pub(super) fn set_up(&self, report: &mut Report) -> Result<(), TestError> {
        let Some(snapshot) = self.clusters.snapshot() else { return Ok(()) };
        let reused = self.reuse(Stage::Setup, |stored| self.describe(&snapshot).as_ref() == Some(stored));
        if reused.is_some() {
            let _ = self.kept_snapshot.set(snapshot);
            return Ok(());
        }
        self.clusters.remove_snapshot().map_err(TestError::SetUp)?;

        let progress = |text: &str| (self.progress)(&format!("setup: {text}"));
        let journal = Journal::new(History::new(0, Vec::new()), &progress, &*self.jobs);
        // The bundle is written later, into the directory that this creates.
        self.save_output(RunDir::Setup, &journal, &self.secrets)?;
        let finished = self.unless_interrupted(self.capture(&snapshot, &journal, report));
        // The output is also saved after an interruption.
        self.save_output(RunDir::Setup, &journal, &self.secrets)?;
        finished?.map_err(TestError::SetUp)?;

        if self.remember(Stage::Setup, self.describe(&snapshot))? {
            progress(&format!("kept for the next test; delete it with `stead snapshot rm {snapshot}`"));
            let _ = self.kept_snapshot.set(snapshot);
        }
        Ok(())
    }

    fn describe(&self, snapshot: &SnapshotName) -> Option<Snapshot> {
        snapshot::describe(self.clusters.host, snapshot).ok()
    }

    async fn capture(
        &self,
        snapshot: &SnapshotName,
        journal: &Journal<'_>,
        report: &mut Report,
    ) -> Result<(), LifecycleError> {
        let name = self.clusters.name("setup")?;
        let captured = self.clusters.capture(&name, snapshot, journal).await;
        if captured.is_err() {
            self.explain_failure(&name, RunDir::Setup, journal, report).await;
        }
        self.release(&name, captured.is_err()).await?;
        captured
    }

    /// Gives the experiment its survey, if the random faults need one.
    pub(super) fn survey(&self, report: &mut Report) -> Result<(), TestError> {
        let experiment = self.clusters.experiment;
        let Some(random) = experiment.scenario.random.as_ref().filter(|random| random.needs_survey()) else {
            return Ok(());
        };
        let survey = match self.reuse(Stage::Survey, |_: &Survey| true) {
            Some(survey) => survey,
            None => self.run_survey(random, report)?,
        };
        (self.progress)(&format!("survey: found {}", counted(survey.points.len(), "crash point")));
        if random.kinds.contains(&Kind::Mix) && !survey.without_failed_writes.is_empty() {
            (self.progress)(
                "survey: the mix cannot fail writes to some files, which are not directly on an ext4 disk, as with `persistent_root`",
            );
        }
        report.crash_points.clone_from(&survey.points);
        let _ = experiment.survey.set(survey);
        check_kinds(experiment, random).map_err(TestError::Survey)
    }

    fn run_survey(&self, random: &Random, report: &mut Report) -> Result<Survey, TestError> {
        let progress = |text: &str| (self.progress)(&format!("survey: {text}"));
        let journal = Journal::new(self.clusters.experiment.new_history(0), &progress, &*self.jobs);
        self.save_output(RunDir::Survey, &journal, &self.secrets)?;
        let finished = self.unless_interrupted(self.survey_cluster(random, &journal, report));
        self.save_output(RunDir::Survey, &journal, &self.secrets)?;
        let survey = finished?.map_err(TestError::Survey)?;
        match &survey.ended_by {
            Some(fault) => {
                let problem = format!("in the survey, the system did not work again after {fault}");
                (self.progress)(&format!("warning: {problem}"));
                report.problems.push(problem);
            }
            None => _ = self.remember(Stage::Survey, &survey)?,
        }
        Ok(survey)
    }

    async fn survey_cluster(
        &self,
        random: &Random,
        journal: &Journal<'_>,
        report: &mut Report,
    ) -> Result<Survey, SurveyError> {
        let name = self.clusters.name("survey").map_err(LifecycleError::Name)?;
        let surveyed = match self.start_cluster(&name, journal).await {
            Some(shell) => Box::pin(run::survey(&shell, random, journal)).await,
            None => Err(SurveyError::Problems(journal.history().problems.clone())),
        };
        if surveyed.is_err() {
            self.explain_failure(&name, RunDir::Survey, journal, report).await;
        }
        self.release(&name, surveyed.is_err()).await?;
        surveyed
    }

    /// Gives the report the ends of the nodes' logs, and saves a support bundle.
    async fn explain_failure(
        &self,
        name: &ClusterName,
        directory: RunDir,
        journal: &Journal<'_>,
        report: &mut Report,
    ) {
        journal.step("collecting the logs");
        let bundle = self.collect_logs(name, journal).await;
        report.setup_logs = Logs::of_bundle(&journal.history(), &bundle).ends();
        self.save_bundle(directory, &bundle);
    }
}

/// The mix leaves out what the survey has not found, but a kind that is named must be possible on some node.
fn check_kinds(experiment: &Experiment, random: &Random) -> Result<(), SurveyError> {
    let members = experiment.members();
    for &kind in random.kinds.iter().filter(|kind| **kind != Kind::Mix && kind.needs_service()) {
        let results = members.iter().map(|node| experiment.check_kind(kind, node, &Located::new()));
        // This is an error only if all results are, and then it is the last node's.
        if let Some(Err(error)) = results.reduce(Result::or) {
            return Err(SurveyError::ImpossibleKind { kind, reason: error.reason });
        }
    }
    Ok(())
}
