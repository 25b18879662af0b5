//! Sets up a script invocation: checks that the arguments and the document refer to the same VM, locks that VM, and
//! connects to the engine.
//!
//! Scripts for different VMs run concurrently. They block each other only while searching for a free device.

use super::ScriptError;
use crate::{
    context::Context,
    disks::{HostPaths, Mapper},
    document::{DocumentError, Vm},
    engine::{Engine, Status},
    ids::{DiskId, InstanceName, VmId},
    lock::lock,
    log::Log,
    lxdrc,
    lxdrc::Lxdrc,
    policy,
    policy::Permission,
    processes::Init,
};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_incus::{requests::instances::StateAction, types::Instance};

/// The inputs of one script invocation.
pub(super) struct Call<'c, 'l> {
    pub context: &'c Context,
    pub log: &'c mut Log<'l>,
    /// The VM ID from the arguments.
    pub vm: Option<VmId>,
    /// The unparsed document for [`super::Stdin::Passthrough`] scripts. Empty for other scripts.
    pub passthrough: String,
    /// The parsed document and its XML for [`super::Stdin::Document`] scripts. Its VM ID matches `vm`.
    pub document: Option<(Vm, String)>,
    /// How long to wait for the VM's lock. `None` waits indefinitely.
    pub lock_timeout: Option<Duration>,
}

impl<'l> Call<'_, 'l> {
    /// Loads lxdrc and logs any unknown keys.
    pub(super) fn configuration(&mut self) -> Result<Lxdrc, ScriptError> {
        let (rc, unknown) = lxdrc::load(&self.context.lxdrc())?;
        for key in unknown {
            self.log.info(format_args!("ignoring unknown lxdrc key {key}"));
        }
        Ok(rc)
    }

    /// Locks the instance, connects to the engine, wakes the instance and runs `work`. Fails if the instance is on another cluster member.
    pub(super) async fn with_local_instance<T>(
        self,
        name: InstanceName,
        work: impl AsyncFnOnce(&mut Job<'_, 'l>) -> Result<T, ScriptError>,
    ) -> Result<T, ScriptError> {
        self.with_instance(name, async |job| {
            if let Some(found) = job.engine.instance(&job.name).await? {
                job.engine.require_local(&found.value, &job.name)?;
                job.wake(found.value).await?;
            }
            work(job).await
        })
        .await
    }
    /// Like [`Self::with_local_instance`], but `work` also runs if the instance is on another cluster member and must
    /// handle that case.
    pub(super) async fn with_instance<T>(
        mut self,
        name: InstanceName,
        work: impl AsyncFnOnce(&mut Job<'_, 'l>) -> Result<T, ScriptError>,
    ) -> Result<T, ScriptError> {
        let rc = self.configuration()?;
        if let Some((vm, _)) = &self.document
            && vm.name != name
        {
            return Err(ScriptError::VmMismatch { called: name.to_string(), document: vm.name.to_string() });
        }
        self.require_may_control(&rc, &name)?;
        let paths = HostPaths { run: self.context.run.clone(), datastores: rc.datastore_location.clone() };
        let _lock = lock(&paths.run, &name, self.lock_timeout)?;
        let engine = Engine::connect(self.context, &rc).await?;
        engine.wait_for_operations(&name).await?;
        let mut job = Job {
            name,
            rc: &rc,
            paths: &paths,
            engine: &engine,
            context: self.context,
            log: self.log,
            document: self.document,
        };
        work(&mut job).await
    }
}

impl Call<'_, '_> {
    /// Fails for an imported instance that any user could have imported, unless lxdrc names it.
    fn require_may_control(&self, rc: &Lxdrc, name: &InstanceName) -> Result<(), ScriptError> {
        let is_unvetted = name.vm().is_none() && self.context.lets_users_import();
        Ok(rc.allow.require(is_unvetted.then(|| Permission::Import(name.to_string())))?)
    }

