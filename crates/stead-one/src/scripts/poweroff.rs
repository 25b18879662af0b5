//! Releases the disks of guests that have powered themselves off or crashed.
//!
//! OpenNebula calls no script for such a VM. Once monitoring reports POWEROFF, it copies, moves or deletes the disk
//! files, or deploys the VM on another host (`trigger_undeploy` and `trigger_migrate` in its LifeCycleActions.cc).
//! [`monitor`] therefore withholds that state until this module has unmounted the disks. The stopped instance is kept,
//! and the next deploy or [`super::cleanup`] removes it.

use super::{Job, ScriptError};
use crate::{
    console,
    context::Context,
    disks::HostPaths,
    engine::{Engine, EngineError, stored_document},
    ids::InstanceName,
    lock::lock,
    log::Log,
    lxdrc::Lxdrc,
    monitor,
};
use std::time::Duration;
use stead_incus::types::Instance;

/// How long an instance must stay stopped. The engines also report a rebooting guest as stopped, and list no operation
/// for the reboot.
const REBOOT_TIME: Duration = Duration::from_secs(5);
/// Long enough for another probe, which holds a lock only to test it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Releases the disks of stopped instances, and returns the output of the status probe. A failed release is logged and
/// retried on the next call.
pub(super) async fn release_and_report(
    context: &Context,
    rc: &Lxdrc,
    log: &mut Log<'_>,
) -> Result<String, EngineError> {
    let engine = &Engine::connect(context, rc).await?;
    let states = monitor::states(engine, context).await?;
    if states.unreleased.is_empty() {
        return Ok(states.report);
    }
    tokio::time::sleep(REBOOT_TIME).await;
    let paths = HostPaths { run: context.run.clone(), datastores: rc.datastore_location.clone() };
    for seen in &states.unreleased {
        let Ok(name) = seen.name.parse::<InstanceName>() else { continue };
        // Skip an instance that a script has locked.
        let Ok(_lock) = lock(&paths.run, &name, Some(LOCK_TIMEOUT)) else { continue };
        let mut job = Job { name, rc, paths: &paths, engine, context, log: &mut *log, document: None };
        if let Err(error) = job.release_disks(seen).await {
            log.error(format_args!("{}: {}", seen.name, stead_os::chain(&error)));
        }
    }
    Ok(monitor::states(engine, context).await?.report)
}

impl Job<'_, '_> {
    /// Frees the host resources of an instance, unless it has been started since it was `seen`.
    async fn release_disks(&mut self, seen: &Instance) -> Result<(), ScriptError> {
        self.engine.wait_for_operations(&self.name).await?;
        let now = self.instance().await?;
        if now.status != "Stopped" || now.last_used_at != seen.last_used_at {
            return Ok(());
        }
        console::stop(self.paths, &self.name);
        // The disks must be released even if the stored document is invalid.
        if let Ok(Some((vm, _))) = stored_document(&now, &self.name) {
            self.save_idmap(&vm, &now);
            for nic in &vm.nics {
                self.remove_ovs_port(nic);
            }
        }
        self.mapper()?.unmap_all()?;
        self.remove_directory();
        Ok(())
    }
}
