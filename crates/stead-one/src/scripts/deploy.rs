//! `deploy`, and what other scripts need to start an instance.

use super::{Call, Job, Parsed, Running, ScriptError, Words, Work, save};
use crate::{
    console,
    disks::{Mapper, idmap, program},
    document::{DocumentError, Nic, Vm},
    engine::{self, EngineError, PROJECT, root_pool},
    ids::{DiskId, VmId},
    instance::{self, HostPci, IDMAP_KEY, Shown},
};
use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use stead_incus::{
    requests::instances::{Move, StateAction},
    types::{Config, Instance},
};
use stead_os::PathContext;

/// `deploy`: the VM is the document's.
#[derive(Debug)]
struct Deploy {
    /// This host, as OpenNebula calls it.
    host: String,
}

/// Reads the arguments of [`Deploy`].
pub(super) fn parse(words: &Words<'_>) -> Parsed {
    Ok(Box::new(Deploy { host: words.text(1).to_owned() }))
}

impl Work for Deploy {
    fn run<'c, 'l: 'c>(self: Box<Self>, call: Call<'c, 'l>) -> Running<'c> {
        Box::pin(async move {
            let name = call.document.as_ref().map(|(vm, _)| vm.name.clone());
            call.wherever(name.ok_or(DocumentError::Missing("VM"))?, async |job| {
                let (vm, document) = job.document()?;
                job.require_not_sent(&vm, &self.host)?;
                job.deploy(&vm, &document, None).await
            })
            .await
        })
    }
}

impl Job<'_, '_> {
    /// Refuses a VM that a migration sent to another host, unless that host has nothing of it.
    fn require_not_sent(&mut self, vm: &Vm, here: &str) -> Result<(), ScriptError> {
        let Ok(directory) = self.place.vm(vm.id, vm.datastore) else { return Ok(()) };
        let Some((host, checkpoint)) = save::sent_to(&directory)? else { return Ok(()) };
        if host.as_str() != here {
            self.require_free_of(vm.id, &host, &checkpoint)?;
        }
        let _ = std::fs::remove_file(checkpoint);
        Ok(())
    }

    /// Creates and starts the instance of `vm`, and returns its name. `idmap` comes from a checkpoint.
    pub(super) async fn deploy(
        &mut self,
        vm: &Vm,
        document: &str,
        idmap: Option<String>,
    ) -> Result<String, ScriptError> {
        let existing = self.find().await?;
        if vm.is_imported() {
            let Some(instance) = existing else { return Err(ScriptError::Absent(self.name.clone())) };
            if !self.engine.is_here(&instance) {
                self.fetch_imported(&instance).await?;
            }
            if instance.status != "Running" {
                self.engine.set_state(&self.name, StateAction::Start).await?;
            }
            self.start_console(vm)?;
            return Ok(self.name.to_string());
        }
        if let Some(instance) = existing {
            if self.engine.is_here(&instance) && self.is_deployed(vm, &instance) {
                self.log.info(
                    "it already runs with this document: an earlier deploy finished, but its answer was lost",
                );
                return Ok(self.name.to_string());
            }
            self.vm_of(&instance)?;
            if instance.status == "Stopped" {
                // Removing it also deletes its snapshots and saved state.
                self.check_deployable(vm, document).await?;
            }
            self.clear(&instance).await?;
        }
        let mut mapper = self.mapper()?;
        mapper.unmap_all()?;
        let made = self.make(vm, document, idmap, &mut mapper).await;
        let result = match &made {
            Ok(pool) => self.bring_up(vm, pool, &mut mapper).await,
            Err(_) => Ok(()),
        };
        self.say_notes(&mut mapper);
        if made.is_err() || result.is_err() {
            self.unwind(&mut mapper, made.is_ok()).await;
        }
        made?;
        result?;
        Ok(self.name.to_string())
    }

