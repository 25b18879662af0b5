//! Implements `deploy`, and the steps that other scripts share for starting an instance.

use super::{Action, Call, Job, ParseResult, ScriptArgs, ScriptError, ScriptFuture, save, vlans};
use crate::{
    console,
    disks::{Mapper, idmap, program},
    document::{Disk, DocumentError, Grow, Nic, Vm},
    engine,
    engine::{Deletion, EngineError, Status, root_pool},
    ids::{DiskId, VmId},
    instance,
    instance::{HostPci, IDMAP_KEY, Visibility},
};
use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use stead_incus::{
    requests::instances::StateAction,
    types::{Config, Instance},
};
use stead_instance::{id_of, mover::Move};
use stead_os::PathContext;

/// The `deploy` action. The instance name comes from the document, not from the arguments.
#[derive(Debug)]
struct Deploy {
    /// OpenNebula's name for this host.
    host: String,
}

pub(super) fn parse(args: &ScriptArgs<'_>) -> ParseResult {
    Ok(Box::new(Deploy { host: args.text(1).to_owned() }))
}

impl Action for Deploy {
    fn run<'c, 'l: 'c>(self: Box<Self>, call: Call<'c, 'l>) -> ScriptFuture<'c> {
        Box::pin(async move {
            let name = call.document.as_ref().map(|(vm, _)| vm.name.clone());
            call.with_instance(name.ok_or(DocumentError::Missing("VM"))?, async |job| {
                let (vm, document) = job.document()?;
                job.require_not_migrated(&vm, &self.host)?;
                job.deploy(&vm, &document, None).await
            })
            .await
        })
    }
}

impl Job<'_, '_> {
    /// Checks whether an earlier migration sent the VM to another host. If so, the other host must confirm that it does
    /// not have the VM, or this call fails.
    fn require_not_migrated(&mut self, vm: &Vm, here: &str) -> Result<(), ScriptError> {
        let Ok(directory) = self.paths.vm_dir(vm.id, vm.datastore) else { return Ok(()) };
        let Some((host, checkpoint)) = save::migration_destination(&directory)? else { return Ok(()) };
        if host.as_str() != here {
            self.require_released(vm.id, &host, &checkpoint)?;
        }
        let _ = std::fs::remove_file(checkpoint);
        Ok(())
    }

    /// Creates and starts the VM's instance, and returns its name. `idmap` is the ID map from a checkpoint, if any.
    pub(super) async fn deploy(
        &mut self,
        vm: &Vm,
        document: &str,
        idmap: Option<String>,
    ) -> Result<String, ScriptError> {
        let existing = match self.find().await? {
            Some(instance) if self.engine.is_local(&instance) => Some(self.wake(instance).await?),
            other => other,
        };
        if !vm.is_imported()
            && existing.as_ref().is_some_and(|i| self.engine.is_local(i) && self.is_deployed(vm, i))
        {
            self.log.info(
                "the instance is already running with this document: an earlier deploy succeeded, but \
                 OpenNebula did not receive its result",
            );
            return Ok(self.name.to_string());
        }
        self.require_allowed(vm)?;
        if vm.is_imported() {
            let Some(instance) = existing else { return Err(ScriptError::NotFound(self.name.clone())) };
            if !self.engine.is_local(&instance) {
                self.fetch_imported(&instance).await?;
            } else if Status::of(&instance) == Status::Error {
                self.require_persistent(&instance, "restarting")?;
                self.halt(&instance, false).await?;
            }
            if Status::of(&instance) != Status::Running {
                self.engine.set_state(&self.name, StateAction::Start).await?;
            }
            self.after_start(vm)?;
            return Ok(self.name.to_string());
        }
        if let Some(mut instance) = existing {
            self.deployed_vm(&instance)?;
            let is_unresponsive = self.engine.is_local(&instance) && Status::of(&instance) == Status::Error;
            if instance.status == "Stopped" || is_unresponsive {
                // Validate first, because removing the instance also deletes its snapshots and saved state.
                self.check_deployable(vm, document).await?;
            }
            if is_unresponsive {
                self.halt(&instance, false).await?;
                instance = self.instance().await?;
            }
            self.remove_stale(&instance).await?;
        }
        self.require_no_guest()?;
        let mut mapper = self.mapper()?;
        mapper.unmap_all()?;
        let created = self.create_instance(vm, document, idmap, &mut mapper).await;
        let result = match &created {
            Ok(pool) => self.bring_up(vm, pool, &mut mapper).await,
            Err(_) => Ok(()),
        };
        self.log_warnings(&mut mapper);
        if created.is_err() || result.is_err() {
            self.roll_back(&mut mapper, created.is_ok()).await;
            vm.nics.iter().filter(|_| created.is_ok()).for_each(|nic| self.remove_ovs_port(nic));
        }
        created?;
        result?;
        Ok(self.name.to_string())
    }

