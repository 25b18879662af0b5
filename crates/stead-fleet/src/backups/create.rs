//! Plans and makes backups. The engines cannot export a snapshot, so a unit is copied during one pause, and the copy is exported.

use super::{BackupError, Context, Retention, archive, catalog::file_of, manifest::Manifest};
use crate::{
    deletion::Evidence,
    hold,
    instance::{id_of, operations::await_idle, power, project_of, temporary::is_temporary, units},
    observe::size,
    replication::Pause,
    volumes::{Boot, UNIT_DRIVERS},
};
use futures_util::{
    StreamExt,
    future::{join_all, try_join_all},
    stream,
};
use jiff::Timestamp;
use serde::Serialize;
use std::time::Duration;
use stead_core::{
    format,
    instance::{BACKED_UP, BACKUP_COPY, IDENTITY, PAUSED, REPLICA_OF, UNIT, UNPROVEN},
};
use stead_incus::{
    Scope,
    mobility::{is_dependent, volume_of},
    requests::{disks::Disk, instances::Detail},
    types::{Config, Devices, Instance},
};
use stead_instance::{
    protection::{Storage, StorageCache},
    unit::{
        Unit, UnitError, copies, dataset,
        names::{self, MAX_NAME_BYTES, Role},
        outage::while_online,
        point,
        schedule::{Schedule, backed_up, backup_mark},
    },
};
use stead_os::chain;
use stead_placement::snapshot::InstanceId;

#[derive(Debug, Clone, Serialize)]
pub struct Step {
    pub instance: InstanceId,
    pub volumes: Vec<String>,
    /// The sources of the disks that the backup lacks: host paths, portable volumes, and volumes in shared pools.
    pub omitted: Vec<String>,
    pub pause: Pause,
    /// The size of the disks, as far as it is known.
    pub bytes: u64,
}

#[derive(Debug, Clone, Default)]
pub struct Plan {
    pub steps: Vec<Step>,
    /// The instances that get no backup, each with the reason.
    pub refused: Vec<(InstanceId, String)>,
}

/// A backup that the repository has.
#[derive(Debug, Clone, Serialize)]
pub struct Done {
    #[serde(flatten)]
    pub step: Step,
    pub snapshot: String,
    pub taken: Timestamp,
    pub pause_ms: u128,
}

#[derive(Debug)]
pub struct Report {
    pub done: Vec<Done>,
    pub failed: Vec<(InstanceId, String)>,
    /// The number of older backups that were deleted.
    pub retention: Result<usize, BackupError>,
}

/// Plans the backups of the instances `names`, of all instances, or else of those that are due.
pub async fn plan(context: Context<'_>, names: &[String], is_for_all: bool) -> Result<Plan, BackupError> {
    let all = instances(context).await?;
    let own = || all.iter().filter(|i| !names::is_auxiliary(&i.name) && !is_temporary(i));
    if let Some(unknown) = names.iter().find(|name| !own().any(|i| id_of(i).is_named(name))) {
        return Err(BackupError::NoInstance(unknown.clone()));
    }
    let (mut plan, mut wanted) = (Plan::default(), Vec::new());
    for instance in own() {
        let is_wanted = match Schedule::of_backup(instance) {
            _ if is_for_all || !names.is_empty() => {
                Ok(is_for_all || names.iter().any(|name| id_of(instance).is_named(name)))
            }
            schedule => schedule
                .map(|schedule| schedule.is_some_and(|s| s.is_due(backed_up(instance), Timestamp::now()))),
        };
        match is_wanted {
            Ok(false) => {}
            Ok(true) => wanted.push(instance),
            Err(reason) => plan.refused.push((id_of(instance), reason)),
        }
    }
    let mut storages = StorageCache::default();
    for of_project in wanted.chunk_by(|one, next| project_of(one) == project_of(next)) {
        let storage = storages.get(context.client, project_of(of_project[0])).await.map_err(|e| chain(&e));
        let plan_one =
            async |instance| Box::pin(step(context, storage.clone()?, instance)).await.map_err(|e| chain(&e));
        let steps = stream::iter(of_project.iter().copied()).map(plan_one).buffered(size::CONCURRENCY);
        for (instance, step) in of_project.iter().zip(steps.collect::<Vec<_>>().await) {
            match step {
                Ok(step) => plan.steps.push(step),
                Err(reason) => plan.refused.push((id_of(instance), reason)),
            }
        }
    }
    Ok(plan)
}

