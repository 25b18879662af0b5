//! Runs the commands of a recovery plan.

use super::{
    RecoveryError,
    inventory::{Inventory, Item},
    plan::{Plan, RunMode, Step},
};
use crate::{
    database::backup,
    shell::{Shell, ShellError, format_command},
};
use std::{path::Path, time::Duration};
use stead_os::poll::Poller;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one attempt of a retried command. Without a quorum, the engine may never respond.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the steps of a plan. `dir` is the backup directory, and `timeout` applies to each retried command.
///
/// Completed steps are not undone after a failure. A new plan continues from where this one stopped.
pub async fn recover(
    shell: &dyn Shell,
    plan: &Plan,
    dir: &Path,
    timeout: Duration,
    on_step: &dyn Fn(&Step),
) -> Result<(), RecoveryError> {
    let mut is_checked = false;
    for step in &plan.steps {
        if step.mode == RunMode::Remove && !is_checked {
            let unexpected = plan.unexpected(on_lost_members(shell, plan).await?);
            if !unexpected.is_empty() {
                return Err(RecoveryError::WouldDelete(unexpected));
            }
            is_checked = true;
        }
        on_step(step);
        match step.mode {
            RunMode::SaveOutput => backup::write_dump(shell, &step.member, &step.argv, dir).await?,
            RunMode::Once | RunMode::Remove => {
                run(shell, step).await.map_err(|reason| failed(step, reason))?
            }
            RunMode::Retry | RunMode::Move(_) => repeat(shell, plan, step, timeout).await?,
        }
    }
    Ok(())
}

async fn repeat(shell: &dyn Shell, plan: &Plan, step: &Step, timeout: Duration) -> Result<(), RecoveryError> {
    let poller = Poller::new(timeout, RETRY_INTERVAL);
    // A move keeps running on the server after its client exits, so do not retry it while it may still be in progress.
    let attempt_timeout =
        if step.mode == RunMode::Retry { ATTEMPT_TIMEOUT } else { timeout.max(ATTEMPT_TIMEOUT) };
    loop {
        let reason = match tokio::time::timeout(attempt_timeout, run(shell, step)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(reason)) => reason,
            Err(_) => ShellError::Timeout(attempt_timeout),
        };
        // A timed-out attempt or the engine's automatic healing may have moved the instance.
        if let RunMode::Move(item) = &step.mode
            && let Ok(now) = on_lost_members(shell, plan).await
            && !now.iter().any(|other| other.label() == item.label())
        {
            return Ok(());
        }
        if !poller.wait().await {
            return Err(match &step.mode {
                RunMode::Move(item) => RecoveryError::Move { item: Box::new(item.clone()), reason },
                _ => failed(step, reason),
            });
        }
    }
}

async fn run(shell: &dyn Shell, step: &Step) -> Result<(), ShellError> {
    shell.run(&step.member.0, &step.argv).await?.check()
}

fn failed(step: &Step, reason: ShellError) -> RecoveryError {
    RecoveryError::Command { member: step.member.clone(), command: format_command(&step.argv), reason }
}

/// Lists the instances, volumes and other items that the running cluster's database currently assigns to the lost
/// members.
async fn on_lost_members(shell: &dyn Shell, plan: &Plan) -> Result<Vec<Item>, RecoveryError> {
    let (member, daemon) = &plan.query_member;
    let inventory = Inventory::query(shell, member, daemon).await;
    Ok(inventory
        .map_err(|reason| RecoveryError::Query { member: member.clone(), reason })?
        .items_on(&plan.lost))
}