    /// Whether an earlier deploy of `vm` finished and nothing has changed since. OpenNebula does not know of it if
    /// the script was killed before it answered.
    fn is_deployed(&self, vm: &Vm, instance: &Instance) -> bool {
        let kept = engine::kept_document(instance, &self.name).ok().flatten();
        instance.status == "Running"
            && Shown::of(&instance.config) == Shown::Yes
            && kept.is_some_and(|(kept, _)| kept == *vm)
    }

    /// The VM that an earlier deploy created this instance for. Fails for any other instance.
    fn vm_of(&self, instance: &Instance) -> Result<Vm, ScriptError> {
        let kept = engine::kept_document(instance, &self.name).ok().flatten().map(|(vm, _)| vm);
        kept.filter(|vm| !vm.is_imported()).ok_or_else(|| ScriptError::Foreign(self.name.clone()))
    }

    /// Removes the instance of an earlier deploy that was interrupted, or whose guest powered itself off.
    pub(super) async fn clear(&mut self, instance: &Instance) -> Result<(), ScriptError> {
        let vm = self.vm_of(instance)?;
        if !self.engine.is_here(instance) {
            return self.clear_elsewhere(vm.id, &instance.location).await;
        }
        if instance.status != "Stopped" {
            // A hidden one was being deployed when its script was killed.
            if Shown::of(&instance.config) != Shown::Busy {
                return Err(ScriptError::Running(self.name.clone()));
            }
            self.log.info("an earlier deploy was interrupted: its instance is created again");
            self.engine.set_state(&self.name, StateAction::Kill).await?;
        }
        self.put_away(Some(&vm)).await
    }

    /// As [`Self::clear`], for an instance that another member of the cluster holds. It must be stopped, and only
    /// that member's host may remove it.
    async fn clear_elsewhere(&mut self, vm: VmId, member: &str) -> Result<(), ScriptError> {
        self.stopped().await?;
        self.release_elsewhere(vm, member).await
    }

    /// Moves a stopped, imported instance to this host's member. Its root filesystem is in the engine's pool.
    async fn fetch_imported(&mut self, instance: &Instance) -> Result<(), ScriptError> {
        self.stopped().await?;
        let here = self.engine.member.clone().unwrap_or_default();
        self.log
            .info(format_args!("instance {} moves from member {} to {here}", self.name, instance.location));
        let to = Move::to(here);
        let moved = self.engine.client.move_instance(PROJECT, self.name.as_str(), &to).await;
        moved.map_err(EngineError::from)?;
        Ok(())
    }

    /// Creates the instance with all disks except root, and returns its storage pool.
    async fn make(
        &mut self,
        vm: &Vm,
        document: &str,
        idmap: Option<String>,
        mapper: &mut Mapper<'_>,
    ) -> Result<String, ScriptError> {
        let mut facts = self.engine.facts(self.rc, vm).await?;
        let directory = self.place.vm(vm.id, vm.datastore)?;
        facts.idmap = match idmap {
            Some(map) => Some(map),
            None => idmap::load(&directory)?,
        };
        facts.datastore_mount = self.place.mount_of(vm.datastore);
        for pci in &vm.pci {
            if let Some(found) = HostPci::observe(&self.context.sys, &pci.address) {
                facts.pci.insert(pci.address.clone(), found);
            }
        }
        // Finds errors in the document before anything is changed.
        for (disk, at) in self.others(vm) {
            facts.mountpoints.insert(disk, at);
        }
        instance::wanted(vm, document, &facts)?;
        for disk in vm.disks.iter().filter(|d| !d.is_swap() && vm.root != Some(d.id)) {
            let mapped = mapper.map(vm, disk, &self.place.mountpoint(&self.name, disk.id))?;
            facts.mapped(disk.id, &mapped, self.engine.shifts);
        }
        if let Some(context) = &vm.context {
            self.map_context(vm, context.disk, mapper)?;
        }
        let (wanted, notes) = instance::wanted(vm, document, &facts)?;
        for note in notes {
            self.log.info(note);
        }
        self.engine.create(&wanted).await?;
        Ok(facts.pool)
    }