async fn instances(context: Context<'_>) -> Result<Vec<Instance>, BackupError> {
    Ok(context.client.list_instances(Scope::AllProjects, Detail::Settings, None).await?)
}

fn obstacle(instance: &Instance) -> Option<String> {
    Some(if instance.expanded_devices.is_empty() && instance.status == "Error" {
        format!("its member {} does not respond", instance.location)
    } else if instance.name.len() > MAX_NAME_BYTES {
        format!("its name is longer than {MAX_NAME_BYTES} characters")
    } else if instance.is_opennebula_vm() {
        "its disks belong to OpenNebula".into()
    } else if instance.expanded_devices.values().any(is_dependent) {
        "it has a dependent volume".into()
    } else if [IDENTITY, UNPROVEN, REPLICA_OF].iter().any(|key| instance.config.contains_key(*key)) {
        "its move or failover is unfinished".into()
    } else {
        return None;
    })
}

async fn fetch(context: Context<'_>, storage: &Storage, instance: &Instance) -> Result<Unit, BackupError> {
    obstacle(instance).map_or(Ok(()), |reason| Err(BackupError::Refused(reason)))?;
    let unit = Unit::fetch(context.client, storage, instance).await?;
    let lost = context.volumes().host(&instance.location).await?.copy_obstacle(&unit.disks()).await?;
    storage.restriction(instance).or(lost).map_or(Ok(unit), |reason| Err(BackupError::Refused(reason)))
}

/// Returns the size of a disk's export, as far as it is known.
async fn export_size(context: Context<'_>, disk: &Disk) -> Result<Option<u64>, BackupError> {
    if UNIT_DRIVERS.contains(&disk.driver.as_str()) {
        let (host, dataset) =
            (context.volumes().host(&disk.member).await?, dataset(context.client, disk).await?);
        if let Some(bytes) = host.apparent_size((disk, &dataset)).await? {
            return Ok(Some(bytes));
        }
    }
    Ok(size::of_disk(context.volumes(), disk, false).await?)
}

async fn step(context: Context<'_>, storage: &Storage, instance: &Instance) -> Result<Step, BackupError> {
    let unit = fetch(context, storage, instance).await?;
    let (disks, member) = (unit.disks(), &instance.location);
    let sizes = try_join_all(disks.iter().map(|disk| export_size(context, disk))).await?;
    let of_disks = |counts: &dyn Fn(&Disk) -> bool| -> u64 {
        disks.iter().zip(&sizes).filter(|(disk, _)| counts(disk)).filter_map(|(_, size)| *size).sum()
    };
    for pool in disks.iter().filter(|disk| disk.driver == "dir").map(|disk| &disk.pool) {
        let space = context.client.storage_space(pool, Some(member)).await?.space;
        // The exports can be on the same filesystem as the copy.
        let (needed, free) = (of_disks(&|disk| disk.pool == *pool), space.total.saturating_sub(space.used));
        let staging = context.volumes().host(member).await?.staging_space().await?.unwrap_or(0);
        let is_same = staging.abs_diff(free) <= space.total / 16;
        let needed = needed + if is_same { of_disks(&|_| true) } else { 0 };
        if needed > free {
            let [needed, free] = [needed >> 20, free >> 20];
            return Err(BackupError::Refused(format!(
                "its temporary copy needs {needed} MiB in pool {pool}, which has {free} MiB"
            )));
        }
    }
    context.check_staging(member, of_disks(&|_| true)).await?;
    let is_omitted = |device: &&Config| {
        let is_own =
            |(pool, name)| unit.volumes.iter().any(|(disk, _)| (&*disk.pool, &*disk.name) == (pool, name));
        device.get("type").is_some_and(|kind| kind == "disk")
            && device.contains_key("path")
            && !volume_of(device).is_some_and(is_own)
            || volume_of(device).is_some_and(|volume| !is_own(volume))
    };
    let omitted =
        instance.expanded_devices.values().filter(is_omitted).filter_map(|device| device.get("source"));
    Ok(Step {
        instance: id_of(instance),
        volumes: unit.volumes.iter().map(|(disk, _)| disk.name.clone()).collect(),
        omitted: omitted.cloned().collect(),
        pause: Pause::of(&unit),
        bytes: of_disks(&|_| true),
    })
}

