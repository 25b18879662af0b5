//! Imports a backup under temporary names. It gets its own names only when it is complete and durable.

use super::{
    BackupError, Context, Restoration, archive,
    manifest::{Manifest, Settings, Volume},
    restic::Download,
};
use crate::{
    deletion::Evidence,
    hold,
    instance::{id_of, operations::await_idle, power, project_of, start_and_observe},
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use stead_core::{
    format::{self, Format, Stored},
    instance::IMPORTING,
};
use stead_incus::{
    Client, Error,
    requests::{self, disks::Disk, instances::StateAction},
    types::{Config, Devices, Instance},
};
use stead_instance::{
    mover::{Move, Mover},
    protection::Storage,
    service,
    unit::{
        UnitError, copies, dataset,
        names::{self, Role},
        outage::await_online,
    },
    volumes::UNIT_DRIVERS,
};
use stead_os::chain;
use stead_placement::snapshot::InstanceId;
use tokio::{io::AsyncReadExt, sync::mpsc};

/// The value of [`IMPORTING`]: what remains to be done.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Arrived {
    /// The instance's temporary name.
    copy: String,
    name: String,
    /// The pool and the final name of each imported volume.
    volumes: Vec<(String, String)>,
    settings: Settings,
}

impl Stored for Arrived {
    const FORMAT: Format = Format::implicit("record of an imported backup");
}

/// Finishes or deletes what an interrupted restore or trial of `id` has left. Returns whether there was anything.
pub(super) async fn clean_up(
    context: Context<'_>,
    all: &[Instance],
    id: &InstanceId,
) -> Result<bool, BackupError> {
    let is_copy = |i: &Instance| matches!(names::parse(&i.name), Some((Role::Restore | Role::Trial, of)) if of == id.name);
    let is_left = |i: &&Instance| {
        project_of(i) == id.project && (is_copy(i) || i.name == id.name && i.config.contains_key(IMPORTING))
    };
    for left in all.iter().filter(is_left) {
        match left.config.get(IMPORTING) {
            Some(record) => finish(context, left, &format::decode(record)?).await?,
            None => discard(context, &id_of(left), &[]).await?,
        }
    }
    Ok(all.iter().any(|i| is_left(&i)))
}

/// Returns restic's own error if it has one, because a failure to read its output says little.
pub(super) async fn explain(Download { output, restic }: Download, error: BackupError) -> BackupError {
    drop(output);
    match restic.finish().await {
        Err(cause) if matches!(&error, BackupError::Archive(e) if e.kind() == std::io::ErrorKind::UnexpectedEof) => {
            cause.into()
        }
        _ => error,
    }
}

pub(super) async fn apply(
    context: Context<'_>,
    plan: &Restoration,
    manifest: &Manifest,
    download: Download,
    is_trial: bool,
) -> Result<(), BackupError> {
    let (client, project) = (context.client, &manifest.instance.project);
    create_dependencies(client, plan, manifest).await?;
    let storage = Storage::fetch(client, project).await?;
    let copy =
        Instance { name: plan.copy.clone(), location: plan.member.0.clone(), ..manifest.to_instance() };
    let root = storage.root_of(&copy).ok_or_else(|| BackupError::Refused("it has no root disk".into()))?;
    let volumes = manifest.volumes.iter().map(|volume| {
        let name = names::volume_name(&plan.copy, &volume.name);
        (!plan.keeps.contains(&volume.name))
            .then(|| storage.volume(project, &plan.member.0, &volume.pool, &name))
    });
    let disks = Vec::from_iter(std::iter::once(Some(root)).chain(volumes));
    let own = Vec::from_iter(disks.iter().flatten().cloned());
    let work = async {
        let imported = Box::pin(import(context, &disks, &manifest.volumes, download)).await?;
        if is_trial {
            return context.until_stopped(try_out(context, &imported, &plan.settings)).await.map(|()| None);
        }
        for (disk, volume) in disks[1..].iter().zip(&manifest.volumes) {
            let (Some(disk), Some((key, value))) = (disk, volume.config.get_key_value(copies::SCHEDULE))
            else {
                continue;
            };
            client.change_volume(disk, |config| drop(config.insert(key.clone(), value.clone()))).await?;
        }
        let volumes = manifest.volumes.iter().filter(|volume| !plan.keeps.contains(&volume.name));
        let arrived = Arrived {
            copy: plan.copy.clone(),
            name: manifest.instance.name.clone(),
            volumes: volumes.map(|volume| (volume.pool.clone(), volume.name.clone())).collect(),
            settings: plan.settings.clone(),
        };
        let record = Config::from([(
            IMPORTING.to_owned(),
            format::encode(&arrived).expect("strings serialize").to_string(),
        )]);
        client.patch_instance(project, &plan.copy, &record, &Devices::new()).await?;
        Ok(Some((imported, arrived)))
    };
    match Box::pin(work).await {
        Ok(Some((imported, arrived))) => finish(context, &imported, &arrived).await,
        ended => {
            if let Err(error) = Box::pin(discard(context, &id_of(&copy), &own[1..])).await {
                (context.emit)(format!("warning: the next run deletes {}: {}", plan.copy, chain(&error)));
            }
            if is_trial && !plan.has_project {
                // The engine refuses this if anything is in the project.
                let _ = client.complete(&requests::projects::delete(project)).await;
            }
            ended.map(drop)
        }
    }
}

