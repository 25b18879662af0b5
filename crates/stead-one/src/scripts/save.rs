//! Implements `save` and `restore`.
//!
//! If the host has CRIU, the engine stores the process state in the instance, and the instance is kept. Otherwise the
//! instance is shut down and its settings are written to the checkpoint file, from which any host can recreate it.

use super::{Job, ParseResult, ScriptArgs, ScriptError, cluster_action, local_action, no_output};
use crate::{
    console,
    document::Vm,
    engine::{EngineError, PROJECT, Status, root_pool, stored_document},
    ids::HostName,
    instance,
    instance::{DATASTORE_KEY, DOCUMENT_KEY, IDMAP_KEY, Visibility},
};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    fs::File,
    io,
    io::{Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};
use stead_core::format::Format;
use stead_incus::{
    requests::instances::StateAction,
    types::{Config, Instance},
};
use stead_os::{PathContext, PathError};

/// OpenNebula's name for the checkpoint file in the VM's directory.
pub(super) const CHECKPOINT: &str = "checkpoint";
/// Read limit for a checkpoint, which contains a VM document and an ID map.
const MAX_CHECKPOINT_BYTES: u64 = 16 << 20;

/// Checkpoints store their format version in a dedicated `version` key.
const FORMAT: Format = Format::implicit("checkpoint");

/// The contents of the checkpoint file.
#[derive(Debug, Serialize, Deserialize)]
struct Checkpoint {
    /// The format version.
    version: u32,
    /// True if the process state was saved in the instance.
    stateful: bool,
    /// The base64-encoded VM document.
    document: String,
    /// The ID map that the root filesystem is shifted to.
    idmap: Option<String>,
    /// The destination of a migration. As long as this file exists, that host may be running the VM.
    #[serde(default)]
    sent_to: Option<String>,
}

/// The reason for saving a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose<'h> {
    /// The VM will be restored later. Process state is saved if the engine supports it.
    Suspend,
    /// The VM is migrating to the given host. Process state is not saved, because it cannot be transferred to another
    /// host.
    Migrate(&'h HostName),
}

/// Parses the arguments of `save`.
pub(super) fn save(args: &ScriptArgs<'_>) -> ParseResult {
    local_action(args.instance(0)?, args.path(1, "checkpoint path")?, async |job, checkpoint| {
        job.save(&checkpoint, Purpose::Suspend).await.map(no_output)
    })
}

/// Parses the arguments of `restore`. The instance may be on another member, if it was saved there with its state.
pub(super) fn restore(args: &ScriptArgs<'_>) -> ParseResult {
    cluster_action(args.instance(2)?, args.path(0, "checkpoint path")?, async |job, checkpoint| {
        let (vm, document) = job.document()?;
        job.restore(&checkpoint, vm, document).await.map(no_output)
    })
}

impl Job<'_, '_> {
    pub(super) async fn save(&mut self, path: &Path, purpose: Purpose<'_>) -> Result<(), ScriptError> {
        let path = self.resolve_in_datastores(path)?;
        let instance = self.instance().await?;
        let Some((vm, _)) = stored_document(&instance, &self.name)?.filter(|(vm, _)| !vm.is_imported())
        else {
            return Err(ScriptError::Imported { action: "saving", name: self.name.clone() });
        };
        self.require_restorable(&vm, &instance)?;
        let stateful = self.suspend(&instance, purpose).await?;
        console::stop(self.paths, &self.name);
        let saved = self.finish_save(&vm, &path, stateful, purpose).await;
        if saved.is_err() {
            // The save failed, so OpenNebula expects the VM to still be running.
            if let Err(error) = self.start_existing(Some(&vm)).await {
                self.log.error(stead_os::chain(&error));
            }
        }
        saved
    }

