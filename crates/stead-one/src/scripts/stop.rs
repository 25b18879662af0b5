//! Implements `shutdown` and `cancel`.

use super::{Action, Call, Job, ParseResult, ScriptArgs, ScriptError, ScriptFuture, no_output};
use crate::{
    console,
    disks::idmap,
    document::Vm,
    engine::{Deletion, PROJECT, Status, stored_document},
    ids::InstanceName,
    instance::{IDMAP_KEY, Visibility},
};
use std::{fs, time::Duration};
use stead_incus::{requests::instances::StateAction, types::Instance};
use stead_os::poll::Poller;

/// How long to wait for the engine to report an instance as stopped after its guest powers off.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The `shutdown` action, or `cancel` if `force` is set.
#[derive(Debug)]
struct Stop {
    name: InstanceName,
    force: bool,
}

pub(super) fn parse(args: &ScriptArgs<'_>, force: bool) -> ParseResult {
    Ok(Box::new(Stop { name: args.instance(0)?, force }))
}

impl Action for Stop {
    fn run<'c, 'l: 'c>(self: Box<Self>, call: Call<'c, 'l>) -> ScriptFuture<'c> {
        Box::pin(async move {
            if self.force {
                call.kill_without_lock(&self.name).await;
            }
            let force = self.force;
            call.with_instance(self.name.clone(), async |job| job.stop(force).await.map(no_output)).await
        })
    }
}

impl Job<'_, '_> {
    /// Stops the instance and frees all its host resources. An imported instance is stopped but not deleted.
    pub(super) async fn stop(&mut self, force: bool) -> Result<(), ScriptError> {
        let Some(instance) = self.find().await? else {
            self.log.info(format_args!("instance {} not found; unmounting any remaining disks", self.name));
            // A guest outlives its record if the engine's database is restored from an older backup.
            self.end_processes(force).await?;
            return self.release_host_resources();
        };
        if !self.engine.is_local(&instance) {
            return self.stop_on_other_member(&instance).await;
        }
        let instance = self.wake(instance).await?;
        let stored = stored_document(&instance, &self.name);
        self.halt(&instance, force).await?;
        console::stop(self.paths, &self.name);
        let vm = match stored {
            Ok(None) => return Ok(()),
            Ok(Some((vm, _))) if vm.is_imported() => return Ok(()),
            Ok(Some((vm, _))) => Some(vm),
            // The driver created this instance, so remove it even though its stored document is invalid.
            Err(error) => {
                self.log.error(stead_os::chain(&error));
                None
            }
        };
        self.tear_down(vm.as_ref()).await
    }

    /// Handles `shutdown` or `cancel` for an instance on another cluster member.
    ///
    /// Fails if the instance is running. If the script succeeded, OpenNebula would assume that the VM is stopped and
    /// might delete its disks. OpenNebula's CLEANUP action, which runs `cancel` on every candidate host, ignores the
    /// failure.
    async fn stop_on_other_member(&mut self, instance: &Instance) -> Result<(), ScriptError> {
        self.release_host_resources()?;
        self.wait_until_stopped().await?;
        match stored_document(instance, &self.name)? {
            Some((vm, _)) if !vm.is_imported() => self.release_on_member(vm.id, &instance.location).await,
            _ => Ok(()),
        }
    }

    /// Stops the instance if it is not already stopped. Call [`Self::wake`] first.
    ///
    /// The script's lock keeps monitoring from reporting the stop as a crash. A configuration key cannot serve that
    /// purpose, because the engine rejects configuration updates while a stop is hanging.
    pub(super) async fn halt(&mut self, instance: &Instance, force: bool) -> Result<(), ScriptError> {
        if let Err(error) = self.keep_vlans(instance) {
            self.log.error(stead_os::chain(&error));
        }
        match Status::of(instance) {
            Status::Stopped => Ok(()),
            Status::Error => {
                self.end_processes(force).await?;
                self.wait_until_stopped().await.map(drop)
            }
            Status::Running | Status::Frozen => {
                let action = if force { StateAction::Kill } else { StateAction::Stop };
                let Err(error) = self.engine.set_state(&self.name, action).await else { return Ok(()) };
                // Ignore the error if the guest has just ended.
                self.wait_until_stopped().await.map(drop).map_err(|_| error.into())
            }
        }
    }