async fn create_dependencies(client: &Client, plan: &Restoration, manifest: &Manifest) -> Result<(), Error> {
    let project = &manifest.instance.project;
    if !plan.has_project {
        client.complete(&requests::projects::create(project, &manifest.project_config, "")).await?;
    }
    for network in &plan.networks {
        let create = |config: &Config| {
            requests::networks::create("default", &network.name, "bridge", config, &network.description)
        };
        for member in client.members().await? {
            client.complete(&create(&Config::new()).query("target", &member.server_name)).await?;
        }
        let shared = network.config.clone().into_iter().filter(|(key, _)| !key.starts_with("volatile."));
        client.complete(&create(&shared.collect())).await?;
    }
    if let Some(own) = plan.profiles.iter().find(|profile| profile.name == "default") {
        client.complete(&requests::profiles::patch(project, &own.name, &own.config, &own.devices)).await?;
    }
    // A new project can use the default project's profiles.
    let existing = client.profiles(project).await?;
    for new in plan.profiles.iter().filter(|new| !existing.iter().any(|profile| profile.name == new.name)) {
        client
            .complete(&requests::profiles::create(
                project,
                &new.name,
                &new.config,
                &new.devices,
                &new.description,
            ))
            .await?;
    }
    Ok(())
}

/// Imports each export as its disk, skips those without one, and syncs them. Returns the instance.
async fn import(
    context: Context<'_>,
    disks: &[Option<Disk>],
    volumes: &[Volume],
    mut download: Download,
) -> Result<Instance, BackupError> {
    let (client, own) = (context.client, Vec::from_iter(disks.iter().flatten().cloned()));
    let Disk { project, name, member, .. } = &own[0];
    let receiver = client.server_info().await?.environment.server_name.clone();
    let (host, first) = (context.volumes().host(member).await?, context.volumes().host(&receiver).await?);
    let boots = tokio::try_join!(host.boot(), first.boot())?;
    // No instance has this name, so only volumes and files can remain from an earlier import.
    copies::delete_disks(context.volumes(), &own, &Evidence::Unused).await?;
    if receiver != *member {
        copies::delete_disks(context.volumes(), &[own[0].at(name, &receiver)], &Evidence::Unused).await?;
    }
    let mut unpacking = Vec::new();
    let uploads = async {
        for (index, disk) in disks.iter().enumerate() {
            let size = archive::begin(&mut download.output, &archive::export_name(index)).await?;
            let Some(disk) = disk else {
                tokio::io::copy(&mut (&mut download.output).take(size), &mut tokio::io::sink()).await?;
                continue;
            };
            let (to, chunks) = mpsc::channel(4);
            let (read, sent) = tokio::join!(
                archive::forward(&mut download.output, size, to),
                client.import_disk(disk, size, chunks)
            );
            read?;
            unpacking.push(sent?);
            hold::at("import-partly-sent").await;
        }
        download.output.read_exact(&mut [0; archive::END.len()]).await?;
        Ok(())
    };
    let uploaded = context.until_stopped(uploads).await;
    // A disk that is still being unpacked could not be deleted.
    let unpacked = join_all(unpacking).await;
    match uploaded {
        Ok(()) => download.restic.finish().await?,
        Err(error @ BackupError::Archive(_)) => return Err(explain(download, error).await),
        Err(error) => return Err(error),
    }
    unpacked.into_iter().collect::<Result<(), _>>()?;
    hold::at("import-unpacked").await;
    await_online(context.volumes(), &[member, &receiver]).await?;
    for (disk, volume) in
        disks[1..].iter().zip(volumes).filter_map(|(disk, volume)| Some((disk.as_ref()?, volume)))
    {
        restore_properties(context, disk, volume).await?;
    }
    let imported = client.instance(project, name).await?.value;
    if imported.location != *member {
        // The engines import an instance on the member that receives the request.
        let mut mover = Mover::new(client);
        mover.shell = context.shell;
        let planned = Move::new(id_of(&imported), &imported.location, member);
        context.locked(async { mover.perform(&planned).await.map_err(BackupError::Refused) }).await?;
    }
    let now = tokio::try_join!(host.sync_disks(&own), first.boot())?;
    if now != boots {
        return Err(UnitError::Restarted(if now.0 == boots.0 { receiver } else { member.clone() }).into());
    }
    await_online(context.volumes(), &[member]).await?;
    Ok(client.instance(project, name).await?.value)
}

