//! Creates and refreshes the replica of a unit on another member.
//!
//! The steps are: make a point, send all disks, sync them, record the point, and delete the older points. The recorded
//! point stays whole in between, so the replica can be promoted at any moment. What the engine sends besides the point is
//! not from one moment, and a promotion discards it.

use super::{
    Unit, UnitError, copies, dataset, names,
    outage::{await_online, while_online},
    point,
    record::{Layout, Point, Record, Replica},
    tie,
};
use crate::{
    deletion::Evidence,
    hold,
    operations::await_idle,
    power, project_of,
    protection::Storage,
    volumes::{Boot, Host, UNIT_DRIVERS, Volumes, has_directories},
};
use futures_util::future::{join_all, try_join_all};
use jiff::{SignedDuration, Timestamp};
use std::{collections::BTreeSet, time::Duration};
use stead_core::instance::{IDENTITY, REPLICA_OF, UNIT, UNPROVEN};
use stead_incus::{
    Client, Dialect,
    mobility::is_dependent,
    requests::disks::Disk,
    types::{Config, Devices},
};

/// Longer than the kernel keeps a mapped page dirty, with room for a difference between the clocks.
const WRITEBACK: SignedDuration = SignedDuration::from_mins(2);

/// The result of a replication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replicated {
    pub taken: Timestamp,
    pub pause: Duration,
}

/// Returns why a unit cannot have a replica.
pub fn obstacle(unit: &Unit) -> Option<String> {
    let instance = &unit.instance;
    let unsupported = unit.disks().into_iter().find(|disk| !UNIT_DRIVERS.contains(&disk.driver.as_str()));
    Some(if let Some(disk) = unsupported {
        format!("its pool {} uses the driver {}, and replicas need btrfs, dir or zfs", disk.pool, disk.driver)
    } else if instance.name.len() > names::MAX_NAME_BYTES {
        format!("its name is longer than {} characters", names::MAX_NAME_BYTES)
    } else if instance.ephemeral {
        "it is ephemeral".into()
    } else if instance.is_opennebula_vm() {
        "its disks belong to OpenNebula".into()
    } else if instance.expanded_devices.values().any(is_dependent) {
        "it has a dependent volume".into()
    } else if [IDENTITY, UNPROVEN, REPLICA_OF].iter().any(|key| instance.config.contains_key(*key)) {
        "its move or failover is unfinished".into()
    } else {
        return unit.volumes.iter().find_map(|(_, volume)| tie(instance, volume));
    })
}

/// Returns why a replica cannot be rolled back to its recorded point, such as a snapshot that a user has deleted. A replica whose
/// promotion has begun is not looked at.
pub async fn damage(
    client: &Client,
    storage: &Storage,
    replica: &Replica,
) -> Result<Option<String>, UnitError> {
    let Replica { instance, record } = replica;
    let Some(point) = record.point.as_ref().filter(|_| record.promotion.is_none()) else { return Ok(None) };
    let volumes = point.layout.volumes.iter().map(|volume| {
        let name = names::volume_name(&instance.name, &volume.name);
        storage.volume(project_of(instance), &instance.location, &volume.pool, &name)
    });
    let look = async |disk: Disk| match client.disk_snapshots(&disk).await {
        Ok(names) if names.contains(&point.name) => Ok(None),
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(Some(format!("the {disk} lacks its recovery point {}", point.name))),
    };
    Ok(try_join_all(storage.root_of(instance).into_iter().chain(volumes).map(look))
        .await?
        .into_iter()
        .flatten()
        .next())
}

/// Returns whether sending the changes since the replica's point is enough. Otherwise the unit needs a new replica.
pub async fn can_refresh(
    volumes: Volumes<'_>,
    storage: &Storage,
    unit: &Unit,
    replica: &Replica,
) -> Result<bool, UnitError> {
    let Some(point) = replica.record.point.as_ref().filter(|point| point.layout == Layout::of(unit)) else {
        return Ok(false);
    };
    let (client, host) = (volumes.client, volumes.host(&unit.root.member).await?);
    let has_base = async |disk: &Disk| -> Result<bool, UnitError> {
        let recorded = client.disk_snapshots(disk).await?;
        let points = Vec::from_iter(recorded.iter().filter(|name| name.starts_with(point::PREFIX)));
        Ok(points.contains(&&point.name)
            && match disk.driver.as_str() {
                // A refresh in LXD 5.0 leaves a btrfs volume that can be neither refreshed nor deleted.
                "btrfs" if client.dialect() == Dialect::Lxd => false,
                "btrfs" => {
                    let stored = host.stored_snapshots(disk).await?;
                    stored.iter().any(|s| s.name == point.name) && !stored.iter().any(|s| s.is_received)
                }
                // After an interrupted refresh, rsync could take a torn file for a current one.
                "dir" => points.iter().all(|name| **name <= point.name),
                _ => true,
            })
    };
    let disks = unit.disks();
    let (damage, bases) =
        tokio::try_join!(damage(client, storage, replica), try_join_all(disks.iter().map(has_base)))?;
    Ok(damage.is_none() && bases.into_iter().all(|has_base| has_base))
}