    /// Gives a new instance its root filesystem and starts it.
    async fn bring_up(&mut self, vm: &Vm, pool: &str, mapper: &mut Mapper<'_>) -> Result<(), ScriptError> {
        self.map_root(vm, mapper, pool)?;
        self.correct_idmap(pool).await?;
        self.free_interfaces(vm, &vm.nics);
        self.first_start(vm).await?;
        self.start_console(vm)?;
        self.engine.show(&self.name, Shown::Yes).await?;
        Ok(())
    }

    /// Starts an instance. LXD 5.0 claims that it can shift owners, but cannot on newer kernels.
    async fn first_start(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        if !self.engine.shifts {
            self.give_all(vm).await?;
        }
        match self.engine.set_state(&self.name, StateAction::Start).await {
            Err(error) if error.is_shift_refused() => {
                self.without_shift(vm, &error).await?;
                self.start().await
            }
            Err(error) => Err(self.not_started(error).await),
            Ok(()) => Ok(()),
        }
    }

    async fn start(&mut self) -> Result<(), ScriptError> {
        match self.engine.set_state(&self.name, StateAction::Start).await {
            Err(error) => Err(self.not_started(error).await),
            Ok(()) => Ok(()),
        }
    }

    /// The error of a start that failed. The engine itself reports no cause: that is in the instance's log.
    async fn not_started(&mut self, source: EngineError) -> ScriptError {
        let lines = self.engine.start_errors(&self.name).await;
        let Some(cause) = lines.first().map(|line| cause(line).to_owned()) else { return source.into() };
        for line in lines {
            self.log.info(line);
        }
        ScriptError::NotStarted { name: self.name.clone(), cause, source: Box::new(source) }
    }

