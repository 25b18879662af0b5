//! Decides when a run ends: once the nodes, their services and the workloads have recovered, or have had their time.

use super::{
    Journal, POLL_INTERVAL, Shell,
    nodes::{self, Baseline, Unsettled},
};
use crate::{
    Scenario,
    checks::{
        availability::{self, STEADY_US},
        restarts::MIN_TIME_US,
    },
    history::{History, Operation, Stuck},
};
use std::time::Duration;
use stead_cluster::{ClusterError, plan::Power, power};
use stead_os::chain;

/// How long the system may take to recover, if no check says so.
const DEFAULT_RECOVERY_US: u64 = 60_000_000;
/// Lets a workload that recovers just within its limit show that.
const MARGIN_US: u64 = 1_000_000;
/// Between faults, the workloads should have had no error for this long.
const QUIET_US: u64 = 500_000;

/// Waits between faults until each workload has an answer to an operation that started after `since_us`, and a little
/// longer for the errors to stop. Returns false if the time to recover has passed without such answers.
pub(super) async fn await_working(shell: &Shell<'_>, journal: &Journal<'_>, since_us: u64) -> bool {
    let due_us = since_us + recovery_limit_us(&shell.experiment.scenario) + MARGIN_US;
    let mut first_answered_us = None;
    while !journal.has_lost_workload() {
        let now_us = journal.now_us();
        if all_have_answers(&journal.history(), since_us) {
            // Some systems always have a few errors, so the wait for silence has a limit.
            let answered_us = *first_answered_us.get_or_insert(now_us);
            if is_quiet(&journal.history(), since_us, now_us) || now_us > answered_us + STEADY_US {
                break;
            }
        } else if now_us > due_us {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

fn all_have_answers(history: &History, since_us: u64) -> bool {
    let recent = history.operations.started_since(since_us);
    (0..history.workloads.len()).all(|workload| {
        recent.clone().any(|operation| operation.workload == workload && operation.is_answered())
    })
}

fn is_quiet(history: &History, since_us: u64, now_us: u64) -> bool {
    let mut errors_us = history.operations.started_since(since_us).filter_map(Operation::error_us);
    errors_us.all(|error_us| error_us + QUIET_US < now_us)
}

/// Sets the history's `stopped_us`, and returns what has not started again. `restarted` has the nodes that lost their power.
pub(super) async fn await_end(
    shell: &Shell<'_>,
    baseline: &Baseline,
    restarted: &[String],
    journal: &Journal<'_>,
) -> Vec<Stuck> {
    let mut booted = await_boot(shell, restarted, journal).await;
    let mut unsettled = await_steady_state(shell, baseline, !restarted.is_empty(), journal).await;
    // The first wait gives up on a service that exits several times, although it may only be waiting for its peers.
    if booted.is_err() && unsettled.is_empty() {
        journal.mark(|history, _| history.stopped_us = 0);
        booted = await_boot(shell, restarted, journal).await;
        unsettled = await_steady_state(shell, baseline, true, journal).await;
    }
    let Unsettled { mut stuck, silent_nodes } = unsettled;
    match booted {
        Ok(()) => {
            for node in silent_nodes {
                journal.problem(format!("{node} does not answer after the faults"));
            }
        }
        Err(error) => {
            if stuck.is_empty() && silent_nodes.is_empty() {
                stuck = nodes::unready_engines(shell, restarted).await;
            }
            // Only a node whose agent answers has certainly got its power back.
            if stuck.is_empty() || !silent_nodes.is_empty() {
                journal.disturbance(format!(
                    "a node did not become ready after its power cut: {}",
                    chain(&error)
                ));
            }
        }
    }
    // Refusing to use damaged files is correct, and only an operator can end the outage that follows.
    let (refusing, stuck): (Vec<Stuck>, Vec<Stuck>) =
        stuck.into_iter().partition(|stuck| journal.history().damaged_us(&stuck.node).is_some());
    for Stuck { node, reason, .. } in refusing {
        journal.step(&format!("a service on {node} does not run after a file was damaged: {reason}"));
        let address = node.parse().ok().and_then(|name| shell.experiment.address_of(&name));
        journal.mark(|history, _| {
            history.refusing.extend([node].into_iter().chain(address.map(|it| it.to_string())))
        });
    }
    stuck
}

async fn await_boot(shell: &Shell<'_>, nodes: &[String], journal: &Journal<'_>) -> Result<(), ClusterError> {
    if nodes.is_empty() {
        return Ok(());
    }
    let ready = journal.with_warnings(async |events| {
        power::switch(shell.host, &shell.cluster, nodes, Power::On, events).await
    });
    // An engine's start is part of the boot, and may take longer than the system under test gets.
    if shell.experiment.has_engine() {
        return ready.await;
    }
    let has_had_its_time = async {
        nodes::await_service_starts(shell, nodes).await;
        tokio::time::sleep(Duration::from_micros(recovery_limit_us(&shell.experiment.scenario))).await;
    };
    tokio::select! {
        result = ready => result,
        // The nodes have booted. The comparison with the baseline names the services that are not ready.
        () = has_had_its_time => Ok(()),
    }
}

/// Sets `stopped_us` at a moment at which the workloads have recovered, unless their time is over.
async fn await_steady_state(
    shell: &Shell<'_>,
    baseline: &Baseline,
    has_booted: bool,
    journal: &Journal<'_>,
) -> Unsettled {
    let limit_us = recovery_limit_us(&shell.experiment.scenario);
    let workloads_due_us = journal.history().healed_us + limit_us + STEADY_US + MARGIN_US;
    let services_due_us = workloads_due_us.max(journal.now_us() + MIN_TIME_US);
    // The workloads must also see what a node does to the system when it returns.
    let earliest_us = journal.now_us() + if has_booted { STEADY_US } else { 0 };
    while !journal.has_lost_workload() {
        // The time in which the host is overloaded does not count, up to the limit itself.
        journal.observe_host();
        let extension_us =
            journal.mark(|history, now_us| history.overloaded_us(&(history.healed_us..now_us))).min(limit_us);
        let window = StopWindow { earliest_us, due_us: workloads_due_us + extension_us };
        if journal.mark(|history, now_us| window.may_stop(history, now_us)) {
            let unsettled = baseline.compare(shell).await;
            // Asking the nodes took time, in which a workload may have had another error.
            let has_stopped = journal.mark(|history, now_us| {
                let is_over = (unsettled.is_empty() || now_us >= services_due_us + extension_us)
                    && window.may_stop(history, now_us);
                if is_over {
                    history.stopped_us = now_us;
                }
                is_over
            });
            if has_stopped {
                return unsettled;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    journal.mark(|history, now_us| history.stopped_us = now_us);
    Unsettled::default()
}

/// The times between which the workloads may be stopped.
struct StopWindow {
    earliest_us: u64,
    /// From this time on, they are stopped even if they have not recovered.
    due_us: u64,
}

impl StopWindow {
    fn may_stop(&self, history: &History, now_us: u64) -> bool {
        if now_us < self.earliest_us {
            return false;
        }
        now_us >= self.due_us
            || (0..history.workloads.len()).all(|workload| has_recovered(history, workload, now_us))
    }
}

fn has_recovered(history: &History, workload: usize, now_us: u64) -> bool {
    availability::recovery(history, workload, now_us).time_us().is_some()
        && availability::require_retries(history, workload, now_us).is_ok()
}

/// Returns the longest time that any workload has to recover.
fn recovery_limit_us(scenario: &Scenario) -> u64 {
    let scenario_us = scenario.checks.recovers_within.map(|limit| limit.0);
    let limits_us = scenario.workload.iter().map(|workload| {
        let workload_us = workload.checks.recovers_within.map(|limit| limit.0);
        workload_us.max(scenario_us).unwrap_or(DEFAULT_RECOVERY_US)
    });
    limits_us.max().unwrap_or(DEFAULT_RECOVERY_US)
}
