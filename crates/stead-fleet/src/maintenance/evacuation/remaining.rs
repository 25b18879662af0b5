//! Stops the instances that remain on an evacuated member, and starts them again when it is restored.
//!
//! The engine stops and starts the instances where it can. Stead handles two cases itself:
//! - Passing an evacuation mode to the engine would override an instance's `stateful-stop` or `force-stop` setting.
//! - The engine's restore aborts at the first instance that fails to start.
//!
//! The affected instances are added to the member's [`EvacuationRecord`] first, so that `restore` starts them even
//! after a failure or a crash.

use super::{Evacuation, EvacuationError, get_member, mark, request_failed, update_member};
use crate::{
    hold,
    instance::{id_of, power, start_and_observe},
    maintenance::{record, record::EvacuationRecord},
};
use std::{collections::BTreeSet, time::Duration};
use stead_core::instance::EVACUATE;
use stead_incus::{
    Client, Error, Feature, Scope,
    mobility::MoveRules,
    requests::{
        cluster::{EvacuationMode, MemberAction},
        instances::{Detail, StateAction},
    },
    types::{Config, Devices, Instance},
};
use stead_instance::{
    drain::{self, ORIGIN},
    unit::names::is_auxiliary,
};
use stead_os::chain;
use stead_placement::snapshot::{InstanceId, MemberName};

/// The final step of an evacuation, which stops the remaining instances and marks the member as evacuated.
pub(super) struct Shutdown {
    mode: Option<EvacuationMode>,
    running: BTreeSet<InstanceId>,
    /// Instances that Stead stops first, because `mode` would override their `cluster.evacuate`.
    first: Vec<(InstanceId, StateAction)>,
}

impl Shutdown {
    /// Plans the shutdown. Fails if the engine would move an instance that must remain, and the server does not support
    /// the evacuation mode that would prevent the move.
    pub(super) async fn plan(client: &Client, evacuation: &Evacuation) -> Result<Self, EvacuationError> {
        let observed = async {
            let (pools, networks) = (client.storage_pools().await?, client.networks("default").await?);
            let rules = MoveRules::fetch(client, &pools, &networks).await?;
            Ok((rules, client.has(Feature::EvacuationMode).await?))
        };
        let (rules, has_mode) = observed.await.map_err(request_failed("list the pools and networks"))?;
        let mut remaining = instances(client).await?;
        remaining.retain(|i| {
            i.location == evacuation.member.0 && is_auxiliary(&i.name)
                || evacuation.remaining.iter().any(|s| s.instance == id_of(i))
        });
        let moved: Vec<String> = remaining
            .iter()
            .filter(|i| !rules.engine_keeps_in_place(i))
            .map(|i| id_of(i).to_string())
            .collect();
        if !moved.is_empty() && !has_mode {
            return Err(EvacuationError::NoEvacuationMode {
                member: evacuation.member.clone(),
                instances: moved,
            });
        }
        remaining.retain(power::is_running);
        let own_action = |i: &Instance| match i.setting(EVACUATE)? {
            "stateful-stop" => Some((id_of(i), StateAction::StopStateful)),
            "force-stop" => Some((id_of(i), StateAction::Kill)),
            _ => None,
        };
        let first: Vec<_> = remaining.iter().filter_map(own_action).collect();
        let running = remaining.iter().map(id_of).collect();
        Ok(match has_mode && (first.is_empty() || !moved.is_empty()) {
            true => Self { mode: Some(EvacuationMode::Stop), running, first },
            false => Self { mode: None, running, first: Vec::new() },
        })
    }

    pub(super) async fn apply(self, client: &Client, member: &MemberName) -> Result<(), EvacuationError> {
        update_member(client, member, |now| {
            record::with_stopped(now, |recorded| recorded.extend(self.running.clone()))
        })
        .await?;
        hold::at("evacuation-stops-recorded").await;
        for (id, action) in &self.first {
            let stopped = client.set_instance_state(&id.project, &id.name, *action, Duration::ZERO).await;
            stopped.map_err(|e| EvacuationError::Stop {
                member: member.clone(),
                instance: id.clone(),
                source: Box::new(e),
            })?;
            // Mark the instance as previously running, so that the engine's own restore starts it. If this fails,
            // Stead's restore still finds the instance in the evacuation record.
            let _ = set_last_power(client, id, "RUNNING").await;
        }
        let marked = mark(client, member, MemberAction::EvacuateAs(self.mode)).await;
        marked.map_err(|e| EvacuationError::Mark { member: member.clone(), source: Box::new(e) })?;
        hold::at("evacuation-marked").await;
        let by_engine = started_by_engine(&instances(client).await?, member);
        update_member(client, member, |now| {
            record::with_stopped(now, |recorded| recorded.retain(|id| !by_engine.contains(id)))
        })
        .await
    }
}

