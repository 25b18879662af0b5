//! Client methods for instances and snapshots.
//!
//! Each method waits for the operation that it starts. To track an operation yourself, pass a request from
//! [`crate::requests::instances`] to [`Client::begin`].

use super::{Client, OPERATION_TIMEOUT, TRANSFER_TIMEOUT};
use crate::{
    ETag, Error, Scope, Tagged,
    requests::instances::{self, Detail, InstanceSource, Move, NewInstance, StateAction},
    types::{Config, Devices, Instance, InstancePut, InstanceState, Snapshot},
};
use std::time::Duration;

/// Maximum number of attempts to update an instance. Concurrent modifications are rare, so five is enough.
const MAX_UPDATE_ATTEMPTS: u32 = 5;

/// The outcome of a request to move an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveOutcome {
    /// The instance was moved.
    Done,
    /// The instance was already on the target member, so no move was requested.
    AlreadyThere,
}

impl Client {
    /// Lists the instances in all projects, including their state.
    pub async fn instances(&self) -> Result<Vec<Instance>, Error> {
        self.list(&instances::list_all()).await
    }
    /// Lists the instances in `scope` that match `filter`, at the given level of detail.
    pub async fn list_instances(
        &self,
        scope: Scope<'_>,
        detail: Detail,
        filter: Option<&str>,
    ) -> Result<Vec<Instance>, Error> {
        self.list(&instances::list(scope, detail, filter)).await
    }
    /// Returns an instance and its ETag.
    pub async fn instance(&self, project: &str, name: &str) -> Result<Tagged<Instance>, Error> {
        self.fetch_tagged(&instances::get(project, name)).await
    }
    /// Returns an instance together with its state and snapshots.
    pub async fn instance_full(&self, project: &str, name: &str) -> Result<Instance, Error> {
        self.fetch(&instances::get_full(project, name)).await
    }
    /// Returns the runtime state of an instance.
    pub async fn instance_state(&self, project: &str, name: &str) -> Result<InstanceState, Error> {
        self.fetch(&instances::state(project, name)).await
    }
    /// Creates an instance.
    pub async fn create_instance(
        &self,
        project: &str,
        target: Option<&str>,
        instance: &NewInstance,
    ) -> Result<(), Error> {
        self.run(&instances::create(project, target, instance), TRANSFER_TIMEOUT).await.map(drop)
    }
    /// Replaces an instance's configuration.
    ///
    /// # Errors
    /// Returns [`Error::Changed`] if the instance was modified after `etag` was read.
    pub async fn update_instance(
        &self,
        project: &str,
        name: &str,
        instance: &InstancePut,
        etag: ETag,
    ) -> Result<(), Error> {
        self.run(&instances::update(project, name, instance, etag), OPERATION_TIMEOUT).await.map(drop)
    }
    /// Reads, modifies and writes an instance. Skips the write if nothing changes, and retries if another client
    /// modifies the instance concurrently.
    ///
    /// # Errors
    /// Returns [`Error::Changed`] if every attempt conflicts.
    pub async fn change_instance(
        &self,
        project: &str,
        name: &str,
        changed: impl Fn(&Instance) -> InstancePut,
    ) -> Result<(), Error> {
        let mut tries = 1;
        loop {
            let Tagged { value, etag } = self.instance(project, name).await?;
            let new = changed(&value);
            if new == value.writable() {
                return Ok(());
            }
            match self.update_instance(project, name, &new, etag).await {
                Err(Error::Changed { .. }) if tries < MAX_UPDATE_ATTEMPTS => tries += 1,
                done => return done,
            }
        }
    }
    /// Updates only the given configuration keys and devices of an instance.
    ///
    /// # Errors
    /// Returns [`Error::Changed`] if every attempt conflicts with a concurrent modification.
    pub async fn patch_instance(
        &self,
        project: &str,
        name: &str,
        config: &Config,
        devices: &Devices,
    ) -> Result<(), Error> {
        let mut tries = 1;
        loop {
            let Tagged { value, etag } = self.instance(project, name).await?;
            let patch = instances::patch(project, name, &value.description, config, devices, Some(etag));
            match self.run(&patch, OPERATION_TIMEOUT).await {
                Err(Error::Changed { .. }) if tries < MAX_UPDATE_ATTEMPTS => tries += 1,
                done => return done.map(drop),
            }
        }
    }
    /// Changes an instance's power state. `timeout` limits how long a clean shutdown may take.
    pub async fn set_instance_state(
        &self,
        project: &str,
        name: &str,
        action: StateAction,
        timeout: Duration,
    ) -> Result<(), Error> {
        let operation_timeout = OPERATION_TIMEOUT.max(timeout + Duration::from_secs(30));
        self.run(&instances::set_state(project, name, action, timeout), operation_timeout).await.map(drop)
    }
    /// Starts an instance. Pass [`Instance::stateful`] to resume from its saved state, as the engines' own clients do.
    pub async fn start_instance(&self, project: &str, name: &str, stateful: bool) -> Result<(), Error> {
        self.run(&instances::start(project, name, stateful), OPERATION_TIMEOUT).await.map(drop)
    }
    /// Deletes a stopped instance.
    pub async fn delete_instance(&self, project: &str, name: &str) -> Result<(), Error> {
        self.run(&instances::delete(project, name), OPERATION_TIMEOUT).await.map(drop)
    }
    /// Renames a stopped instance.
    pub async fn rename_instance(&self, project: &str, name: &str, new_name: &str) -> Result<(), Error> {
        self.run(&instances::rename(project, name, new_name), OPERATION_TIMEOUT).await.map(drop)
    }
    /// Recreates a stopped instance's root disk.
    pub async fn rebuild_instance(
        &self,
        project: &str,
        name: &str,
        source: &InstanceSource,
    ) -> Result<(), Error> {
        self.run(&instances::rebuild(project, name, source), TRANSFER_TIMEOUT).await.map(drop)
    }
    /// Moves an instance. If the instance is already on the target member, no request is sent, because old servers
    /// crash on such a request and newer servers reject it.
    pub async fn move_instance(&self, project: &str, name: &str, to: &Move) -> Result<MoveOutcome, Error> {
        let member_only =
            Move { target: to.target.clone(), live: to.live, refresh: to.refresh, ..Move::default() };
        if let Some(target) = &to.target
            && *to == member_only
            && self.instance(project, name).await?.value.location == *target
        {
            return Ok(MoveOutcome::AlreadyThere);
        }
        self.run(&instances::relocate(project, name, to), TRANSFER_TIMEOUT).await?;
        Ok(MoveOutcome::Done)
    }

