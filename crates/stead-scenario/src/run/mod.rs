//! One run on a cluster that is up: the workload starts, the faults follow the schedule, the system recovers, the workload
//! stops, and the checks judge.

pub(crate) mod clusters;
mod command;
mod faults;
mod journal;
mod probe;
mod process;
mod workload;

pub(crate) use command::Shell;
pub(crate) use journal::Journal;

use crate::{
    checks::{
        self, Finding, Verdict,
        availability::{STEADY_US, recovery_us},
    },
    history::{History, Operation},
    schedule::Schedule,
};
use futures_util::future::join_all;
use std::time::Duration;
use stead_cluster::{plan::Power, power};
use stead_os::{chain, poll::Poller};
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the system may take to recover before the workload is stopped, if no check says so.
const DEFAULT_RECOVERY_US: u64 = 60_000_000;

/// Returns the history, and the findings of all checks.
pub(crate) async fn run(
    shell: &Shell<'_>,
    schedule: &Schedule,
    journal: &Journal<'_>,
) -> (History, Vec<Finding>) {
    let scenario = &shell.experiment.scenario;
    let (stop, stopped) = watch::channel(false);
    journal.start_clock();
    let workloads =
        join_all((0..scenario.workload.len()).map(|at| workload::run(shell, at, journal, stopped.clone())));
    let course = async {
        if await_first_answers(journal, scenario.timeout()).await {
            journal.mark(|history, now_us| history.start_us = Some(now_us));
            let restarted = faults::follow(shell, schedule, journal).await;
            journal.mark(|history, now_us| history.healed_us = now_us);
            journal.step("waiting for the workload to recover");
            let limit_us = scenario.checks.recovers_within.map_or(DEFAULT_RECOVERY_US, |limit| limit.0);
            tokio::join!(await_nodes(shell, &restarted, journal), await_recovery(journal, limit_us));
        }
        journal.mark(|history, now_us| history.stopped_us = now_us);
        stop.send_replace(true);
    };
    tokio::join!(workloads, course);
    let history = journal.history().clone();
    journal.step("checking");
    let mut of_commands = Vec::new();
    for command in scenario.checks.commands.iter().filter(|_| history.start_us.is_some()) {
        let (verdict, summary) = match shell.run(command, journal).await {
            Ok(_) => (Verdict::Passed, "the command succeeded".to_owned()),
            Err(failure) if failure.has_run => (Verdict::Failed, failure.reason),
            Err(failure) => (Verdict::Inconclusive, failure.reason),
        };
        of_commands.push(Finding::new(&command.run, verdict, summary).unless_disturbed(&history));
    }
    // The search for a linearization takes long, and must not delay Ctrl-C.
    let (scenario, judged) = (scenario.clone(), history.clone());
    let findings = tokio::task::spawn_blocking(move || checks::judge(&scenario, &judged)).await;
    let findings =
        findings.unwrap_or_else(|e| vec![Finding::new("run", Verdict::Inconclusive, e.to_string())]);
    (history, [findings, of_commands].concat())
}

async fn await_first_answers(journal: &Journal<'_>, limit: Duration) -> bool {
    journal.step("waiting for the workload's first success");
    let poller = Poller::new(limit, POLL_INTERVAL);
    let silent = || {
        let history = journal.history();
        let own = |at| history.operations.iter().filter(move |one| one.workload == at);
        let at = (0..history.workloads.len()).find(|at| !own(*at).any(Operation::is_answered))?;
        let last = own(at).rfind(|one| one.end_us.is_some());
        let last = last
            .map_or("it printed no result in that time, or does not flush each line".to_owned(), |one| {
                format!("the last was {one}")
            });
        Some(format!(
            "{} had no successful operation in {} s; {last}",
            history.workloads[at],
            limit.as_secs()
        ))
    };
    while !journal.has_lost_workload() {
        let Some(problem) = silent() else { return true };
        if !poller.wait().await {
            journal.problem(problem);
            break;
        }
    }
    false
}

/// Waits for the nodes that had lost their power, and lets the workload observe their return.
async fn await_nodes(shell: &Shell<'_>, nodes: &[String], journal: &Journal<'_>) {
    if nodes.is_empty() {
        return;
    }
    let started = journal.with_warnings(async |events| {
        power::switch(shell.host, &shell.cluster, nodes, Power::On, events).await
    });
    match started.await {
        Ok(()) => tokio::time::sleep(Duration::from_micros(STEADY_US)).await,
        Err(e) => journal.problem(format!("a node did not return after its power cut: {}", chain(&e))),
    }
}

async fn await_recovery(journal: &Journal<'_>, limit_us: u64) {
    let poller = Poller::new(Duration::from_micros(limit_us + STEADY_US) + POLL_INTERVAL * 5, POLL_INTERVAL);
    let has_recovered = || {
        let history = journal.history();
        (0..history.workloads.len()).all(|at| recovery_us(&history, at, u64::MAX).is_some())
    };
    while !has_recovered() && !journal.has_lost_workload() && poller.wait().await {}
}
