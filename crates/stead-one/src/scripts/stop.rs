//! Implements `shutdown` and `cancel`.

use super::{Call, Job, Parsed, Running, ScriptError, Words, Work, nothing};
use crate::{
    console,
    disks::idmap,
    document::Vm,
    engine::{PROJECT, kept_document},
    ids::InstanceName,
    instance::{IDMAP_KEY, Shown},
};
use std::{
    fs,
    time::{Duration, Instant},
};
use stead_incus::{requests::instances::StateAction, types::Instance};

/// How long to wait for the engine to report an instance as stopped after its guest powers off.
const STOP_PATIENCE: Duration = Duration::from_secs(3);
const GLANCE: Duration = Duration::from_millis(200);

/// The `shutdown` action, or `cancel` if `force` is set.
#[derive(Debug)]
struct Stop {
    name: InstanceName,
    force: bool,
}

pub(super) fn parse(words: &Words<'_>, force: bool) -> Parsed {
    Ok(Box::new(Stop { name: words.instance(0)?, force }))
}

impl Work for Stop {
    fn run<'c, 'l: 'c>(self: Box<Self>, call: Call<'c, 'l>) -> Running<'c> {
        Box::pin(async move {
            if self.force {
                call.kill_at_once(&self.name).await;
            }
            let force = self.force;
            call.wherever(self.name.clone(), async |job| job.stop(force).await.map(nothing)).await
        })
    }
}

impl Job<'_, '_> {
    /// Stops the instance and frees all its host resources. An imported instance is stopped but not deleted.
    pub(super) async fn stop(&mut self, force: bool) -> Result<(), ScriptError> {
        let Some(instance) = self.find().await? else {
            self.log.info(format_args!("instance {} not found; unmounting any remaining disks", self.name));
            console::end(self.place, &self.name);
            self.mapper()?.unmap_all()?;
            self.remove_directory();
            return Ok(());
        };
        if !self.engine.is_here(&instance) {
            return self.stop_elsewhere(&instance).await;
        }
        let kept = kept_document(&instance, &self.name);
        self.halt(&instance, force).await?;
        console::end(self.place, &self.name);
        let vm = match kept {
            Ok(None) => return Ok(()),
            Ok(Some((vm, _))) if vm.is_imported() => return Ok(()),
            Ok(Some((vm, _))) => Some(vm),
            // The driver created this instance, so remove it even though its stored document is invalid.
            Err(error) => {
                self.log.error(stead_os::chain(&error));
                None
            }
        };
        self.put_away(vm.as_ref()).await
    }

    /// Handles `shutdown` or `cancel` for an instance on another cluster member.
    ///
    /// Fails if the instance is running, because after a success OpenNebula assumes that the VM is stopped and may
    /// delete its disks. OpenNebula's CLEANUP action, which cancels on every candidate host, ignores the failure.
    async fn stop_elsewhere(&mut self, instance: &Instance) -> Result<(), ScriptError> {
        console::end(self.place, &self.name);
        self.mapper()?.unmap_all()?;
        self.remove_directory();
        self.stopped().await?;
        match kept_document(instance, &self.name)? {
            Some((vm, _)) if !vm.is_imported() => self.release_elsewhere(vm.id, &instance.location).await,
            _ => Ok(()),
        }
    }

    /// Stops the instance if it is not already stopped.
    ///
    /// The script's lock keeps monitoring from reporting the stop as a crash. A configuration key could not do that,
    /// because the engine rejects updates while a stop is hanging.
    pub(super) async fn halt(&mut self, instance: &Instance, force: bool) -> Result<(), ScriptError> {
        if instance.status == "Stopped" {
            return Ok(());
        }
        let action = if force { StateAction::Kill } else { StateAction::Stop };
        // Ignore the error if the guest has just powered itself off.
        match self.engine.set_state(&self.name, action).await {
            Err(error) if self.instance().await?.status != "Stopped" => Err(error.into()),
            _ => Ok(()),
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

    pub(super) async fn show_again(&mut self) {
        if let Err(error) = self.engine.show(&self.name, Shown::Yes).await {
            self.log.error(stead_os::chain(&error));
        }
    }

    /// Waits briefly for the instance to be stopped, and returns it. The engine can still report it as running just
    /// after the guest powers off.
    ///
    /// Fails if it keeps running, because the caller is about to unmount its disks.
    pub(super) async fn stopped(&self) -> Result<Instance, ScriptError> {
        let deadline = Instant::now() + STOP_PATIENCE;
        loop {
            let instance = self.instance().await?;
            if instance.status == "Stopped" {
                return Ok(instance);
            }
            if Instant::now() > deadline {
                return Err(match self.engine.is_here(&instance) {
                    true => ScriptError::Running(self.name.clone()),
                    false => ScriptError::RunsElsewhere {
                        name: self.name.clone(),
                        member: instance.location,
                        status: instance.status.to_lowercase(),
                    },
                });
            }
            tokio::time::sleep(GLANCE).await;
        }
    }

    /// Unmounts the disks of a stopped instance and deletes the instance.
    pub(super) async fn put_away(&mut self, vm: Option<&Vm>) -> Result<(), ScriptError> {
        console::end(self.place, &self.name);
        let instance = self.stopped().await?;
        if let Some(vm) = vm {
            self.keep_idmap(vm, &instance);
            for nic in &vm.nics {
                self.drop_port(nic);
            }
        }
        self.mapper()?.unmap_all()?;
        let snapshots = self.engine.client.snapshots(PROJECT, self.name.as_str()).await;
        for snapshot in snapshots.into_iter().flatten() {
            self.log.info(format_args!("deleting snapshot {} along with the instance", snapshot.name));
        }
        self.engine.delete(&instance, &self.name).await?;
        self.remove_directory();
        Ok(())
    }

    /// Saves the ID map in the VM's directory, unless that directory has been deleted. A failure is only logged:
    /// without the map, the next start is slower but still correct.
    pub(super) fn keep_idmap(&mut self, vm: &Vm, instance: &Instance) {
        let Some(map) = instance.config.get(IDMAP_KEY).filter(|m| !m.is_empty()) else { return };
        let directory = self.place.vm(vm.id, vm.datastore);
        if directory.as_ref().is_ok_and(|d| !d.exists()) {
            return;
        }
        if let Err(error) = directory.map_err(Into::into).and_then(|d| idmap::save(&d, map)) {
            self.log.error(stead_os::chain(&error));
        }
    }

    pub(super) fn remove_directory(&self) {
        let _ = fs::remove_file(self.half_way());
        // This fails if the journal still has entries that could not be undone, which is intended.
        let _ = fs::remove_dir(self.place.directory(&self.name));
    }
}
