//! Manages Incus and LXD through the API on their Unix socket.
//!
//! [`bootstrap`] forms or joins a cluster by observing the engine, computing a [`plan`] and applying it. [`journal`]
//! and [`reset`] recover from interruptions: after a failed join the engine is reset, so that the next join starts from
//! a clean server. [`pressure`] reacts to low memory. The daemon process itself is run by the service supervisor.

mod access;
mod apparmor;
mod apply;
mod autostart;
mod bootstrap;
mod certificate;
mod containers;
mod daemon;
mod disk;
mod error;
mod event_hubs;
mod exits;
mod failed_copies;
mod half_join;
mod journal;
mod members;
mod moves;
mod plan;
mod pool_disks;
mod preseed;
mod pressure;
mod recovery;
mod reset;
mod retry;
mod scalars;
mod shutdown;
mod stale_role;
mod succession;

pub use error::IncusError;
use journal::{Journal, Phase};
use members::{MemberRef, Removal};
use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use stead_core::NodeName;
use stead_incus::{
    Client, Dialect, Endpoint, Error, requests,
    types::{Member, Server},
};
use stead_init::engine::{Engine, EngineError, EngineFuture, join_timeouts::JoinTimeouts};
use stead_init::{
    handle::Handle,
    services::Supervisor,
    sys::{blocking::blocking, command},
};
use stead_os::chain;
use stead_spec::{
    agent::{
        Access, AccessRequest, EngineState, EngineStatus, EventKind, InstanceStatus, JoinRequest,
        JoinTokenRequest, RemoveMemberRequest, ResetRequest, RestoreMemberRequest, Token,
    },
    node::EngineSpec,
};
use tokio::{
    sync::{Mutex as AsyncMutex, Notify},
    time::{Instant, sleep, timeout},
};

/// Poll interval while the engine starts or forms a cluster, where latency matters and requests are cheap.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(4);
/// Poll interval in the steady state.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between polls is at least this many times the last poll's duration. Each poll queries the cluster
/// database, which would otherwise saturate emulated members.
const POLL_BACKOFF_FACTOR: u32 = 15;
/// The shortest poll interval while a restarted member comes back online. Rolling updates wait for the member.
const REJOIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long after startup `REJOIN_POLL_INTERVAL` is used. A member that is not online by then is waiting for other
/// members.
const REJOIN_PERIOD: Duration = Duration::from_secs(30);
/// Timeout for reading the engine's state. A healthy engine takes milliseconds; one without quorum never responds.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a status request waits for a join that is in progress. This wait plus two engine requests must fit within
/// the agent API's ten-second timeout.
const JOIN_WAIT: Duration = Duration::from_secs(3);
/// How long `join` waits for the API of an engine that is still starting.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a new member to come online. That happens with its first heartbeat, which takes at most ten
/// seconds.
const ONLINE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for deleting the leftovers of a failed copy.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The name that a server reports before it has one in the cluster.
const UNNAMED: &str = "none";
/// Role that the engine assigns to the database leader.
const LEADER: &str = "database-leader";

/// Returns a closure that wraps an API error with the action that failed.
fn engine(action: &'static str) -> impl FnOnce(Error) -> IncusError {
    move |source| IncusError::Engine { action, source }
}
fn step(action: &'static str) -> impl FnOnce(apply::ApplyError) -> IncusError {
    move |source| IncusError::Step { action, source }
}

/// The manager of an Incus or LXD daemon.
#[derive(Debug)]
pub struct Incus {
    spec: EngineSpec,
    node: NodeName,
    handle: Handle,
    socket: PathBuf,
    /// The engine's state directory.
    directory: PathBuf,
    /// `/dev` and `/sys`.
    dev: PathBuf,
    sys: PathBuf,
    journal: Journal,
    client: Client,
    state: Mutex<EngineStatus>,
    features: containers::Detector,
    /// Held while this engine's own membership changes.
    forming: AsyncMutex<()>,
    join_timeouts: JoinTimeouts,
    /// Held while another member is removed or restored, which may outlive the request.
    removing: AsyncMutex<()>,
    /// Held while instances are being stopped, so that a repeated request waits for the first to finish.
    stopping: AsyncMutex<()>,
    /// Whether the instances have been stopped on request.
    instances_stopped: AtomicBool,
    /// Signalled when the instances of a recovered pool can be started.
    recovered: Notify,
    /// The node's services, once they have been started.
    services: OnceLock<Supervisor>,
}