    /// Returns true if an earlier deploy of `vm` completed and the document is unchanged. OpenNebula repeats the deploy
    /// if the script was killed before it printed its result.
    fn is_deployed(&self, vm: &Vm, instance: &Instance) -> bool {
        let stored = engine::stored_document(instance, &self.name).ok().flatten();
        Status::of(instance) == Status::Running
            && Visibility::from_config(&instance.config) == Visibility::Visible
            && stored.is_some_and(|(stored, _)| stored == *vm)
    }

    /// Returns the VM that an earlier deploy created this instance for. Fails if the driver did not create the
    /// instance.
    fn deployed_vm(&self, instance: &Instance) -> Result<Vm, ScriptError> {
        let stored = engine::stored_document(instance, &self.name).ok().flatten().map(|(vm, _)| vm);
        stored.filter(|vm| !vm.is_imported()).ok_or_else(|| ScriptError::Unmanaged(self.name.clone()))
    }

    /// Removes an instance that was left behind by an interrupted deploy or by a guest that powered itself off.
    pub(super) async fn remove_stale(&mut self, instance: &Instance) -> Result<(), ScriptError> {
        let vm = self.deployed_vm(instance)?;
        if !self.engine.is_local(instance) {
            return self.remove_stale_remote(vm.id, &instance.location).await;
        }
        if instance.status != "Stopped" {
            // If a running instance is still marked busy, the deploy that started it was killed.
            if Visibility::from_config(&instance.config) != Visibility::Busy {
                return Err(ScriptError::Running(self.name.clone()));
            }
            self.log.info("an earlier deploy was interrupted; recreating the instance");
            self.halt(instance, true).await?;
        }
        self.tear_down(Some(&vm)).await
    }

    /// Like [`Self::remove_stale`], but for an instance on another cluster member. The instance must be stopped. The
    /// removal runs on that member's host.
    async fn remove_stale_remote(&mut self, vm: VmId, member: &str) -> Result<(), ScriptError> {
        self.wait_until_stopped().await?;
        self.release_on_member(vm, member).await
    }

    /// Moves a stopped, imported instance to the local member. Its root filesystem is in a storage pool.
    async fn fetch_imported(&mut self, instance: &Instance) -> Result<(), ScriptError> {
        self.wait_until_stopped().await?;
        let here = self.engine.member.clone().unwrap_or_default();
        self.log
            .info(format_args!("moving instance {} from member {} to {here}", self.name, instance.location));
        let in_pool = self.engine.prove_in_pool(instance, &self.name)?;
        let planned = Move::new(id_of(instance), &instance.location, &here);
        Ok(self.engine.destroy(&self.name, Deletion::SourceOfMove(in_pool, &planned)).await?)
    }

    /// Mounts all non-root disks and creates the instance. Returns its storage pool.
    async fn create_instance(
        &mut self,
        vm: &Vm,
        document: &str,
        idmap: Option<String>,
        mapper: &mut Mapper<'_>,
    ) -> Result<String, ScriptError> {
        let mut facts = self.engine.facts(self.rc, vm).await?;
        let directory = self.paths.vm_dir(vm.id, vm.datastore)?;
        facts.idmap = match idmap {
            Some(map) => Some(map),
            None => idmap::load(&directory)?,
        };
        facts.datastore_mount = self.paths.datastore_mount(vm.datastore);
        for pci in &vm.pci {
            if let Some(found) = HostPci::observe(&self.context.sys, &pci.address) {
                facts.pci.insert(pci.address.clone(), found);
            }
        }
        // Build the specification once without mounting, to catch document errors before changing anything.
        for (disk, at) in self.non_root_mountpoints(vm) {
            facts.mountpoints.insert(disk, at);
        }
        instance::build_spec(vm, document, &facts)?;
        for disk in vm.disks.iter().filter(|d| !d.is_swap() && vm.root != Some(d.id)) {
            let mapped = mapper.map(vm, disk, &self.paths.mountpoint(&self.name, disk.id))?;
            facts.record_mapped(disk.id, &mapped, self.engine.supports_shift);
        }
        if let Some(context) = &vm.context {
            self.map_context(vm, context.disk, mapper)?;
        }
        let (mut spec, warnings) = instance::build_spec(vm, document, &facts)?;
        spec.devices.values_mut().for_each(|device| vlans::exclude_default_vlan(&self.context.sys, device));
        for warning in warnings {
            self.log.info(warning);
        }
        self.engine.create(&spec).await?;
        Ok(facts.pool)
    }

