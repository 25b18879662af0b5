//! Replaces a container with a copy on its target, without the engine's move. The original stays until the copy is durable.
//!
//! ```text
//! on the source          on the target
//! c1                     stead-copy-of-c1      copy, if possible while c1 runs; stop c1; copy the rest; sync
//! stead-original-of-c1   c1                    swap the names; sync; give the copy c1's identity; start it
//!                        c1                    once it runs, delete the original
//! ```
//!
//! Autostart is disabled on both in the meantime, so two running instances never share a MAC address. A copy gets the
//! instance's name only once it is durable, and an earlier attempt's copy is never reused, because a power cut may have
//! damaged it. [`super::undo`] recovers from each of these states.

use super::{
    Event, Move, MoveError, MoveState, Mover, RetryReason,
    cargo::Cargo,
    ends, id,
    identity::{identity, readable, with_hold},
    method::{MoveMethod, late_obstacle, move_method},
    undo::SNAPSHOT_TIMEOUT,
};
use crate::{
    hold, power,
    protection::Storage,
    temporary::{BASE_SNAPSHOT, COPY_PREFIX, name_of_original},
    volumes::Transfer,
};
use jiff::Timestamp;
use std::time::{Duration, Instant};
use stead_incus::{
    Dialect, Error, Feature, Tagged,
    requests::{
        instances,
        instances::{InstanceSource, NewInstance},
    },
    types::Instance,
};

/// Seconds after which the engine deletes the base snapshot, in case Stead fails to delete it.
const BASE_EXPIRES_S: u64 = 24 * 3600;
/// A host does not restart in less than this. It limits the time between a copy and its sync, if the server reports no uptime.
const SHORTEST_RESTART: Duration = Duration::from_secs(5);

/// What is known about the target before it receives a copy. This shows later whether it has restarted.
struct Arrival<'a> {
    daemon_pid: i64,
    began: Instant,
    /// `None` without shell access.
    transfer: Option<Transfer<'a>>,
}

impl<'a> Mover<'a> {
    /// Copies a running container, stops it, and replaces it with the refreshed copy. Returns false if it must be stopped
    /// before it is copied. In that case the copy has been removed, and the instance may already be stopped.
    pub(super) async fn replace_running(
        &self,
        planned: &Move,
        storage: &Storage,
        cargo: &Cargo<'_>,
        state: &mut MoveState,
    ) -> Result<bool, RetryReason> {
        // LXD 5.0 sends the entire btrfs volume on every refresh, and a snapshot taken in between breaks the copy
        // permanently: it can be neither refreshed nor deleted (lxd/storage/drivers/driver_btrfs_volumes.go).
        if self.client.dialect() == Dialect::Lxd {
            return Ok(false);
        }
        let instance = self.copyable(planned).await?;
        if !power::may_run(&instance) {
            // An earlier attempt has stopped it.
            return if state.copied {
                self.discard(&planned.instance).await.map(|()| false)
            } else {
                Ok(false)
            };
        }
        let obstacle = match move_method(&instance, &storage.pools, &storage.networks) {
            MoveMethod::Stopped(cause) => Some(cause),
            _ => storage.copy_obstacle(&instance, "btrfs", self.access(planned)),
        };
        if let Some(cause) = obstacle {
            return self.fall_back(planned, state, cause).await;
        }
        state.copied = true;
        let replaced = async {
            let arrival = self.prepare_target(planned, &instance).await?;
            self.copy_running(planned, &instance).await?;
            hold::at("copy-made").await;
            self.shut_down(planned, state).await?;
            Box::pin(self.swap(planned, &instance, &arrival, Some(cargo), false)).await
        };
        match replaced.await {
            // A stopped instance would not fit on a full target either, and one that does not stop cannot move at all.
            Err(RetryReason::Failed(cause)) if !cause.is_target_full() && !state.shutting_down => {
                self.fall_back(planned, state, cause.to_string()).await
            }
            done => done.map(|()| true),
        }
    }

    /// Replaces a stopped container with a copy. Unless it `stays_stopped`, the original remains until the copy runs.
    pub(super) async fn replace_stopped(
        &self,
        planned: &Move,
        stays_stopped: bool,
    ) -> Result<(), RetryReason> {
        let instance = self.copyable(planned).await?;
        let arrival = self.prepare_target(planned, &instance).await?;
        let swapped = Box::pin(self.swap(planned, &instance, &arrival, None, stays_stopped)).await;
        if let Err(RetryReason::Failed(cause)) = &swapped {
            self.remove_copy(planned).await.map_err(|reason| reason.after(cause))?;
        }
        swapped
    }

