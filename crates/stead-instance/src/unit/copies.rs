//! Gives the copies of a unit settings with which they cannot disturb the original, and deletes them.

use super::{Unit, UnitError, dataset, names, point};
use crate::{
    deletion::{self, Evidence},
    power, project_of,
    protection::Storage,
    volumes::{Volumes, has_directories},
};
use stead_core::instance::{ARRIVING, EVACUATE};
use stead_incus::{
    Client, Scope,
    mobility::volume_of,
    requests::disks::{Disk, DiskSettings},
    types::{Config, Devices, Instance, Volume},
};

/// The settings that a project's limits can require, or that say how the files are owned.
const KEPT_PREFIXES: [&str; 9] = [
    "limits.cpu",
    "limits.memory",
    "limits.processes",
    "raw.idmap",
    "security.idmap.",
    "security.privileged",
    "security.secureboot",
    "volatile.idmap.",
    "volatile.last_state.idmap",
];
pub const SCHEDULE: &str = "snapshots.schedule";
pub const AUTOSTART: &str = "boot.autostart";

/// The settings that keep a copy from starting, moving and taking snapshots by itself.
pub fn inert() -> Config {
    [(AUTOSTART, "false"), (EVACUATE, "stop"), (SCHEDULE, "")]
        .map(|(key, value)| (key.into(), value.into()))
        .into()
}

/// Returns the settings of a copy of each of [`Unit::disks`]. The instance has no profiles, no NICs and no volumes.
pub fn settings(unit: &Unit) -> Vec<DiskSettings> {
    let instance = &unit.instance;
    let mut config = instance.expanded_config.clone();
    config.retain(|key, _| KEPT_PREFIXES.iter().any(|prefix| key.starts_with(prefix)));
    config.extend(inert().into_iter().filter(|(_, value)| !value.is_empty()));
    let mut devices = instance.expanded_devices.clone();
    devices.retain(|_, device| is_root(device));
    let root = DiskSettings {
        config,
        devices,
        architecture: instance.architecture.clone(),
        ..DiskSettings::default()
    };
    let volumes = unit.volumes.iter().map(|(_, volume)| {
        let mut settings = volume_settings(volume);
        settings.config.remove(SCHEDULE);
        settings
    });
    std::iter::once(root).chain(volumes).collect()
}

/// Returns the settings of a volume that takes the place of `volume`.
pub fn volume_settings(volume: &Volume) -> DiskSettings {
    let mut config = volume.config.clone();
    config.retain(|key, _| !["volatile.uuid", ARRIVING].contains(&key.as_str()));
    let (description, content_type) = (volume.description.clone(), volume.content_type.clone());
    DiskSettings { config, description, content_type, ..DiskSettings::default() }
}

pub fn is_root(device: &Config) -> bool {
    device.get("type").is_some_and(|kind| kind == "disk")
        && device.get("path").is_some_and(|path| path == "/")
}

/// Returns a device that hides the one of the same name in a profile or in the source of a copy.
pub fn no_device() -> Config {
    [("type".to_owned(), "none".to_owned())].into()
}

/// Returns `devices` for the copy `name`: its own volumes replace those for which `has_copy` holds, and everything else that
/// reaches outside the instance is hidden.
pub fn isolated(devices: &Devices, name: &str, has_copy: impl Fn(&str, &str) -> bool) -> Devices {
    let isolate = |device: &Config| match volume_of(device) {
        Some((pool, volume)) if has_copy(pool, volume) => {
            let mut own = device.clone();
            own.insert("source".into(), names::volume_name(name, &device["source"]));
            own
        }
        None if is_root(device) || device.get("type").is_some_and(|kind| kind == "tpm") => device.clone(),
        _ => no_device(),
    };
    devices.iter().map(|(device_name, device)| (device_name.clone(), isolate(device))).collect()
}

/// Lists the custom volumes of the copy `name` on `member`, which exist even if its instance does not.
pub async fn volumes_of(
    client: &Client,
    storage: &Storage,
    (project, name): (&str, &str),
    member: &str,
) -> Result<Vec<Disk>, UnitError> {
    let prefix = names::volume_name(name, "");
    let mut found = Vec::new();
    for pool in storage.pools.iter().filter(|pool| !storage.shared.contains(&pool.name)) {
        let stored = storage.volume(project, member, &pool.name, "");
        let all = client.volumes(&pool.name, Scope::Project(&stored.project)).await?;
        let is_own = |v: &&Volume| {
            v.kind == "custom" && v.location == member && v.name.starts_with(&prefix) && !v.name.contains('/')
        };
        found.extend(all.iter().filter(is_own).map(|volume| stored.at(&volume.name, member)));
    }
    Ok(found)
}