/// Gives an imported volume the mode and the quota that it had.
async fn restore_properties(context: Context<'_>, disk: &Disk, volume: &Volume) -> Result<(), BackupError> {
    if !UNIT_DRIVERS.contains(&disk.driver.as_str()) {
        return Ok(());
    }
    let (client, host) = (context.client, context.volumes().host(&disk.member).await?);
    let dataset = dataset(client, disk).await?;
    if let Some(mode) = &volume.mode {
        host.set_top_mode((disk, &dataset), mode).await?;
    }
    if let Some(quota) = volume.config.get("size")
        && client
            .custom_volume(disk)
            .await?
            .is_some_and(|imported| imported.config.get("size") != Some(quota))
    {
        host.dig_holes((disk, &dataset)).await?;
        client.change_volume(disk, |config| drop(config.insert("size".into(), quota.clone()))).await?;
    }
    Ok(())
}

/// Gives an instance `settings`, apart from those that describe the owners of its files.
async fn configure(client: &Client, project: &str, name: &str, settings: &Settings) -> Result<(), Error> {
    let is_of_files = |key: &String| key.starts_with("volatile.") && key.contains("idmap");
    let changed = |now: &Instance| {
        let mut put = settings.put();
        put.config.retain(|key, _| !is_of_files(key));
        let is_needed = |key: &String| {
            is_of_files(key) || key.starts_with("volatile.uuid") && !put.config.contains_key(key)
        };
        let kept = Vec::from_iter(now.config.clone().into_iter().filter(|(key, _)| is_needed(key)));
        put.config.extend(kept);
        put
    };
    client.change_instance(project, name, changed).await?;
    // A new NIC makes the engine replace this ID, with which cloud-init would set the instance up again.
    let mut id = settings.config.clone();
    id.retain(|key, _| key == "volatile.cloud-init.instance-id");
    if id.is_empty() { Ok(()) } else { client.patch_instance(project, name, &id, &Devices::new()).await }
}

/// Gives a complete import its names and settings. This can be repeated.
async fn finish(context: Context<'_>, imported: &Instance, arrived: &Arrived) -> Result<(), BackupError> {
    let (client, project, member) = (context.client, project_of(imported), &imported.location);
    let (storage, host) = (Storage::fetch(client, project).await?, context.volumes().host(member).await?);
    hold::at("import-recorded").await;
    let volumes = arrived.volumes.iter().map(|(pool, name)| {
        (names::volume_name(&arrived.copy, name), storage.volume(project, member, pool, name))
    });
    let root = storage.root_of(imported).map(|root| (arrived.copy.clone(), root.at(&arrived.name, member)));
    let (mut disks, boot) = (Vec::new(), host.boot().await?);
    for (old, disk) in volumes.chain(root) {
        Box::pin(copies::rename(context.volumes(), &old, &disk)).await?;
        hold::at("import-renamed").await;
        disks.push(disk);
    }
    if host.sync_disks(&disks).await? != boot {
        return Err(UnitError::Restarted(member.clone()).into());
    }
    Ok(configure(client, project, &arrived.name, &arrived.settings).await?)
}

async fn try_out(context: Context<'_>, copy: &Instance, settings: &Settings) -> Result<(), BackupError> {
    let (client, project) = (context.client, project_of(copy));
    configure(client, project, &copy.name, settings).await?;
    start_and_observe(client, project, &copy.name, false).await?;
    hold::at("trial-started").await;
    let on_wait =
        |timeout: Duration| (context.emit)(format!("waiting up to {} s for its check", timeout.as_secs()));
    service::wait(client, &client.instance(project, &copy.name).await?.value, on_wait)
        .await
        .map_err(BackupError::Refused)
}

/// Deletes a temporary copy, and `volumes` even if the copy does not exist.
async fn discard(context: Context<'_>, id: &InstanceId, volumes: &[Disk]) -> Result<(), BackupError> {
    let (client, InstanceId { project, name }) = (context.client, id);
    await_idle(client, project, name).await?;
    match client.instance(project, name).await {
        Err(error) if error.is_not_found() => {}
        found => {
            let mut copy = found?.value;
            if power::is_running(&copy) {
                client.set_instance_state(project, name, StateAction::Kill, Duration::from_secs(60)).await?;
                copy = client.instance(project, name).await?.value;
            }
            Box::pin(copies::delete(context.volumes(), &copy, &Evidence::Unused)).await?;
        }
    }
    Ok(copies::delete_disks(context.volumes(), volumes, &Evidence::Unused).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Arrived>("imported-backup.");
    }
}
