//! Carries out the steps that relieve memory pressure. They are chosen in `plan`.

use super::{super::moves::with_mover, gauge::value_of, plan::Id};
use std::{fs, io, path::Path, time::Duration};
use stead_core::instance::STOPPED;
use stead_incus::{
    Client, Error,
    requests::instances::StateAction,
    should_run::ShouldRun,
    types::{Config, Devices},
};
use stead_instance::{id_of, mover::Move};
use stead_os::chain;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Grace period before a stopping instance is killed. It is short because the node stays low on memory until the
/// instance has stopped.
const GRACE: Duration = Duration::from_secs(5);
/// Prefix of a container's cgroup in both engines. Monitor processes are in separate cgroups.
const CONTAINER_CGROUP_PREFIX: &str = "lxc.payload.";

/// Reclaims the inactive page cache of all containers. Returns `false` if the kernel does not support it. Blocks on
/// I/O.
pub fn reclaim(cgroups: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(cgroups)? {
        let cgroup = entry?.path();
        let name = cgroup.file_name().and_then(|name| name.to_str());
        if !name.is_some_and(|name| name.starts_with(CONTAINER_CGROUP_PREFIX)) {
            continue;
        }
        let stat = fs::read_to_string(cgroup.join("memory.stat")).unwrap_or_default();
        let cold = value_of(&stat, "inactive_file ").unwrap_or(0);
        match fs::write(cgroup.join("memory.reclaim"), cold.to_string()) {
            // `memory.reclaim` requires Linux 5.19 and the memory controller.
            Err(e) if e.kind() == io::ErrorKind::NotFound && cgroup.exists() => return Ok(false),
            // Ignore other errors: the kernel returns one if it reclaims less than requested.
            _ => {}
        }
    }
    Ok(true)
}

/// Stops an instance, killing it after the grace period. Returns whether it had to be killed.
pub async fn stop(client: &Client, id: &Id) -> Result<bool, Error> {
    let set = |action| client.set_instance_state(&id.project, &id.name, action, GRACE);
    if set(StateAction::Stop).await.is_ok() {
        return Ok(false);
    }
    let Err(kill_error) = set(StateAction::Kill).await else { return Ok(true) };
    // The instance may have stopped on its own in the meantime.
    match client.instance_state(&id.project, &id.name).await {
        Ok(state) if state.status.starts_with("Stop") => Ok(false),
        _ => Err(kill_error),
    }
}

/// Records in the instance's config that it was stopped because of memory pressure.
pub async fn mark(client: &Client, id: &Id, now: OffsetDateTime) -> Result<(), Error> {
    let now = now.replace_nanosecond(0).unwrap_or(now).format(&Rfc3339).unwrap_or_default();
    let reason = Config::from([(STOPPED.to_owned(), format!("memory pressure, {now}"))]);
    client.patch_instance(&id.project, &id.name, &reason, &Devices::new()).await
}

/// Live-migrates an instance. On failure it keeps running on this member.
pub async fn move_live(client: &Client, id: &Id, to: &str) -> Result<(), String> {
    let planned = route(client, id, to).await?;
    with_mover(client, async move |mover| mover.perform(&planned).await).await
}

/// Moves a stopped instance and starts it on `to`. If it does not start, it is moved back and stays stopped.
pub async fn move_stopped(client: &Client, id: &Id, to: &str) -> Result<(), String> {
    let planned = route(client, id, to).await?;
    with_mover(client, async move |mover| {
        let Move { instance, from, to, .. } = &planned;
        // Should the node fail meanwhile, this record has `stead fleet` start the instance.
        let record = ShouldRun {
            project: instance.project.clone(),
            name: instance.name.clone(),
            ..ShouldRun::default()
        };
        mover.client.record_should_run(&from.0, &record).await.map_err(|error| chain(&error))?;
        let moved = mover.perform(&planned).await;
        // After a failure, the mover starts the instance on its source, which has no memory for it.
        let now = mover.client.instance(&instance.project, &instance.name).await;
        if moved.is_err() && now.is_ok_and(|now| now.value.location != to.0) {
            let _ = stop(mover.client, &Id { project: record.project, name: record.name }).await;
        }
        moved
    })
    .await
}

async fn route(client: &Client, id: &Id, to: &str) -> Result<Move, String> {
    let instance = client.instance(&id.project, &id.name).await.map_err(|error| chain(&error))?.value;
    Ok(Move::new(id_of(&instance), &instance.location, to))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::{Dialect, requests::instances::NewInstance};
    use stead_testkit::fake::{Fake, Usage};

    #[tokio::test]
    async fn stopped_instance_records_the_reason_and_moved_instance_runs() {
        let fake = Fake::cluster(Dialect::Incus, 2).start();
        for name in ["stopped", "moved"] {
            let new = NewInstance { name: name.into(), ..NewInstance::default() };
            fake.put_instance("default", "node1", &new, true, Usage::default());
        }
        let client = fake.client();
        let id = |name: &str| Id { project: "default".into(), name: name.into() };
        for name in ["stopped", "moved"] {
            assert!(!stop(&client, &id(name)).await.unwrap());
        }
        let now = OffsetDateTime::from_unix_timestamp_nanos(1_800_000_000_500_000_000).unwrap();
        mark(&client, &id("stopped"), now).await.unwrap();
        let found = client.instance("default", "stopped").await.unwrap().value;
        assert_eq!(found.config[STOPPED], "memory pressure, 2027-01-15T08:00:00Z");
        move_stopped(&client, &id("moved"), "node2").await.unwrap();
        assert_eq!(fake.location_and_status("default", "moved").unwrap(), ("node2".into(), "Running".into()));
        assert_eq!(
            fake.location_and_status("default", "stopped").unwrap(),
            ("node1".into(), "Stopped".into())
        );
    }

    #[test]
    fn only_cold_cache_of_containers_is_reclaimed() {
        let dir = tempfile::tempdir().unwrap();
        assert!(reclaim(dir.path()).unwrap(), "nothing to do");
        for name in ["lxc.payload.c1", "lxc.monitor.c1", "services"] {
            let cgroup = dir.path().join(name);
            fs::create_dir(&cgroup).unwrap();
            fs::write(cgroup.join("memory.stat"), "file 9\ninactive_file 4096\n").unwrap();
            fs::write(cgroup.join("memory.reclaim"), "").unwrap();
        }
        assert!(reclaim(dir.path()).unwrap());
        let written = |name: &str| fs::read_to_string(dir.path().join(name).join("memory.reclaim")).unwrap();
        assert_eq!(["lxc.payload.c1", "lxc.monitor.c1", "services"].map(written), ["4096", "", ""]);
    }
}
