//! Implements `migrate`, which moves a VM to another host.
//!
//! Both hosts share OpenNebula's datastores, so disks are not copied. The instance is saved on this host, and the
//! destination's `restore` script is then run over SSH. An imported instance has its root filesystem in a storage pool,
//! so `stead-instance` moves it instead. That works only within a cluster.

use super::{
    Action, Call, Job, ParseResult, ScriptArgs, ScriptError, ScriptFuture, local_action, no_output,
    peer::{PeerOutcome, run_on_peer, shell_safe_path},
    save::{CHECKPOINT, Purpose},
};
use crate::{
    console,
    document::Vm,
    engine::{Deletion, EngineError, PROJECT},
    ids::{HostName, InstanceName},
};
use std::{path::Path, time::Duration};
use stead_instance::{id_of, mover::Move};

/// How many times to try `restore` on the destination if the SSH connection fails.
const RESTORE_ATTEMPTS: u32 = 3;
const RESTORE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Parses the arguments of `migrate`.
pub(super) fn parse(args: &ScriptArgs<'_>) -> ParseResult {
    local_action(args.instance(0)?, args.parse(1)?, async |job, destination| {
        let (vm, document) = job.document()?;
        job.migrate(&vm, &document, &destination).await.map(no_output)
    })
}

/// The `migrate_local` action. It runs on the frontend, which has no engine, and calls `migrate` on the VM's host.
#[derive(Debug)]
struct MigrateLocal {
    name: InstanceName,
    destination: HostName,
    from: HostName,
}

pub(super) fn parse_local(args: &ScriptArgs<'_>) -> ParseResult {
    Ok(Box::new(MigrateLocal { name: args.instance(0)?, destination: args.parse(1)?, from: args.parse(2)? }))
}

impl Action for MigrateLocal {
    fn run<'c, 'l: 'c>(self: Box<Self>, call: Call<'c, 'l>) -> ScriptFuture<'c> {
        Box::pin(async move {
            let vm = call.vm.map(|v| v.to_string()).unwrap_or_default();
            let (name, from) = (self.name.to_string(), self.from.to_string());
            let arguments = [name, self.destination.to_string(), from.clone(), vm, from];
            match run_on_peer(call.context, &self.from, "migrate", &arguments, &call.passthrough)? {
                PeerOutcome::Succeeded => Ok(String::new()),
                PeerOutcome::Unreachable(reason) | PeerOutcome::Failed(reason) => {
                    Err(ScriptError::PeerFailed { host: self.from.to_string(), reason })
                }
            }
        })
    }
}

impl Job<'_, '_> {
    pub(super) async fn migrate(
        &mut self,
        vm: &Vm,
        document: &str,
        destination: &HostName,
    ) -> Result<(), ScriptError> {
        if vm.is_imported() {
            return self.move_imported(destination).await;
        }
        let snapshots = self.engine.client.snapshots(PROJECT, self.name.as_str()).await;
        if !snapshots.map_err(EngineError::from)?.is_empty() {
            return Err(ScriptError::Snapshots(self.name.clone()));
        }
        let checkpoint = self.paths.vm_dir(vm.id, vm.datastore)?.join(CHECKPOINT);
        self.check_destination(destination, vm, document)?;
        // `save` checks only the stored document, which lacks later resizes.
        self.require_restorable(vm, &self.instance().await?)?;
        self.save(&checkpoint, Purpose::Migrate(destination)).await?;
        let result = self.restore_on_destination(vm, document, destination, &checkpoint).await;
        if result.is_err() {
            // Restart locally only if the VM is not running on the destination. Otherwise both hosts would write to its
            // disks.
            self.require_released(vm.id, destination, &checkpoint)?;
            self.log.error(format_args!("migration to {destination} failed; restarting the VM on this host"));
            self.restore(&checkpoint, vm.clone(), document.to_owned()).await?;
        }
        let _ = std::fs::remove_file(&checkpoint);
        result
    }

    /// Runs `restore` on the destination. After a broken connection the outcome is unknown, so the call is retried.
    /// That is safe because `restore` succeeds if the VM is already running.
    async fn restore_on_destination(
        &self,
        vm: &Vm,
        document: &str,
        destination: &HostName,
        checkpoint: &Path,
    ) -> Result<(), ScriptError> {
        let host = destination.to_string();
        let arguments = [
            shell_safe_path(checkpoint)?,
            host.clone(),
            self.name.to_string(),
            vm.id.to_string(),
            host.clone(),
        ];
        let mut tries = 0;
        loop {
            tries += 1;
            match run_on_peer(self.context, destination, "restore", &arguments, document)? {
                PeerOutcome::Succeeded => return Ok(()),
                PeerOutcome::Unreachable(_) if tries < RESTORE_ATTEMPTS => {
                    tokio::time::sleep(RESTORE_RETRY_DELAY).await
                }
                PeerOutcome::Unreachable(reason) | PeerOutcome::Failed(reason) => {
                    return Err(ScriptError::PeerFailed { host, reason });
                }
            }
        }
    }

    /// Checks that the destination is reachable and has the driver, an engine and the VM's disks. This runs before the
    /// VM is stopped.
    fn check_destination(&self, destination: &HostName, vm: &Vm, document: &str) -> Result<(), ScriptError> {
        let host = destination.to_string();
        let arguments = [self.name.to_string(), host.clone(), vm.id.to_string(), host.clone()];
        match run_on_peer(self.context, destination, "ready", &arguments, document)? {
            PeerOutcome::Succeeded => Ok(()),
            PeerOutcome::Failed(reason) => Err(ScriptError::NotReady { host, reason }),
            PeerOutcome::Unreachable(reason) => {
                let user = self.context.user.as_deref().unwrap_or("root");
                let reason = format!(
                    "{reason}; migration requires SSH access to the destination as {user}, through either \
                     the agent that OpenNebula forwards (5.12 and later) or a key"
                );
                Err(ScriptError::NotReady { host, reason })
            }
        }
    }

    async fn move_imported(&mut self, destination: &HostName) -> Result<(), ScriptError> {
        if self.engine.member.is_none() {
            return Err(ScriptError::NotClustered(self.name.clone()));
        }
        let client = &self.engine.client;
        let members = client.members().await.map_err(EngineError::from)?;
        let short = |name: &str| name.split('.').next().unwrap_or_default().to_owned();
        let member = members
            .iter()
            .find(|m| m.server_name == destination.as_str())
            .or_else(|| members.iter().find(|m| short(&m.server_name) == short(destination.as_str())))
            .map(|m| m.server_name.clone())
            .ok_or_else(|| ScriptError::NotAMember {
                name: self.name.clone(),
                destination: destination.to_string(),
            })?;
        let instance = self.instance().await?;
        self.require_persistent(&instance, "migrating")?;
        let in_pool = self.engine.prove_in_pool(&instance, &self.name)?;
        let planned = Move::new(id_of(&instance), &instance.location, &member);
        self.engine.destroy(&self.name, Deletion::SourceOfMove(in_pool, &planned)).await?;
        console::stop(self.paths, &self.name);
        Ok(())
    }
}
