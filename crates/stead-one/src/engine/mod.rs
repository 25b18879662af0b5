//! Connects to the local Incus or LXD daemon and wraps the requests that several scripts share.
//!
//! In a cluster, the driver manages only the instances on the local member. An instance's disks are mounted on the host
//! that runs it, so other members cannot access them. Requests that destroy data are in [`deletion`].

mod deletion;
mod status;

pub use deletion::Deletion;
pub use status::Status;

use crate::{
    context::Context,
    document,
    document::{DocumentError, Vm},
    ids::InstanceName,
    instance::{DEFAULT_PROFILE, DOCUMENT_KEY, Facts, InstanceSpec, STATUS_KEY, Visibility},
    lxdrc::Lxdrc,
};
use base64::Engine as _;
use serde_json::{Value, json};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use stead_incus::{
    Client, Dialect, Endpoint, Error, Request, Scope, Tagged,
    quorum::{KnownMember, MemberList, NoQuorum, with_quorum_check},
    requests,
    requests::instances::{Detail, StateAction, list},
    types::{Config, Devices, Instance, OperationStatus},
};
use stead_os::poll::Poller;

/// The engine project for all instances. OpenNebula has no equivalent of projects.
pub const PROJECT: &str = "default";
/// How long to wait for the engine to finish cleaning up an instance after a stop or a failed start.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the engine to start or for its cluster to elect a new leader. An election takes 35 s if the old
/// leader disappears without closing its connections.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// How often to check whether an instance's cluster member has gone offline, while a request for that instance is
/// pending.
const MEMBER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the engine may take to create an empty instance on a busy host.
const CREATE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of bytes to read from an instance's log. The log covers only one start of the instance.
const MAX_LOG_BYTES: u64 = 1 << 20;
/// How many log errors to report. The first few usually show the cause.
const MAX_LOG_ERRORS: usize = 5;
/// The storage pool that the driver creates if the engine has no usable pool.
pub const DEFAULT_POOL: &str = "one";

/// Returns true if a VM's root filesystem can be mounted into this pool.
pub fn is_usable(pool: &stead_incus::types::StoragePool) -> bool {
    pool.driver == "dir" && !matches!(pool.status.as_str(), "Pending" | "Errored")
}

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error(transparent)]
    Request(#[from] Error),
    /// None of the candidate socket paths exists.
    #[error("no Incus or LXD socket found on this host; tried {}", .0.join(", "))]
    NoSocket(Vec<String>),
    #[error(
        "the engine has no storage pool with the dir driver, and creating the pool {DEFAULT_POOL} failed"
    )]
    NoPool(#[source] Error),
    #[error("storage pool {name:?} (set in lxdrc) uses the {driver} driver, but the dir driver is required")]
    PoolDriver { name: String, driver: String },
    #[error("storage pool {0:?} (set in lxdrc) not found")]
    UnknownPool(String),
    #[error("cannot parse the VM document stored in instance {name}")]
    StoredDocument {
        name: InstanceName,
        #[source]
        source: DocumentError,
    },
    /// The instance's root filesystem could not be prepared for a start.
    #[error(transparent)]
    Disk(#[from] crate::disks::DiskError),
    /// Deleting the instance would also delete the contents of the mounted disk.
    #[error("cannot delete instance {0}: its root filesystem is still mounted")]
    StillMounted(InstanceName),
    /// An imported VM names an instance that the driver deployed for another VM.
    #[error("cannot move instance {0} as an imported instance: its root filesystem is an OpenNebula disk")]
    NotImported(InstanceName),
    #[error("cannot move instance {name}: {reason}")]
    Move { name: InstanceName, reason: String },
    #[error("the engine is unavailable")]
    NoQuorum(#[from] NoQuorum),
    /// The engine does not serve requests because it is starting or its cluster has lost quorum.
    #[error(
        "the engine is not ready: a clustered engine requires a majority of its database members to be \
         online (list them with `incus admin cluster list-database` or `lxd cluster list-database`)"
    )]
    NotReady(#[source] Error),
    #[error(
        "instance {name} is on cluster member {member}, which is offline: start that member, or, if you \
         are certain that it is no longer running, force-remove it from the cluster and deploy again"
    )]
    MemberDown { name: InstanceName, member: String },
    /// The instance is on another member, and its disks can only be mounted there.
    #[error("instance {name} is on cluster member {member}, not on this host")]
    OnOtherMember { name: InstanceName, member: String },
}