/// Renames the disk `old` to `disk`, and repairs what a power cut has done to an earlier attempt. Nothing is synced.
pub async fn rename(volumes: Volumes<'_>, old: &str, disk: &Disk) -> Result<(), UnitError> {
    let (client, host) = (volumes.client, volumes.host(&disk.member).await?);
    let before = disk.at(old, &disk.member);
    match client.send(&before.get()).await {
        Err(error) if error.is_not_found() => {
            Ok(host.follow_rename(old, disk, &dataset(client, disk).await?).await?)
        }
        found => {
            found?;
            Ok(client.complete(&before.rename(&disk.name)).await?)
        }
    }
}

/// Deletes a stopped copy with its volumes.
pub async fn delete(volumes: Volumes<'_>, copy: &Instance, evidence: &Evidence) -> Result<(), UnitError> {
    assert!(names::is_auxiliary(&copy.name), "{} is not a copy", copy.name);
    if power::may_run(copy) {
        return Err(UnitError::Refused(format!("{} is not stopped", copy.name)));
    }
    let (client, project) = (volumes.client, project_of(copy));
    let storage = Storage::fetch(client, project).await?;
    // The instance goes last, because it shows that the volumes exist. The engine deletes no volume that is attached.
    if copy.devices.values().any(|device| volume_of(device).is_some()) {
        client
            .change_instance(project, &copy.name, |now| {
                let mut put = now.writable();
                put.devices.retain(|_, device| volume_of(device).is_none());
                put
            })
            .await?;
    }
    let mut disks = volumes_of(client, &storage, (project, &copy.name), &copy.location).await?;
    disks.extend(storage.root_of(copy));
    delete_disks(volumes, &disks, evidence).await
}

/// Deletes disks that are on one member, in their order, together with what a power cut has left of them.
pub async fn delete_disks(
    volumes: Volumes<'_>,
    disks: &[Disk],
    evidence: &Evidence,
) -> Result<(), UnitError> {
    let (client, Some(first)) = (volumes.client, disks.first()) else { return Ok(()) };
    let host = volumes.host(&first.member).await.ok();
    for disk in disks {
        if let Some(host) = host.as_ref().filter(|_| disk.driver == "zfs") {
            host.hold_snapshots(disk, &dataset(client, disk).await?, point::PREFIX, false).await?;
        }
        let deleted = deletion::disk(client, disk, evidence).await;
        match host.as_ref().filter(|_| has_directories(&disk.driver)) {
            // The engine fails on files that have no record. Its other refusals leave the files alone.
            Some(host) if deleted.as_ref().err().is_none_or(is_about_files) => {
                host.purge_disk(disk, None, evidence).await?;
                if deleted.is_err() {
                    deletion::disk(client, disk, evidence).await?;
                }
            }
            _ => deleted?,
        }
    }
    if let Some(host) = host {
        host.sync_disks(disks).await?;
    }
    Ok(())
}

fn is_about_files(error: &stead_incus::Error) -> bool {
    let text = stead_os::chain(error).to_lowercase();
    ["has snapshots", "subvolume", "no such file", "not empty"].iter().any(|part| text.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_isolated_copy_reaches_only_its_own_volumes() {
        let device = |text: &str| -> Config {
            text.split(' ')
                .filter_map(|pair| pair.split_once('='))
                .map(|(k, v)| (k.into(), v.into()))
                .collect()
        };
        for (before, after) in [
            ("type=disk path=/ pool=p", "type=disk path=/ pool=p"),
            ("type=disk path=/srv pool=p source=data/sub", "type=disk path=/srv pool=p source=copy.data/sub"),
            ("type=disk path=/srv pool=ceph source=data", "type=none"),
            ("type=disk path=/srv source=/home", "type=none"),
            ("type=nic network=lan", "type=none"),
            ("type=proxy listen=tcp:0.0.0.0:80", "type=none"),
            ("type=unix-block source=/dev/sda", "type=none"),
        ] {
            let devices = Devices::from([("d".to_owned(), device(before))]);
            assert_eq!(isolated(&devices, "copy", |pool, _| pool == "p")["d"], device(after), "{before}");
        }
    }
}
