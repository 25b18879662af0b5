//! Gives a replica the place of its instance, and keeps the diverged original under another name.
//!
//! ```text
//! on the dead member        on the replica's member
//! db                        stead-replica-1-db      record the promotion on the replica
//! stead-diverged-1-db       stead-replica-1-db      disable and rename the original in the database
//! stead-diverged-1-db       db                      rename the replica; roll it back to its point; sync; start it
//! ```
//!
//! The API cannot change an offline member's instances, so that step uses SQL. The original's files keep their names until
//! [`finish_diverged`] runs on the returned member, and it cannot start before that. Every step can be repeated.

use super::{
    UnitError, copies, dataset, names, point,
    record::{Original, Point, Promotion, Record, Replica},
    replica::{damage, delete_after},
};
use crate::{
    deletion::Evidence,
    engine_commands::sql_text,
    hold,
    operations::await_idle,
    power, project_of,
    protection::Storage,
    start_and_observe,
    volumes::{Host, Volumes},
};
use stead_core::instance::{ARRIVING, BACKUP_COPY, DIVERGED, HOME, PAUSED, REPLICA_OF};
use stead_incus::{
    Client,
    requests::disks::Disk,
    types::{Config, Instance, InstancePut},
};

/// Promotes a replica, or finishes its promotion. The member of `promotion.original` must be fenced.
pub async fn promote(
    volumes: Volumes<'_>,
    mut replica: Replica,
    promotion: Promotion,
) -> Result<(), UnitError> {
    let (client, project) = (volumes.client, project_of(&replica.instance).to_owned());
    let host = volumes.host(&replica.instance.location).await?;
    let storage = Storage::fetch(client, &project).await?;
    let no_point = || UnitError::Refused("its replica has no recovery point".into());
    let point = replica.record.point.clone().ok_or_else(no_point)?;
    let name = replica.record.of.clone();
    damage(client, &storage, &replica).await?.map_or(Ok(()), |reason| Err(UnitError::Refused(reason)))?;
    if !promotion.is_rolled_back {
        await_idle(client, &project, &replica.instance.name).await?;
        replica
            .write(client, Record { promotion: Some(promotion.clone()), ..replica.record.clone() })
            .await?;
        hold::at("promotion-recorded").await;
        if let Some(original) = &promotion.original {
            host.sql(&set_aside(&storage, &project, &replica.record, original)).await?;
        }
        hold::at("promotion-original-renamed").await;
        let boot = host.boot().await?;
        let disks = roll_back(volumes, &host, &storage, &replica, (&promotion, &point)).await?;
        hold::at("promotion-rolled-back").await;
        if host.sync_disks(&disks).await? != boot {
            return Err(UnitError::Restarted(host.member.0.clone()));
        }
        replica.instance.name.clone_from(&name);
        let rolled_back = Promotion { is_rolled_back: true, ..promotion.clone() };
        replica.write(client, Record { promotion: Some(rolled_back), ..replica.record.clone() }).await?;
        hold::at("promotion-synced").await;
    }
    if promotion.start && !power::is_running(&client.instance(&project, &name).await?.value) {
        start_and_observe(client, &project, &name, false).await?;
    }
    hold::at("promotion-started").await;
    let release = |now: &Instance| {
        let mut put = now.writable();
        put.config.retain(|key, _| {
            ![REPLICA_OF, PAUSED, HOME, BACKUP_COPY, copies::AUTOSTART].contains(&key.as_str())
        });
        put.config.extend(point.autostart.clone().map(|value| (copies::AUTOSTART.to_owned(), value)));
        put.config
            .extend(promotion.original.as_ref().map(|original| (HOME.to_owned(), original.member.clone())));
        put.description.clone_from(&point.description);
        if !power::may_run(now) {
            put.config.insert(Instance::LAST_POWER.to_owned(), "STOPPED".to_owned());
        }
        put
    };
    client.change_instance(&project, &name, release).await?;
    let promoted = client.instance(&project, &name).await?.value;
    let disks = Vec::from_iter(storage.root_of(&promoted).into_iter().chain(storage.volumes_of(&promoted)));
    // The next replication deletes the point if this fails.
    let _ = point::delete_except(volumes, &disks, None).await;
    Ok(())
}

