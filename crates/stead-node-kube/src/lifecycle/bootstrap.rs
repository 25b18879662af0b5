//! Makes a node a cluster member: by forming a new cluster, by joining with a token, or by resuming after a reboot.

use super::kubeadm;
use crate::{
    API_TIMEOUT, FAST_POLL_INTERVAL, Member, POLL_INTERVAL, READY_TIMEOUT, RETRY_INTERVAL, STOP_TIMEOUT,
    api_targets,
    certificates::{join_token::JoinToken, pki},
    config::{
        components, credentials,
        membership::{Membership, Phase},
    },
    database::{etcd, etcd_repair},
    error::KubernetesError,
    etcd_client,
    health::warnings::Warnings,
    network::{api_balancer, pod_network},
    now, paths,
};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, PoisonError},
    time::Duration,
};
use stead_init::{services::Supervisor, sys::blocking::blocking};
use stead_os::chain;
use stead_os::poll::{Poller, backoff};
use stead_spec::{
    agent::{EngineState, EngineStatus, EventKind, Token},
    node::EngineRole,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// Attempts to add or remove the firewall rule that blocks API clients.
const NFT_ATTEMPTS: u32 = 5;
/// How long a member's Node object may be missing before the kubelet is made to register again. A node that is being
/// removed from the cluster stops within this time, so it does not register again.
const REREGISTER_DELAY: Duration = Duration::from_secs(20);

impl Member {
    /// Bootstraps and monitors the node until it stops.
    pub async fn run(self: Arc<Self>, services: Supervisor) {
        let exits = services.component_exits();
        let _delay = services.delay_stop();
        let _ = self.services.set(services);
        self.prepare_node().await;
        tokio::spawn(crate::health::exits::record(self.handle.clone(), self.cri()));
        let work = async {
            if let Err(e) = self.start_runtime().await {
                self.handle.warn(chain(&e));
            }
            self.bootstrap().await;
            let (mut health, mut registered) = (etcd_repair::Health::default(), Instant::now());
            let mut forming_since = None;
            loop {
                if let Ok(settled) = self.forming.try_lock() {
                    if let Err(e) = self.check_etcd(&mut health) {
                        drop(settled);
                        let mut until_repaired = Warnings::new(&self.handle);
                        until_repaired.set([format!("kubernetes: {}", chain(&e))]);
                        self.stop_all().await;
                        self.bootstrap().await;
                        continue;
                    }
                    self.refresh().await;
                    if !self.is_deleted() {
                        registered = Instant::now();
                    } else if registered.elapsed() > REREGISTER_DELAY {
                        self.register_again().await;
                        registered = Instant::now();
                    }
                }
                let is_forming =
                    matches!(self.cached_status().state, EngineState::Forming | EngineState::Serving);
                forming_since = is_forming.then(|| forming_since.unwrap_or_else(Instant::now));
                sleep(
                    forming_since.map_or(POLL_INTERVAL, |since| backoff(FAST_POLL_INTERVAL, since.elapsed())),
                )
                .await;
            }
        };
        tokio::select! {
            _ = async { tokio::join!(work, self.watch_services(exits), self.watch_unsupervised()) } => {}
            stop = self.handle.stop_requested() => {
                let me = Arc::clone(&self);
                tokio::spawn(async move { me.hand_over().await });
                self.terminate_pods(stop.timeout()).await;
            }
        }
    }

    /// Restarts the kubelet so that it registers again after its Node was deleted.
    async fn register_again(self: &Arc<Self>) {
        self.handle.event(EventKind::Engine, "kubernetes: the Node object was deleted; registering again");
        self.restart_kubelet().await;
        // Restore the annotation and labels that the kubelet does not set.
        let me = Arc::clone(self);
        self.spawn_task(async move {
            me.advertise_when_ready().await;
            if me.spec.control_plane {
                me.label_node().await;
            }
        });
    }

    /// Starts what every node runs, even before it joins: containerd, the image import and the API load balancer.
    pub async fn start_runtime(self: &Arc<Self>) -> Result<(), KubernetesError> {
        self.start_container_runtime().await?;
        tokio::spawn(Arc::clone(self).import_images());
        let port = components::LOCAL_API_PORT;
        let listener = api_balancer::listen(port).await;
        let path = || PathBuf::from(format!("port {port}"));
        let listener = listener.map_err(|source| KubernetesError::File { path: path(), source })?;
        tokio::spawn(api_balancer::serve(listener, self.control_planes.subscribe()));
        Ok(())
    }

    /// Resumes the existing membership, forms a new cluster, or waits for a join token. Retries until it succeeds.
    pub async fn bootstrap(self: &Arc<Self>) {
        let mut has_failed = false;
        loop {
            let _forming = self.forming.lock().await;
            let began_ms = self.handle.uptime_ms();
            let attempt = async {
                let membership = self.load_membership().await?;
                match (membership.phase, self.role) {
                    (Phase::Member, _) => self.resume(membership).await,
                    (Phase::Restoring, _) => self.finish_restore(membership).await,
                    (_, EngineRole::Init) => self.form_cluster().await,
                    (Phase::Forming, _) => {
                        self.discard_state().await?;
                        self.wait_for_token("waiting for a join token");
                        Ok(())
                    }
                    (Phase::Fresh, _) => {
                        self.wait_for_token("waiting for a join token");
                        Ok(())
                    }
                }
            };
            let result = attempt.await;
            // Report a repeated failure during the next attempt too, unless that attempt gets much further.
            let now_ms = self.handle.uptime_ms();
            let until_ms = now_ms + 2 * (now_ms - began_ms + RETRY_INTERVAL.as_millis() as u64);
            let persistent = result.as_ref().err().filter(|e| e.is_persistent());
            *self.refusal.lock().unwrap_or_else(PoisonError::into_inner) =
                persistent.filter(|_| has_failed).map(|e| (chain(e), until_ms));
            has_failed = persistent.is_some();
            let Err(e) = result else { return };
            self.set(EngineState::Failed, Some(chain(&e)));
            self.handle.event(EventKind::Engine, format!("kubernetes: {}", chain(&e)));
            self.stop_all().await;
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Like [`Self::bootstrap`], but fails after a timeout. The attempts then continue in the background.
    pub async fn start_again(self: &Arc<Self>, what: &'static str) -> Result<(), KubernetesError> {
        if timeout(API_TIMEOUT, self.bootstrap()).await.is_ok() {
            return Ok(());
        }
        let me = Arc::clone(self);
        tokio::spawn(async move { me.bootstrap().await });
        Err(KubernetesError::Timeout { what, timeout: API_TIMEOUT, reason: self.cached_status().detail })
    }

    pub fn wait_for_token(&self, reason: &str) {
        self.set(EngineState::Waiting, Some(reason.to_owned()));
    }

    /// Forms a new cluster with this control plane.
    pub async fn form_cluster(self: &Arc<Self>) -> Result<(), KubernetesError> {
        self.set(EngineState::Forming, Some("forming a new cluster".into()));
        if self.load_membership().await?.phase == Phase::Fresh
            && Path::new(paths::ETCD).join("member").exists()
        {
            return Err(KubernetesError::Occupied { directory: paths::ETCD.into() });
        }
        self.discard_state().await?;
        let membership = Membership {
            phase: Phase::Forming,
            control_plane: true,
            single_control_plane: true,
            ..Membership::default()
        };
        self.save_membership(membership.clone()).await?;
        let random = stead_os::random()
            .map_err(|source| KubernetesError::File { path: "/dev/urandom".into(), source })?;
        let keys = pki::ClusterKeys::create(random, now())?;
        let context = self.context(true);
        let members = context.etcd_member();
        self.start_control_plane(&keys, &members, None, true).await?;
        self.save_membership(Membership { phase: Phase::Member, ..membership }).await?;
        self.handle.event(EventKind::Engine, "kubernetes: formed a new cluster");
        self.start_node().await
    }

    /// Starts the components of an existing member.
    pub async fn resume(self: &Arc<Self>, membership: Membership) -> Result<(), KubernetesError> {
        let part = |control_plane| if control_plane { "control plane" } else { "worker" };
        if membership.control_plane != self.spec.control_plane {
            return Err(KubernetesError::RoleChanged {
                current: part(membership.control_plane),
                requested: part(self.spec.control_plane),
            });
        }
        self.set(EngineState::Starting, Some("resuming as a cluster member".into()));
        if membership.control_plane {
            let keys = blocking(credentials::keys).await?;
            self.control_planes.send_replace(api_targets(true, &membership.control_planes));
            let members = self.context(membership.single_control_plane).etcd_member();
            // Do not start etcd without its data, because it would form a new cluster.
            let started = match !membership.replacing && etcd_repair::has_database() {
                true => {
                    self.start_control_plane(&keys, &members, None, membership.single_control_plane).await
                }
                false => Err(KubernetesError::EtcdFailed { reason: "its data directory is empty".into() }),
            };
            match started {
                Err(KubernetesError::EtcdFailed { .. }) if !membership.single_control_plane => {
                    self.resync_etcd(keys, membership).await?;
                }
                started => started?,
            }
        } else {
            self.control_planes.send_replace(membership.control_planes);
            let expired = blocking(|| match fs::read_to_string(paths::kubelet_pem("kubelet-client")) {
                Ok(pem) => pki::is_expired(&pem, now()),
                Err(_) => true,
            });
            if expired.await {
                self.discard_state().await?;
                self.wait_for_token(
                    "the node's certificates expired while it was off; waiting for a join token",
                );
                return Ok(());
            }
        }
        if blocking(has_static_pods).await {
            // They may include the API server. The other pods wait for the CNI file.
            return self.start_node().await;
        }
        self.start_node_services().await?;
        let me = Arc::clone(self);
        self.spawn_task(async move {
            // After failed requests, kube-proxy would wait for up to 30 s.
            me.await_api_server().await;
            me.add_services(me.context(true).proxy().into_iter().collect());
            let mut warnings = Warnings::new(&me.handle);
            loop {
                let started = me.start_kubelet_with_network().await;
                if started.is_ok() {
                    return;
                }
                warnings.report(&started);
                sleep(RETRY_INTERVAL).await;
            }
        });
        Ok(())
    }

    /// Starts the kubelet of a returning member once its pods may start. A kubelet that started earlier would report
    /// NotReady, and check the network again only after ten seconds.
    async fn start_kubelet_with_network(&self) -> Result<(), KubernetesError> {
        let context = self.context(true);
        let mut admits_pods = self.admits_pods.subscribe();
        // kube-proxy waits for the Node, which only the kubelet can register again.
        while !*admits_pods.borrow_and_update() && !self.is_deleted() {
            let _ = timeout(POLL_INTERVAL, admits_pods.changed()).await;
        }
        if *admits_pods.borrow() {
            self.write_files(pod_network::previous_cni_file(&context).into_iter().collect()).await?;
        }
        let _ = self.imported.subscribe().wait_for(|done| *done).await;
        self.start_kubelet(&context).await
    }

    /// Starts a control plane and returns once its API server is ready. `joins` is the join token if other control
    /// planes exist.
    pub async fn start_control_plane(
        self: &Arc<Self>,
        keys: &pki::ClusterKeys,
        members: &str,
        joins: Option<&JoinToken>,
        single_control_plane: bool,
    ) -> Result<(), KubernetesError> {
        let context = self.context(single_control_plane);
        let joining = joins.is_some();
        let files = credentials::control_plane(keys, &context, self.operator_ca(), now())?;
        let mut files = self.adapt_files(files, single_control_plane);
        files.extend(credentials::node(
            &credentials::identity(keys, &self.node, &self.spec.addresses, now())?,
            &self.node,
        ));
        files.extend(context.api_files());
        self.write_files(files).await?;
        blocking(credentials::forget_next_keys).await?;
        self.record_ca(&keys.ca.certificate);
        self.add_services(vec![context.etcd(members, joining)]);
        if let Some((join, own)) = joins.and_then(|t| Some((t, t.control_plane.as_ref()?))) {
            self.promote(join, &own.learner).await?;
            // This member now votes, so its data must be kept: a two-member etcd would lose quorum without it.
            let control_planes = join.control_planes.clone();
            let membership = Membership {
                phase: Phase::Member,
                control_plane: true,
                control_planes,
                ..Membership::default()
            };
            self.save_membership(membership).await?;
        }
        // Send clients to the other control planes until this one is ready.
        if !single_control_plane {
            self.block_api_clients(true).await;
        }
        self.start_api(&context, single_control_plane).await?;
        let api = self.admin()?;
        let timeout = self.join_timeouts.current(API_TIMEOUT);
        let poller = Poller::with_backoff(timeout, FAST_POLL_INTERVAL);
        let mut health = etcd_repair::Health::default();
        let restarts = || self.handle.service(components::API_SERVER).map_or(0, |s| s.restarts);
        let before = restarts();
        while let Err(e) = api.get_text("/readyz").await {
            self.check_etcd(&mut health)?;
            if restarts().saturating_sub(before) >= etcd_repair::MAX_RESTARTS {
                let (cluster, node) = (self.handle.spec().cluster.clone(), self.node.clone());
                return Err(KubernetesError::CrashLoop { service: components::API_SERVER, cluster, node });
            }
            let reason = chain(&e);
            if !poller.wait().await {
                let what = "the API server to become ready";
                return Err(self.timed_out(what, timeout, Some(reason)));
            }
        }
        // Unblock clients even if this is the only control plane. The rule may remain from when the cluster had
        // several.
        self.block_api_clients(false).await;
        self.control_planes.send_modify(|all| *all = api_targets(true, all));
        self.start_controllers(&context);
        let (me, administrator) = (Arc::clone(self), api.clone());
        self.spawn_task(async move { me.run_reconciler(administrator).await });
        let me = Arc::clone(self);
        self.spawn_task(async move { me.run_csr_approver(api).await });
        Ok(())
    }

    /// Blocks or unblocks remote connections to this node's API server. An API server that has just started denies all
    /// requests, and clients do not retry a denied request. A refused connection makes them try another control plane
    /// instead.
    async fn block_api_clients(&self, refuse: bool) {
        // Retry, so that a briefly overloaded host does not leave clients locked out.
        for attempt in 1..=NFT_ATTEMPTS {
            match pod_network::block_api_clients(refuse, self.handle.reaper()).await {
                Ok(()) => return,
                Err(e) if attempt == NFT_ATTEMPTS => self.handle.warn(format!("kubernetes: {}", chain(&e))),
                Err(_) => {}
            }
            sleep(FAST_POLL_INTERVAL).await;
        }
    }

    /// Promotes the new etcd learner, retrying until it has caught up.
    pub async fn promote(&self, join: &JoinToken, learner: &str) -> Result<(), KubernetesError> {
        let timeout = self.join_timeouts.current(READY_TIMEOUT);
        let poller = Poller::with_backoff(timeout, FAST_POLL_INTERVAL);
        let mut reason = None;
        loop {
            for control_plane in &join.control_planes {
                match etcd::promote(&etcd_client(*control_plane), learner).await {
                    Ok(()) => return Ok(()),
                    Err(e) => reason = Some(chain(&e)),
                }
            }
            if !poller.wait().await {
                let what = "the new etcd member to catch up";
                return Err(self.timed_out(what, timeout, reason));
            }
        }
    }

    /// Starts the kubelet and kube-proxy together with the node's other services.
    pub async fn start_node(self: &Arc<Self>) -> Result<(), KubernetesError> {
        let _ = self.imported.subscribe().wait_for(|done| *done).await;
        self.start_node_services().await?;
        let context = self.context(true);
        self.add_services(context.proxy().into_iter().collect());
        self.start_kubelet(&context).await
    }

    /// Starts the node's controllers, and the registry if this node hosts it.
    async fn start_node_services(self: &Arc<Self>) -> Result<(), KubernetesError> {
        let context = self.context(true);
        if let Some((service, files)) =
            self.handle.spec().agent.as_ref().and_then(|identity| context.registry(identity))
        {
            self.write_files(files).await?;
            self.add_services(vec![service]);
        }
        self.write_files(vec![context.proxy_file()]).await?;
        self.start_node_controllers();
        let me = Arc::clone(self);
        self.spawn_task(async move { me.track_pods().await });
        if self.spec.control_plane {
            let me = Arc::clone(self);
            self.spawn_task(async move { me.label_node().await });
        }
        Ok(())
    }

    /// Starts the controllers that run on every member.
    pub fn start_node_controllers(self: &Arc<Self>) {
        self.admits_pods.send_replace(false);
        let me = Arc::clone(self);
        self.spawn_task(async move { me.watch_api_service().await });
        let viewer = self.viewer.clone();
        let (nodes, seen) = watch::channel(Vec::new());
        self.start_settings_tasks(seen.clone());
        let api = viewer.clone();
        self.spawn_task(async move {
            api.list_and_watch("/api/v1/nodes", "", |items| drop(nodes.send(items.to_vec()))).await
        });
        if self.spec.control_plane {
            let (me, lists) = (Arc::clone(self), seen.clone());
            self.spawn_task(async move { me.spread_dns(lists).await });
            let me = Arc::clone(self);
            self.spawn_task(async move { me.hold_api_address().await });
        }
        let me = Arc::clone(self);
        let (api, lists) = (viewer.clone(), seen.clone());
        self.spawn_task(async move { me.run_load_balancer(api, lists).await });
        let me = Arc::clone(self);
        self.spawn_task(async move { me.advertise_when_ready().await });
        let me = Arc::clone(self);
        self.spawn_task(async move { me.sync_pod_network(seen).await });
        let me = Arc::clone(self);
        self.spawn_task(async move { me.track_control_planes(viewer).await });
        let me = Arc::clone(self);
        self.spawn_task(async move { me.renew_certificates().await });
    }

    pub async fn join_with_token(self: &Arc<Self>, token: &Token) -> Result<EngineStatus, KubernetesError> {
        let _forming = self.forming.lock().await;
        if self.load_membership().await?.phase != Phase::Member {
            let join = JoinToken::decode(token, &self.node, self.spec.control_plane)?;
            if let Err(e) = self.join_with(&join).await {
                self.stop_all().await;
                if self.load_membership().await?.phase == Phase::Member {
                    // The node already votes in etcd, so keep its state and restart it as a member.
                    let me = Arc::clone(self);
                    tokio::spawn(async move { me.bootstrap().await });
                    return Err(e);
                }
                self.discard_state().await?;
                self.handle.event(EventKind::Engine, format!("kubernetes: join failed: {}", chain(&e)));
                self.wait_for_token(&format!("the last join failed: {}", chain(&e)));
                return Err(e);
            }
            self.handle.event(EventKind::Engine, "kubernetes: joined the cluster");
        }
        self.await_ready().await?;
        Ok(self.cached_status())
    }

    pub async fn join_with(self: &Arc<Self>, join: &JoinToken) -> Result<(), KubernetesError> {
        self.set(EngineState::Forming, Some("joining".into()));
        let is_control_plane = self.spec.control_plane;
        let membership = Membership {
            phase: Phase::Forming,
            control_plane: is_control_plane,
            control_planes: join.control_planes.clone(),
            ..Membership::default()
        };
        self.save_membership(membership.clone()).await?;
        self.control_planes.send_replace(join.control_planes.clone());
        match &join.control_plane {
            Some(own) => self.start_control_plane(&own.keys, &own.members, Some(join), false).await?,
            None => {
                self.record_ca(&join.identity.ca);
                self.write_files(credentials::node(&join.identity, &self.node)).await?;
            }
        }
        self.start_node().await?;
        self.await_ready().await?;
        self.save_membership(Membership { phase: Phase::Member, ..membership }).await
    }

    pub async fn await_ready(&self) -> Result<(), KubernetesError> {
        let timeout = self.join_timeouts.current(READY_TIMEOUT);
        let poller = Poller::with_backoff(timeout, FAST_POLL_INTERVAL);
        loop {
            self.refresh().await;
            let seen = self.cached_status();
            if matches!(seen.state, EngineState::Online | EngineState::Evacuated) {
                return Ok(());
            }
            if !poller.wait().await {
                let what = "the node to become ready";
                return Err(self.timed_out(what, timeout, seen.detail));
            }
        }
    }

    /// Returns the error for a wait that has timed out, and gives the next attempt more time.
    fn timed_out(&self, what: &'static str, timeout: Duration, reason: Option<String>) -> KubernetesError {
        self.join_timeouts.record_timeout();
        KubernetesError::Timeout { what, timeout, reason }
    }

    /// Stops the controllers and every component except the container runtime.
    pub async fn stop_all(&self) {
        for task in self.tasks.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            task.abort();
        }
        if let Some(services) = self.services.get() {
            services.stop_some(&components::ALL, std::time::Instant::now() + STOP_TIMEOUT).await;
        }
        self.stop_static_pods().await;
    }

    /// Deletes the certificates, configuration and database of a cluster membership that is no longer needed. Pod
    /// directories are kept, because they may contain mounts.
    pub async fn discard_state(&self) -> Result<(), KubernetesError> {
        let emptied = blocking(|| {
            for dir in [paths::ETC, paths::ETCD, paths::KUBELET_PKI] {
                clear_dir(Path::new(dir)).map_err(|e| (PathBuf::from(dir), e))?;
            }
            kubeadm::remove_kubelet_config()
        });
        emptied.await?;
        self.restore_overlay_files().await;
        self.save_membership(Membership::default()).await
    }
}

/// Blocks on I/O.
fn has_static_pods() -> bool {
    fs::read_dir(paths::STATIC_PODS).is_ok_and(|mut entries| entries.next().is_some())
}

/// Deletes a directory's contents.
pub fn clear_dir(dir: &Path) -> std::io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