/// Restores a member even if one of its instances fails to start. Call [`start_recorded`] afterwards.
pub(super) async fn restore_member(client: &Client, member: &MemberName) -> Result<(), EvacuationError> {
    let all = instances(client).await?;
    let returns = |i: &&Instance| i.location != member.0 && i.config.get(ORIGIN) == Some(&member.0);
    // The engine's restore would move these instances back without protection.
    let taken = all.iter().filter(returns).map(id_of);
    update_member(client, member, |now| {
        let recorded = EvacuationRecord::of(now).unwrap_or_default().instances;
        record::with_instances(now, &recorded.into_iter().chain(taken.clone()).collect())
    })
    .await?;
    drain::forget(client, &member.0, &[ORIGIN])
        .await
        .map_err(request_failed("take over the engine's evacuation"))?;
    // A failed start can clear the engine's own record that the instance was running.
    let waiting = started_by_engine(&all, member);
    update_member(client, member, |now| {
        record::with_stopped(now, |recorded| recorded.extend(waiting.clone()))
    })
    .await?;
    hold::at("restore-recorded").await;
    let restored = match mark(client, member, MemberAction::Restore).await {
        Err(e) if e.is_permanent() && !waiting.is_empty() => restore_without_starts(client, member).await?,
        restored => restored,
    };
    Ok(restored.map_err(request_failed("restore the member"))?)
}

/// Restores a member without letting the engine start any instance. The restore has to come first, because Stead cannot
/// start instances while the member is evacuated. The inner result is the outcome of the engine's restore.
async fn restore_without_starts(
    client: &Client,
    member: &MemberName,
) -> Result<Result<(), Error>, EvacuationError> {
    let waiting = started_by_engine(&instances(client).await?, member);
    for id in &waiting {
        // If this fails, the engine tries to start the instance and reports the reason.
        let _ = set_last_power(client, id, "STOPPED").await;
    }
    let restored = mark(client, member, MemberAction::Restore).await;
    for id in waiting.iter().filter(|_| restored.is_err()) {
        let _ = set_last_power(client, id, "RUNNING").await;
    }
    Ok(restored)
}

/// Starts the instances that the member's record lists as stopped. Returns the instances that failed to start; they
/// stay in the record.
pub(super) async fn start_recorded(
    client: &Client,
    member: &MemberName,
) -> Result<Vec<(InstanceId, String)>, EvacuationError> {
    let recorded = EvacuationRecord::of(&get_member(client, member).await?).unwrap_or_default().stopped;
    let mut stopped = instances(client).await?;
    // An interrupted failover leaves instances on other members that still count as running.
    stopped.retain(|i| {
        (i.location == member.0 || i.was_running()) && !power::is_running(i) && recorded.contains(&id_of(i))
    });
    // Only OpenNebula can mount the disks of its VMs.
    stopped.retain(|i| !i.is_opennebula_vm());
    let mut failed = Vec::new();
    for instance in &stopped {
        let id = id_of(instance);
        if let Err(e) = start_and_observe(client, &id.project, &id.name, instance.stateful).await {
            failed.push((id, format!("it failed to start: {}", chain(&e))));
        }
    }
    let has_failed = |id: &InstanceId| failed.iter().any(|(failed, _)| failed == id);
    update_member(client, member, |now| record::with_stopped(now, |recorded| recorded.retain(has_failed)))
        .await?;
    Ok(failed)
}

/// Returns the instances that the engine starts when it restores a member.
fn started_by_engine(all: &[Instance], member: &MemberName) -> BTreeSet<InstanceId> {
    all.iter()
        .filter(|i| i.location == member.0 && !power::is_running(i) && i.was_running())
        .map(id_of)
        .collect()
}

/// Sets the instance's last power state. The engines allow changing this `volatile` key even in restricted projects.
async fn set_last_power(client: &Client, id: &InstanceId, power: &str) -> Result<(), Error> {
    let config = Config::from([(Instance::LAST_POWER.to_owned(), power.to_owned())]);
    client.patch_instance(&id.project, &id.name, &config, &Devices::new()).await
}

pub(super) async fn instances(client: &Client) -> Result<Vec<Instance>, EvacuationError> {
    let all = client.list_instances(Scope::AllProjects, Detail::Settings, None).await;
    Ok(all.map_err(request_failed("list the cluster's instances"))?)
}