    /// Fails for an ephemeral instance. Call this before any action that stops and restarts the instance, because
    /// stopping would delete it.
    pub(super) fn require_persistent(
        &self,
        instance: &Instance,
        action: &'static str,
    ) -> Result<(), ScriptError> {
        if instance.ephemeral {
            Err(ScriptError::Ephemeral { action, name: self.name.clone() })
        } else {
            Ok(())
        }
    }

    pub(super) async fn make_visible(&mut self) {
        if let Err(error) = self.engine.set_visibility(&self.name, Visibility::Visible).await {
            self.log.error(stead_os::chain(&error));
        }
    }

    /// Waits briefly for the instance to be stopped, and returns it. The engine can still report it as running just
    /// after the guest powers off.
    ///
    /// Fails if the instance keeps running, because the caller is about to unmount its disks.
    pub(super) async fn wait_until_stopped(&self) -> Result<Instance, ScriptError> {
        let poller = Poller::new(STOP_TIMEOUT, POLL_INTERVAL);
        loop {
            let instance = self.instance().await?;
            if instance.status == "Stopped" {
                return Ok(instance);
            }
            if !poller.wait().await {
                return Err(match self.engine.is_local(&instance) {
                    true => ScriptError::Running(self.name.clone()),
                    false => ScriptError::RunningOnOtherMember {
                        name: self.name.clone(),
                        member: instance.location,
                        status: instance.status.to_lowercase(),
                    },
                });
            }
        }
    }

    /// Unmounts the disks of a stopped instance and deletes the instance.
    pub(super) async fn tear_down(&mut self, vm: Option<&Vm>) -> Result<(), ScriptError> {
        console::stop(self.paths, &self.name);
        let instance = self.wait_until_stopped().await?;
        if let Some(vm) = vm {
            self.save_idmap(vm, &instance);
            for nic in &vm.nics {
                self.remove_ovs_port(nic);
            }
        }
        self.mapper()?.unmap_all()?;
        let unmounted = self.engine.prove_unmounted(&instance, &self.name)?;
        let snapshots = self.engine.client.snapshots(PROJECT, self.name.as_str()).await;
        for snapshot in snapshots.into_iter().flatten() {
            self.log.info(format_args!("deleting snapshot {} along with the instance", snapshot.name));
        }
        self.engine.destroy(&self.name, Deletion::Instance(unmounted)).await?;
        self.remove_directory();
        Ok(())
    }

    /// Saves the ID map in the VM's directory, unless that directory has been deleted. A failure is only logged:
    /// without the map, the next start is slower but still correct.
    pub(super) fn save_idmap(&mut self, vm: &Vm, instance: &Instance) {
        let Some(map) = instance.config.get(IDMAP_KEY).filter(|m| !m.is_empty()) else { return };
        let directory = self.paths.vm_dir(vm.id, vm.datastore);
        if directory.as_ref().is_ok_and(|d| !d.exists()) {
            return;
        }
        if let Err(error) = directory.map_err(Into::into).and_then(|d| idmap::save(&d, map)) {
            self.log.error(stead_os::chain(&error));
        }
    }

    pub(super) fn remove_directory(&self) {
        let _ = fs::remove_file(self.restart_marker());
        let _ = fs::remove_dir_all(self.vlan_records());
        // If the journal still has entries that could not be undone, the removal fails and the directory is
        // deliberately kept.
        let _ = fs::remove_dir(self.paths.runtime_dir(&self.name));
    }
}