/// Plans and makes backups, and then deletes the older ones of the instances that got one. A failure does not stop the others.
pub async fn back_up(
    context: Context<'_>,
    (names, is_for_all): (&[String], bool),
    keep: Retention,
) -> Result<Report, BackupError> {
    let _alone = context.exclusive().await?;
    let prepare = async {
        Box::pin(clean_up(context)).await?;
        Box::pin(plan(context, names, is_for_all)).await
    };
    let opened = context.until_stopped(async { Ok(context.repository.open().await?) });
    let (planned, opened) = tokio::join!(prepare, opened);
    opened?;
    let Plan { steps, refused: mut failed } = planned?;
    let mut done = Vec::new();
    for step in steps {
        (context.emit)(format!("backing up {}", step.instance));
        match Box::pin(back_up_one(context, &step)).await {
            Ok(backup) => done.push(backup),
            Err(error) => failed.push((step.instance, chain(&error))),
        }
    }
    let files = Vec::from_iter(done.iter().map(|backup| file_of(&backup.step.instance)));
    let forget = async { Ok(context.repository.forget(&context.source().await?, &files, keep).await?) };
    let has_work = !files.is_empty() && keep != Retention::default();
    Ok(Report { done, failed, retention: if has_work { context.until_stopped(forget).await } else { Ok(0) } })
}

/// Resumes the instances that an interrupted run has left paused, and deletes its copies.
async fn clean_up(context: Context<'_>) -> Result<(), BackupError> {
    let all = instances(context).await?;
    if all.iter().any(point::is_paused) {
        context.locked(async { Ok(point::resume_all(context.client).await?) }).await?;
    }
    for original in all.iter().filter(|i| !names::is_auxiliary(&i.name)) {
        let recorded = original.config.get(BACKUP_COPY).and_then(|copy| copy.split_once(':'));
        let Some((member, name)) = recorded.filter(|(_, name)| names::has_role(name, Role::Backup)) else {
            continue;
        };
        let (client, project) = (context.client, project_of(original));
        if client.members().await?.iter().any(|it| it.server_name == member && it.status == "Offline") {
            continue;
        }
        await_idle(client, project, name).await?;
        match client.instance(project, name).await {
            Ok(copy) if power::may_run(&copy.value) => continue,
            Ok(copy) => Box::pin(copies::delete(context.volumes(), &copy.value, &Evidence::Unused)).await?,
            Err(error) if error.is_not_found() => {
                let left = copies::volumes_of(
                    client,
                    &Storage::fetch(client, project).await?,
                    (project, name),
                    member,
                )
                .await?;
                copies::delete_disks(context.volumes(), &left, &Evidence::Unused).await?;
            }
            Err(error) => return Err(error.into()),
        }
        record_copy(context, &id_of(original), String::new()).await?;
    }
    Ok(())
}

/// An empty text removes the record.
async fn record_copy(context: Context<'_>, id: &InstanceId, copy: String) -> Result<(), BackupError> {
    let record = Config::from([(BACKUP_COPY.to_owned(), copy)]);
    Ok(context.client.patch_instance(&id.project, &id.name, &record, &Devices::new()).await?)
}