impl EngineError {
    /// Returns true if the engine rejected an idmapped mount. There is no error code for this, so the message is
    /// matched.
    pub fn is_shift_refused(&self) -> bool {
        matches!(self, Self::Request(Error::Operation { .. } | Error::Api { .. }))
            && self.to_string().contains("idmapping abilities")
    }
}

/// A connection to the local Incus or LXD daemon.
#[derive(Debug)]
pub struct Engine {
    pub client: Client,
    /// The local cluster member's name, or `None` if the engine is not clustered.
    pub member: Option<String>,
    /// The engine's state directory.
    pub directory: PathBuf,
    /// True if the engine supports idmapped mounts, which shift file owners.
    pub supports_shift: bool,
    /// How long an instance may take to shut down cleanly.
    pub shutdown_timeout: Duration,
    /// The cluster's members, used to detect a loss of quorum.
    known: MemberList,
}

/// A marker file that records that idmapped mounts failed although the engine claims to support them. This happens with
/// LXD 5.0 on newer kernels. The file is in the runtime directory, so a reboot removes it.
pub const NO_SHIFT_MARKER: &str = "unshifted";

impl Engine {
    /// Finds the daemon's socket and connects to it, waiting for the daemon to become ready.
    ///
    /// # Errors
    /// Fails if no socket exists or the engine's cluster has lost quorum.
    pub async fn connect(context: &Context, rc: &Lxdrc) -> Result<Self, EngineError> {
        let driver = context.driver();
        let candidates: Vec<PathBuf> = match &rc.socket {
            Some(socket) => vec![socket.clone()],
            None => driver.sockets().map(PathBuf::from).collect(),
        };
        let Some(socket) = candidates.iter().find(|s| s.exists()) else {
            return Err(EngineError::NoSocket(candidates.iter().map(|c| c.display().to_string()).collect()));
        };
        let client =
            retry_until_ready(async || Client::discover(Endpoint::Unix(socket.clone())).await).await?;
        let server: Value = client.fetch(&requests::server::get()).await?;
        let text = |pointer: &str| server.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let clustered = server.pointer("/environment/server_clustered").and_then(Value::as_bool);
        let directory = match socket.parent() {
            // Incus also has a socket under /run, which is not in its state directory.
            Some(parent) if !parent.starts_with("/run") => parent.to_owned(),
            _ => PathBuf::from(client.dialect().facts().directory),
        };
        // The mount table has resolved paths.
        let directory = std::fs::canonicalize(&directory).unwrap_or(directory);
        let mut known = MemberList::default();
        if clustered == Some(true) {
            let certificate = text("/environment/certificate_fingerprint").to_owned();
            known = require_database(&client, certificate, &context.run.join("members.json")).await?;
        }
        Ok(Self {
            member: (clustered == Some(true)).then(|| text("/environment/server_name").to_owned()),
            supports_shift: text("/environment/kernel_features/idmapped_mounts") == "true"
                && !context.run.join(NO_SHIFT_MARKER).exists(),
            shutdown_timeout: Duration::from_secs(rc.shutdown_timeout_s.into()),
            directory,
            client,
            known,
        })
    }

    /// Awaits a request, but fails early if the cluster loses quorum. The request would otherwise hang for minutes.
    async fn with_quorum<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<Result<T, Error>, NoQuorum> {
        with_quorum_check(async || self.known.probe_with_retry().await, request).await
    }

    /// Returns the host path of an instance's root filesystem.
    pub fn rootfs(&self, pool: &str, name: &InstanceName) -> PathBuf {
        self.directory.join("storage-pools").join(pool).join("containers").join(name.as_str()).join("rootfs")
    }
    /// Returns true if the instance is on the local member.
    pub fn is_local(&self, instance: &Instance) -> bool {
        self.member.as_ref().is_none_or(|m| *m == instance.location)
    }
    /// Fails if the instance is on another cluster member.
    pub fn require_local(&self, instance: &Instance, name: &InstanceName) -> Result<(), EngineError> {
        match self.is_local(instance) {
            true => Ok(()),
            false => {
                Err(EngineError::OnOtherMember { name: name.clone(), member: instance.location.clone() })
            }
        }
    }

