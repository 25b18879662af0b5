//! Records one run on a cluster that is up: the workload starts, the faults follow the schedule, the system recovers, and
//! the workload stops. Nothing here judges.

pub(crate) mod clusters;
mod command;
mod connections;
mod early_failure;
mod faults;
mod journal;
mod node_probe;
mod nodes;
mod port_probe;
mod probe;
mod process;
mod quote;
mod recovery;
mod survey;
mod targets;
mod workload;

pub(crate) use command::Shell;
pub(crate) use journal::{HostMonitor, Journal};
pub(crate) use survey::SurveyError;

use crate::{
    experiment::Survey,
    file::Random,
    history::{History, Operation, Stuck},
    schedule::Schedule,
};
use futures_util::future::join_all;
use nodes::Baseline;
use std::{collections::BTreeMap, time::Duration};
use stead_os::poll::Poller;
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the faults wait for the other processes of a workload that has had an answer.
const MAX_SETTLING: Duration = Duration::from_secs(10);

/// Fills the journal's history. Returns what did not start again after the faults.
pub(crate) async fn record(shell: &Shell<'_>, schedule: &Schedule, journal: &Journal<'_>) -> Vec<Stuck> {
    let course = disturb_and_recover(shell, schedule, journal);
    beside_workloads(shell, journal, course).await.unwrap_or_default()
}

async fn disturb_and_recover(shell: &Shell<'_>, schedule: &Schedule, journal: &Journal<'_>) -> Vec<Stuck> {
    let baseline = Baseline::observe(shell, journal).await;

    journal.mark(|history, now_us| history.start_us = Some(now_us));
    let course = tokio::select! {
        course = Box::pin(faults::follow(shell, schedule, journal)) => course,
        never = early_failure::watch(shell, journal) => match never {},
    };
    journal.set_idle(false);
    journal.mark(|history, now_us| history.healed_us = course.abandoned_us.unwrap_or(now_us));

    journal.step("waiting for the system to recover");
    let stuck = recovery::await_end(shell, &baseline, &course.restarted, journal).await;
    let lost_disks = nodes::without_disks(shell, &course.restarted).await;
    journal.mark(|history, _| history.lost_disks = lost_disks);

    // Silence is a failure only if a service is stuck or a check requires recovery.
    let is_silence_a_failure =
        !stuck.is_empty() || shell.experiment.scenario.checks.recovers_within.is_some();
    if is_silence_a_failure && is_silent_since_faults(&journal.history()) {
        journal.set_system_dead();
    }
    stuck
}

/// Runs the workloads without a schedule, to learn what random faults can choose from.
pub(crate) async fn survey(
    shell: &Shell<'_>,
    random: &Random,
    journal: &Journal<'_>,
) -> Result<Survey, SurveyError> {
    let course = async {
        journal.mark(|history, now_us| history.start_us = Some(now_us));
        survey::survey(shell, random, journal).await
    };
    match beside_workloads(shell, journal, course).await {
        Some(result) => result,
        None => Err(SurveyError::Problems(journal.history().problems.clone())),
    }
}

/// Starts the workloads, runs `course` once each has an answer, and stops them. Returns `None` if one gets no answer.
async fn beside_workloads<T>(
    shell: &Shell<'_>,
    journal: &Journal<'_>,
    course: impl Future<Output = T>,
) -> Option<T> {
    let scenario = &shell.experiment.scenario;
    let (stop, stopped) = watch::channel(false);
    journal.start_clock();
    let workloads =
        (0..scenario.workload.len()).map(|index| workload::run(shell, index, journal, stopped.clone()));
    let course = async {
        let is_ready =
            await_first_answers(journal, scenario.timeout()).await && await_readiness(shell, journal).await;
        let result = if is_ready {
            Some(course.await)
        } else {
            journal.mark(|history, now_us| history.stopped_us = now_us);
            None
        };
        stop.send_replace(true);
        result
    };
    let (_, result) = tokio::join!(join_all(workloads), course);
    result
}

async fn await_first_answers(journal: &Journal<'_>, limit: Duration) -> bool {
    journal.step("waiting for the workload's first success");
    let poller = Poller::new(limit, POLL_INTERVAL);
    while !journal.has_lost_workload() {
        let Some(problem) = silent_workload(&journal.history(), limit) else { return true };
        if !poller.wait().await {
            journal.problem(problem);
            break;
        }
    }
    false
}

/// Waits until all services are ready, and a little longer for a workload that still has errors. One member may answer
/// before the others have joined.
async fn await_readiness(shell: &Shell<'_>, journal: &Journal<'_>) -> bool {
    let poller = Poller::new(shell.experiment.scenario.timeout(), POLL_INTERVAL);
    while let Some(service) = nodes::unready_service(shell).await {
        if !poller.wait().await {
            journal.problem(format!("{service} did not become ready before the faults"));
            return false;
        }
    }
    let poller = Poller::new(MAX_SETTLING, POLL_INTERVAL);
    while !journal.has_lost_workload() && has_waiting_client(&journal.history()) {
        if !poller.wait().await {
            break;
        }
    }
    !journal.has_lost_workload()
}

/// Returns whether a workload's process has started, but has had no answer yet.
fn has_waiting_client(history: &History) -> bool {
    let mut clients: BTreeMap<(usize, u64), bool> = BTreeMap::new();
    for operation in history.operations.iter() {
        *clients.entry((operation.workload, operation.process)).or_default() |= operation.is_answered();
    }
    clients.values().any(|has_answer| !has_answer)
}

fn is_silent_since_faults(history: &History) -> bool {
    let mut answers_us = history.operations.iter().filter_map(Operation::answered_us);
    answers_us.all(|time_us| time_us < history.healed_us)
}

/// Describes a workload that has had no answer yet.
fn silent_workload(history: &History, waited: Duration) -> Option<String> {
    let index = (0..history.workloads.len())
        .find(|index| !history.operations_of(*index).any(Operation::is_answered))?;
    let detail = match history.operations_of(index).rfind(|operation| operation.end_us.is_some()) {
        Some(last) => format!("the last was {last}"),
        None => "it printed no result in that time, or does not flush each line".to_owned(),
    };
    Some(format!(
        "{} had no successful operation in {} s; {detail}",
        history.workloads[index],
        waited.as_secs()
    ))
}