impl Incus {
    /// Creates the manager, using the dialect's standard socket and state directory.
    pub fn new(
        spec: EngineSpec,
        dialect: Dialect,
        node: NodeName,
        handle: Handle,
    ) -> Result<Arc<Self>, Error> {
        let facts = dialect.facts();
        let (socket, directory) = (PathBuf::from(facts.node_socket()), PathBuf::from(facts.directory));
        Ok(Arc::new(Self {
            state: Mutex::new(EngineStatus {
                kind: spec.kind,
                state: EngineState::Starting,
                version: None,
                detail: None,
                certificate: None,
                is_leader: false,
                failed_permanently: false,
                containers: None,
                crash_loop: None,
                api_unavailable: false,
            }),
            features: containers::Detector::new(handle.log_dir().join(format!("{}.log", facts.daemon))),
            journal: Journal::new(&directory),
            client: Client::new(dialect, Endpoint::Unix(socket.clone()))?,
            spec,
            node,
            handle,
            socket,
            directory,
            services: OnceLock::new(),
            dev: "/dev".into(),
            sys: "/sys".into(),
            forming: AsyncMutex::new(()),
            join_timeouts: JoinTimeouts::default(),
            removing: AsyncMutex::new(()),
            stopping: AsyncMutex::new(()),
            instances_stopped: AtomicBool::new(false),
            recovered: Notify::new(),
        }))
    }

    /// Prepares for the daemon's start: records a first start, writes the certificate and links the storage disk.
    /// Blocks on I/O.
    fn prepare_state(&self) {
        if let Err(e) = self.reset_if_first_start_interrupted() {
            self.handle.warn(format!("engine: cannot prepare the first start: {}", chain(&e)));
        }
        if let Err(e) = self.prepare_recovery() {
            self.handle.warn(format!("engine: cannot check the storage disk for a pool to recover: {e}"));
        }
        if let Err(e) = certificate::ensure(&self.directory, self.node.as_str()) {
            // Not fatal: the engine then generates its own certificate.
            self.handle.warn(format!("engine: cannot create the server certificate: {e}"));
        }
        if let Some(device) = self.device()
            && let Some(uuid) = disk::btrfs_uuid(&device)
            && let Err(e) = disk::link_by_uuid(&uuid, &device, &self.dev)
        {
            self.handle
                .warn(format!("engine: cannot link storage disk {} by its UUID: {e}", device.display()));
        }
    }

    /// Bootstraps the engine and then monitors it until the node stops.
    async fn manage(&self) {
        let work = async {
            self.bootstrap().await;
            tokio::join!(
                self.poll_status(),
                self.relieve_memory_pressure(),
                self.restart_missed(),
                self.correct_stale_role(),
                self.start_recovered()
            );
        };
        tokio::select! {
            () = work => {}
            _ = self.handle.stop_requested() => {}
        }
    }

    /// Refreshes the status forever.
    async fn poll_status(&self) {
        let start = Instant::now();
        loop {
            if self.is_unfinished() && self.forming.try_lock().is_ok() {
                // A join failed and the engine could not be reset.
                self.bootstrap().await;
            }
            let polled_at = Instant::now();
            self.try_refresh().await;
            let took = polled_at.elapsed();
            let pause = match self.cached_status().state {
                EngineState::Offline if start.elapsed() < REJOIN_PERIOD => {
                    (took * POLL_BACKOFF_FACTOR).clamp(REJOIN_POLL_INTERVAL, POLL_INTERVAL)
                }
                EngineState::Online | EngineState::Waiting => POLL_INTERVAL.max(took * POLL_BACKOFF_FACTOR),
                _ => POLL_INTERVAL,
            };
            sleep(pause).await;
        }
    }