/// Sends the changes since the replica's point. [`can_refresh`] must hold.
pub async fn refresh(
    volumes: Volumes<'_>,
    unit: &Unit,
    mut replica: Replica,
) -> Result<Replicated, UnitError> {
    let (client, member) = (volumes.client, replica.instance.location.clone());
    let base = replica.record.point.clone().expect("a replica that can be refreshed has a point");
    let run = Run::new(volumes, unit, &replica.instance.name, &member).await?;
    let work = async {
        let (idle, boot) =
            tokio::join!(await_idle(client, project_of(&unit.instance), &replica.instance.name), run.boots());
        idle?;
        let boot = boot?;
        // The engine does not send a snapshot again that the replica lists, even if a power cut has damaged it.
        let (.., older) = tokio::try_join!(
            try_join_all(
                run.copies.iter().enumerate().map(|(index, disk)| delete_after(volumes, disk, &base, index))
            ),
            point::delete_except(volumes, &run.disks, Some(&base.name)),
            run.users_snapshots(),
        )?;
        for disk in run.copies.iter().filter(|disk| disk.driver == "dir") {
            run.target.distrust_times(disk, base.taken - WRITEBACK).await?;
        }
        let (point, pause) = run.take_point(older).await?;
        let sends = (0..run.disks.len()).map(|index| run.send(index, None));
        if let Err(error) = join_all(sends).await.into_iter().collect::<Result<(), _>>() {
            if run.is_up(&boot).await {
                // Without the base, the next plan makes a new replica instead of failing again.
                point::delete_except(volumes, &run.disks, None).await?;
            }
            return Err(error);
        }
        run.commit(&mut replica, &boot, point, pause).await
    };
    while_online(volumes, &[&unit.root.member, &member], work).await
}

/// Creates the replica `name` on `member`. Older replicas keep their points, but can no longer be refreshed.
pub async fn create(
    volumes: Volumes<'_>,
    unit: &Unit,
    name: &str,
    member: &str,
) -> Result<Replicated, UnitError> {
    let (client, project) = (volumes.client, project_of(&unit.instance));
    let run = Run::new(volumes, unit, name, member).await?;
    let work = async {
        let boot = run.boots().await?;
        let record =
            Record { of: unit.root.name.clone(), unit: run.identify().await?, point: None, promotion: None };
        point::delete_except(volumes, &run.disks, None).await?;
        for disk in &run.disks {
            run.source.adopt_snapshots(disk).await?;
        }
        // No instance has this name, so only volumes and files can remain from an earlier replica.
        copies::delete_disks(volumes, &run.copies[1..], &Evidence::Unused).await?;
        run.target.purge_disk(&run.copies[0], None, &Evidence::Unused).await?;
        let (point, pause) = run.take_point(run.users_snapshots().await?).await?;
        // The instance comes first, because it shows that the volumes exist.
        run.send(0, Some(&record)).await?;
        let sends = (1..run.disks.len()).map(|index| run.send(index, Some(&record)));
        join_all(sends).await.into_iter().collect::<Result<(), _>>()?;
        let mut replica = Replica { instance: client.instance(project, name).await?.value, record };
        run.commit(&mut replica, &boot, point, pause).await
    };
    while_online(volumes, &[&unit.root.member, member], work).await
}

/// Deletes the snapshots that the disk of a replica with this index has received after `kept`, and all other points.
pub(super) async fn delete_after(
    volumes: Volumes<'_>,
    disk: &Disk,
    kept: &Point,
    index: usize,
) -> Result<(), UnitError> {
    if !volumes.client.disk_snapshots(disk).await?.contains(&kept.name) {
        return Err(UnitError::Refused(format!("the {disk} lacks its recovery point {}", kept.name)));
    }
    point::delete_snapshots(volumes, disk, &|name| !kept.includes(index, name)).await
}

/// One replication.
struct Run<'a> {
    volumes: Volumes<'a>,
    unit: &'a Unit,
    source: Host<'a>,
    target: Host<'a>,
    disks: Vec<Disk>,
    /// The replica's disk for each of `disks`.
    copies: Vec<Disk>,
}

impl<'a> Run<'a> {
    async fn new(volumes: Volumes<'a>, unit: &'a Unit, name: &str, member: &str) -> Result<Self, UnitError> {
        let (source, target) = tokio::try_join!(volumes.host(&unit.root.member), volumes.host(member))?;
        Ok(Self {
            volumes,
            unit,
            source,
            target,
            disks: unit.disks(),
            copies: unit.disks_of_copy(name, member),
        })
    }

    /// Returns the boots of the source and the target.
    async fn boots(&self) -> Result<[Boot; 2], UnitError> {
        Ok(tokio::try_join!(self.source.boot(), self.target.boot())?.into())
    }

