//! Reports failing services, late replicas and backups, and the copies that need the operator's decision.

use super::{CONFIRMATION_DELAY, Inspector, confirmed_by};
use crate::{
    health::{
        Kind,
        Level::{Critical, Warning},
        Problem,
    },
    instance::{id_of, power, project_of, temporary::is_temporary},
    shell::quote,
};
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use stead_core::instance::DIVERGED;
use stead_incus::{Scope, requests::instances::Detail, types::Instance};
use stead_instance::{
    interval,
    mover::Arrival,
    protection::StorageCache,
    service,
    unit::{
        names::{self, Role},
        point,
        record::Replica,
        replica::damage,
        schedule::{Schedule, backed_up},
    },
};
use stead_placement::snapshot::InstanceId;

const WHAT: &str = "services, replicas and backups";
/// The age from which a temporary copy no longer counts as in use.
const ABANDONED_AFTER: SignedDuration = SignedDuration::from_hours(24);

/// The moments to which an instance can be recovered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Recovery {
    pub instance: InstanceId,
    pub replica: Option<Timestamp>,
    pub backup: Option<Timestamp>,
}

impl Inspector<'_> {
    pub(super) async fn protection(&self) -> (Vec<Recovery>, Vec<Problem>) {
        let (recoveries, mut found) = self.look_at_protection().await;
        if !found.is_empty() {
            tokio::time::sleep(CONFIRMATION_DELAY).await;
            found = confirmed_by(&found, self.look_at_protection().await.1);
        }
        (recoveries, found.into_iter().map(|(_, problem)| problem).collect())
    }

    async fn look_at_protection(&self) -> (Vec<Recovery>, Vec<(InstanceId, Problem)>) {
        let client = self.options.client;
        let listed = self.attempt(WHAT, client.list_instances(Scope::AllProjects, Detail::Settings, None));
        let Some(all) = listed.await else { return Default::default() };
        let replicas = self.attempt(WHAT, async { Replica::list(&all) }).await.unwrap_or_default();
        let visible = || all.iter().filter(|i| self.ready.contains(&i.location.as_str()) && !is_temporary(i));
        let own = || visible().filter(|i| !names::is_auxiliary(&i.name));
        let (now, mut found) = (Timestamp::now(), Vec::new());
        let mut add =
            |i: &Instance, problem: Problem| found.push((id_of(i), problem.on(&i.location).about(&id_of(i))));
        for instance in visible() {
            let problems = match names::parse(&instance.name) {
                Some((role, of)) => Vec::from_iter(of_copy(instance, role, of, (&all, &replicas), now)),
                None => of_instance(instance, &replicas, now),
            };
            let begun =
                replicas.iter().find(|replica| replica.instance == *instance).and_then(unfinished_promotion);
            problems.into_iter().chain(begun).for_each(|problem| add(instance, problem));
        }
        let newest = own().filter_map(|instance| Some((instance, Replica::newest(&replicas, instance)?.0)));
        let mut storages = StorageCache::default();
        for (instance, replica) in newest {
            let look =
                async { damage(client, storages.get(client, project_of(instance)).await?, replica).await };
            let Some(Some(reason)) = self.attempt(WHAT, look).await else { continue };
            let text = format!("has {}, whose replica cannot replace it: {reason}", id_of(instance));
            let next = format!("run `stead fleet replicate {}`", quote(&id_of(instance).to_string()));
            add(instance, Problem::new(Warning, Kind::ReplicaLagging, text, next));
        }
        for (instance, result) in service::probe_all(client, own()).await {
            let Err(reason) = result else { continue };
            let text = format!("runs {}, but {reason}", id_of(instance));
            add(
                instance,
                Problem::new(Warning, Kind::ServiceDown, text, "repair the service, or correct its check"),
            );
        }
        let arrivals =
            if self.options.is_restricted { None } else { self.attempt(WHAT, Arrival::list(client)).await };
        for (disk, Arrival { instance, from, .. }) in arrivals.into_iter().flatten() {
            let text = format!(
                "has a second copy of the volume {} of {instance}, from a move that left {from}",
                disk.name
            );
            let next = "if no command is still moving it, run `stead fleet rebalance`, which deletes the outdated copy";
            let problem =
                Problem::new(Warning, Kind::InterruptedMove, text, next).on(&disk.member).about(&instance);
            found.push((instance, problem));
        }
        let recovery = |i: &Instance| Recovery {
            instance: id_of(i),
            replica: Replica::newest(&replicas, i).map(|(_, point)| point.taken),
            backup: backed_up(i),
        };
        (own().map(recovery).filter(|r| r.replica.or(r.backup).is_some()).collect(), found)
    }
}

fn of_instance(instance: &Instance, replicas: &[Replica], now: Timestamp) -> Vec<Problem> {
    let (id, mut found) = (id_of(instance), Vec::new());
    let (replica, backup) = (Schedule::of_replica(instance), Schedule::of_backup(instance));
    for reason in [replica.clone().err(), backup.clone().err(), service::timeout_of(instance).err()]
        .into_iter()
        .flatten()
    {
        let text = format!("has {id}, whose {reason}");
        found.push(Problem::new(
            Warning,
            Kind::SettingInvalid,
            text,
            "correct the setting on the instance or its profile",
        ));
    }
    let late = |schedule: Result<Option<Schedule>, String>, last: Option<Timestamp>, noun: &str| {
        let schedule = schedule.ok()?.filter(|schedule| schedule.is_late(last, now))?;
        let asked = interval::show(schedule.interval);
        Some(match last {
            Some(last) => {
                format!("has {id}, whose {noun} of {} is older than {asked}", last.strftime("%F %T UTC"))
            }
            None => format!("has {id}, which has no {noun} although it asks for one every {asked}"),
        })
    };
    let apart = Replica::newest(replicas, instance)
        .filter(|(replica, _)| replica.instance.location != instance.location);
    if let Some(text) = late(replica, apart.map(|(_, point)| point.taken), "replica on another member") {
        let next = "run `stead fleet replicate`, which reports why it fails, and check its timer";
        found.push(Problem::new(Warning, Kind::ReplicaLagging, text, next));
    }
    if let Some(text) = late(backup, backed_up(instance), "backup") {
        let next = "run `stead fleet backup-instances`, which reports why it fails, and check its timer";
        found.push(Problem::new(Warning, Kind::BackupOverdue, text, next));
    }
    if point::is_paused(instance) && instance.status == "Frozen" {
        let next = "if no replication or backup is running, run `stead fleet replicate`, which resumes it";
        found.push(Problem::new(
            Warning,
            Kind::InstanceStopped,
            format!("has paused {id} for a recovery point"),
            next,
        ));
    }
    found
}

