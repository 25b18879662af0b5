//! Takes the custom volumes of a unit to the target of its move, before the instance follows.
//!
//! An instance finds a volume by its name and member, so each copy has the name of its original, and is marked with
//! [`ARRIVING`]. The volume on the instance's member is always the current one. [`Mover::settle_volumes`] deletes the other.

use super::{Move, MoveError, Mover, RetryReason, ends};
use crate::{
    deletion::{self, Evidence},
    hold, power, project_or_default,
    protection::Storage,
    temporary::BASE_SNAPSHOT,
    unit::{self, Unit, UnitError, copies, names::is_auxiliary, point},
    volumes::{Boot, Host, UNIT_DRIVERS},
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use stead_core::{
    engine_names::InstanceId,
    format::{self, Format, Stored},
    instance::{ARRIVING, IDENTITY, UNIT, UNPROVEN},
};
use stead_incus::{
    Client, Dialect, Error,
    requests::disks::{Disk, DiskKind},
    types::{Instance, Volume},
};
use stead_os::chain;

/// The value of [`ARRIVING`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Arrival {
    pub instance: InstanceId,
    /// The member that has the original.
    pub from: String,
    /// Whether the copy is synced, and has everything that the stopped instance had written.
    pub is_complete: bool,
}

impl Stored for Arrival {
    const FORMAT: Format = Format::implicit("record of a moving volume");
}

impl Arrival {
    /// A mark that cannot be read is ignored, so that its volume is never deleted.
    pub fn of(volume: &Volume) -> Option<Self> {
        let is_own = volume.kind == "custom" && !volume.name.contains('/') && !is_auxiliary(&volume.name);
        format::decode(volume.config.get(ARRIVING).filter(|_| is_own)?).ok()
    }

    /// Lists the copies that moves have made and not yet settled.
    pub async fn list(client: &Client) -> Result<Vec<(Disk, Self)>, Error> {
        let (pools, projects) = tokio::try_join!(client.storage_pools(), client.projects())?;
        let mut found = Vec::new();
        for pool in pools.iter().filter(|pool| UNIT_DRIVERS.contains(&pool.driver.as_str())) {
            for volume in client.all_volumes(&pool.name, &projects).await? {
                let Some(arrival) = Self::of(&volume) else { continue };
                let project = project_or_default(&volume.project).to_owned();
                let (pool, driver) = (pool.name.clone(), pool.driver.clone());
                let (name, member) = (volume.name, volume.location);
                found.push((Disk { kind: DiskKind::Custom, project, name, member, pool, driver }, arrival));
            }
        }
        Ok(found)
    }

    fn encode(&self) -> String {
        format::encode(self).expect("strings always serialize").to_string()
    }
}

/// The volumes of one attempt at a move.
pub(super) struct Cargo<'a> {
    unit: Unit,
    /// `None` if the unit has no volumes.
    route: Option<Route<'a>>,
    is_delivered: Cell<bool>,
}

struct Route<'a> {
    source: Host<'a>,
    target: Host<'a>,
    /// The target's boot before it received anything.
    boot: Boot,
    /// Whether the btrfs volumes were sent while the instance ran.
    is_sent_ahead: bool,
}

impl Cargo<'_> {
    pub(super) fn is_empty(&self) -> bool {
        self.route.is_none()
    }
}

impl From<UnitError> for RetryReason {
    fn from(error: UnitError) -> Self {
        match error {
            UnitError::Engine(error) => super::servers::classify(*error),
            UnitError::Volume(error) => error.into(),
            UnitError::Restarted(_) | UnitError::Offline(_) => Self::Unavailable(chain(&error)),
            UnitError::Refused(_) | UnitError::Record { .. } => MoveError::Volumes(chain(&error)).into(),
        }
    }
}

