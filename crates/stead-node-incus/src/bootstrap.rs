//! Sets up a started daemon until it is a cluster member or is waiting for a join token. Bootstrap can be interrupted
//! at any point, and recovers when it runs again.

use super::{
    FAST_POLL_INTERVAL, Incus, IncusError, ONLINE_TIMEOUT, STATUS_TIMEOUT, apply, chain, daemon, disk,
    engine, half_join, is_online, journal::Phase, members, plan, pool_disks, preseed, preseed::Preseed,
    reset, scalars::ScalarRules, step,
};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use stead_incus::{
    Error, JoinToken, client::OPERATION_TIMEOUT, requests, requests::cluster::Join, types::Server,
};
use stead_init::sys::files;
use stead_os::poll::{Poller, backoff};
use stead_spec::{
    agent::{EngineState, EventKind},
    node::EngineRole,
};
use tokio::time::{Instant, sleep, timeout};

/// A partially initialised engine that makes no progress for this long is reset, and the timeout doubles for the next
/// attempt. Under emulation a daemon takes 30 s to start responding.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);
/// Initial and maximum backoff after a failure.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

impl Incus {
    fn attached_device(&self) -> Result<Option<PathBuf>, IncusError> {
        match (&self.spec.storage_disk, self.device()) {
            (Some(serial), None) => Err(IncusError::NoDisk(serial.clone())),
            // During recovery the engine must not format or wipe the disk.
            (_, device) => Ok(device.filter(|_| self.recovery_source().is_none())),
        }
    }
    fn desired_preseed(&self, server: &Server, device: Option<&Path>) -> Result<Preseed, IncusError> {
        let source = self.recovery_source().or(device).map(|d| d.to_string_lossy().into_owned());
        let readings = ScalarRules::for_engine(self.client.dialect(), &server.environment.server_version);
        Ok(preseed::desired(&self.spec, source.as_deref(), readings)?)
    }

    /// Records that the engine is about to start for the first time. If an earlier first start was interrupted,
    /// discards the state that it left. With that state, the daemon could hang on a half-created database, or treat a
    /// pool as created although its disk was never formatted.
    ///
    /// Call this before the daemon starts. Blocks on I/O.
    pub(super) fn reset_if_first_start_interrupted(&self) -> Result<(), IncusError> {
        let journal = |source| IncusError::Journal { directory: self.directory.clone(), source };
        // A join may have been interrupted.
        files::sync_new_files(&self.directory, false);
        self.journal.record_first_start().map_err(journal)?;
        let is_unused = match self.journal.read() {
            Phase::Starting => true,
            Phase::Initialising => self.has_no_data(),
            Phase::Joining => return half_join::prepare_start(&self.directory, &self.node).map_err(journal),
            _ => false,
        };
        if is_unused && self.directory.join("database").exists() {
            self.handle.event(EventKind::Engine, "engine: the first start was interrupted: starting over");
            reset::discard(&self.directory)?;
            self.journal.write(Phase::Starting).map_err(journal)?;
        }
        Ok(())
    }

    /// Returns whether the state directory and the storage disk hold no instance, image or volume data.
    fn has_no_data(&self) -> bool {
        let mut pools = reset::entries(&self.directory.join("storage-pools")).into_iter();
        pools.all(|pool| disk::only_directories(&pool).unwrap_or(false))
            && self.device().is_none_or(|device| disk::has_no_data(&device, &self.directory).unwrap_or(false))
    }

