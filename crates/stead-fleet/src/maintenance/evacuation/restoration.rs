//! Returns an evacuated member to service, and moves its instances back.

use super::{
    EvacuationError, MAX_ROUNDS, Report, failback, failover, follow_renames, get_member,
    online::{finds_offline, wait_until_online},
    remaining, stuck, successor, update_member,
};
use crate::{
    hold,
    instance::{id_of, power},
    maintenance::{record, record::EvacuationRecord},
    plan::goal::Goal,
    rebalance,
    rebalance::{Clock, Event, Request, Summary},
    request::request_failed,
    volumes::Volumes,
};
use std::collections::BTreeSet;
use stead_incus::should_run::ShouldRun;
use stead_incus::types::Instance;
use stead_placement::{
    plan::Violation,
    snapshot::{InstanceId, MemberName},
};
use tokio::sync::watch;

/// Restores a member and moves back the instances that its evacuation moved away.
///
/// Instances that cannot start or return are listed in the report and are not errors. The next restore retries them.
pub async fn restore(
    request: Request<'_>,
    member: &MemberName,
    clock: Clock<'_>,
    stop: watch::Receiver<bool>,
    emit: &dyn Fn(Event),
) -> Result<Report, EvacuationError> {
    let client = request.client;
    get_member(client, member).await?;
    Box::pin(successor::adopt_settings(client, member)).await?;
    let is_here = |i: &&Instance| i.location == member.0;
    let were_stopped = remaining::instances(client).await?;
    let were_stopped =
        BTreeSet::from_iter(were_stopped.iter().filter(|i| is_here(i) && !power::is_running(i)).map(id_of));
    if get_member(client, member).await?.status == "Restoring" {
        Box::pin(stuck::end_restore(client, request.shell, member)).await?;
    }
    // A daemon that is killed during an evacuation leaves its member in the status `Evacuating`.
    if matches!(get_member(client, member).await?.status.as_str(), "Evacuated" | "Evacuating") {
        Box::pin(remaining::restore_member(client, member)).await?;
    }
    hold::at("restore-marked").await;
    wait_until_online(client, member).await?;
    let promoted = Box::pin(failback::prepare(Volumes { client, shell: request.shell }, member)).await?;
    Box::pin(follow_renames(client, member)).await?;
    let not_started = Box::pin(remaining::start_recorded(client, member)).await?;
    // The moves below may stop the other instances of their groups.
    let running = remaining::instances(client).await?;
    let running = running.iter().filter(|i| is_here(i) && power::is_running(i)).map(id_of);
    let started = Vec::from_iter(running.filter(|id| were_stopped.contains(id)));
    let failing =
        Box::pin(failover::failing_checks(client, &started, &|text| emit(Event::Waiting(text)))).await;
    let failing =
        failing.into_iter().map(|(id, reason)| (id.clone(), format!("{id} was started, but {reason}")));
    let failing = Vec::from_iter(failing);
    update_member(client, member, record::restore_scheduler).await?;
    hold::at("restore-started").await;
    let mut instances =
        EvacuationRecord::of(&get_member(client, member).await?).unwrap_or_default().instances;
    instances.extend(promoted);
    // An earlier run may have moved an instance back, and failed to start it.
    let members = client.members().await.map_err(request_failed("list the cluster's members"))?;
    let owes_starts = members.iter().any(|listed| !ShouldRun::of_member(listed).is_empty());
    if instances.is_empty() && !owes_starts {
        let (is_done, summary) = (
            not_started.is_empty() && failing.is_empty(),
            Summary { moves: Vec::new(), pending_restarts: not_started },
        );
        return Ok(Report { summary, remaining: failing, is_done });
    }
    let goal = Goal::Return { member: member.clone(), instances: instances.clone() };
    let mut moved =
        Box::pin(move_back(Request { goal: &goal, ..request }, member, clock, stop, emit)).await?;
    hold::at("restore-moved").await;
    let now = client.instances().await.map_err(request_failed("list the cluster's instances"))?;
    let away: BTreeSet<InstanceId> = now
        .iter()
        .filter(|i| i.location != member.0)
        .map(id_of)
        .filter(|id| instances.contains(id))
        .collect();
    update_member(client, member, |now| record::with_instances(now, &away)).await?;
    failback::finish(client, member).await?;
    let reason = |id: &InstanceId| {
        let about = |v: &Violation| matches!(v, Violation::Misplaced { instance, .. } if instance == id);
        let refusal = moved.plan.report.refusals.iter().find(|r| about(&r.violation));
        refusal.map_or_else(|| "its move did not complete".to_owned(), |r| r.why.clone())
    };
    let remaining: Vec<_> = away
        .iter()
        .map(|id| (id.clone(), format!("{id} was not moved back to {member}: {}", reason(id))))
        .chain(failing)
        .collect();
    let is_here = |id: &InstanceId| now.iter().any(|i| i.location == member.0 && id_of(i) == *id);
    let has_stopped = moved.summary.pending_restarts.iter().any(|(id, _)| is_here(id));
    let is_done = remaining.is_empty() && not_started.is_empty() && !has_stopped;
    moved.summary.pending_restarts.extend(not_started);
    Ok(Report { summary: moved.summary, remaining, is_done })
}

/// Moves instances back to a restored member. A member that has just started can miss a heartbeat and count as offline
/// again, so a plan that finds it offline is repeated once it is online.
async fn move_back(
    request: Request<'_>,
    member: &MemberName,
    clock: Clock<'_>,
    stop: watch::Receiver<bool>,
    emit: &dyn Fn(Event),
) -> Result<rebalance::Report, EvacuationError> {
    let mut moved = Box::pin(rebalance::rebalance(request, clock, stop.clone(), emit)).await?;
    for _ in 1..MAX_ROUNDS {
        if *stop.borrow() || !finds_offline(&moved.plan, member) {
            break;
        }
        emit(Event::Waiting(format!("waiting for {member}, which is offline again")));
        wait_until_online(request.client, member).await?;
        let earlier = moved.summary.moves;
        moved = Box::pin(rebalance::rebalance(request, clock, stop.clone(), emit)).await?;
        moved.summary.moves.splice(0..0, earlier);
    }
    Ok(moved)
}
