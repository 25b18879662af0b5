//! Cleans up after VMs that OpenNebula terminated without calling the driver.
//!
//! This happens when a guest powers itself off and the VM is terminated later: OpenNebula deletes the VM's directory,
//! but the stopped instance remains. This module detects such instances, and [`Job::tear_down`] removes them.

use super::{Job, ScriptError};
use crate::{
    context::Context,
    disks::HostPaths,
    document::Vm,
    engine::{Engine, EngineError, PROJECT, stored_document},
    ids::InstanceName,
    instance::DATASTORE_KEY,
    lock::lock,
    log::Log,
    lxdrc::Lxdrc,
    monitor,
};
use std::{fs, path::Path, time::Duration};
use stead_incus::types::Instance;

/// The directory under `/run/stead-one` with one marker file per missing VM directory. A marker's mtime records when
/// the VM directory was first found to be missing.
const MARKER_DIR: &str = "gone";
/// How long a VM's directory must be missing before cleanup. A restarting file server can briefly show an empty
/// datastore.
const GRACE_PERIOD: Duration = Duration::from_secs(5 * 60);

/// Removes the local instances whose VMs have been terminated. A failed removal is logged and retried on the next
/// probe run.
pub(super) async fn remove_terminated(
    context: &Context,
    rc: &Lxdrc,
    log: &mut Log<'_>,
) -> Result<(), EngineError> {
    let engine = &Engine::connect(context, rc).await?;
    let instances = monitor::local_instances(engine, context).await?;
    let paths = HostPaths { run: context.run.clone(), datastores: rc.datastore_location.clone() };
    let stopped = instances.iter().filter(|i| i.status == "Stopped");
    let gone: Vec<(InstanceName, Vm)> = stopped.filter_map(|i| deleted_vm(&paths, i)).collect();
    let markers = paths.run.join(MARKER_DIR);
    prune_markers(&markers, &gone);
    for (name, vm) in gone.into_iter().filter(|(name, _)| grace_period_expired(&markers, name)) {
        // Skip an instance that a script has locked.
        let Ok(_lock) = lock(&paths.run, &name, Some(Duration::ZERO)) else { continue };
        let mut job =
            Job { name: name.clone(), rc, paths: &paths, engine, context, log: &mut *log, document: None };
        if let Err(error) = job.remove_if_stateless(&vm).await {
            log.error(format_args!("{name}: {}", stead_os::chain(&error)));
        }
    }
    Ok(())
}

/// Returns the VM of a stopped instance if OpenNebula has deleted the VM's directory.
fn deleted_vm(paths: &HostPaths, instance: &Instance) -> Option<(InstanceName, Vm)> {
    let name: InstanceName = instance.name.parse().ok()?;
    let (vm, _) = stored_document(instance, &name).ok()??;
    let mount = Path::new(instance.config.get(DATASTORE_KEY)?);
    (!vm.is_imported() && paths.is_deleted(vm.id, vm.datastore, mount)).then_some((name, vm))
}

/// Removes the markers of VMs that are not in `gone`.
fn prune_markers(markers: &Path, gone: &[(InstanceName, Vm)]) {
    for marker in fs::read_dir(markers).into_iter().flatten().flatten() {
        if !gone.iter().any(|(name, _)| marker.file_name() == name.as_str()) {
            let _ = fs::remove_file(marker.path());
        }
    }
}

/// Returns true if the VM's directory has been missing on every probe run for at least [`GRACE_PERIOD`]. Creates the
/// marker on the first call.
fn grace_period_expired(markers: &Path, name: &InstanceName) -> bool {
    let marker = markers.join(name.as_str());
    match fs::metadata(&marker).and_then(|m| m.modified()) {
        Ok(first) => first.elapsed().is_ok_and(|age| age >= GRACE_PERIOD),
        Err(_) => {
            // Ignore write errors. Without a marker the grace period never expires, so nothing is deleted.
            let _ = fs::create_dir_all(markers).and_then(|()| fs::write(marker, ""));
            false
        }
    }
}

impl Job<'_, '_> {
    async fn remove_if_stateless(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        let Some(instance) = self.find().await? else { return Ok(()) };
        let snapshots = self.engine.client.snapshots(PROJECT, self.name.as_str()).await;
        // Keep an instance that has saved state or snapshots, because its VM may have been stopped in order to move it.
        if instance.stateful || !snapshots.map_err(EngineError::from)?.is_empty() {
            return Ok(());
        }
        self.tear_down(Some(vm)).await
    }
}