fn unfinished_promotion(replica: &Replica) -> Option<Problem> {
    let begun = replica.record.promotion.as_ref()?;
    let next = match &begun.original {
        Some(original) => format!(
            "rerun `stead fleet failover {0}`; if {0} is back, run `stead fleet restore {0}`",
            quote(&original.member)
        ),
        None => {
            let copy = InstanceId { name: begun.replica.clone(), ..replica.of() };
            format!(
                "rerun `stead fleet repair --put-back {}`",
                quote(&format!("{}:{copy}", replica.instance.location))
            )
        }
    };
    let text = format!("has a replica of {} whose promotion is unfinished", replica.of());
    Some(Problem::new(Warning, Kind::InterruptedMove, text, next))
}

fn of_copy(
    copy: &Instance,
    role: Role,
    of: &str,
    (all, replicas): (&[Instance], &[Replica]),
    now: Timestamp,
) -> Option<Problem> {
    let (id, of) = (id_of(copy), InstanceId { name: of.to_owned(), ..id_of(copy) });
    let name = quote(&format!("{}:{id}", copy.location));
    let kept = |text: String, next: String| Some(Problem::new(Warning, Kind::CopyKept, text, next));
    let discard = format!("`stead fleet repair --discard {name}`");
    let has_nic =
        copy.expanded_devices.values().any(|device| device.get("type").is_some_and(|kind| kind == "nic"));
    let instance = all.iter().find(|i| id_of(i) == of);
    let replica =
        replicas.iter().find(|replica| replica.instance == *copy && replica.record.promotion.is_none());
    match role {
        _ if power::is_running(copy) && (role == Role::Replica || has_nic && role != Role::Restore) => {
            Some(Problem::new(
                Critical,
                Kind::InstanceRunsTwice,
                format!("runs {id}, a copy of {of}"),
                format!("stop {id}"),
            ))
        }
        Role::Diverged if copy.config.contains_key(DIVERGED) => {
            let next = format!("run `stead fleet restore {}`", quote(&copy.location));
            kept(format!("has returned with {id}, the original that a failover of {of} has replaced"), next)
        }
        Role::Diverged => kept(
            format!("has {id}, with what {of} wrote between its last recovery point and its failover"),
            format!(
                "start it, which gives it no network, and copy out what you need; then stop it and run {discard}"
            ),
        ),
        // The API hides the settings of an offline member's instances.
        Role::Replica
            if instance.is_some_and(|i| i.status == "Error" || replica.is_none_or(|r| r.is_of(i))) =>
        {
            None
        }
        Role::Replica if replica.is_some() && instance.is_some() => kept(
            format!("has {id}, the replica of an earlier instance with the name {of}"),
            format!("delete it with {discard}"),
        ),
        Role::Replica if replica.is_some() => kept(
            format!("has the replica {id}, whose instance no longer exists"),
            format!("delete it with {discard}, or make it {of} with `stead fleet repair --put-back {name}`"),
        ),
        Role::Replica => None,
        Role::Backup | Role::Restore | Role::Trial => {
            // An imported copy has the creation time of its backup.
            let is_old = copy.created_at.parse().is_ok_and(|at| now.duration_since(at) > ABANDONED_AFTER);
            let text = format!("has {id}, a temporary copy for a backup or a restore");
            kept(text, format!("if that command no longer runs, rerun it, or run {discard}"))
                .filter(|_| is_old)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::instance::{BACKED_UP, BACKUP, REPLICA};

    #[test]
    fn a_missing_replica_an_old_backup_and_a_bad_interval_are_problems() {
        let now: Timestamp = "2027-01-08T12:00:00Z".parse().unwrap();
        let kinds = |settings: &[(&str, &str)]| {
            let config = stead_incus::types::Config::from_iter(
                settings.iter().map(|(k, v)| ((*k).into(), (*v).into())),
            );
            let instance = Instance {
                name: "db".into(),
                expanded_config: config.clone(),
                config,
                ..Instance::default()
            };
            Vec::from_iter(of_instance(&instance, &[], now).iter().map(|problem| problem.kind))
        };
        assert_eq!(kinds(&[(REPLICA, "5m")]), [Kind::ReplicaLagging]);
        assert_eq!(kinds(&[(REPLICA, "5")]), [Kind::SettingInvalid]);
        assert_eq!(kinds(&[(BACKUP, "1d"), (BACKED_UP, "2027-01-07T11:00:00Z db")]), []);
        assert_eq!(kinds(&[(BACKUP, "1d"), (BACKED_UP, "2027-01-07T11:00:00Z old")]), [Kind::BackupOverdue]);
        assert_eq!(kinds(&[(BACKUP, "1d"), (BACKED_UP, "2027-01-07T09:00:00Z db")]), [Kind::BackupOverdue]);
    }
}