    fn cached_status(&self) -> EngineStatus {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn fresh_status(&self) -> EngineStatus {
        if let Ok(_settled) = timeout(JOIN_WAIT, self.forming.lock()).await {
            self.refresh().await;
        }
        self.cached_status()
    }

    async fn create_join_token(&self, request: &JoinTokenRequest) -> Result<Token, IncusError> {
        let JoinTokenRequest { member, address, control_plane: _, replaces } = request;
        let target = MemberRef { name: member.as_str(), address: *address };
        members::remove_stale(&self.client, target, *replaces).await?;
        let token = self.client.join_token(member.as_str()).await.map_err(engine("request a join token"))?;
        Ok(Token { token: token.encode() })
    }

    async fn join_with_token(&self, token: &Token) -> Result<EngineStatus, IncusError> {
        let _forming = self.forming.lock().await;
        let server = self.await_api(START_TIMEOUT).await?;
        if !server.environment.server_clustered {
            let joined = self.join_with(&server, &token.token).await;
            if let Err(e) = joined {
                self.set(EngineState::Waiting, Some(format!("the last join failed: {}", chain(&e))));
                self.handle.event(EventKind::Engine, format!("engine: join failed: {}", chain(&e)));
                return Err(e);
            }
        }
        self.await_online(ONLINE_TIMEOUT).await?;
        self.record_joined().await?;
        if let Err(e) = event_hubs::assign(&self.client).await {
            // Not fatal: joins are merely slower without hubs, and the next join retries.
            self.handle.warn(format!("engine: cannot assign event hubs: {}", chain(&e)));
        }
        self.refresh().await;
        Ok(self.cached_status())
    }

    async fn instances(&self) -> Result<Vec<InstanceStatus>, IncusError> {
        let found = self.client.instances().await.map_err(engine("list instances"))?;
        Ok(found
            .into_iter()
            .map(|i| InstanceStatus {
                empty_dir: false,
                addresses: i.global_addresses(),
                node: if i.location == "none" { self.node.to_string() } else { i.location },
                name: match i.project.as_str() {
                    "" | "default" => i.name,
                    project => format!("{project}/{}", i.name),
                },
                state: i.status,
            })
            .collect())
    }

    /// Deletes the leftovers of failed copies from this member's pools. The member must be empty.
    async fn sweep_pools(&self) {
        let directory = self.directory.clone();
        let found = blocking(move || failed_copies::copy_leftovers(&directory)).await;
        let leftovers = found.unwrap_or_else(|e| {
            self.handle
                .warn(format!("engine: cannot scan the storage pools for leftovers of failed copies: {e}"));
            Vec::new()
        });
        for leftover in leftovers {
            for program in failed_copies::removal_commands(&leftover) {
                if let Err(e) = command::run(&program, CLEANUP_TIMEOUT, self.handle.reaper()).await {
                    self.handle
                        .warn(format!("engine: cannot delete the leftovers of a failed copy: {}", chain(&e)));
                }
            }
        }
    }

    fn set(&self, state: EngineState, detail: Option<String>) {
        let mut s = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        s.state = state;
        s.detail = detail;
        s.is_leader = false;
        s.failed_permanently = false;
    }

    /// Sets the status of an online or evacuated member.
    fn set_member(&self, state: EngineState, member: &Member) {
        let mut s = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        s.state = state;
        s.detail = None;
        s.is_leader = member.roles.iter().any(|r| r == LEADER);
        s.failed_permanently = false;
    }

    /// Reports a failure that retrying cannot fix.
    fn set_refused(&self, reason: String) {
        self.set(EngineState::Failed, Some(reason));
        self.state.lock().unwrap_or_else(PoisonError::into_inner).failed_permanently = true;
    }

    async fn record_server_info(&self, server: &Server) {
        let containers = self.features.detect(server.environment.server_pid, &self.handle).await;
        let mut s = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let e = &server.environment;
        s.containers = Some(containers);
        s.version = Some(e.server_version.clone()).filter(|v| !v.is_empty());
        s.certificate = Some(e.certificate.clone()).filter(|c| !c.is_empty());
    }

    /// Writes the journal and syncs it to disk.
    async fn write_journal(&self, phase: Phase) -> Result<(), IncusError> {
        let journal = self.journal.clone();
        let written = blocking(move || journal.write(phase)).await;
        written.map_err(|source| IncusError::Journal { directory: self.directory.clone(), source })
    }

    /// Returns the storage disk's device, if the spec names one and it is attached.
    fn device(&self) -> Option<PathBuf> {
        disk::find(self.spec.storage_disk.as_deref()?, &self.dev, &self.sys)
    }

    async fn get_server(&self) -> Result<Server, Error> {
        self.client.fetch(&requests::server::get().with_timeout(STATUS_TIMEOUT)).await
    }

    async fn own_member(&self) -> Result<Member, Error> {
        let get_member = async |name: &str| {
            self.client.fetch::<Member>(&requests::cluster::member(name).with_timeout(STATUS_TIMEOUT)).await
        };
        let found = match get_member(self.node.as_str()).await {
            Ok(member) if members::is_at(&member, self.spec.address) => return Ok(member),
            Err(e) if !e.is_not_found() => return Err(e),
            found => found,
        };
        match self.get_server().await?.environment.server_name.as_str() {
            // Bootstrap was interrupted before the server was given its member name, and the server will never get one.
            UNNAMED if found.is_err() => found,
            // The member was renamed in the engine, so use the name that the server reports.
            name => get_member(name).await,
        }
    }

    async fn record_joined(&self) -> Result<(), IncusError> {
        if self.journal.read() != Phase::Member {
            let directory = self.directory.clone();
            pool_disks::release(&directory).map_err(|source| IncusError::Journal { directory, source })?;
            self.write_journal(Phase::Member).await?;
            self.handle.event(EventKind::Engine, "engine: online as a cluster member");
        }
        self.finish_recovery().await
    }

    async fn record_removed(&self) -> Result<(), IncusError> {
        if self.journal.read() != Phase::Removed {
            self.handle.event(EventKind::Engine, "engine: no longer a member of its cluster");
            self.write_journal(Phase::Removed).await?;
        }
        self.set(EngineState::Waiting, Some("removed from its cluster; waiting for a join token".into()));
        Ok(())
    }

    /// Refreshes the status, unless the membership is changing.
    async fn try_refresh(&self) {
        if let Ok(_settled) = self.forming.try_lock() {
            self.refresh().await;
        }
    }

    async fn refresh(&self) {
        match self.get_server().await {
            Err(Error::Connect { .. }) => {
                self.set(EngineState::Starting, Some("the engine is not running".into()));
            }
            Err(e) => self.set(EngineState::Offline, Some(chain(&e))),
            Ok(server) => {
                self.record_server_info(&server).await;
                if server.environment.server_clustered {
                    self.refresh_member().await;
                } else if matches!(self.journal.read(), Phase::Member | Phase::Removed) {
                    if let Err(e) = self.record_removed().await {
                        self.set(EngineState::Failed, Some(chain(&e)));
                    }
                } else if self.cached_status().state != EngineState::Waiting {
                    self.set(EngineState::Waiting, Some("waiting for a join token".into()));
                }
            }
        }
    }

    async fn refresh_member(&self) {
        match self.own_member().await {
            Ok(m) if is_online(&m) => match self.record_joined().await {
                // Without the recovered pool, the member's instances would have no data.
                Err(e) if self.recovery_source().is_some() => self.set(EngineState::Failed, Some(chain(&e))),
                joined => {
                    if let Err(e) = joined {
                        self.handle.warn(chain(&e));
                    }
                    self.set_member(EngineState::Online, &m);
                }
            },
            Ok(m) if m.status == "Evacuated" => self.set_member(EngineState::Evacuated, &m),
            Ok(m) => self.set(EngineState::Offline, Some(m.message).filter(|s| !s.is_empty())),
            Err(e) => self.set(EngineState::Offline, Some(chain(&e))),
        }
    }
}

fn is_online(member: &Member) -> bool {
    member.status == "Online"
}

impl Engine for Incus {
    fn prepare(self: Arc<Self>) -> EngineFuture<'static, ()> {
        Box::pin(blocking(move || {
            if let Err(e) = apparmor::pin_features() {
                self.handle.warn(format!("engine: cannot configure the AppArmor parser: {e}"));
            }
            self.prepare_state();
        }))
    }
    fn run(self: Arc<Self>, services: Supervisor) -> EngineFuture<'static, ()> {
        self.services.get_or_init(|| services);
        tokio::spawn(exits::record(self.handle.clone(), self.spec.kind, self.directory.clone()));
        Box::pin(async move { self.manage().await })
    }
    fn status(&self) -> EngineStatus {
        self.cached_status()
    }
    fn status_now(&self) -> EngineFuture<'_, EngineStatus> {
        Box::pin(self.fresh_status())
    }
    fn join_token<'a>(
        &'a self,
        request: &'a JoinTokenRequest,
    ) -> EngineFuture<'a, Result<Token, EngineError>> {
        Box::pin(async { self.create_join_token(request).await.map_err(EngineError::new) })
    }
    fn join<'a>(&'a self, request: &'a JoinRequest) -> EngineFuture<'a, Result<EngineStatus, EngineError>> {
        Box::pin(async { self.join_with_token(&request.token).await.map_err(EngineError::new) })
    }
    fn remove<'a>(&'a self, request: &'a RemoveMemberRequest) -> EngineFuture<'a, Result<(), EngineError>> {
        Box::pin(async {
            let _one_at_a_time = self.removing.lock().await;
            let target = MemberRef { name: request.member.as_str(), address: request.address };
            if request.drain_only {
                members::drain(&self.client, target).await.map_err(EngineError::new)?;
                if request.member == self.node {
                    self.sweep_pools().await;
                }
                return Ok(());
            }
            let removal = match (request.force, request.if_unused) {
                (false, _) => Removal::Evacuate,
                (true, true) => Removal::IfUnused,
                (true, false) => Removal::Force,
            };
            members::remove(&self.client, target, removal).await.map_err(EngineError::new)
        })
    }
    fn check_removal<'a>(
        &'a self,
        request: &'a RemoveMemberRequest,
    ) -> EngineFuture<'a, Result<Vec<String>, EngineError>> {
        let target = MemberRef { name: request.member.as_str(), address: request.address };
        Box::pin(async move { members::obstacles(&self.client, target).await.map_err(EngineError::new) })
    }
    fn restore<'a>(&'a self, request: &'a RestoreMemberRequest) -> EngineFuture<'a, Result<(), EngineError>> {
        Box::pin(async {
            let _one_at_a_time = self.removing.lock().await;
            let target = MemberRef { name: request.member.as_str(), address: request.address };
            members::restore(&self.client, target).await.map_err(EngineError::new)
        })
    }
    fn reset<'a>(&'a self, request: &'a ResetRequest) -> EngineFuture<'a, Result<(), EngineError>> {
        Box::pin(async {
            if request.from_backup {
                return Err(EngineError::unsupported("be reset to a backup"));
            }
            self.discard_membership().await.map_err(EngineError::new)
        })
    }
    fn stop_workloads(&self) -> EngineFuture<'_, Result<(), EngineError>> {
        Box::pin(async {
            let _one_at_a_time = self.stopping.lock().await;
            let server = self.get_server().await.map_err(engine("read this member's server info"));
            let member = server.map_err(EngineError::new)?.environment.server_name;
            self.record_running(&member).await.map_err(EngineError::new)?;
            self.instances_stopped.store(true, Ordering::Relaxed);
            shutdown::stop_instances(&self.client, &member).await.map_err(EngineError::new)
        })
    }
    fn stop_services(&self, timeout: Duration) -> EngineFuture<'_, Result<(), EngineError>> {
        Box::pin(async move {
            if let Some(services) = self.services.get() {
                services.stop(std::time::Instant::now() + timeout).await;
            }
            Ok(())
        })
    }
    fn before_shutdown(&self) -> EngineFuture<'_, Result<(), EngineError>> {
        Box::pin(async {
            if self.instances_stopped.load(Ordering::Relaxed)
                || self.cached_status().state != EngineState::Online
            {
                return Ok(());
            }
            let server = self.get_server().await.map_err(engine("read this member's server info"));
            let member = server.map_err(EngineError::new)?.environment.server_name;
            self.record_running(&member).await.map_err(EngineError::new)
        })
    }
    fn workloads(&self) -> EngineFuture<'_, Result<Vec<InstanceStatus>, EngineError>> {
        Box::pin(async { self.instances().await.map_err(EngineError::new) })
    }
    fn trust_token<'a>(&'a self, client: &'a str) -> EngineFuture<'a, Result<Token, EngineError>> {
        Box::pin(async {
            let token = self.client.trust_token(client).await.map_err(engine("request a trust token"));
            Ok(Token { token: token.map_err(EngineError::new)?.encode() })
        })
    }
    fn access<'a>(&'a self, request: &'a AccessRequest) -> EngineFuture<'a, Result<Access, EngineError>> {
        Box::pin(async { access::grant(&self.client, request).await.map_err(EngineError::new) })
    }
}