    /// Mounts the root filesystem of a new instance, then starts the instance and its console.
    async fn bring_up(&mut self, vm: &Vm, pool: &str, mapper: &mut Mapper<'_>) -> Result<(), ScriptError> {
        self.map_root(vm, mapper, pool)?;
        self.correct_idmap(pool).await?;
        self.remove_stale_interfaces(vm, &vm.nics);
        self.first_start(vm).await?;
        vm.nics.iter().try_for_each(|nic| self.join_default_vlan(nic))?;
        self.after_start(vm)?;
        self.engine.set_visibility(&self.name, Visibility::Visible).await?;
        Ok(())
    }

    /// Starts a new instance, and retries without idmapped mounts if the engine rejects them. LXD 5.0 claims to support
    /// them, but they fail on newer kernels.
    async fn first_start(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        if !self.engine.supports_shift {
            self.chown_disks(vm).await?;
        }
        match self.engine.set_state(&self.name, StateAction::Start).await {
            Err(error) if error.is_shift_refused() => {
                self.disable_shift(vm, &error).await?;
                self.start().await
            }
            Err(error) => Err(self.start_error(error).await),
            Ok(()) => Ok(()),
        }
    }

    async fn start(&mut self) -> Result<(), ScriptError> {
        match self.engine.set_state(&self.name, StateAction::Start).await {
            Err(error) => Err(self.start_error(error).await),
            Ok(()) => Ok(()),
        }
    }

    /// Builds the error for a failed start. The engine's own error gives no cause, so the cause is read from the
    /// instance's log.
    async fn start_error(&mut self, source: EngineError) -> ScriptError {
        let lines = self.engine.start_errors(&self.name).await;
        let Some(cause) = lines.first().map(|line| cause(line).to_owned()) else { return source.into() };
        for line in lines {
            self.log.info(line);
        }
        ScriptError::NotStarted { name: self.name.clone(), cause, source: Box::new(source) }
    }

