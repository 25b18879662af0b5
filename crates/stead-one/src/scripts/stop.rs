//! shutdown and cancel.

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

/// Time limit for an engine to report an instance as stopped after its guest powered itself off.
const STOP_PATIENCE: Duration = Duration::from_secs(3);
/// Pause between two looks while waiting.
const GLANCE: Duration = Duration::from_millis(200);

/// `shutdown`, and with force `cancel`.
#[derive(Debug)]
struct Stop {
    name: InstanceName,
    force: bool,
}

/// Reads the arguments of [`Stop`].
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
    /// shutdown and cancel: stops the instance and removes everything it has on the host. An imported one is only
    /// stopped.
    pub(super) async fn stop(&mut self, force: bool) -> Result<(), ScriptError> {
        let Some(instance) = self.find().await? else {
            self.log.info(format_args!("there is no instance {}; its disks are unmapped", self.name));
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
            // The document is unusable, but the instance is ours: go on without it.
            Err(error) => {
                self.log.error(stead_os::chain(&error));
                None
            }
        };
        self.put_away(vm.as_ref()).await
    }

    /// shutdown and cancel of an instance that another member of the cluster holds. After a success OpenNebula
    /// assumes that the VM is stopped and may delete its disks, so a running one is an error. CLEANUP, which cancels
    /// on every host that may have the VM, ignores it.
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

    /// Stops an instance unless it is stopped. Monitoring hides it while the script holds its lock, so it is not
    /// reported as crashed. A setting could not hide it: the engine accepts none while a stop hangs.
    pub(super) async fn halt(&mut self, instance: &Instance, force: bool) -> Result<(), ScriptError> {
        if instance.status == "Stopped" {
            return Ok(());
        }
        let action = if force { StateAction::Kill } else { StateAction::Stop };
        // It may have stopped by itself just before.
        match self.engine.set_state(&self.name, action).await {
            Err(error) if self.instance().await?.status != "Stopped" => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Refuses an action that stops an instance in order to start it again, if stopping would delete it.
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

    /// The instance, which must be stopped: if it ran again, it would lose its disks. After a guest has powered
    /// itself off, the engine still reports it as running for a moment.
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

    /// Unmaps and deletes a stopped instance.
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
            self.log.info(format_args!("snapshot {} is deleted with the instance", snapshot.name));
        }
        self.engine.delete(&instance, &self.name).await?;
        self.remove_directory();
        Ok(())
    }

    /// Keeps the map of user ids beside the disks. Without the map, the next start is only slower, because the engine
    /// looks at the files. It is not needed when the disks have been deleted.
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
        // It still has the journal if something could not be undone.
        let _ = fs::remove_dir(self.place.directory(&self.name));
    }
}