    /// Removes the host's ends of interfaces that an earlier run of the VM left: the engine could not create them again.
    pub(super) fn free_interfaces<'n>(&mut self, vm: &Vm, nics: impl IntoIterator<Item = &'n Nic>) {
        // Only names that OpenNebula gives: a document could name any interface of the host.
        let own = format!("one-{}-", vm.id);
        for target in nics.into_iter().filter_map(|n| n.target.as_deref()).filter(|t| t.starts_with(&own)) {
            if self.context.sys.join("class/net").join(target).exists()
                && let Err(error) = program("ip").args(["link", "delete", target]).run()
            {
                self.log.error(stead_os::chain(&error));
            }
        }
    }

    async fn without_shift(&mut self, vm: &Vm, error: &EngineError) -> Result<(), ScriptError> {
        self.log.debug(error);
        // Without the file the next start fails once more and is repeated, as this one.
        let _ = std::fs::write(self.context.run.join(engine::UNSHIFTED), "");
        self.engine
            .change(&self.name, |_, devices| {
                for device in devices.values_mut() {
                    device.remove("shift");
                }
            })
            .await?;
        self.give_all(vm).await
    }

    /// As [`Self::give`], for all disks but the root.
    async fn give_all(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        let others = vm.disks.iter().filter(|d| !d.is_swap() && vm.root != Some(d.id));
        for disk in others.map(|d| d.id).collect::<Vec<DiskId>>() {
            self.give(disk).await?;
        }
        Ok(())
    }

    /// Makes root of the instance the owner of a disk's top directory, if the host's root owns it. Existing files
    /// keep their owners, but a volatile disk becomes usable.
    pub(super) async fn give(&mut self, disk: DiskId) -> Result<(), ScriptError> {
        let at = self.place.mountpoint(&self.name, disk);
        let instance = self.instance().await?;
        let Some(root) = instance::host_root(&instance.config) else { return Ok(()) };
        self.log.info(format_args!(
            "the engine cannot shift the owners of disk {disk}: the instance owns only its top directory"
        ));
        if crate::disks::is_mounted(&at)
            && std::fs::metadata(&at).is_ok_and(|m| m.uid() == 0)
            && let Err(error) = std::os::unix::fs::chown(&at, Some(root), Some(root))
        {
            self.log.error(format_args!("disk {disk}: {error}"));
        }
        Ok(())
    }

    /// The mount points of all disks except root.
    pub(super) fn others(&self, vm: &Vm) -> Vec<(DiskId, PathBuf)> {
        let disks = vm.disks.iter().filter(|d| !d.is_swap() && vm.root != Some(d.id)).map(|d| d.id);
        let all = disks.chain(vm.context.iter().map(|c| c.disk));
        all.map(|id| (id, self.place.mountpoint(&self.name, id))).collect()
    }

    /// Corrects the map of user ids that the engine assumes for the root filesystem, by the owner of its top directory. A
    /// persistent image may come from another VM, and an image may have been replaced: the engine would shift the owners of
    /// all files once too often, or not at all.
    async fn correct_idmap(&mut self, pool: &str) -> Result<(), ScriptError> {
        let root = self.engine.rootfs(pool, &self.name);
        let owner = std::fs::metadata(&root).at("look at", &root)?.uid();
        let instance = self.instance().await?;
        if let Some(map) = instance::idmap_of_files(&instance.config, owner) {
            self.log.info(format_args!("the files of the root disk belong to user {owner} on the host"));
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

    /// Mounts the disks of an existing instance again, as after a reboot of its host.
    pub(super) fn map_again(&mut self, vm: &Vm, instance: &Instance) -> Result<(), ScriptError> {
        let mut mapper = self.mapper()?;
        let mounted = |path: &Path| crate::disks::is_mounted(path);
        let pool = root_pool(instance).unwrap_or("default").to_owned();
        let result = (|| {
            for disk in vm.disks.iter().filter(|d| !d.is_swap()) {
                let at = self.mountpoint(vm, disk.id, &pool);
                if !mounted(&at) {
                    mapper.map(vm, disk, &at)?;
                }
            }
            if let Some(context) = vm.context.as_ref().filter(|_| instance.devices.contains_key("context"))
                && !mounted(&self.place.mountpoint(&self.name, context.disk))
            {
                self.map_context(vm, context.disk, &mut mapper)?;
            }
            Ok(())
        })();
        self.say_notes(&mut mapper);
        result
    }

    /// Undoes a deploy that failed. An instance that it did not create belongs to somebody else. Errors are logged;
    /// the script reports the error that made the deploy fail.
    async fn unwind(&mut self, mapper: &mut Mapper<'_>, made: bool) {
        let mut errors: Vec<ScriptError> = Vec::new();
        let mut instance = None;
        if made {
            console::end(self.place, &self.name);
            match self.find().await {
                Ok(found) => instance = found.filter(|i| self.engine.is_here(i)),
                // It may be running, so its disks stay mounted.
                Err(error) => return self.log.error(stead_os::chain(&error)),
            }
        }
        if instance.as_ref().is_some_and(|i| i.status != "Stopped") {
            let killed = self.engine.set_state(&self.name, StateAction::Kill).await;
            errors.extend(killed.err().map(Into::into));
        }
        errors.extend(mapper.unmap_all().err().map(Into::into));
        if let Some(instance) = &instance {
            errors.extend(self.engine.delete(instance, &self.name).await.err().map(Into::into));
        }
        for error in errors {
            self.log.error(stead_os::chain(&error));
        }
        self.remove_directory();
    }

    /// Starts the console that the document asks for, for a running instance.
    pub(super) fn start_console(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        if let Some(graphics) = &vm.graphics {
            let notes = console::start(self.context, self.place, self.rc, self.engine, &self.name, graphics)?;
            for note in notes {
                self.log.info(note);
            }
        }
        Ok(())
    }
}

/// The message in a line of LXC's log: `lxc NAME TIME ERROR start - FILE:FUNCTION:LINE - MESSAGE`.
fn cause(line: &str) -> &str {
    line.splitn(3, " - ").nth(2).unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_names_the_cause() {
        let line = r#"lxc one-21 20261218161011.559 ERROR    start - ../src/lxc/start.c:start:2197 - No such file or directory - Failed to exec "/sbin/init""#;
        assert_eq!(cause(line), r#"No such file or directory - Failed to exec "/sbin/init""#);
        assert_eq!(cause("something else"), "something else");
    }
}