/// Returns the disks of a new copy. Its name is that of no instance and no volume.
async fn free_disks(context: Context<'_>, unit: &Unit, all: &[Instance]) -> Result<Vec<Disk>, BackupError> {
    let (Disk { project, name, member, .. }, mut taken) = (&unit.root, Vec::new());
    loop {
        let copy = Role::Backup.free_name(project, name, all.iter().chain(&taken));
        let disks = unit.disks_of_copy(&copy, member);
        let existing = try_join_all(disks[1..].iter().map(|disk| context.client.custom_volume(disk))).await?;
        if existing.iter().all(Option::is_none) {
            return Ok(disks);
        }
        taken.push(Instance { name: copy, project: project.clone(), ..Instance::default() });
    }
}

async fn back_up_one(context: Context<'_>, step: &Step) -> Result<Done, BackupError> {
    let (client, InstanceId { project, name }) = (context.client, &step.instance);
    let mut disks = Vec::new();
    let stored = async {
        let (manifest, boot, pause) = context.locked(copy(context, &step.instance, &mut disks)).await?;
        hold::at("backup-copied").await;
        let (taken, member) = (manifest.taken, manifest.member.clone());
        let store = async { Ok(context.until_stopped(store(context, manifest, &disks, &boot)).await) };
        Ok::<_, BackupError>((while_online(context.volumes(), &[&member], store).await??, taken, pause))
    };
    let stored = Box::pin(stored).await;
    if let Ok((_, taken, _)) = &stored {
        hold::at("backup-stored").await;
        // If the instance has just moved or left, the next run only makes one backup more.
        let mark = Config::from([backup_mark(&step.instance, *taken)]);
        let _ = client.patch_instance(project, name, &mark, &Devices::new()).await;
    }
    if let Some(root) = disks.first() {
        let delete = async {
            await_idle(client, project, &root.name).await?;
            copies::delete_disks(context.volumes(), &[&disks[1..], &disks[..1]].concat(), &Evidence::Unused)
                .await
        };
        match while_online(context.volumes(), &[&root.member], delete).await {
            // If this fails, the next run finds no copy, and removes the record.
            Ok(()) => drop(record_copy(context, &step.instance, String::new()).await),
            Err(error) => {
                (context.emit)(format!("warning: the next backup deletes {}: {}", root.name, chain(&error)))
            }
        }
    }
    let (snapshot, taken, pause) = stored?;
    Ok(Done { step: step.clone(), snapshot, taken, pause_ms: pause.as_millis() })
}

/// Copies a unit during one pause. `disks` receives the disks of the copy before they are created.
async fn copy(
    context: Context<'_>,
    id: &InstanceId,
    disks: &mut Vec<Disk>,
) -> Result<(Manifest, Boot, Duration), BackupError> {
    let (client, all) = (context.client, instances(context).await?);
    let instance =
        all.iter().find(|i| id_of(i) == *id).ok_or_else(|| BackupError::NoInstance(id.to_string()))?;
    let storage = Storage::fetch(client, project_of(instance)).await?;
    let unit = fetch(context, &storage, instance).await?;
    *disks = free_disks(context, &unit, &all).await?;
    record_copy(context, id, format!("{}:{}", instance.location, disks[0].name)).await?;
    // Only files can remain from an earlier copy with this name.
    copies::delete_disks(context.volumes(), &[&disks[1..], &disks[..1]].concat(), &Evidence::Unused).await?;
    let mut settings = copies::settings(&unit);
    // A copy inherits what its request does not override.
    settings[0].config.extend(copies::inert());
    settings[0]
        .config
        .extend([BACKED_UP, BACKUP_COPY, PAUSED, UNIT].map(|key| (key.to_owned(), String::new())));
    settings[0].config.extend(
        instance
            .config
            .keys()
            .filter(|key| key.starts_with("security.protection."))
            .map(|key| (key.clone(), "false".into())),
    );
    let hidden = instance.devices.iter().filter(|(_, device)| !copies::is_root(device));
    settings[0].devices.extend(hidden.map(|(name, _)| (name.clone(), copies::no_device())));
    let sources = unit.disks();
    let requests = Vec::from_iter(
        disks.iter().zip(&sources).zip(&settings).map(|((to, from), own)| to.copy_from(from, own)),
    );
    let shares = |other: &&Instance| storage.volumes_of(other).iter().any(|disk| sources.contains(disk));
    let mut writers = Vec::from_iter(all.iter().filter(|i| id_of(i) != *id).filter(shares));
    writers.extend(point::needs_pause(&unit).then_some(instance));
    let mut manifest = Manifest::of(client, &storage, &unit, Timestamp::now()).await?;
    let host = context.volumes().host(&instance.location).await?;
    for (disk, volume) in sources[1..].iter().zip(&mut manifest.volumes) {
        if UNIT_DRIVERS.contains(&disk.driver.as_str()) {
            volume.mode = host.top_mode((disk, &dataset(client, disk).await?)).await?;
        }
    }
    let boot = host.boot().await?;
    Ok((manifest, boot, point::paused(client, &writers, &requests).await?))
}