    /// Follows each step that can write much.
    async fn await_online(&self) -> Result<(), UnitError> {
        await_online(self.volumes, &[&self.source.member.0, &self.target.member.0]).await
    }

    /// Returns the instance's [`UNIT`], after setting it if necessary.
    async fn identify(&self) -> Result<String, UnitError> {
        let Disk { project, name, .. } = &self.unit.root;
        if let Some(known) = self.unit.instance.config.get(UNIT) {
            return Ok(known.clone());
        }
        let random = stead_os::random::<8>().map_err(|error| UnitError::Refused(error.to_string()))?;
        let setting = Config::from([(UNIT.to_owned(), stead_os::hex(&random))]);
        self.volumes.client.patch_instance(project, name, &setting, &Devices::new()).await?;
        Ok(setting[UNIT].clone())
    }

    /// Returns the snapshots of each disk that are not points. Fails if the engine would damage a copy of the disks.
    async fn users_snapshots(&self) -> Result<Vec<BTreeSet<String>>, UnitError> {
        let older = try_join_all(self.disks.iter().map(|disk| self.volumes.client.disk_snapshots(disk)));
        let (older, obstacle) = tokio::join!(older, self.source.copy_obstacle(&self.disks));
        obstacle?.map_or(Ok(()), |reason| Err(UnitError::Refused(reason)))?;
        let mut older = older?;
        older.iter_mut().for_each(|names| names.retain(|name| !name.starts_with(point::PREFIX)));
        Ok(older)
    }

    async fn take_point(&self, older: Vec<BTreeSet<String>>) -> Result<(Point, Duration), UnitError> {
        let point = Point::new(self.unit, older);
        let pause = point::take(self.volumes.client, self.unit, &point.name).await?;
        hold::at("point-taken").await;
        self.await_online().await?;
        Ok((point, pause))
    }

    /// Refreshes one disk of the replica, or with `record` creates it.
    async fn send(&self, index: usize, record: Option<&Record>) -> Result<(), UnitError> {
        let mut settings = copies::settings(self.unit).swap_remove(index);
        settings
            .config
            .extend(record.filter(|_| index == 0).map(|record| (REPLICA_OF.to_owned(), record.encode())));
        let (from, to) = (&self.disks[index], &self.copies[index]);
        Ok(self.volumes.client.send_disk(from, to, &settings, record.is_none()).await?)
    }

    /// Returns whether both members work, so that they do not explain an error.
    async fn is_up(&self, boot: &[Boot; 2]) -> bool {
        let client = self.volumes.client;
        client.member_server(&self.source.member.0).await.is_ok()
            && client.member_server(&self.target.member.0).await.is_ok()
            && self.boots().await.is_ok_and(|now| now == *boot)
    }

    /// Makes the received point durable, records it, and deletes the older ones.
    async fn commit(
        &self,
        replica: &mut Replica,
        boot: &[Boot; 2],
        point: Point,
        pause: Duration,
    ) -> Result<Replicated, UnitError> {
        let client = self.volumes.client;
        hold::at("replica-sent").await;
        self.await_online().await?;
        let base = replica.record.point.as_ref();
        let finish = async |(index, (disk, copy)): (usize, (&Disk, &Disk))| -> Result<(), UnitError> {
            let received = client.disk_snapshots(copy).await?;
            let is_stored = !has_directories(&copy.driver)
                || self.target.stored_snapshots(copy).await?.iter().any(|s| s.name == point.name);
            if !is_stored || !received.contains(&point.name) {
                return Err(UnitError::Refused(format!("the {copy} did not receive the recovery point")));
            }
            for snapshot in
                received.iter().filter(|name| !base.is_some_and(|base| base.includes(index, name)))
            {
                self.target.restore_metadata(copy, (&self.source, disk), Some(snapshot)).await?;
            }
            if copy.driver == "zfs" {
                self.target.hold_snapshots(copy, &dataset(client, copy).await?, &point.name, true).await?;
            }
            Ok(())
        };
        try_join_all(self.disks.iter().zip(&self.copies).enumerate().map(finish)).await?;
        // A power cut of the source can have damaged the point before it was sent.
        let now = tokio::try_join!(self.source.boot(), self.target.sync_disks(&self.copies))?;
        for (host, is_same) in [(&self.source, now.0 == boot[0]), (&self.target, now.1 == boot[1])] {
            is_same.ok_or_else(|| UnitError::Restarted(host.member.0.clone()))?;
        }
        hold::at("replica-synced").await;
        self.await_online().await?;
        let (name, taken) = (point.name.clone(), point.taken);
        replica.write(client, Record { point: Some(point), ..replica.record.clone() }).await?;
        hold::at("replica-recorded").await;
        point::delete_except(self.volumes, &[&self.disks[..], &self.copies].concat(), Some(&name)).await?;
        Ok(Replicated { taken, pause })
    }
}

/// Returns whether a replica must be left alone, because it runs or is being promoted.
pub fn is_in_use(replica: &Replica) -> bool {
    power::may_run(&replica.instance) || replica.record.promotion.is_some()
}