/// Gives the replica's disks their final names and the contents of the point. Returns the disks.
async fn roll_back(
    volumes: Volumes<'_>,
    host: &Host<'_>,
    storage: &Storage,
    replica: &Replica,
    (promotion, point): (&Promotion, &Point),
) -> Result<Vec<Disk>, UnitError> {
    let (client, instance) = (volumes.client, &replica.instance);
    let (project, member) = (project_of(instance), instance.location.as_str());
    let mut disks = Vec::new();
    for (index, recorded) in point.layout.volumes.iter().enumerate() {
        let disk = storage.volume(project, member, &recorded.pool, &recorded.name);
        let copy = disk.at(&names::volume_name(&promotion.replica, &disk.name), member);
        if client.custom_volume(&copy).await?.is_some() {
            free_name(client, &disk, promotion).await?;
            host.ensure_volume(&copy).await?;
            client.complete(&copy.rename(&disk.name)).await?;
        }
        prepare(volumes, host, &copy.name, &disk, (point, index + 1)).await?;
        client.complete(&disk.restore_snapshot(&point.name)).await?;
        if disk.driver == "btrfs" && recorded.config.contains_key("size") {
            // The restored subvolume has no quota, and the engine sets one only when the setting changes.
            host.sql(&format!(
                "DELETE FROM storage_volumes_config WHERE key='size' \
                 AND storage_volume_id IN (SELECT id FROM storage_volumes WHERE {})",
                custom_volume(&disk)
            ))
            .await?;
        }
        let own =
            recorded.config.iter().filter(|(key, _)| [copies::SCHEDULE, "size"].contains(&key.as_str()));
        let own = Vec::from_iter(own.map(|(key, value)| (key.clone(), value.clone())));
        client.change_volume(&disk, |config| config.extend(own.clone())).await?;
        disks.push(disk);
    }
    let copy =
        storage.root_of(instance).ok_or_else(|| UnitError::Refused("its replica has no root disk".into()))?;
    let root = copy.at(&replica.record.of, member);
    if copy != root {
        host.ensure_volume(&copy).await?;
        client.complete(&copy.rename(&root.name)).await?;
    }
    hold::at("promotion-renamed").await;
    prepare(volumes, host, &promotion.replica, &root, (point, 0)).await?;
    let existing = client.profiles(project).await?;
    let profiles = Vec::from_iter(
        point.profiles.iter().filter(|name| existing.iter().any(|p| p.name == **name)).cloned(),
    );
    client
        .change_instance(project, &root.name, |now| InstancePut {
            profiles: profiles.clone(),
            ..now.writable()
        })
        .await?;
    // A restore replaces all settings with the snapshot's, before anything is synced.
    let mut held = vec![
        (copies::AUTOSTART.to_owned(), "false".to_owned()),
        (REPLICA_OF.to_owned(), replica.record.encode()),
    ];
    let has_quota =
        |device: &Config| root.driver == "btrfs" && copies::is_root(device) && device.contains_key("size");
    let limited = instance.expanded_devices.iter().filter(|(_, device)| has_quota(device));
    held.extend(limited.map(|(name, _)| (format!("volatile.{name}.apply_quota"), "true".to_owned())));
    let snapshot = format!(
        "instances_snapshots WHERE name={} AND instance_id=(SELECT id FROM {})",
        sql_text(&point.name),
        row(project, &root.name, member)
    );
    host.sql(&set_keys("instances_snapshots_config", "instance_snapshot_id", &snapshot, held).join(";"))
        .await?;
    client.complete(&root.restore_snapshot(&point.name)).await?;
    disks.push(root);
    Ok(disks)
}

/// Repairs what a power cut can do to a renamed disk, and deletes the snapshots that are newer than the point.
async fn prepare(
    volumes: Volumes<'_>,
    host: &Host<'_>,
    old: &str,
    disk: &Disk,
    (point, index): (&Point, usize),
) -> Result<(), UnitError> {
    host.follow_rename(old, disk, &dataset(volumes.client, disk).await?).await?;
    host.ensure_volume(disk).await?;
    delete_after(volumes, disk, point, index).await?;
    // The point exists, and has everything that counts.
    Ok(host.purge_replaced(disk, &Evidence::Unused).await?)
}

/// Renames the copy that an interrupted move of the instance has left under the name of `disk`. It may be newer than the
/// replica, so it is kept.
async fn free_name(client: &Client, disk: &Disk, promotion: &Promotion) -> Result<(), UnitError> {
    let Some(other) = client.custom_volume(disk).await? else { return Ok(()) };
    let Some(original) = promotion.original.as_ref().filter(|_| other.config.contains_key(ARRIVING)) else {
        return Err(UnitError::Refused(format!("another {disk} has the name that its replica needs")));
    };
    Ok(client.complete(&disk.rename(&names::volume_name(&original.diverged, &disk.name))).await?)
}

/// Returns the table and the condition that select an instance.
fn row(project: &str, name: &str, member: &str) -> String {
    format!("instances WHERE {}", condition(project, name, member))
}

/// Returns the condition for the row of an instance or of a volume.
fn condition(project: &str, name: &str, member: &str) -> String {
    let [project, name, member] = [project, name, member].map(sql_text);
    format!(
        "name={name} AND project_id=(SELECT id FROM projects WHERE name={project}) \
         AND node_id=(SELECT id FROM nodes WHERE name={member})"
    )
}

/// Returns the condition for the row of a custom volume.
fn custom_volume(disk: &Disk) -> String {
    format!(
        "type=2 AND storage_pool_id=(SELECT id FROM storage_pools WHERE name={}) AND {}",
        sql_text(&disk.pool),
        condition(&disk.project, &disk.name, &disk.member)
    )
}