    /// Fetches an instance. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails with [`EngineError::MemberDown`] if the instance is on an offline member.
    pub async fn instance(&self, name: &InstanceName) -> Result<Option<Tagged<Instance>>, EngineError> {
        let poller = Poller::new(READY_TIMEOUT, POLL_INTERVAL);
        loop {
            let down = async {
                loop {
                    tokio::time::sleep(MEMBER_CHECK_INTERVAL).await;
                    if let Some(member) = self.offline_member_of(name).await {
                        return member;
                    }
                }
            };
            let answer = tokio::select! {
                answer = self.with_quorum(self.client.instance(PROJECT, name.as_str())) => answer?,
                member = down => return Err(EngineError::MemberDown { name: name.clone(), member }),
            };
            match answer {
                Ok(instance) => return Ok(Some(instance)),
                Err(e) if e.is_not_found() => return Ok(None),
                Err(e) => match self.offline_member_of(name).await {
                    Some(member) => return Err(EngineError::MemberDown { name: name.clone(), member }),
                    // The instance's member is starting, or has just failed and is not yet marked offline.
                    None if e.is_not_ready() && poller.wait().await => {}
                    None => return Err(e.into()),
                },
            }
        }
    }
    /// Returns the name of the instance's cluster member if that member is offline. This lists all instances, because a
    /// request for a single instance does not work while its member is down.
    async fn offline_member_of(&self, name: &InstanceName) -> Option<String> {
        self.member.as_ref()?;
        let members = self.client.members().await.ok()?;
        let request = list(Scope::Project(PROJECT), Detail::Settings, None);
        let all: Vec<Instance> = self.client.list(&request).await.ok()?;
        let holder = all.into_iter().find(|i| i.name == name.as_str())?.location;
        members.iter().any(|m| m.server_name == holder && m.status == "Offline").then_some(holder)
    }
    /// Waits for the engine's running operations on an instance to finish. An operation continues after the script that
    /// started it is killed, and can still change the instance's state. Returns without an error if operations are
    /// still running after the shutdown timeout plus [`BUSY_TIMEOUT`].
    pub async fn wait_for_operations(&self, name: &InstanceName) -> Result<(), EngineError> {
        let poller = Poller::new(self.shutdown_timeout + BUSY_TIMEOUT, POLL_INTERVAL);
        loop {
            let all = self.with_quorum(self.client.operations(Scope::Project(PROJECT))).await??;
            // Consider only operations of the task class. Exec sessions have a different class and can run
            // indefinitely.
            let is_pending = |o: &OperationStatus| {
                o.class == "task" && o.is_in_progress() && o.affects_instance(name.as_str())
            };
            if !all.iter().any(is_pending) || !poller.wait().await {
                return Ok(());
            }
        }
    }
    /// Returns the host names to try for reaching another member: its member name, then its cluster address.
    pub async fn member_hosts(&self, member: &str) -> Result<Vec<String>, EngineError> {
        let url = self.client.member(member).await?.value.url;
        Ok(std::iter::once(member.to_owned()).chain(host_of(&url).map(str::to_owned)).collect())
    }
    /// Collects the server state that is needed to map a VM to an instance, and selects the storage pool.
    ///
    /// # Errors
    /// Fails if there is no `dir` pool and none can be created.
    pub async fn facts(&self, rc: &Lxdrc, vm: &Vm) -> Result<Facts, EngineError> {
        let profiles = self.with_quorum(self.client.profiles(PROJECT)).await??;
        let pools = self.with_quorum(self.client.storage_pools()).await??;
        let profile_name = vm.profile.as_deref().unwrap_or(DEFAULT_PROFILE);
        let profile = profiles.into_iter().find(|p| p.name == profile_name);
        let pool = match &rc.storage_pool {
            Some(name) => {
                let pool = pools.iter().find(|p| p.name == *name);
                let pool = pool.ok_or_else(|| EngineError::UnknownPool(name.clone()))?;
                if pool.driver != "dir" {
                    let (name, driver) = (name.clone(), pool.driver.clone());
                    return Err(EngineError::PoolDriver { name, driver });
                }
                name.clone()
            }
            None => {
                let is_dir = |name: &&String| pools.iter().any(|p| p.name == **name && is_usable(p));
                let profile_pool = profile
                    .iter()
                    .flat_map(|p| p.devices.values())
                    .filter(|d| d.get("path").is_some_and(|p| p == "/"))
                    .filter_map(|d| d.get("pool"))
                    .find(is_dir);
                let any = || pools.iter().find(|p| is_usable(p)).map(|p| &p.name);
                match profile_pool.or_else(any) {
                    Some(name) => name.clone(),
                    None => self.with_quorum(self.create_pool()).await?.map_err(EngineError::NoPool)?,
                }
            }
        };
        Ok(Facts {
            dialect: Some(self.client.dialect()),
            profile,
            pool,
            member: self.member.clone(),
            ..Facts::default()
        })
    }

