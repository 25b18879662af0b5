//! Implements `reboot` and `reset`.

use super::{Job, ParseResult, ScriptArgs, ScriptError, local_action, no_output};
use crate::{
    document::Vm,
    engine::{EngineError, Status, stored_document},
    instance::Visibility,
};
use std::{fs, path::PathBuf, time::Duration};
use stead_incus::requests::instances::StateAction;
use stead_os::PathContext;

/// OpenNebula may call the script twice for one reboot. This is the maximum time between the two calls. Only the
/// network drivers' scripts run in between, and they take seconds.
const SECOND_CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Parses the arguments of `reboot`, or of `reset` if `force` is set.
pub(super) fn parse(args: &ScriptArgs<'_>, force: bool) -> ParseResult {
    local_action(args.instance(0)?, force, async |job, force| job.restart(force).await.map(no_output))
}

impl Job<'_, '_> {
    /// Restarts the instance.
    ///
    /// If OpenNebula calls the script twice, the first call stops the instance and the second starts it. A marker file
    /// identifies the second call. The instance's state cannot be used for this, because an instance that was already
    /// stopped would be started by the first call and stopped by the second.
    pub(super) async fn restart(&mut self, force: bool) -> Result<(), ScriptError> {
        let instance = self.instance().await?;
        self.require_persistent(&instance, "restarting")?;
        let stored = stored_document(&instance, &self.name)?.map(|(vm, _)| vm);
        let is_second = self.context.restarts_twice() && self.take_restart_marker()?;
        if !is_second {
            self.halt(&instance, force).await?;
            if self.context.restarts_twice() {
                for nic in stored.iter().flat_map(|vm| &vm.nics) {
                    self.remove_ovs_port(nic);
                }
                // OpenNebula now runs the network drivers' scripts. The second call starts the instance.
                self.engine.set_visibility(&self.name, Visibility::Busy).await?;
                return self.write_restart_marker();
            }
        }
        let started = self.start_existing(stored.as_ref()).await;
        self.make_visible().await;
        started
    }

    pub(super) fn restart_marker(&self) -> PathBuf {
        self.paths.runtime_dir(&self.name).join("half-way")
    }
    fn write_restart_marker(&self) -> Result<(), ScriptError> {
        let path = self.restart_marker();
        let marked =
            fs::create_dir_all(self.paths.runtime_dir(&self.name)).and_then(|()| fs::write(&path, ""));
        Ok(marked.at("write", path)?)
    }
    /// Removes the restart marker and returns true if it was recent. An old marker is left over from an interrupted
    /// reboot.
    fn take_restart_marker(&self) -> Result<bool, ScriptError> {
        let path = self.restart_marker();
        let marked = match fs::metadata(&path).and_then(|m| m.modified()) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            other => other.at("stat", &path)?,
        };
        fs::remove_file(&path).at("remove", &path)?;
        // A marker with a future timestamp, which happens if the clock was set back, counts as old.
        Ok(marked.elapsed().is_ok_and(|age| age < SECOND_CALL_TIMEOUT))
    }

    pub(super) async fn start_existing(&mut self, vm: Option<&Vm>) -> Result<(), ScriptError> {
        if let Some(vm) = vm.filter(|vm| !vm.is_imported()) {
            let instance = self.instance().await?;
            self.remount_disks(vm, &instance)?;
            if instance.status == "Stopped" {
                self.remove_stale_interfaces(vm, &vm.nics);
                self.exclude_default_vlans(&instance).await?;
            }
        }
        match self.engine.set_state(&self.name, StateAction::Start).await {
            Ok(()) => {}
            Err(EngineError::Request(error)) if Status::of(&self.instance().await?) == Status::Running => {
                self.log.info(format_args!(
                    "ignoring a failed start because the instance is already running: {error}"
                ));
            }
            Err(error) => return Err(error.into()),
        }
        if let Some(vm) = vm {
            self.after_start(vm)?;
        }
        self.keep_vlans(&self.instance().await?)
    }
}