    /// Fails if a deploy would refuse the VM's permissions or disks.
    pub(super) fn require_restorable(&self, vm: &Vm, instance: &Instance) -> Result<(), ScriptError> {
        let refused =
            |source| ScriptError::NotRestorable { name: self.name.clone(), source: Box::new(source) };
        if let Err(error @ ScriptError::NotAllowed(_)) = self.require_allowed(vm) {
            return Err(refused(error));
        }
        let pool = root_pool(instance).unwrap_or("default");
        let mapper = self.mapper()?;
        for disk in vm.disks.iter().filter(|disk| !disk.is_swap()) {
            let at = self.mountpoint(vm, disk.id, pool);
            mapper.require_mappable(vm, disk, &at).map_err(|error| refused(error.into()))?;
        }
        Ok(())
    }

    /// Writes the checkpoint for a stopped instance and frees its host resources.
    async fn finish_save(
        &mut self,
        vm: &Vm,
        path: &Path,
        stateful: bool,
        purpose: Purpose<'_>,
    ) -> Result<(), ScriptError> {
        let instance = self.wait_until_stopped().await?;
        let checkpoint = Checkpoint {
            version: FORMAT.version(),
            stateful,
            document: instance.config.get(DOCUMENT_KEY).cloned().unwrap_or_default(),
            idmap: instance.config.get(IDMAP_KEY).filter(|m| !m.is_empty()).cloned(),
            sent_to: match purpose {
                Purpose::Suspend => None,
                Purpose::Migrate(host) => Some(host.to_string()),
            },
        };
        write(path, &checkpoint)?;
        let snapshots = self.engine.client.snapshots(PROJECT, self.name.as_str()).await;
        let snapshots = snapshots.map_err(EngineError::from)?;
        if stateful || !snapshots.is_empty() {
            self.save_idmap(vm, &instance);
            self.mapper()?.unmap_all()?;
            self.remove_directory();
            self.engine.set_visibility(&self.name, Visibility::Saved).await?;
            return Ok(());
        }
        self.tear_down(Some(vm)).await
    }

    /// Stops the instance. Returns true if its process state was saved.
    async fn suspend(&mut self, instance: &Instance, purpose: Purpose<'_>) -> Result<bool, ScriptError> {
        let status = Status::of(instance);
        if status == Status::Stopped {
            return Ok(false);
        }
        let reason = if let Purpose::Migrate(_) = purpose {
            "the VM is moving to another host".to_owned()
        } else if status == Status::Error {
            "the instance is in the Error state".to_owned()
        } else if stead_os::command::find("criu").is_some() {
            // Incus requires this setting for a stateful stop. It has no other effect on a container.
            let stateful_config = [("migration.stateful".to_owned(), "true".to_owned())].into();
            let stopped = match self.engine.patch(&self.name, &stateful_config).await {
                Ok(()) => self.engine.set_state(&self.name, StateAction::StopStateful).await,
                Err(error) => Err(error),
            };
            match stopped {
                Ok(()) => return Ok(true),
                Err(error) => error.to_string(),
            }
        } else {
            "CRIU is not installed".to_owned()
        };
        self.log.info(format_args!(
            "cannot save the process state ({reason}); shutting down the instance and keeping its disks and settings"
        ));
        self.halt(instance, false).await?;
        Ok(false)
    }

