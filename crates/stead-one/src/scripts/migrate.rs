//! Implements `migrate`, which moves a VM to another host.
//!
//! Both hosts share OpenNebula's datastores, so disks are not copied. The instance is saved on this host, and the
//! destination's `restore` script is then run over SSH. An imported instance has its root filesystem in a storage pool,
//! so the engine moves it instead, which works only within a cluster.

use super::{
    Call, Job, Parsed, Running, ScriptError, Words, Work, nothing, on,
    peer::{Peer, over_there, path_word},
    save::{CHECKPOINT, Purpose},
};
use crate::{
    console,
    document::Vm,
    engine::{EngineError, PROJECT},
    ids::{HostName, InstanceName},
};
use std::{path::Path, time::Duration};
use stead_incus::{
    Feature,
    requests::instances::{Move, StateAction},
};

/// How many times to try `restore` on the destination if the SSH connection fails.
const HAND_OVER_TRIES: u32 = 3;
const HAND_OVER_PAUSE: Duration = Duration::from_secs(2);

/// Parses the arguments of `migrate`.
pub(super) fn parse(words: &Words<'_>) -> Parsed {
    on(words.instance(0)?, words.read(1)?, async |job, destination| {
        let (vm, document) = job.document()?;
        job.migrate(&vm, &document, &destination).await.map(nothing)
    })
}

/// The `migrate_local` action. It runs on the frontend, which has no engine, and calls `migrate` on the VM's host.
#[derive(Debug)]
struct MigrateLocal {
    name: InstanceName,
    destination: HostName,
    from: HostName,
}

pub(super) fn parse_local(words: &Words<'_>) -> Parsed {
    Ok(Box::new(MigrateLocal { name: words.instance(0)?, destination: words.read(1)?, from: words.read(2)? }))
}

impl Work for MigrateLocal {
    fn run<'c, 'l: 'c>(self: Box<Self>, call: Call<'c, 'l>) -> Running<'c> {
        Box::pin(async move {
            let vm = call.vm.map(|v| v.to_string()).unwrap_or_default();
            let (name, from) = (self.name.to_string(), self.from.to_string());
            let arguments = [name, self.destination.to_string(), from.clone(), vm, from];
            match over_there(call.context, &self.from, "migrate", &arguments, &call.passed)? {
                Peer::Done => Ok(String::new()),
                Peer::Unreachable(said) | Peer::Failed(said) => {
                    Err(ScriptError::Elsewhere { host: self.from.to_string(), said })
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
        let checkpoint = self.place.vm(vm.id, vm.datastore)?.join(CHECKPOINT);
        self.is_ready(destination, vm, document)?;
        self.save(&checkpoint, Purpose::Move(destination)).await?;
        let taken = self.hand_over(vm, document, destination, &checkpoint).await;
        if taken.is_err() {
            // Restart locally only if the VM is not running on the destination. Otherwise both hosts would write to its
            // disks.
            self.require_free_of(vm.id, destination, &checkpoint)?;
            self.log.error(format_args!("migration to {destination} failed; restarting the VM on this host"));
            self.restore(&checkpoint, vm.clone(), document.to_owned()).await?;
        }
        let _ = std::fs::remove_file(&checkpoint);
        taken
    }

    /// Runs `restore` on the destination. After a broken connection the outcome is unknown, so the call is retried.
    /// That is safe because `restore` succeeds if the VM is already running.
    async fn hand_over(
        &self,
        vm: &Vm,
        document: &str,
        destination: &HostName,
        checkpoint: &Path,
    ) -> Result<(), ScriptError> {
        let host = destination.to_string();
        let words =
            [path_word(checkpoint)?, host.clone(), self.name.to_string(), vm.id.to_string(), host.clone()];
        let mut tries = 0;
        loop {
            tries += 1;
            match over_there(self.context, destination, "restore", &words, document)? {
                Peer::Done => return Ok(()),
                Peer::Unreachable(_) if tries < HAND_OVER_TRIES => tokio::time::sleep(HAND_OVER_PAUSE).await,
                Peer::Unreachable(said) | Peer::Failed(said) => {
                    return Err(ScriptError::Elsewhere { host, said });
                }
            }
        }
    }

    /// Checks that the destination is reachable and has the driver, an engine and the VM's disks. This runs before the
    /// VM is stopped.
    fn is_ready(&self, destination: &HostName, vm: &Vm, document: &str) -> Result<(), ScriptError> {
        let host = destination.to_string();
        let words = [self.name.to_string(), host.clone(), vm.id.to_string(), host.clone()];
        match over_there(self.context, destination, "ready", &words, document)? {
            Peer::Done => Ok(()),
            Peer::Failed(said) => Err(ScriptError::NotReady { host, said }),
            Peer::Unreachable(said) => {
                let user = self.context.user.as_deref().unwrap_or("root");
                let said = format!(
                    "{said}; migration requires SSH access to the destination as {user}, through either \
                     the agent that OpenNebula forwards (5.12 and later) or a key"
                );
                Err(ScriptError::NotReady { host, said })
            }
        }
    }

    async fn move_imported(&mut self, destination: &HostName) -> Result<(), ScriptError> {
        let refused =
            |why: &str| ScriptError::Refused(format!("cannot migrate instance {}: {why}", self.name));
        if self.engine.member.is_none() {
            return Err(refused("an imported instance can only move within a cluster, and this engine is not clustered"));
        }
        let client = &self.engine.client;
        let members = client.members().await.map_err(EngineError::from)?;
        let short = |name: &str| name.split('.').next().unwrap_or_default().to_owned();
        let member = members
            .iter()
            .find(|m| m.server_name == destination.as_str())
            .or_else(|| members.iter().find(|m| short(&m.server_name) == short(destination.as_str())))
            .map(|m| m.server_name.clone())
            .ok_or_else(|| refused(&format!("{destination} is not a member of the engine's cluster")))?;
        let instance = self.instance().await?;
        self.require_persistent(&instance, "migrating")?;
        let running = instance.status == "Running";
        let by_copies = running && client.has(Feature::RefreshMigration).await.map_err(EngineError::from)?;
        if running && !by_copies {
            self.engine.set_state(&self.name, StateAction::Stop).await?;
        }
        console::end(self.place, &self.name);
        let to = Move { refresh: by_copies, ..Move::to(member) };
        let moved = client.move_instance(PROJECT, self.name.as_str(), &to).await;
        let started = match running && !by_copies {
            true => self.engine.set_state(&self.name, StateAction::Start).await,
            false => Ok(()),
        };
        moved.map_err(EngineError::from)?;
        Ok(started?)
    }
}