    /// Retries until the engine is a cluster member or is waiting for a join token.
    pub(super) async fn bootstrap(&self) {
        let (mut pause, mut limit) = (RETRY.0, STALL_TIMEOUT);
        let mut last = String::new();
        loop {
            match self.try_bootstrap(&mut limit).await {
                Ok(()) => return,
                Err(e) => {
                    let reason = chain(&e);
                    if reason != last {
                        self.handle.event(EventKind::Engine, format!("engine: {reason}"));
                        last.clone_from(&reason);
                    }
                    if e.is_permanent() {
                        self.set_refused(reason);
                        // Retry quickly, so that `up` does not see a stale error after the operator fixes the cause.
                        pause = RETRY.0;
                    } else {
                        self.set(EngineState::Failed, Some(reason));
                    }
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(RETRY.1);
        }
    }

    async fn try_bootstrap(&self, limit: &mut Duration) -> Result<(), IncusError> {
        let _forming = self.forming.lock().await;
        let version = self.journal.check_version();
        version.map_err(|source| IncusError::Journal { directory: self.directory.clone(), source })?;
        while self.is_unfinished() {
            let watch = async {
                match self.journal.read() {
                    // The first start has no timeout while the daemon keeps running. The timeout begins only if the
                    // daemon exits.
                    Phase::Starting => daemon::await_failure_after_exit(&self.directory, *limit).await,
                    _ => daemon::await_failure(&self.directory, *limit).await,
                }
            };
            let what = tokio::select! {
                () = self.await_formed() => break,
                what = watch => what,
            };
            *limit *= 2;
            self.handle.event(
                EventKind::Engine,
                format!("engine: bootstrap was interrupted and the daemon {what}: starting over"),
            );
            self.reset_engine().await?;
        }
        let server = self.await_api(Duration::MAX).await?;
        let is_half_joined = server.environment.server_clustered
            && self.journal.read() == Phase::Joining
            && half_join::is_marked(&self.own_member().await.map_err(engine("read the member"))?);
        if is_half_joined {
            members::remove_now(&self.client, self.node.as_str(), true).await?;
        } else if server.environment.server_clustered {
            // For an established member, the status poller reports whether it is online.
            if self.is_unfinished() {
                self.await_online(ONLINE_TIMEOUT).await?;
                if self.journal.read() == Phase::Initialising {
                    self.apply_init_plan(&server).await?;
                }
            }
            return self.record_joined().await;
        }
        match (self.spec.role, self.journal.read()) {
            (_, Phase::Joining) => {
                // The database may hold a partial join, and creating a new one takes only a second.
                self.handle.event(EventKind::Engine, "engine: a join was interrupted: starting over");
                self.reset_engine().await?;
                self.await_api(Duration::MAX).await?;
                self.await_token().await
            }
            (_, Phase::Member | Phase::Removed) => self.record_removed().await,
            (EngineRole::Init, _) => self.initialise(&server).await,
            _ => self.await_token().await,
        }
    }

    async fn await_token(&self) -> Result<(), IncusError> {
        if self.journal.read() == Phase::Removed {
            return self.record_removed().await;
        }
        self.write_journal(Phase::Fresh).await?;
        self.set(EngineState::Waiting, Some("waiting for a join token".into()));
        Ok(())
    }

    /// Returns whether bootstrap has started but not yet succeeded.
    pub(super) fn is_unfinished(&self) -> bool {
        matches!(self.journal.read(), Phase::Starting | Phase::Initialising | Phase::Joining)
    }

    /// Resets the engine to its initial state. The supervisor then restarts the daemon.
    async fn reset_engine(&self) -> Result<(), IncusError> {
        // A node with the `init` role joins a cluster only after it has been removed from it. If that join is reset,
        // the node must not form a separate cluster.
        let then = match (self.spec.role, self.journal.read()) {
            (EngineRole::Init, Phase::Joining) => Phase::Removed,
            _ => Phase::Starting,
        };
        reset::reset(&self.socket, &self.directory).await?;
        self.write_journal(then).await
    }

    /// Finishes a removal that was interrupted after the cluster had dropped this member. The engine would otherwise look
    /// for its cluster forever. Refuses if this node has data, and does nothing unless it is a member that is not online.
    ///
    /// This cannot wait for `forming`: after a boot, the bootstrap holds that lock until the engine has found its cluster.
    pub(super) async fn discard_membership(&self) -> Result<(), IncusError> {
        use EngineState::{Failed, Offline, Starting};
        if self.journal.read() != Phase::Member
            || !matches!(self.cached_status().state, Starting | Offline | Failed)
        {
            return Ok(());
        }
        if !self.has_no_data() {
            return Err(reset::ResetError::InUse(self.directory.join("storage-pools")).into());
        }
        reset::reset(&self.socket, &self.directory).await?;
        self.record_removed().await
    }

    /// Waits until the engine reports that it is not clustered, an online member, or one that has to leave.
    async fn await_formed(&self) {
        let start = Instant::now();
        loop {
            if let Ok(server) = self.get_server().await {
                if !server.environment.server_clustered {
                    return;
                }
                if self.own_member().await.is_ok_and(|m| is_online(&m) || half_join::is_marked(&m)) {
                    return;
                }
            }
            sleep(backoff(FAST_POLL_INTERVAL, start.elapsed())).await;
        }
    }

    async fn initialise(&self, server: &Server) -> Result<(), IncusError> {
        self.set(EngineState::Forming, None);
        self.apply_init_plan(server).await?;
        if let Err(e) = self.replace_cluster_certificate().await {
            // Not fatal: the certificate that the engine generated also works, but its TLS handshakes use more CPU.
            self.handle.warn(format!("engine: {}", chain(&e)));
        }
        self.await_online(ONLINE_TIMEOUT).await?;
        self.record_joined().await
    }

    /// Applies the remaining steps that make this node the first member of a cluster.
    async fn apply_init_plan(&self, server: &Server) -> Result<(), IncusError> {
        let device = self.attached_device()?;
        let desired = self.desired_preseed(server, device.as_deref())?;
        let observed = apply::observe(&self.client, server, device.as_deref(), &self.directory)
            .await
            .map_err(step("read the engine's state"))?;
        let steps = plan::init(&desired, self.node.as_str(), &observed)?;
        if !observed.clustered {
            pool_disks::claim(&desired, &observed.pools, device.as_deref(), &self.directory).await?;
            self.write_journal(Phase::Initialising).await?;
            self.handle.event(EventKind::Engine, "engine: initialising");
        }
        for s in &steps {
            let done = self.with_disk_link(device.as_deref(), apply::apply(&self.client, s)).await;
            if let Err(e) = done {
                let broken = matches!(s, plan::Step::Bootstrap { .. });
                if broken {
                    self.reset_engine().await?;
                }
                return Err(IncusError::Step { action: action_of(s), source: e });
            }
        }
        Ok(())
    }

    /// Replaces the engine-generated cluster certificate with a P-256 one, before other members join.
    async fn replace_cluster_certificate(&self) -> Result<(), IncusError> {
        let generated =
            stead_agent::pki::engine_identity(self.node.as_str()).map_err(IncusError::Certificate)?;
        let request = requests::cluster::set_certificate(&generated.certificate_pem, &generated.key_pem);
        self.client
            .run(&request, STATUS_TIMEOUT)
            .await
            .map(drop)
            .map_err(engine("replace the cluster's certificate"))
    }

    pub(super) async fn join_with(&self, server: &Server, text: &str) -> Result<(), IncusError> {
        let token = JoinToken::decode(text)?;
        if token.server_name != self.node.as_str() {
            return Err(IncusError::OtherName { token_name: token.server_name, node: self.node.to_string() });
        }
        self.set(EngineState::Forming, None);
        let device = self.attached_device()?;
        let desired = self.desired_preseed(server, device.as_deref())?;
        let (_, certificate) = tokio::try_join!(self.clean_up_before_join(server, &desired), async {
            apply::cluster_certificate(&token).await.map_err(step("find the cluster to join"))
        })?;
        let (cluster_address, cluster_certificate) = certificate;
        let address = self.spec.address.to_string();
        let server_address = desired.config.get("cluster.https_address").unwrap_or(&address);
        let join = Join {
            server_name: self.node.as_str(),
            server_address,
            cluster_address: &cluster_address,
            cluster_certificate: &cluster_certificate,
            token: text.trim(),
            member_config: &desired.member_config(),
        };
        let before = self.journal.read();
        self.write_journal(Phase::Joining).await?;
        self.handle.event(EventKind::Engine, "engine: joining");
        // The engine becomes a voter right after it has written the cluster's certificate, which it does not sync. If a
        // power cut left that file empty, the engine would not start, and the others could lose their quorum.
        files::sync_new_files(&self.directory, true);
        let joined = tokio::select! {
            joined = self.with_disk_link(device.as_deref(), self.request_join(&join)) => {
                joined.map_err(|e| (state_after(&e), engine("join")(e)))
            }
            what = daemon::await_failure_after_exit(&self.directory, STALL_TIMEOUT) => {
                Err((AfterFailedJoin::HalfFormed, IncusError::Interrupted { action: "join", what }))
            }
        };
        files::sync_new_files(&self.directory, false);
        if let Err((outcome, e)) = joined {
            let is_member = outcome == AfterFailedJoin::Unknown && self.joined_despite_error().await;
            match outcome {
                _ if is_member => {}
                AfterFailedJoin::Untouched => self.write_journal(before).await?,
                AfterFailedJoin::Unknown | AfterFailedJoin::HalfFormed => self.reset_engine().await?,
            }
            if !is_member {
                return Err(e);
            }
        }
        let mut own = desired.member_settings();
        own.retain(|k, v| {
            k != "cluster.https_address" && !(k == "core.https_address" && v == server_address)
        });
        if !own.is_empty() {
            self.client
                .change_config(|_| Some(own.clone()))
                .await
                .map_err(engine("apply the member-specific settings"))?;
        }
        Ok(())
    }

    /// Has the engine join. If that times out, the next attempt gets more time.
    async fn request_join(&self, join: &Join<'_>) -> Result<(), Error> {
        let request = requests::cluster::join(self.client.dialect(), join);
        let joined = self.client.run(&request, self.join_timeouts.current(OPERATION_TIMEOUT)).await;
        if matches!(joined, Err(Error::Timeout { .. })) {
            self.join_timeouts.record_timeout();
        }
        joined.map(drop)
    }

    /// Returns whether the engine becomes an online member although its join request got no response.
    async fn joined_despite_error(&self) -> bool {
        tokio::select! {
            () = self.await_formed() => {
                self.get_server().await.is_ok_and(|s| s.environment.server_clustered)
            }
            _ = daemon::await_failure(&self.directory, STALL_TIMEOUT) => false,
        }
    }

    /// Removes leftovers of an earlier attempt that would prevent a join.
    async fn clean_up_before_join(&self, server: &Server, desired: &Preseed) -> Result<(), IncusError> {
        let device = self.attached_device()?;
        let observed = apply::observe(&self.client, server, device.as_deref(), &self.directory)
            .await
            .map_err(step("read the engine's state"))?;
        let steps = plan::before_join(&observed)?;
        if !observed.clustered {
            pool_disks::claim(desired, &observed.pools, device.as_deref(), &self.directory).await?;
        }
        for s in steps {
            apply::apply(&self.client, &s).await.map_err(step(action_of(&s)))?;
        }
        Ok(())
    }

    /// Runs `work`, and meanwhile creates the storage disk's by-uuid link as soon as the disk has a filesystem.
    async fn with_disk_link<T>(&self, device: Option<&Path>, work: impl Future<Output = T>) -> T {
        match device {
            None => work.await,
            Some(device) => tokio::select! {
                done = work => done,
                never = apply::link_when_formatted(device, &self.dev) => match never {},
            },
        }
    }

    /// Waits until the API responds, and returns the server's description.
    pub(super) async fn await_api(&self, limit: Duration) -> Result<Server, IncusError> {
        let poller = Poller::with_backoff(limit, FAST_POLL_INTERVAL);
        loop {
            let source = match self.get_server().await {
                Ok(server) => {
                    self.record_server_info(&server).await;
                    return Ok(server);
                }
                Err(e) => e,
            };
            if matches!(source, Error::Timeout { .. }) && self.journal.read() == Phase::Member {
                let detail = "the engine is not responding; the cluster may have lost quorum";
                self.set(EngineState::Offline, Some(detail.into()));
            }
            if !poller.wait().await {
                return Err(IncusError::Engine { action: "wait for the engine's API", source });
            }
        }
    }

    pub(super) async fn await_online(&self, limit: Duration) -> Result<(), IncusError> {
        let start = Instant::now();
        let wait = async {
            while !self.own_member().await.is_ok_and(|m| is_online(&m)) {
                sleep(backoff(FAST_POLL_INTERVAL, start.elapsed())).await;
            }
        };
        timeout(limit, wait)
            .await
            .map_err(|_| IncusError::Timeout { what: "the member to come online", after: limit })
    }
}

/// The state of this server after a failed join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AfterFailedJoin {
    /// The join was rejected before anything changed.
    Untouched,
    /// The join request got no response.
    Unknown,
    /// The server was modified but is not a member.
    HalfFormed,
}

fn state_after(error: &Error) -> AfterFailedJoin {
    match error {
        Error::Api { .. } => AfterFailedJoin::Untouched,
        Error::Operation { message, .. }
            if message.starts_with("Failed to setup cluster trust")
                || message.starts_with("Failed to update cluster trust") =>
        {
            AfterFailedJoin::Untouched
        }
        Error::Connect { .. } | Error::Http { .. } | Error::Timeout { .. } | Error::OutcomeUnknown { .. } => {
            AfterFailedJoin::Unknown
        }
        _ => AfterFailedJoin::HalfFormed,
    }
}

fn action_of(step: &plan::Step) -> &'static str {
    use plan::Step;
    match step {
        Step::SetConfig { .. } => "change the server's settings",
        Step::RemoveLeftover { .. } => "remove a leftover storage pool",
        Step::WipeDisk { .. } => "wipe the unused pool from the storage disk",
        Step::CreatePool { .. } => "create the storage pool",
        Step::PatchPool { .. } => "update the storage pool",
        Step::DeletePool { .. } => "delete the storage pool of an earlier attempt",
        Step::CreateNetwork { .. } => "create the network",
        Step::PatchNetwork { .. } => "update the network",
        Step::DeleteNetwork { .. } => "delete the network of an earlier attempt",
        Step::CreateProject { .. } => "create the project",
        Step::PatchProject { .. } => "update the project",
        Step::CreateProfile { .. } => "create the profile",
        Step::PatchProfile { .. } => "update the profile",
        Step::Bootstrap { .. } => "form the cluster",
    }
}