    pub(super) async fn restore(&mut self, path: &Path, vm: Vm, document: String) -> Result<(), ScriptError> {
        let path = self.resolve_in_datastores(path)?;
        let checkpoint = read(&path)?;
        let existing = self.find().await?;
        if let Some(instance) = existing.filter(|i| i.status == "Stopped" && self.engine.is_local(i))
            // An instance with more than lxdrc allows is recreated from the current template.
            && stored_document(&instance, &self.name)?.is_some_and(|(saved, _)| self.require_allowed(&saved).is_ok())
            // A visible instance was not saved. Its guest powered itself off, and the VM has since run elsewhere.
            && Visibility::from_config(&instance.config) != Visibility::Visible
            // With another document, the instance is from an earlier save. Its devices and process state are stale.
            && instance.config.get(DOCUMENT_KEY) == Some(&checkpoint.document)
        {
            self.require_allowed(&vm)?;
            // The instance was kept because it has process state or snapshots. Stop marking it as saved before mounting
            // the disks.
            self.engine.set_visibility(&self.name, Visibility::Busy).await?;
            let mapped = self.remount_disks(&vm, &instance);
            let mut config = Config::from([(DOCUMENT_KEY.to_owned(), instance::encode(&document))]);
            let mount = self.paths.datastore_mount(vm.datastore);
            config.extend(mount.map(|mount| (DATASTORE_KEY.to_owned(), mount.display().to_string())));
            let started = async {
                mapped?;
                self.exclude_default_vlans(&instance).await?;
                Ok::<_, ScriptError>(self.engine.set_state(&self.name, StateAction::Start).await?)
            };
            if let Err(error) = started.await {
                self.mapper()?.unmap_all()?;
                self.engine.set_visibility(&self.name, Visibility::Saved).await?;
                return Err(error);
            }
            // Replace the document only now, so that it still matches the checkpoint after a failed start.
            self.engine.patch(&self.name, &config).await?;
            vm.nics.iter().try_for_each(|nic| self.join_default_vlan(nic))?;
            self.after_start(&vm)?;
            self.engine.set_visibility(&self.name, Visibility::Visible).await?;
            if let Err(error) = self.delete_unlisted_snapshots(&document).await {
                self.log.error(stead_os::chain(&error));
            }
            return Ok(());
        }
        if checkpoint.stateful {
            self.log.info(
                "the process state is only available on the host that saved the VM; booting the instance normally",
            );
        }
        self.deploy(&vm, &document, checkpoint.idmap).await.map(drop)
    }
}

/// Returns the destination host of an unfinished migration, and the checkpoint that records it. That host may be
/// running the VM.
pub(super) fn migration_destination(vm_directory: &Path) -> Result<Option<(HostName, PathBuf)>, ScriptError> {
    let path = vm_directory.join(CHECKPOINT);
    match read(&path) {
        Ok(checkpoint) => {
            Ok(checkpoint.sent_to.map(|host| host.parse()).transpose()?.map(|host| (host, path)))
        }
        Err(ScriptError::File(e)) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        // Ignore a checkpoint that another driver wrote.
        Err(ScriptError::Checkpoint(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn write(path: &Path, checkpoint: &Checkpoint) -> Result<(), ScriptError> {
    let temporary = path.with_extension("stead-new");
    let bytes = serde_json::to_vec(checkpoint).unwrap_or_default();
    let written = (|| {
        // Use mode 0600 because the document contains the console password. Remove any existing file first, so that a
        // symlink is never followed.
        let _ = fs::remove_file(&temporary);
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        // Match the directory's owner, so that the transfer driver can move the file as oneadmin.
        let owner = fs::metadata(path.parent().unwrap_or(Path::new("/")))?;
        use std::os::unix::fs::MetadataExt;
        std::os::unix::fs::chown(&temporary, Some(owner.uid()), Some(owner.gid()))?;
        fs::rename(&temporary, path)
    })();
    Ok(written.at("write", path)?)
}

fn read(path: &Path) -> Result<Checkpoint, ScriptError> {
    let failed = |e: io::Error| PathError::new("read", path)(e);
    // As a precaution, do not follow a symlink, even though only OpenNebula writes to the VM's directory.
    let flags = (rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK).bits();
    let file = File::options().read(true).custom_flags(flags as i32).open(path).map_err(failed)?;
    let mut bytes = Vec::new();
    file.take(MAX_CHECKPOINT_BYTES).read_to_end(&mut bytes).map_err(failed)?;
    let invalid = || ScriptError::Checkpoint(path.to_owned());
    let document: serde_json::Value = serde_json::from_slice(&bytes).map_err(|_| invalid())?;
    FORMAT.check(document["version"].as_u64().filter(|version| *version > 0).ok_or_else(invalid)?)?;
    let checkpoint = serde_json::from_value(document).map_err(|_| invalid())?;
    Ok(checkpoint)
}