    /// Creates [`DEFAULT_POOL`] on all members, and returns its name.
    async fn create_pool(&self) -> Result<String, Error> {
        let request = || requests::storage::create_pool(DEFAULT_POOL, "dir", &Config::new(), "");
        if self.member.is_some() {
            for member in self.client.members().await? {
                // This fails if an earlier or concurrent deploy has done it. The last request reports any other cause.
                let _ = self.client.send(&request().query("target", &member.server_name)).await;
            }
        }
        let created = self.client.send(&request()).await;
        if !self.client.storage_pools().await?.iter().any(|p| p.name == DEFAULT_POOL && is_usable(p)) {
            created?;
        }
        Ok(DEFAULT_POOL.to_owned())
    }

    /// Creates an empty, stopped instance without profiles on the local member.
    pub async fn create(&self, spec: &InstanceSpec) -> Result<(), EngineError> {
        // `NewInstance` cannot express an empty list of profiles.
        let body = json!({
            "name": spec.name, "source": {"type": "none"}, "config": spec.config, "devices": spec.devices, "profiles": [],
        });
        let mut request = Request::post("/1.0/instances", &body).query("project", PROJECT);
        if let Some(member) = &self.member {
            request = request.query("target", member);
        }
        self.with_quorum(self.client.run(&request, CREATE_TIMEOUT)).await??;
        Ok(())
    }
    /// Starts, stops or otherwise changes the state of an instance, and waits for the change to finish.
    pub async fn set_state(&self, name: &InstanceName, action: StateAction) -> Result<(), EngineError> {
        if action == StateAction::Start {
            self.guard_rootfs(name).await?;
        }
        let request = self.client.set_instance_state(PROJECT, name.as_str(), action, self.shutdown_timeout);
        self.with_quorum(request).await??;
        Ok(())
    }
    /// Protects the root filesystem from being unmounted by LXD. Call this before any request that starts the instance.
    /// See [`crate::disks::add_guard_mount`].
    pub async fn guard_rootfs(&self, name: &InstanceName) -> Result<(), EngineError> {
        if self.client.dialect() == Dialect::Lxd {
            let instance = self.client.instance(PROJECT, name.as_str()).await?.value;
            if let Some(pool) = root_pool(&instance) {
                crate::disks::add_guard_mount(&self.rootfs(pool, name))?;
            }
        }
        Ok(())
    }
    /// Sends the request of LXC's stop hook (main_callhook.go in both engines), and waits for the cleanup that it starts.
    /// Without it, the engine counts the instance's volume as in use and refuses to restore a snapshot.
    pub async fn run_stop_hook(&self, name: &InstanceName) -> Result<(), EngineError> {
        let hook = Request::get(format!("/internal/containers/{name}/onstop"));
        self.with_quorum(self.client.send(&hook.query("project", PROJECT).query("target", "stop"))).await??;
        let poller = Poller::new(BUSY_TIMEOUT, POLL_INTERVAL);
        let is_stopped = |found: Tagged<Instance>| Status::of(&found.value) == Status::Stopped;
        while !self.instance(name).await?.is_none_or(is_stopped) && poller.wait().await {}
        Ok(())
    }
    /// Sets whether monitoring reports the instance.
    pub async fn set_visibility(
        &self,
        name: &InstanceName,
        visibility: Visibility,
    ) -> Result<(), EngineError> {
        self.patch(name, &Config::from([(STATUS_KEY.to_owned(), visibility.value().to_owned())])).await
    }
    /// Merges `config` into the instance's configuration.
    pub async fn patch(&self, name: &InstanceName, config: &Config) -> Result<(), EngineError> {
        let patch =
            async || self.client.patch_instance(PROJECT, name.as_str(), config, &Devices::new()).await;
        Ok(self.with_quorum(retry_while_busy(patch)).await??)
    }
    /// Updates an instance's configuration and devices in one request, preserving concurrent changes by other clients.
    pub async fn change(
        &self,
        name: &InstanceName,
        change: impl Fn(&mut Config, &mut Devices),
    ) -> Result<(), EngineError> {
        let changed = |current: &Instance| {
            let mut put = current.writable();
            change(&mut put.config, &mut put.devices);
            put
        };
        let change =
            retry_while_busy(async || self.client.change_instance(PROJECT, name.as_str(), &changed).await);
        Ok(self.with_quorum(change).await??)
    }
    /// Returns the first errors from the LXC log of an instance that failed to start.
    pub async fn start_errors(&self, name: &InstanceName) -> Vec<String> {
        let log = self.lxc_log(name).await;
        let errors = log.lines().filter(|l| l.contains(" ERROR ")).map(str::to_owned);
        errors.take(MAX_LOG_ERRORS).collect()
    }
    /// Returns true if the latest start of an instance failed in LXC.
    pub async fn has_failed_start(&self, name: &InstanceName) -> bool {
        self.lxc_log(name).await.contains("Failed to spawn container")
    }
    /// Returns the LXC log of an instance's latest start, which is empty if it cannot be read.
    async fn lxc_log(&self, name: &InstanceName) -> String {
        let log = self.client.instance_log(PROJECT, name.as_str(), "lxc.log", MAX_LOG_BYTES).await;
        log.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }
}