    /// Deletes host-side interfaces left over from an earlier run of the VM, which would prevent the engine from
    /// creating them.
    pub(super) fn remove_stale_interfaces<'n>(&mut self, vm: &Vm, nics: impl IntoIterator<Item = &'n Nic>) {
        // Only delete names that follow OpenNebula's pattern for this VM, because a document could name any host
        // interface.
        let own = format!("one-{}-", vm.id);
        for target in nics.into_iter().filter_map(|n| n.target.as_deref()).filter(|t| t.starts_with(&own)) {
            if self.context.sys.join("class/net").join(target).exists()
                && let Err(error) = program("ip").args(["link", "delete", target]).run()
            {
                self.log.error(stead_os::chain(&error));
            }
        }
    }

    async fn disable_shift(&mut self, vm: &Vm, error: &EngineError) -> Result<(), ScriptError> {
        self.log.debug(error);
        // Ignore write errors. Without the marker, the next start also fails once and is then retried without idmapped
        // mounts.
        let _ = std::fs::write(self.context.run.join(engine::NO_SHIFT_MARKER), "");
        self.engine
            .change(&self.name, |_, devices| {
                for device in devices.values_mut() {
                    device.remove("shift");
                }
            })
            .await?;
        self.chown_disks(vm).await
    }

    /// Applies [`Self::chown_disk`] to every non-root disk.
    async fn chown_disks(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        let others = vm.disks.iter().filter(|d| !d.is_swap() && vm.root != Some(d.id));
        for disk in others.map(|d| d.id).collect::<Vec<DiskId>>() {
            self.chown_disk(disk).await?;
        }
        Ok(())
    }

    /// Changes the owner of a disk's top directory from the host's root to the instance's root. Existing files keep
    /// their owners, but this is enough to make a volatile disk usable.
    pub(super) async fn chown_disk(&mut self, disk: DiskId) -> Result<(), ScriptError> {
        let at = self.paths.mountpoint(&self.name, disk);
        let instance = self.instance().await?;
        let Some(root) = instance::host_root(&instance.config) else { return Ok(()) };
        self.log.info(format_args!(
            "idmapped mounts are not available for disk {disk}: root in the instance owns only its top directory"
        ));
        if crate::disks::is_mounted(&at)
            && std::fs::metadata(&at).is_ok_and(|m| m.uid() == 0)
            && let Err(error) = std::os::unix::fs::chown(&at, Some(root), Some(root))
        {
            self.log.error(format_args!("cannot change the owner of disk {disk}: {error}"));
        }
        Ok(())
    }

    /// Returns the mount points of all non-root disks, including the context disk.
    pub(super) fn non_root_mountpoints(&self, vm: &Vm) -> Vec<(DiskId, PathBuf)> {
        let disks = vm.disks.iter().filter(|d| !d.is_swap() && vm.root != Some(d.id)).map(|d| d.id);
        let all = disks.chain(vm.context.iter().map(|c| c.disk));
        all.map(|id| (id, self.paths.mountpoint(&self.name, id))).collect()
    }

    /// Corrects the ID map that the engine assumes for the root filesystem, based on the owner of its top directory.
    ///
    /// The saved map is wrong if a persistent image was last used by another VM, or if the image was replaced. The
    /// engine would then shift the file owners twice or not at all.
    async fn correct_idmap(&mut self, pool: &str) -> Result<(), ScriptError> {
        let root = self.engine.rootfs(pool, &self.name);
        let owner = std::fs::metadata(&root).at("stat", &root)?.uid();
        let instance = self.instance().await?;
        if let Some(map) = instance::infer_idmap(&instance.config, owner) {
            self.log.info(format_args!("correcting the ID map: the root disk is owned by host UID {owner}"));
            self.engine.patch(&self.name, &Config::from([(IDMAP_KEY.to_owned(), map)])).await?;
        }
        Ok(())
    }

    fn map_root(&self, vm: &Vm, mapper: &mut Mapper<'_>, pool: &str) -> Result<(), ScriptError> {
        if let Some(disk) = vm.root.and_then(|id| vm.disk(id)) {
            mapper.map(vm, disk, &self.engine.rootfs(pool, &self.name))?;
        }
        Ok(())
    }

    /// Mounts any disks of an existing instance that are not mounted, for example after a host reboot.
    pub(super) fn remount_disks(&mut self, vm: &Vm, instance: &Instance) -> Result<(), ScriptError> {
        // A VM that was deployed without locks must still be able to reboot.
        let mut mapper = self.mapper()?.with_unlocked_disks(true);
        let mounted = |path: &Path| crate::disks::is_mounted(path);
        let pool = root_pool(instance).unwrap_or("default").to_owned();
        let result = (|| {
            for disk in vm.disks.iter().filter(|d| !d.is_swap()) {
                let at = self.mountpoint(vm, disk.id, &pool);
                if !mounted(&at) {
                    // Only a deploy follows an offline resize. An earlier release may have started the VM with space
                    // that a deploy would refuse, and that must not keep it from rebooting or resuming.
                    mapper.map(vm, &Disk { grow: Grow::No, ..disk.clone() }, &at)?;
                }
            }
            if let Some(context) = vm.context.as_ref().filter(|_| instance.devices.contains_key("context"))
                && !mounted(&self.paths.mountpoint(&self.name, context.disk))
            {
                self.map_context(vm, context.disk, &mut mapper)?;
            }
            Ok(())
        })();
        self.log_warnings(&mut mapper);
        result
    }

    /// Rolls back a failed deploy. The instance is deleted only if this deploy created it, as `created` indicates.
    /// Errors are only logged, so that the script reports the original failure.
    async fn roll_back(&mut self, mapper: &mut Mapper<'_>, created: bool) {
        let mut errors: Vec<ScriptError> = Vec::new();
        let mut instance = None;
        if created {
            console::stop(self.paths, &self.name);
            match self.find().await {
                Ok(found) => instance = found.filter(|i| self.engine.is_local(i)),
                // The instance may be running, so leave its disks mounted.
                Err(error) => return self.log.error(stead_os::chain(&error)),
            }
        }
        if let Some(instance) = &instance {
            errors.extend(self.halt(instance, true).await.err());
        }
        errors.extend(mapper.unmap_all().err().map(Into::into));
        if let Some(instance) = &instance {
            let deleted = async {
                let unmounted = self.engine.prove_unmounted(instance, &self.name)?;
                self.engine.destroy(&self.name, Deletion::Instance(unmounted)).await
            };
            errors.extend(deleted.await.err().map(Into::into));
        }
        for error in errors {
            self.log.error(stead_os::chain(&error));
        }
        self.remove_directory();
    }

    /// Adds the Open vSwitch ports of a running instance, and starts its console if the document configures one.
    pub(super) fn after_start(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        vm.nics.iter().try_for_each(|nic| self.add_ovs_port(nic))?;
        if let Some(graphics) = &vm.graphics {
            let warnings =
                console::start(self.context, self.paths, self.rc, self.engine, &self.name, graphics)?;
            for warning in warnings {
                self.log.info(warning);
            }
        }
        Ok(())
    }
}

/// Extracts the message from an LXC log line of the form `lxc NAME TIME ERROR start - FILE:FUNCTION:LINE - MESSAGE`.
fn cause(line: &str) -> &str {
    line.splitn(3, " - ").nth(2).unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_extracted_from_lxc_log_line() {
        let line = r#"lxc one-21 20261218161011.559 ERROR    start - ../src/lxc/start.c:start:2197 - No such file or directory - Failed to exec "/sbin/init""#;
        assert_eq!(cause(line), r#"No such file or directory - Failed to exec "/sbin/init""#);
        assert_eq!(cause("something else"), "something else");
    }
}
