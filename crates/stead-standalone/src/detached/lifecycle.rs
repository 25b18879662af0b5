//! Creates, starts, stops and removes machines.

use super::{
    COPY_LOCK, Detached, RECORD_FILE, STAGING_LOCK, STAGING_PREFIX,
    agent::{AgentAccess, member_agent_endpoint, new_agent_endpoint},
    record::MachineRecord,
};
use crate::{
    error::{Result, StandaloneError},
    host::Host,
    resolve::{
        ResolvedMachine,
        params::{AgentEndpoint, Console, MachineParams},
    },
};
use std::{fs, net::Ipv4Addr, path::Path, time::Duration};
use stead_core::NodeName;
use stead_files::{Lock, state, state::StateError};
use stead_machine::{StandaloneMachine, backend, host::HostFacts, supervise};

/// Time allowed for the supervisor's cleanup, on top of the machine's grace period.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Detached {
    /// Creates a machine without starting it.
    ///
    /// # Errors
    /// Fails without leaving anything behind if the name is taken or the configuration is invalid.
    pub fn create(host: &Host, facts: &HostFacts, name: &NodeName, record: &MachineRecord) -> Result<Self> {
        Self::create_with(host, facts, name, record, |_| Ok(()))
    }

    /// Like [`Self::create`], but calls `fill` to populate the machine's directory. The machine becomes visible to
    /// other commands atomically, once `fill` has succeeded.
    pub(super) fn create_with(
        host: &Host,
        facts: &HostFacts,
        name: &NodeName,
        record: &MachineRecord,
        fill: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Self> {
        let new = Self::at(&host.machines(), name.clone());
        let lock = new.lock()?;
        new.check_name_available()?;
        if let Some(image) = record.origin.image.as_ref().filter(|_| record.file.container.is_none()) {
            host.stores.own_copy(image)?;
        }
        let machine = new.resolve(host, facts, record, None)?;
        if record.attended && !backend::has_management_nic(machine.spec.backend) {
            return Err(StandaloneError::NoAgentAccess(machine.spec.backend));
        }
        if new.dir.exists() {
            // The machine's state files were deleted by hand, but the machine may still be running.
            if new.root_disk_file().exists() {
                return Err(StandaloneError::StaleDirectory { name: name.clone(), dir: new.dir });
            }
            supervise::kill(&new.dir).map_err(|e| new.failed("stop", e))?;
            new.delete()?;
        }
        let staging = new.dir.with_file_name(format!("{STAGING_PREFIX}{name}"));
        state::private_dir(&staging)?;
        let staging_lock = Lock::take(&staging.join(STAGING_LOCK), Duration::ZERO)
            .map_err(StateError::io("lock", &staging))
            .inspect_err(|_| drop(fs::remove_dir_all(&staging)))?;
        let staging_lock = staging_lock.ok_or_else(|| StandaloneError::BeingCreated(name.clone()))?;
        drop(lock);
        let filled = fill(&staging).and_then(|()| {
            state::write_json(&staging.join(RECORD_FILE), record)?;
            let _lock = new.lock()?;
            new.check_name_available()?;
            Ok(fs::rename(&staging, &new.dir).map_err(StateError::io("create", &new.dir))?)
        });
        if let Err(e) = filled {
            let _ = fs::remove_dir_all(&staging);
            return Err(e);
        }
        let _ = fs::remove_file(new.dir.join(STAGING_LOCK));
        drop(staging_lock);
        Ok(new)
    }

    fn check_name_available(&self) -> Result<()> {
        match self.exists() {
            true => Err(StandaloneError::AlreadyExists(self.name.clone())),
            false => Ok(()),
        }
    }

    /// Starts the machine if it is not running. Returns once the supervisor is up; use [`Detached::wait`] to wait for
    /// the boot.
    pub fn start(&self, host: &Host, facts: &HostFacts) -> Result<()> {
        // Finish any pending stop before taking the lock, because a clean shutdown can be slow.
        supervise::finish_stop(&self.dir).map_err(|e| self.failed("stop", e))?;
        let _lock = self.lock()?;
        let record = self.record()?;
        if supervise::observe(&self.dir).is_some() {
            return Ok(());
        }
        let copying = self.dir.join(COPY_LOCK);
        if Lock::is_held(&copying).unwrap_or(false) {
            return Err(StandaloneError::BeingCopied(self.name.clone()));
        }
        if let Some(image) = &record.origin.image
            && let manifest = host.store_containing(image)?.blob(image)
            && !manifest.exists()
        {
            return Err(StandaloneError::ImageMissing { name: self.name.clone(), manifest });
        }
        // A corrupt spec is ignored here and regenerated below.
        if let Some(suspended) = self.spec().ok().flatten().filter(backend::is_suspended) {
            return self.resume(host, suspended);
        }
        let (endpoint, identity) = match &record.member {
            Some(member) => member_agent_endpoint(member)?,
            None => new_agent_endpoint(&self.name)?,
        };
        let machine = self.resolve(host, facts, &record, Some(&endpoint))?;
        if let Some(root_disk) =
            machine.root_disk().filter(|root_disk| self.has_console_output() && !root_disk.exists())
        {
            return Err(StandaloneError::RootDiskMissing {
                name: self.name.clone(),
                path: root_disk.to_owned(),
            });
        }
        machine.check_host(facts)?;
        machine.write()?;
        if machine.has_agent() {
            let address = (Ipv4Addr::LOCALHOST, endpoint.port).into();
            state::write_json(&self.access_file(), &AgentAccess { address, identity })?;
        } else {
            let _ = fs::remove_file(self.access_file());
        }
        supervise::spawn(&host.exe, &StandaloneMachine(machine.spec), record.attended)
            .map(drop)
            .map_err(|e| self.failed("start", e))
    }

    /// Stops the machine if it is running: immediately if `kill` is set, otherwise gracefully. Returns the error that
    /// the supervisor recorded during the stop, if any.
    ///
    /// For a suspended machine, `kill` discards the saved state.
    ///
    /// # Errors
    /// Fails if the machine survives being killed, or if it is suspended and `kill` is not set.
    pub fn stop(&self, kill: bool) -> Result<Option<String>> {
        if self.is_suspended() {
            if !kill {
                return Err(StandaloneError::StopSuspended(self.name.clone()));
            }
            let _lock = self.lock()?;
            return supervise::discard_suspended_state(&self.dir)
                .map(|()| None)
                .map_err(|e| self.failed("stop", e));
        }
        let ran = supervise::observe(&self.dir).is_some();
        self.terminate(kill)?;
        Ok(supervise::last_state(&self.dir).and_then(|state| state.error).filter(|_| ran))
    }

    pub(super) fn terminate(&self, kill: bool) -> Result<()> {
        self.refuse_newer()?;
        let ended = if kill {
            supervise::kill(&self.dir)
        } else {
            let grace = self.spec().ok().flatten().map_or(0, |spec| spec.stop_timeout_s);
            supervise::stop(&self.dir, Duration::from_secs(u64::from(grace)) + TEARDOWN_TIMEOUT)
        };
        ended.map_err(|e| self.failed("stop", e))
    }

    /// Removes the machine and its writable layer, but not the user's disks.
    ///
    /// # Errors
    /// Fails if the machine is running. If `force` is set, a running machine is killed and removed instead.
    pub fn remove(self, force: bool) -> Result<()> {
        if force {
            self.terminate(true)?;
        }
        let lock = self.lock()?;
        self.check_removable(false)?;
        self.delete()?;
        drop(lock);
        Ok(())
    }

    /// Fails if [`Self::remove`] would refuse to remove the machine.
    pub fn check_removable(&self, force: bool) -> Result<()> {
        match !force && supervise::observe(&self.dir).is_some() {
            true => Err(StandaloneError::Running(self.name.clone())),
            false => Ok(()),
        }
    }

    fn resolve(
        &self,
        host: &Host,
        facts: &HostFacts,
        record: &MachineRecord,
        endpoint: Option<&AgentEndpoint>,
    ) -> Result<ResolvedMachine> {
        let mut file = record.file.clone();
        if record.origin.image.is_some() && !record.attended && record.member.is_none() {
            file.keep.get_or_insert_with(|| self.root_disk_file());
        }
        ResolvedMachine::resolve(
            host,
            facts,
            MachineParams {
                file: &file,
                base: &record.base,
                name: &self.name,
                dir: &self.dir,
                image: record.origin.image.as_ref(),
                console: match &record.origin.program {
                    _ if record.attended || record.member.is_some() => Console::Nothing,
                    Some(program) => Console::Program(program),
                    None => Console::Shell(None),
                },
                agent: endpoint,
                member: record.member.as_deref(),
                serials: Some(&record.serials),
            },
        )
    }
}