impl<'a> Mover<'a> {
    /// Does what needs no stop: clears the way, and sends the volumes that can be refreshed later.
    pub(super) async fn load(
        &self,
        planned: &Move,
        storage: &Storage,
        instance: &Instance,
    ) -> Result<Cargo<'a>, RetryReason> {
        let has_volumes = !storage.volumes_of(instance).is_empty();
        if has_volumes {
            // An earlier attempt's copy is never reused, because a power cut may have damaged it.
            self.delete_copy(&planned.instance).await?;
            self.settle_volumes(&planned.instance).await?;
        }
        let unit = Unit::fetch(self.client, storage, instance).await?;
        for (disk, volume) in &unit.volumes {
            if let Some(reason) = self.volume_obstacle(planned, instance, disk, volume).await? {
                return Err(RetryReason::Obstructed(reason));
            }
        }
        // The steps that need the shell report it if it fails.
        if unit.disks().iter().any(|disk| disk.driver == "btrfs")
            && let Ok(source) = self.volumes().host(&planned.from.0).await
            && let Ok(Some(reason)) = source.copy_obstacle(&unit.disks()).await
        {
            return Err(RetryReason::Obstructed(reason));
        }
        if instance.config.contains_key(UNIT) {
            // A replica cannot be refreshed from a point that has moved, and snapshots would make this move slower.
            point::delete_except(self.volumes(), &unit.disks(), None).await?;
            if let Ok(source) = self.volumes().host(&planned.from.0).await {
                source.sync_disks(&unit.disks()).await?;
            }
        }
        let mut cargo = Cargo { unit, route: None, is_delivered: Cell::new(false) };
        if !has_volumes {
            return Ok(cargo);
        }
        self.check_shell(planned).await?;
        let (source, target) =
            (self.volumes().host(&planned.from.0).await?, self.volumes().host(&planned.to.0).await?);
        // See `replace_running` for LXD.
        let is_sent_ahead = power::may_run(instance) && self.client.dialect() == Dialect::Incus;
        let route = Route { boot: target.boot().await?, source, target, is_sent_ahead };
        for (disk, volume) in
            cargo.unit.volumes.iter().filter(|(disk, _)| is_sent_ahead && disk.driver == "btrfs")
        {
            route.source.adopt_snapshots(disk).await?;
            self.run_request(&ends(planned), self.client.complete(&disk.create_snapshot(BASE_SNAPSHOT)))
                .await?;
            self.send_volume(planned, disk, volume, false).await?;
            // The final sync then has little to write.
            route.target.sync_disks(std::slice::from_ref(disk)).await?;
            hold::at("volumes-sent-ahead").await;
        }
        cargo.route = Some(route);
        Ok(cargo)
    }

    async fn volume_obstacle(
        &self,
        planned: &Move,
        instance: &Instance,
        disk: &Disk,
        volume: &Volume,
    ) -> Result<Option<String>, RetryReason> {
        let name = &disk.name;
        let backups: Vec<String> = self.client.list(&disk.backups()).await?;
        Ok(if let Some(arrival) = Arrival::of(volume) {
            Some(format!(
                "{} still has the original of its volume {name}, from an earlier move",
                arrival.from
            ))
        } else if self.client.custom_volume(&disk.at(name, &planned.to.0)).await?.is_some() {
            Some(format!("the target has another volume {name} in pool {}", disk.pool))
        } else if !backups.is_empty() {
            Some(format!("its volume {name} has backups, which a move would delete"))
        } else {
            unit::tie(instance, volume)
        })
    }

    async fn send_volume(
        &self,
        planned: &Move,
        disk: &Disk,
        volume: &Volume,
        refresh: bool,
    ) -> Result<(), RetryReason> {
        let mut settings = copies::volume_settings(volume);
        let arrival =
            Arrival { instance: planned.instance.clone(), from: planned.from.0.clone(), is_complete: false };
        settings.config.insert(ARRIVING.to_owned(), arrival.encode());
        let copy = disk.at(&disk.name, &planned.to.0);
        self.run_request(&ends(planned), self.client.send_disk(disk, &copy, &settings, refresh)).await
    }

    /// Gives the target a complete and durable copy of each volume. The instance must be stopped.
    pub(super) async fn deliver(&self, planned: &Move, cargo: &Cargo<'_>) -> Result<(), RetryReason> {
        let Some(route) = cargo.route.as_ref().filter(|_| !cargo.is_delivered.get()) else { return Ok(()) };
        let deliver = async |(disk, volume): &(Disk, Volume)| -> Result<Disk, RetryReason> {
            let copy = disk.at(&disk.name, &planned.to.0);
            self.send_volume(planned, disk, volume, route.is_sent_ahead && disk.driver == "btrfs").await?;
            if disk.driver == "dir" {
                let snapshots = self.client.disk_snapshots(&copy).await?;
                for snapshot in snapshots.iter().map(|snapshot| Some(snapshot.as_str())).chain([None]) {
                    route.target.restore_metadata(&copy, (&route.source, disk), snapshot).await?;
                }
            }
            Ok(copy)
        };
        let copies = join_all(cargo.unit.volumes.iter().map(deliver))
            .await
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?;
        hold::at("volumes-sent").await;
        if route.target.sync_disks(&copies).await? != route.boot {
            return Err(UnitError::Restarted(planned.to.0.clone()).into());
        }
        let before = &cargo.unit.instance;
        let now = self.client.instance(&planned.instance.project, &before.name).await?.value;
        if power::may_run(&now) || now.last_used_at != before.last_used_at {
            return Err(MoveError::Volumes("it was started while its volumes were copied".into()).into());
        }
        let arrival =
            Arrival { instance: planned.instance.clone(), from: planned.from.0.clone(), is_complete: true };
        for copy in &copies {
            self.client
                .change_volume(copy, |config| drop(config.insert(ARRIVING.to_owned(), arrival.encode())))
                .await?;
        }
        cargo.is_delivered.set(true);
        hold::at("volumes-delivered").await;
        Ok(())
    }

    /// Deletes the originals of the volumes that have arrived with the instance, and the copies that it has not followed.
    /// Without evidence for either, both stay, and `health` reports them.
    pub(super) async fn settle_volumes(&self, id: &InstanceId) -> Result<(), RetryReason> {
        let Some(now) = self.find_instance(&id.project, &id.name).await? else { return Ok(()) };
        let is_undecided = [IDENTITY, UNPROVEN].iter().any(|key| now.config.contains_key(*key));
        let has_original = self.original(id).await?.is_some();
        let members = self.client.members().await?;
        let exists = |member: &str| members.iter().any(|listed| listed.server_name == member);
        for (copy, arrival) in
            Arrival::list(self.client).await?.iter().filter(|(_, arrival)| arrival.instance == *id)
        {
            let original = copy.at(&copy.name, &arrival.from);
            if now.location == arrival.from {
                self.delete_unused_copy(copy, &original).await?;
            } else if now.location == copy.member && arrival.is_complete && !is_undecided && !has_original {
                if exists(&arrival.from) {
                    self.delete_original(copy, &original).await?;
                }
                self.delete_base(copy).await?;
                self.client.change_volume(copy, |config| drop(config.remove(ARRIVING))).await?;
            }
        }
        let storage = Storage::fetch(self.client, &id.project).await?;
        for disk in storage.volumes_of(&now).iter().filter(|disk| disk.driver == "btrfs") {
            self.delete_base(disk).await?;
        }
        Ok(())
    }

    async fn delete_unused_copy(&self, copy: &Disk, original: &Disk) -> Result<(), RetryReason> {
        let is_unused =
            self.client.custom_volume(copy).await?.is_some_and(|volume| volume.used_by.is_empty());
        if !is_unused || self.client.custom_volume(original).await?.is_none() {
            return Ok(());
        }
        // The files go first, because only the record shows that they are a copy.
        let host = self.volumes().host(&copy.member).await?;
        host.purge_disk(copy, None, &Evidence::Unused).await?;
        host.sync_disks(std::slice::from_ref(copy)).await?;
        Ok(deletion::disk(self.client, copy, &Evidence::Unused).await?)
    }

    async fn delete_original(&self, copy: &Disk, original: &Disk) -> Result<(), RetryReason> {
        // Without a shell, a power cut could bring the files back with no mark to explain them.
        self.volumes().host(&original.member).await?;
        let evidence = Evidence::Received { by: copy.member.as_str().into() };
        copies::delete_disks(self.volumes(), std::slice::from_ref(original), &evidence).await?;
        hold::at("volumes-original-deleted").await;
        Ok(())
    }

    async fn delete_base(&self, disk: &Disk) -> Result<(), RetryReason> {
        if disk.driver == "btrfs" {
            point::delete_snapshots(self.volumes(), disk, &|name| name == BASE_SNAPSHOT).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Arrival>("arriving-volume.");
    }
}