    /// Fetches an instance with its snapshots. Fails if an earlier original still has its temporary name.
    async fn copyable(&self, planned: &Move) -> Result<Instance, RetryReason> {
        let (project, name) = id(planned);
        let instance = readable(self.client.instance_full(project, name).await?)?;
        match self.original(&planned.instance).await? {
            Some(_) => Err(MoveError::NameTaken(name.to_owned()).into()),
            None => Ok(instance),
        }
    }

    /// Deletes an earlier attempt's copy, and notes what will show a restart of the target.
    async fn prepare_target(&self, planned: &Move, instance: &Instance) -> Result<Arrival<'a>, RetryReason> {
        self.delete_copy(&planned.instance).await?;
        let began = Instant::now();
        let [daemon_pid, _] = self.daemon_pids(&ends(planned)).await?;
        Ok(Arrival { daemon_pid, began, transfer: self.prepare_transfer(planned, instance).await? })
    }

    /// Gives the original its name back, and deletes the copy.
    async fn remove_copy(&self, planned: &Move) -> Result<(), RetryReason> {
        self.undo_swap(&planned.instance).await.map_err(RetryReason::stranded)?;
        match self.discard(&planned.instance).await {
            // Plans ignore a leftover copy, and the next run tries to delete it again.
            Err(RetryReason::Failed(_)) => Ok(()),
            done => done,
        }
    }

    async fn fall_back(&self, planned: &Move, state: &MoveState, cause: String) -> Result<bool, RetryReason> {
        if state.copied {
            self.remove_copy(planned).await?;
        }
        (self.emit)(Event::StopsBeforeCopy { planned: planned.clone(), reason: cause });
        Ok(false)
    }

    async fn copy_running(&self, planned: &Move, instance: &Instance) -> Result<(), RetryReason> {
        let (project, name) = id(planned);
        let has_base = instance.snapshots.iter().flatten().any(|s| s.name == BASE_SNAPSHOT);
        let copied = async {
            if !has_base {
                self.create_base_snapshot(project, name).await?;
            }
            self.copy(planned, instance, true).await?;
            self.rewrite(project, name, |now| Some(with_hold(&now.config, false))).await
        };
        self.run_request(&ends(planned), copied).await
    }

    async fn create_base_snapshot(&self, project: &str, name: &str) -> Result<(), Error> {
        let expires_s = (self.now_s)() + BASE_EXPIRES_S;
        let expires = Timestamp::from_second(expires_s.try_into().unwrap_or(i64::MAX)).ok();
        let expires = match self.client.has(Feature::SnapshotExpiry).await? {
            true => expires.map(|at| at.to_string()),
            false => None,
        };
        let snapshot = instances::create_snapshot(project, name, BASE_SNAPSHOT, false, expires.as_deref());
        self.client.run(&snapshot, SNAPSHOT_TIMEOUT).await.map(drop)
    }

    /// Syncs the copy, which is now called `name` and was last changed at `changed`. Fails if the target has restarted, and
    /// may have lost a part of it.
    async fn sync_copy(
        &self,
        planned: &Move,
        name: &str,
        arrival: &Arrival<'_>,
        changed: Instant,
    ) -> Result<(), RetryReason> {
        let project = &planned.instance.project;
        let is_complete = match &arrival.transfer {
            Some(transfer) => {
                transfer.sync_target(&self.client.instance(project, name).await?.value).await?.is_some()
            }
            None => self.sync_through_api(planned, name, arrival, changed).await?,
        };
        if !is_complete {
            let reason = format!("{} may have restarted before it had synced the copy", planned.to);
            return Err(RetryReason::Unavailable(reason));
        }
        Ok(())
    }

    /// Like [`Self::sync_copy`], without shell access. Returns false if the target may have restarted.
    async fn sync_through_api(
        &self,
        planned: &Move,
        name: &str,
        arrival: &Arrival<'_>,
        changed: Instant,
    ) -> Result<bool, RetryReason> {
        let ends = ends(planned);
        let has_uptime = self.client.has(Feature::MemberState).await?;
        // After a lost rename, LXD's sync would create an empty directory in the volume's place.
        if self.client.dialect() == Dialect::Lxd && !self.has_stayed_up(&ends, arrival, has_uptime).await? {
            return Ok(false);
        }
        // A host that boots in the same way each time can give its daemon the same PID again.
        if !has_uptime && changed.elapsed() >= SHORTEST_RESTART {
            return Ok(false);
        }
        let synced = Box::pin(self.client.sync_stopped_container(&planned.instance.project, name));
        self.run_request(&ends, synced).await?;
        self.has_stayed_up(&ends, arrival, has_uptime).await
    }

    async fn has_stayed_up(
        &self,
        ends: &[&str; 2],
        arrival: &Arrival<'_>,
        has_uptime: bool,
    ) -> Result<bool, RetryReason> {
        if has_uptime {
            let elapsed_s = arrival.began.elapsed().as_secs();
            let uptime_s = self.client.member_state(ends[0]).await?.sysinfo.uptime_s;
            if !u64::try_from(uptime_s).is_ok_and(|uptime_s| uptime_s >= elapsed_s) {
                return Ok(false);
            }
        }
        Ok(self.daemon_pids(ends).await?[0] == arrival.daemon_pid)
    }

    /// Makes a rename or deletion of `instance` durable, if there is shell access. After a power cut, the volume would
    /// otherwise have its old name, and be a leftover.
    pub(super) async fn sync_name(&self, instance: &Instance) {
        let _ = self.volumes().sync(instance).await;
    }

    /// Creates or refreshes the copy. Settings that the engine does not copy are applied later by [`identity`].
    async fn copy(&self, planned: &Move, instance: &Instance, with_snapshots: bool) -> Result<(), Error> {
        let (project, name) = id(planned);
        let like = NewInstance::from_instance(instance);
        // Drop Stead's settings so that the copy does not count as a member of a placement group.
        let config = like.config.into_iter().filter(|(key, _)| !key.starts_with("user.stead."));
        // A managed bridge reserves an address for the MAC address that a NIC has when it is created.
        let is_mac = |key: &str| key.starts_with("volatile.") && key.ends_with(".hwaddr");
        let config = config.chain(instance.config.clone().into_iter().filter(|(key, _)| is_mac(key)));
        let new = NewInstance {
            name: format!("{COPY_PREFIX}{name}"),
            config: with_hold(&config.collect(), false),
            source: InstanceSource::Copy {
                name: name.to_owned(),
                project: None,
                // When snapshots are left out, the engine finds changes by comparing files. However, it also deletes
                // the copy's existing snapshots.
                instance_only: !with_snapshots && instance.snapshots.iter().flatten().next().is_none(),
                refresh: true,
                allow_inconsistent: false,
            },
            ..like
        };
        self.client.create_instance(project, Some(&planned.to.0), &new).await
    }

    /// Makes or refreshes the copy of a stopped instance, then gives it the instance's name and identity. `before` is the
    /// instance as it was before anything was copied. `cargo` is delivered at the same time.
    async fn swap(
        &self,
        planned: &Move,
        before: &Instance,
        arrival: &Arrival<'_>,
        cargo: Option<&Cargo<'_>>,
        stays_stopped: bool,
    ) -> Result<(), RetryReason> {
        let (project, name) = id(planned);
        let replaced = name_of_original(name);
        let original = self.still_copyable(before, project, name).await?;
        let copied = async {
            self.rewrite(project, name, |now| Some(with_hold(&now.config, stays_stopped))).await?;
            self.copy(planned, &original, false).await
        };
        let delivered = async {
            match cargo {
                Some(cargo) => Box::pin(self.deliver(planned, cargo)).await,
                None => Ok(()),
            }
        };
        let members = ends(planned);
        let (copied, delivered) = tokio::join!(self.run_request(&members, copied), delivered);
        copied.and(delivered)?;
        let changed = Instant::now();
        hold::at("copy-refreshed").await;
        let temporary = format!("{COPY_PREFIX}{name}");
        self.sync_copy(planned, &temporary, arrival, changed).await?;
        hold::at("copy-synced").await;
        // Read the settings before the rename, which changes some of them.
        let original = self.still_copyable(before, project, name).await?;
        self.run_request(&ends(planned), self.client.rename_instance(project, name, &replaced)).await?;
        hold::at("copy-original-renamed").await;
        self.sync_name(&original).await;
        if self.client.dialect() == Dialect::Lxd && arrival.transfer.is_none() {
            // LXD cannot delete a btrfs volume whose rename was lost. The copy is durable, so a failure stops nothing.
            let _ = Box::pin(self.client.sync_stopped_container(project, &replaced)).await;
        }
        // Under its new name, the original gets no more snapshots that would be deleted with it.
        self.still_copyable(before, project, &replaced).await?;
        self.run_request(&ends(planned), self.client.rename_instance(project, &temporary, name)).await?;
        let changed = Instant::now();
        hold::at("copy-renamed").await;
        self.sync_copy(planned, name, arrival, changed).await?;
        let identified = async {
            let Tagged { value: copy, etag } = self.client.instance(project, name).await?;
            self.client.update_instance(project, name, &identity(&original, &copy), etag).await
        };
        self.run_request(&ends(planned), identified).await?;
        hold::at("copy-identified").await;
        Ok(())
    }

    /// Fetches an instance that is being copied. Fails if it has run, or gained a snapshot or a backup, since its move began.
    async fn still_copyable(
        &self,
        before: &Instance,
        project: &str,
        name: &str,
    ) -> Result<Instance, RetryReason> {
        let instance = self.client.instance_full(project, name).await?;
        late_obstacle(before, &instance)
            .map_or(Ok(instance), |cause| Err(MoveError::NotCopyable(cause).into()))
    }
}