    /// Kills a running local instance without taking its lock. A shutdown or start can hold the lock for minutes, and
    /// `cancel` must be able to interrupt it. Errors are ignored, because the script repeats the kill once it has the
    /// lock.
    pub(super) async fn kill_without_lock(&self, name: &InstanceName) {
        let Ok((rc, _)) = lxdrc::load(&self.context.lxdrc()) else { return };
        if self.require_may_control(&rc, name).is_err() {
            return;
        }
        let Ok(engine) = Engine::connect(self.context, &rc).await else { return };
        let Ok(Some(found)) = engine.instance(name).await else { return };
        if !engine.is_local(&found.value) {
            return;
        }
        match Status::of(&found.value) {
            Status::Stopped => {}
            Status::Running | Status::Frozen => {
                let _ = engine.set_state(name, StateAction::Kill).await;
            }
            Status::Error => Init::find(&engine.directory, name).into_iter().for_each(Init::kill),
        }
    }
}

/// A running script that holds the lock on one VM.
pub(super) struct Job<'a, 'l> {
    pub name: InstanceName,
    pub rc: &'a Lxdrc,
    pub paths: &'a HostPaths,
    pub engine: &'a Engine,
    pub context: &'a Context,
    pub log: &'a mut Log<'l>,
    pub document: Option<(Vm, String)>,
}

impl<'a> Job<'a, '_> {
    /// Takes the VM document and its XML out of the job. A second call fails.
    pub(super) fn document(&mut self) -> Result<(Vm, String), ScriptError> {
        Ok(self.document.take().ok_or(DocumentError::Missing("VM"))?)
    }
    /// Fails if the VM's template requests anything that lxdrc does not allow.
    pub(super) fn require_allowed(&self, vm: &Vm) -> Result<(), ScriptError> {
        Ok(self.rc.allow.require(policy::needed_by(vm)?)?)
    }
    /// Fetches the instance from any cluster member. Returns `None` if it does not exist.
    pub(super) async fn find(&self) -> Result<Option<Instance>, ScriptError> {
        Ok(self.engine.instance(&self.name).await?.map(|t| t.value))
    }
    pub(super) fn mapper(&self) -> Result<Mapper<'a>, ScriptError> {
        let mapper = Mapper::open(self.paths, &self.name, &self.rc.filesystem)?;
        Ok(mapper.with_mappers(self.rc.mappers.clone()).with_unlocked_disks(self.rc.allow.unlocked_disks))
    }
    /// Fetches the instance and fails if it does not exist.
    pub(super) async fn instance(&self) -> Result<Instance, ScriptError> {
        let found = self.engine.instance(&self.name).await?;
        found.map(|t| t.value).ok_or_else(|| ScriptError::NotFound(self.name.clone()))
    }
    /// Returns a disk's mount point on this host.
    pub(super) fn mountpoint(&self, vm: &Vm, disk: DiskId, pool: &str) -> PathBuf {
        if vm.root == Some(disk) {
            self.engine.rootfs(pool, &self.name)
        } else {
            self.paths.mountpoint(&self.name, disk)
        }
    }
    pub(super) fn log_warnings(&mut self, mapper: &mut Mapper<'_>) {
        for note in mapper.warnings.drain(..) {
            self.log.info(note);
        }
    }
    /// Resolves the directory part of `path` and checks that it is inside a datastore.
    pub(super) fn resolve_in_datastores(&self, path: &Path) -> Result<PathBuf, ScriptError> {
        let outside = || ScriptError::OutsideDatastores {
            path: path.to_owned(),
            datastores: self.paths.datastores.clone(),
        };
        let parent = path.parent().and_then(|p| fs::canonicalize(p).ok()).ok_or_else(outside)?;
        let file = path.file_name().ok_or_else(outside)?;
        let datastores = fs::canonicalize(&self.paths.datastores).map_err(|_| outside())?;
        // A datastore directory may be a symlink to another filesystem.
        let own = self.paths.datastores.read_dir().into_iter().flatten().flatten();
        let roots = own.filter_map(|d| fs::canonicalize(d.path()).ok()).chain([datastores]);
        if !roots.into_iter().any(|root| parent.starts_with(root)) {
            return Err(outside());
        }
        Ok(parent.join(file))
    }
}
