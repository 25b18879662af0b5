//! Makes recovery points: equally named snapshots of all disks of a unit, taken in one pause.

use super::{Unit, UnitError, dataset, names};
use crate::{
    deletion::{self, Evidence},
    hold, project_of,
    volumes::{Volumes, has_directories},
};
use futures_util::future::{join_all, try_join_all};
use jiff::Timestamp;
use std::time::{Duration, Instant};
use stead_core::instance::PAUSED;
use stead_incus::{
    Client, Error, Scope,
    requests::{
        disks::Disk,
        instances::{Detail, StateAction},
    },
    types::{Config, Devices, Instance},
};

pub use crate::temporary::POINT_PREFIX as PREFIX;

/// Returns the name of the snapshots of a point.
pub fn name(at: Timestamp) -> String {
    format!("{PREFIX}{}", at.strftime("%Y%m%dT%H%M%S%3f"))
}

/// Returns whether a point takes as long as a full copy of the disks.
pub fn copies_everything(unit: &Unit) -> bool {
    unit.disks().iter().any(|disk| disk.driver == "dir")
}

/// Returns whether the disks of `unit` are from one moment only if its instance is paused.
pub fn needs_pause(unit: &Unit) -> bool {
    !unit.volumes.is_empty() || copies_everything(unit)
}

/// Creates the point `name`. Returns how long the instance was paused.
pub async fn take(client: &Client, unit: &Unit, name: &str) -> Result<Duration, UnitError> {
    let instances = Vec::from_iter(needs_pause(unit).then_some(&unit.instance));
    let requests = Vec::from_iter(unit.disks().iter().map(|disk| disk.create_snapshot(name)));
    paused(client, &instances, &requests).await
}

/// Sends `requests` while none of `instances` writes. Returns how long those that run were paused.
///
/// The pause is recorded on each instance first, so that [`resume`] can end it if this process dies.
pub async fn paused(
    client: &Client,
    instances: &[&Instance],
    requests: &[stead_incus::Request],
) -> Result<Duration, UnitError> {
    let mut running = Vec::new();
    let mut before = Vec::new();
    for instance in instances {
        let now = resume(client, client.instance(project_of(instance), &instance.name).await?.value).await?;
        if ["Running", "Ready"].contains(&now.status.as_str()) {
            set_mark(client, &now, "true").await?;
            running.push(*instance);
        }
        before.push(now);
    }
    let began = Instant::now();
    let work = async {
        set_state(client, &running, StateAction::Freeze).await?;
        hold::at("point-paused").await;
        // Every request must have ended before the instance resumes.
        join_all(requests.iter().map(|request| client.complete(request)))
            .await
            .into_iter()
            .try_for_each(|done| done)?;
        for earlier in &before {
            let now = client.instance(project_of(earlier), &earlier.name).await?.value;
            if now.last_used_at != earlier.last_used_at || ["Running", "Ready"].contains(&now.status.as_str())
            {
                return Err(UnitError::Refused(format!(
                    "{} was started or resumed during its pause",
                    now.name
                )));
            }
        }
        Ok(())
    };
    let done = work.await;
    let resumed = set_state(client, &running, StateAction::Unfreeze).await;
    let pause = if running.is_empty() { Duration::ZERO } else { began.elapsed() };
    if resumed.is_ok() {
        try_join_all(running.iter().map(|instance| set_mark(client, instance, ""))).await?;
    }
    done.and(resumed.map_err(UnitError::from)).map(|()| pause)
}

/// Ends a pause that an interrupted command has left. Returns the instance as it is afterwards.
pub async fn resume(client: &Client, instance: Instance) -> Result<Instance, Error> {
    if !instance.config.contains_key(PAUSED) {
        return Ok(instance);
    }
    if instance.status == "Frozen" {
        set_state(client, &[&instance], StateAction::Unfreeze).await?;
    }
    set_mark(client, &instance, "").await?;
    Ok(client.instance(project_of(&instance), &instance.name).await?.value)
}

/// Returns whether an instance is marked as paused. The copy for a backup inherits the mark, and does not count.
pub fn is_paused(instance: &Instance) -> bool {
    instance.config.contains_key(PAUSED) && !names::is_auxiliary(&instance.name)
}

/// Ends all pauses that interrupted commands have left. The caller holds the cluster lock.
pub async fn resume_all(client: &Client) -> Result<(), Error> {
    let all = client.list_instances(Scope::AllProjects, Detail::Settings, None).await?;
    try_join_all(all.into_iter().filter(is_paused).map(|instance| resume(client, instance))).await.map(drop)
}

async fn set_state(client: &Client, instances: &[&Instance], action: StateAction) -> Result<(), Error> {
    let set = |i: &&Instance| {
        let (project, name) = (project_of(i).to_owned(), i.name.clone());
        async move { client.set_instance_state(&project, &name, action, Duration::ZERO).await }
    };
    join_all(instances.iter().map(set)).await.into_iter().collect()
}

async fn set_mark(client: &Client, instance: &Instance, value: &str) -> Result<(), Error> {
    let mark = Config::from([(PAUSED.to_owned(), value.to_owned())]);
    client.patch_instance(project_of(instance), &instance.name, &mark, &Devices::new()).await
}

/// Deletes the points of `disks` except `kept`, including the files that a power cut has brought back without a record.
pub async fn delete_except(
    volumes: Volumes<'_>,
    disks: &[Disk],
    kept: Option<&str>,
) -> Result<(), UnitError> {
    let is_unwanted = |name: &str| name.starts_with(PREFIX) && Some(name) != kept;
    try_join_all(disks.iter().map(|disk| delete_snapshots(volumes, disk, &is_unwanted))).await.map(drop)
}

/// Deletes the snapshots of a disk for which `is_unwanted` holds. Each must be a point, or a copy of a snapshot that exists.
pub(crate) async fn delete_snapshots(
    volumes: Volumes<'_>,
    disk: &Disk,
    is_unwanted: &impl Fn(&str) -> bool,
) -> Result<(), UnitError> {
    let client = volumes.client;
    let host = volumes.host(&disk.member).await.ok();
    let mut recorded = client.disk_snapshots(disk).await?;
    recorded.retain(|snapshot| is_unwanted(snapshot));
    for snapshot in &recorded {
        if let Some(host) = host.as_ref().filter(|_| disk.driver == "zfs") {
            host.hold_snapshots(disk, &dataset(client, disk).await?, snapshot, false).await?;
        }
        deletion::disk_snapshot(client, disk, snapshot, &Evidence::Unused).await?;
    }
    if let Some(host) = host.filter(|_| has_directories(&disk.driver)) {
        for snapshot in
            host.stored_snapshots(disk).await?.iter().filter(|snapshot| is_unwanted(&snapshot.name))
        {
            host.purge_disk(disk, Some(&snapshot.name), &Evidence::Unused).await?;
        }
        // A snapshot that a power cut brings back has no record, and the engine then refuses to delete the instance.
        if !recorded.is_empty()
            && disk.driver == "btrfs"
            && !disk.is_custom()
            && !names::is_auxiliary(&disk.name)
        {
            host.sync_disks(std::slice::from_ref(disk)).await?;
        }
    }
    Ok(())
}