/// Waits until the engine can reach the cluster database, and fails early if the cluster has lost quorum. The member
/// list is cached in the file `cache`, because the engine cannot list members without quorum.
async fn require_database(
    client: &Client,
    fingerprint: String,
    cache: &Path,
) -> Result<MemberList, EngineError> {
    let known = MemberList::read(cache);
    let members = retry_until_ready(async || client.members().await);
    let members = with_quorum_check(async || known.probe_with_retry().await, members).await??;
    let known = MemberList { fingerprint, members: members.iter().map(KnownMember::from_member).collect() };
    // Ignore write errors. The cache only provides member names for a later error message.
    let _ = known.write(cache);
    Ok(known)
}

/// Retries a request for up to [`READY_TIMEOUT`] while the engine is starting or its cluster is electing a leader.
async fn retry_until_ready<T>(request: impl AsyncFn() -> Result<T, Error>) -> Result<T, EngineError> {
    let result = Poller::new(READY_TIMEOUT, POLL_INTERVAL)
        .retry(|| async { request().await }, Error::is_not_ready)
        .await;
    result.map_err(|e| if e.is_not_ready() { EngineError::NotReady(e) } else { e.into() })
}

/// Retries a request while the engine reports the instance as busy. That happens shortly after a stop completes and
/// during cleanup after a failed start. Neither phase is an operation that a client can wait for.
async fn retry_while_busy<T>(request: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    Poller::new(BUSY_TIMEOUT, POLL_INTERVAL).retry(|| async { request().await }, Error::is_busy).await
}

/// Returns the storage pool of an instance's root device.
pub fn root_pool(instance: &Instance) -> Option<&str> {
    let devices = instance.expanded_devices.values().chain(instance.devices.values());
    devices
        .filter(|d| d.get("path").is_some_and(|p| p == "/"))
        .find_map(|d| d.get("pool"))
        .map(String::as_str)
}

/// Extracts the host from `https://host:port`.
fn host_of(url: &str) -> Option<&str> {
    let (host, _) = url.strip_prefix("https://")?.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then_some(host)
}

/// Parses the VM document stored in an instance's configuration. Returns `None` if there is none, which means that
/// OpenNebula did not create the instance.
pub fn stored_document(
    instance: &Instance,
    name: &InstanceName,
) -> Result<Option<(Vm, String)>, EngineError> {
    let Some(packed) = instance.config.get(DOCUMENT_KEY).filter(|v| !v.is_empty()) else { return Ok(None) };
    let text = base64::engine::general_purpose::STANDARD.decode(packed).ok();
    let text = text.and_then(|t| String::from_utf8(t).ok()).unwrap_or_default();
    let read =
        document::read(&text).map_err(|source| EngineError::StoredDocument { name: name.clone(), source })?;
    Ok(Some(read))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_busy_errors_are_retried() {
        let refused =
            |message: &str| Error::Api { request: "PATCH".into(), code: 500, message: message.into() };
        let answers = std::cell::RefCell::new(vec![
            Err(refused("no such profile")),
            Ok(7),
            Err(refused("Instance is busy running a \"stop\" operation")),
            Err(refused("Instance is busy running a \"stop\" operation")),
        ]);
        let request = async || answers.borrow_mut().pop().unwrap();
        assert_eq!(retry_while_busy(request).await.unwrap(), 7);
        assert!(retry_while_busy(request).await.unwrap_err().to_string().ends_with("no such profile"));
        assert!(answers.borrow().is_empty());
    }

    #[test]
    fn host_is_extracted_from_member_url() {
        assert_eq!(host_of("https://10.0.0.2:8443"), Some("10.0.0.2"));
        assert_eq!(host_of("https://[fd00::2]:8443"), Some("fd00::2"));
        assert_eq!(host_of(""), None);
    }
}