/// Makes sure that the exports of the copy `disks` can be restored.
async fn prepare_export(
    context: Context<'_>,
    manifest: &Manifest,
    disks: &[Disk],
) -> Result<(), BackupError> {
    let host = context.volumes().host(&manifest.member).await?;
    let inspect = async |disk: &Disk| -> Result<(), BackupError> {
        let obstacle = host.export_obstacle((disk, &dataset(context.client, disk).await?)).await?;
        obstacle.map_or(Ok(()), |reason| Err(BackupError::Refused(reason)))
    };
    try_join_all(disks.iter().filter(|disk| UNIT_DRIVERS.contains(&disk.driver.as_str())).map(inspect))
        .await?;
    for (disk, volume) in disks[1..].iter().zip(&manifest.volumes) {
        if !UNIT_DRIVERS.contains(&disk.driver.as_str()) {
            continue;
        }
        let dataset = dataset(context.client, disk).await?;
        // An import applies the quota first, and then fills the holes of sparse files.
        if let Some(quota) = volume.config.get("size").and_then(|size| units::bytes(size))
            && context.client.custom_volume(disk).await?.is_some_and(|copy| copy.content_type == "filesystem")
            && let Some(needed) = host.apparent_size((disk, &dataset)).await?.map(|bytes| bytes + bytes / 8)
            && needed > quota
        {
            context
                .client
                .change_volume(disk, |config| drop(config.insert("size".into(), needed.to_string())))
                .await?;
        }
    }
    Ok(())
}

/// Exports `disks` to a new snapshot, and returns its ID. They are not synced, so their member must still be in `boot`.
async fn store(
    context: Context<'_>,
    mut manifest: Manifest,
    disks: &[Disk],
    boot: &Boot,
) -> Result<String, BackupError> {
    Box::pin(prepare_export(context, &manifest, disks)).await?;
    let mut upload =
        context.repository.upload(&context.source().await?, &file_of(&manifest.instance), manifest.taken)?;
    // An export that is still being written would keep its disk from being deleted.
    let exports = join_all(disks.iter().map(|disk| context.client.export_disk(disk))).await;
    let exports = exports.into_iter().collect::<Result<Vec<_>, _>>()?;
    manifest.export_bytes = exports.iter().map(|export| export.length).collect();
    let text = format!("{:#}\n", format::encode(&manifest).expect("a manifest always serializes"));
    let size = text.len() as u64;
    upload
        .write(
            &[&archive::header(archive::MANIFEST, size)?[..], text.as_bytes(), archive::padding(size)]
                .concat(),
        )
        .await?;
    for (index, mut export) in exports.into_iter().enumerate() {
        upload.write(&archive::header(&archive::export_name(index), export.length)?).await?;
        let mut ending = archive::Ending::default();
        while let Some(chunk) = export.next().await? {
            ending.add(&chunk);
            upload.write(&chunk).await?;
        }
        if !ending.is_complete(export.length) {
            return Err(BackupError::Refused(format!(
                "the engine's export of the {} is truncated",
                disks[index]
            )));
        }
        hold::at("backup-partly-sent").await;
    }
    if context.volumes().host(&manifest.member).await?.boot().await? != *boot {
        return Err(UnitError::Restarted(manifest.member).into());
    }
    upload.write(&archive::END).await?;
    Ok(upload.finish().await?)
}