    /// Lists an instance's snapshots.
    pub async fn snapshots(&self, project: &str, name: &str) -> Result<Vec<Snapshot>, Error> {
        self.list(&instances::snapshots(project, name)).await
    }
    /// Returns a snapshot and its ETag.
    pub async fn snapshot(
        &self,
        project: &str,
        name: &str,
        snapshot: &str,
    ) -> Result<Tagged<Snapshot>, Error> {
        self.fetch_tagged(&instances::snapshot(project, name, snapshot)).await
    }
    /// Creates a snapshot. With `stateful`, the snapshot includes the state of running processes.
    pub async fn create_snapshot(
        &self,
        project: &str,
        name: &str,
        snapshot: &str,
        stateful: bool,
    ) -> Result<(), Error> {
        let request = instances::create_snapshot(project, name, snapshot, stateful, None);
        self.run(&request, OPERATION_TIMEOUT).await.map(drop)
    }
    /// Restores an instance from a snapshot.
    ///
    /// # Errors
    /// Returns [`Error::Changed`] if another client modifies the instance concurrently.
    pub async fn restore_snapshot(
        &self,
        project: &str,
        name: &str,
        snapshot: &str,
        stateful: bool,
    ) -> Result<(), Error> {
        let etag = self.instance(project, name).await?.etag;
        let request = instances::restore_snapshot(project, name, snapshot, stateful, etag);
        self.run(&request, TRANSFER_TIMEOUT).await.map(drop)
    }
    /// Renames a snapshot.
    pub async fn rename_snapshot(
        &self,
        project: &str,
        name: &str,
        snapshot: &str,
        new_name: &str,
    ) -> Result<(), Error> {
        let request = instances::rename_snapshot(project, name, snapshot, new_name);
        self.run(&request, OPERATION_TIMEOUT).await.map(drop)
    }
    /// Deletes a snapshot.
    pub async fn delete_snapshot(&self, project: &str, name: &str, snapshot: &str) -> Result<(), Error> {
        let request = instances::delete_snapshot(project, name, snapshot);
        self.run(&request, OPERATION_TIMEOUT).await.map(drop)
    }
}