fn set_keys<K: AsRef<str>>(
    table: &str,
    owner: &str,
    rows: &str,
    settings: impl IntoIterator<Item = (K, String)>,
) -> Vec<String> {
    let set = |(key, value): (K, String)| {
        let [key, value] = [key.as_ref(), &value].map(sql_text);
        format!("INSERT OR REPLACE INTO {table} ({owner}, key, value) SELECT id, {key}, {value} FROM {rows}")
    };
    settings.into_iter().map(set).collect()
}

/// Returns the SQL that keeps the original from starting, takes its identity away, and then frees its names. The engine runs
/// each statement in a transaction of its own.
fn set_aside(storage: &Storage, project: &str, record: &Record, original: &Original) -> String {
    let Original { member, diverged } = original;
    let instance = row(project, &record.of, member);
    let mut settings = vec![(DIVERGED.to_owned(), record.encode())];
    settings.extend(copies::inert().into_iter().filter(|(_, value)| !value.is_empty()));
    let mut statements = set_keys("instances_config", "instance_id", &instance, settings);
    statements.push(format!(
        "DELETE FROM instances_config WHERE instance_id=(SELECT id FROM {instance}) \
         AND (key LIKE 'volatile.%.hwaddr' OR key IN ('volatile.uuid', 'volatile.last_state.power', '{PAUSED}'))"
    ));
    let rename_volume = |new: &str, selected: String| {
        format!(
            "UPDATE storage_volumes SET name={} WHERE {selected} AND EXISTS (SELECT 1 FROM {instance})",
            sql_text(new)
        )
    };
    for volume in record.point.iter().flat_map(|point| &point.layout.volumes) {
        let disk = storage.volume(project, member, &volume.pool, &volume.name);
        statements.push(rename_volume(&names::volume_name(diverged, &disk.name), custom_volume(&disk)));
    }
    let own = condition(project, &record.of, member);
    statements.push(rename_volume(diverged, format!("type IN (0, 3) AND {own}")));
    statements.push(format!("UPDATE instances SET name={} WHERE {own}", sql_text(diverged)));
    statements.join(";")
}

/// Forgets a promotion that was interrupted before it had changed the original.
pub async fn cancel(client: &Client, mut replica: Replica, original: &Instance) -> Result<(), UnitError> {
    if original.config.contains_key(DIVERGED) {
        return Err(UnitError::Refused(format!(
            "the failover of {} stopped halfway; power {} off again, and rerun `stead fleet failover`",
            original.name, original.location
        )));
    }
    replica.write(client, Record { promotion: None, ..replica.record.clone() }).await
}

/// Renames the files of a diverged original whose member has returned, and disconnects it from everything but its own
/// volumes. It can then be started for inspection. `all` are the cluster's instances.
pub async fn finish_diverged(
    volumes: Volumes<'_>,
    diverged: &Instance,
    all: &[Instance],
) -> Result<(), UnitError> {
    let Some(record) = Record::read(diverged, DIVERGED)? else { return Ok(()) };
    let (client, project, member) = (volumes.client, project_of(diverged), diverged.location.as_str());
    let (storage, host) = (Storage::fetch(client, project).await?, volumes.host(member).await?);
    let boot = host.boot().await?;
    // After the member has lost its disk, the old names can belong to something else.
    let is_taken =
        all.iter().any(|i| i.name == record.of && project_of(i) == project && i.location == member);
    let mut renamed =
        Vec::from_iter(storage.root_of(diverged).filter(|_| !is_taken).map(|root| (&record.of, root)));
    let recorded = record.point.as_ref().map_or(&[][..], |point| &point.layout.volumes);
    for volume in recorded {
        let old = storage.volume(project, member, &volume.pool, &volume.name);
        let new = old.at(&names::volume_name(&diverged.name, &old.name), member);
        if client.custom_volume(&old).await?.is_none() && client.custom_volume(&new).await?.is_some() {
            renamed.push((&volume.name, new));
        }
    }
    for (old, disk) in &renamed {
        host.follow_rename(old, disk, &dataset(client, disk).await?).await?;
    }
    hold::at("diverged-renamed").await;
    let disks = Vec::from_iter(renamed.into_iter().map(|(_, disk)| disk));
    if host.sync_disks(&disks).await? != boot {
        return Err(UnitError::Restarted(member.to_owned()));
    }
    for disk in disks.iter().filter(|disk| disk.is_custom()) {
        client.change_volume(disk, |config| drop(config.remove(copies::SCHEDULE))).await?;
    }
    let has_copy = |pool: &str, name: &str| {
        disks.iter().any(|disk| disk.pool == pool && disk.name == names::volume_name(&diverged.name, name))
    };
    let isolate = |now: &Instance| {
        let mut put = now.writable();
        put.devices = copies::isolated(&now.expanded_devices, &now.name, has_copy);
        // A later change to a profile must not give it a NIC.
        put.profiles.clear();
        put.config = Config::from_iter(now.expanded_config.clone().into_iter().chain(copies::inert()));
        put.config.retain(|key, value| !key.starts_with("user.stead.") && !value.is_empty());
        put
    };
    Ok(client.change_instance(project, &diverged.name, isolate).await?)
}
