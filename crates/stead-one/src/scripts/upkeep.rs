//! The work that precedes every status report, because OpenNebula calls no script for it.
//!
//! This module finds the instances that need work and locks them. [`super::protect`], [`super::vlans`] and
//! [`super::poweroff`] do the work.

use super::{Job, ScriptError, protect, vlans};
use crate::{
    context::Context,
    disks::HostPaths,
    engine::{Engine, EngineError},
    ids::InstanceName,
    lock::lock,
    log::Log,
    lxdrc::Lxdrc,
    monitor,
};
use std::time::Duration;

/// How long an instance must stay stopped. The engines also report a rebooting guest as stopped, and list no operation
/// for the reboot.
const REBOOT_TIME: Duration = Duration::from_secs(5);
/// Long enough for another probe, which holds a lock only to test it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Protects instances, releases the disks of stopped ones, and returns the output of the status probe. Failed work is
/// logged and retried on the next call.
pub(super) async fn run_and_report(
    context: &Context,
    rc: &Lxdrc,
    log: &mut Log<'_>,
) -> Result<String, EngineError> {
    let engine = &Engine::connect(context, rc).await?;
    let states = monitor::states(engine, context).await?;
    let paths = &HostPaths { run: context.run.clone(), datastores: rc.datastore_location.clone() };
    let mut upkeep = Upkeep { rc, paths, engine, context, log };
    for instance in &states.idle {
        if instance.name.parse().is_ok_and(|name| protect::is_due(engine, instance, &name)) {
            upkeep.attempt(&instance.name, async |job| job.protect().await).await;
        }
        if !vlans::filtered_ports(&context.sys, instance).is_empty() {
            upkeep.attempt(&instance.name, async |job| job.keep_vlans(instance)).await;
        }
    }
    if states.unreleased.is_empty() && states.orphans.is_empty() {
        return Ok(states.report);
    }
    for name in &states.orphans {
        upkeep.attempt(name, async |job| job.release_orphan().await).await;
    }
    if !states.unreleased.is_empty() {
        tokio::time::sleep(REBOOT_TIME).await;
    }
    for seen in &states.unreleased {
        upkeep.attempt(&seen.name, async |job| job.release_disks(seen).await).await;
    }
    Ok(monitor::states(engine, context).await?.report)
}

struct Upkeep<'a, 'l> {
    rc: &'a Lxdrc,
    paths: &'a HostPaths,
    engine: &'a Engine,
    context: &'a Context,
    log: &'a mut Log<'l>,
}

impl<'l> Upkeep<'_, 'l> {
    /// Runs `work` with the instance's lock, and logs its error. Skips an instance that a script has locked.
    async fn attempt(
        &mut self,
        instance: &str,
        work: impl AsyncFnOnce(&mut Job<'_, 'l>) -> Result<(), ScriptError>,
    ) {
        let Ok(name) = instance.parse::<InstanceName>() else { return };
        let Ok(_lock) = lock(&self.paths.run, &name, Some(LOCK_TIMEOUT)) else { return };
        let Self { rc, paths, engine, context, .. } = *self;
        let mut job = Job { name, rc, paths, engine, context, log: &mut *self.log, document: None };
        if let Err(error) = work(&mut job).await {
            self.log.error(format_args!("{instance}: {}", stead_os::chain(&error)));
        }
    }
}
