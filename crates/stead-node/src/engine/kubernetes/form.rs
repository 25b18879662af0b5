//! Makes a node a cluster member: by forming a new cluster, by joining with a token, or by resuming after a reboot.

use super::{
    API_PATIENCE, EAGER_POLL, Member, READY_PATIENCE, RETRY_PAUSE, STOP_PATIENCE, WATCH_POLL, balancer,
    components, database,
    error::KubernetesError,
    etcd, install, kubeadm,
    memory::{Memory, Phase},
    network, now, own_api, paths, pki, repair, surroundings,
    ticket::Ticket,
};
use crate::{blocking::blocking, chain, services::Supervisor};
use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, PoisonError},
    time::Duration,
};
use stead_model::{
    agent::{EngineState, EngineStatus, EventKind, Token},
    node::EngineRole,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// Attempts to add or remove the firewall rule that blocks API clients.
const NFT_ATTEMPTS: u32 = 5;
/// How long a member's Node may be missing before it registers again. A node that is being removed stops sooner than
/// this.
const DELETED_PATIENCE: Duration = Duration::from_secs(20);

impl Member {
    /// Bootstraps and monitors the node until it stops.
    pub(super) async fn run(self: Arc<Self>, services: Supervisor) {
        let _ = self.services.set(services);
        let directory = self.directory.clone();
        for warning in blocking(move || surroundings::prepare(&directory)).await {
            self.handle.warn(warning);
        }
        let work = async {
            if let Err(e) = self.start_runtime().await {
                self.handle.warn(chain(&e));
            }
            self.begin().await;
            let (mut health, mut registered) = (repair::Health::default(), Instant::now());
            loop {
                if let Ok(settled) = self.forming.try_lock() {
                    if let Err(e) = self.check_database(&mut health) {
                        drop(settled);
                        self.handle.warn(format!("kubernetes: {}", chain(&e)));
                        self.stop_all().await;
                        self.begin().await;
                        continue;
                    }
                    self.look().await;
                    if !self.is_deleted() {
                        registered = Instant::now();
                    } else if registered.elapsed() > DELETED_PATIENCE {
                        self.register_again().await;
                        registered = Instant::now();
                    }
                }
                let forms = matches!(self.last_seen().state, EngineState::Forming | EngineState::Serving);
                sleep(if forms { EAGER_POLL } else { WATCH_POLL }).await;
            }
        };
        tokio::select! {
            () = work => {}
            _ = self.handle.stop_requested() => self.hand_over().await,
        }
    }

    /// Restarts the kubelet so that it registers again after its Node was deleted.
    async fn register_again(self: &Arc<Self>) {
        self.handle.note(EventKind::Engine, "kubernetes: the Node object was deleted; registering again");
        self.restart_kubelet().await;
        // Restore the annotation and labels that the kubelet does not set.
        let me = Arc::clone(self);
        self.keep(async move {
            me.offer_to_serve().await;
            if me.part.control_plane {
                me.label().await;
            }
        });
    }

    /// Starts what every node runs, even before it joins: containerd, the image import and the API load balancer.
    pub(super) async fn start_runtime(self: &Arc<Self>) -> Result<(), KubernetesError> {
        let context = self.context(true);
        let mut files = vec![context.runtime_file()];
        files.extend(context.registry_host_files(self.operators().unwrap_or_default()));
        self.write(files).await?;
        self.add(vec![context.runtime()]);
        tokio::spawn(Arc::clone(self).import());
        let port = components::LOCAL_API_PORT;
        let listener = balancer::listen(port).await;
        let path = || PathBuf::from(format!("port {port}"));
        let listener = listener.map_err(|source| KubernetesError::File { path: path(), source })?;
        tokio::spawn(balancer::serve(listener, self.control_planes.subscribe()));
        Ok(())
    }

    /// Resumes the existing membership, forms a new cluster, or waits for a join token. Retries until it succeeds.
    pub(super) async fn begin(self: &Arc<Self>) {
        loop {
            let _forming = self.forming.lock().await;
            let begun = async {
                let memory = self.recall().await?;
                match (memory.phase, self.role) {
                    (Phase::Member, _) => self.come_back(memory).await,
                    (Phase::Restoring, _) => self.take_backup(memory).await,
                    (_, EngineRole::Init) => self.form().await,
                    (Phase::Forming, _) => {
                        self.forget().await?;
                        self.wait_for_ticket("waiting for a join token");
                        Ok(())
                    }
                    (Phase::Fresh, _) => {
                        self.wait_for_ticket("waiting for a join token");
                        Ok(())
                    }
                }
            };
            let Err(e) = begun.await else { return };
            self.set(EngineState::Failed, Some(chain(&e)));
            self.handle.note(EventKind::Engine, format!("kubernetes: {}", chain(&e)));
            self.stop_all().await;
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) fn wait_for_ticket(&self, why: &str) {
        self.set(EngineState::Waiting, Some(why.to_owned()));
    }

    /// Forms a new cluster with this control plane.
    pub(super) async fn form(self: &Arc<Self>) -> Result<(), KubernetesError> {
        self.set(EngineState::Forming, Some("forming a new cluster".into()));
        if self.recall().await?.phase == Phase::Fresh && Path::new(paths::ETCD).join("member").exists() {
            return Err(KubernetesError::Occupied { directory: paths::ETCD.into() });
        }
        self.forget().await?;
        let memory = Memory { phase: Phase::Forming, control_plane: true, alone: true, ..Memory::default() };
        self.remember(memory.clone()).await?;
        let mut random = [0; 32];
        // A request this small is never short; see getrandom(2).
        let filled = rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty());
        filled.map_err(|e| KubernetesError::File { path: "/dev/urandom".into(), source: e.into() })?;
        let keys = pki::ClusterKeys::create(random, now())?;
        let context = self.context(true);
        let members = context.database_member();
        self.control_plane(&keys, &members, None, true).await?;
        self.remember(Memory { phase: Phase::Member, ..memory }).await?;
        self.handle.note(EventKind::Engine, "kubernetes: formed a new cluster");
        self.start_node().await
    }

    /// Starts the components of an existing member.
    pub(super) async fn come_back(self: &Arc<Self>, memory: Memory) -> Result<(), KubernetesError> {
        let part = |control_plane| if control_plane { "control plane" } else { "worker" };
        if memory.control_plane != self.part.control_plane {
            return Err(KubernetesError::Part {
                is: part(memory.control_plane),
                should: part(self.part.control_plane),
            });
        }
        self.set(EngineState::Starting, Some("resuming as a cluster member".into()));
        if memory.control_plane {
            let keys = blocking(install::keys).await?;
            self.control_planes.send_replace(targets(true, &memory.control_planes));
            let members = self.context(memory.alone).database_member();
            // Without its data, etcd would form a new cluster.
            let started = match !memory.replacing && repair::has_database() {
                true => self.control_plane(&keys, &members, None, memory.alone).await,
                false => Err(KubernetesError::Database { why: "its data directory is empty".into() }),
            };
            match started {
                Err(KubernetesError::Database { .. }) if !memory.alone => {
                    self.replace_database(keys, memory).await?;
                }
                started => started?,
            }
        } else {
            self.control_planes.send_replace(memory.control_planes);
            let expired = blocking(|| match fs::read_to_string(install::current("kubelet-client")) {
                Ok(pem) => pki::is_expired(&pem, now()),
                Err(_) => true,
            });
            if expired.await {
                self.forget().await?;
                self.wait_for_ticket("the node's certificates expired while it was off; waiting for a join token");
                return Ok(());
            }
        }
        self.write(network::last(&self.context(true)).into_iter().collect()).await?;
        self.start_node().await
    }

    /// Starts a control plane and returns once its API server is ready. `joins` is the join token if other control
    /// planes exist.
    pub(super) async fn control_plane(
        self: &Arc<Self>,
        keys: &pki::ClusterKeys,
        members: &str,
        joins: Option<&Ticket>,
        alone: bool,
    ) -> Result<(), KubernetesError> {
        let context = self.context(alone);
        let joining = joins.is_some();
        let files = install::control_plane(keys, &context, self.operators(), now())?;
        let mut files = self.fitted(files, alone);
        files.extend(install::node(
            &install::identity(keys, &self.node, &self.part.addresses, now())?,
            &self.node,
        ));
        files.extend(context.api_files());
        self.write(files).await?;
        self.learn(&keys.ca.certificate);
        self.add(vec![context.database(members, joining)]);
        if let Some((ticket, own)) = joins.and_then(|t| Some((t, t.control_plane.as_ref()?))) {
            self.promote(ticket, &own.learner).await?;
            // This member now votes, so its data must be kept: a two-member etcd would lose quorum without it.
            let control_planes = ticket.control_planes.clone();
            let memory =
                Memory { phase: Phase::Member, control_plane: true, control_planes, ..Memory::default() };
            self.remember(memory).await?;
        }
        // Send clients to the other control planes until this one is ready.
        if !alone {
            self.refuse_clients(true).await;
        }
        self.start_api(&context, alone).await?;
        let api = self.admin()?;
        let until = Instant::now() + API_PATIENCE;
        let mut health = repair::Health::default();
        let ends = || self.handle.service(components::API).map_or(0, |s| s.restarts);
        let before = ends();
        while let Err(e) = api.get("/readyz").await {
            self.check_database(&mut health)?;
            if ends().saturating_sub(before) >= repair::ENDS {
                let (cluster, node) = (self.handle.spec().cluster.clone(), self.node.clone());
                return Err(KubernetesError::Ends { service: components::API, cluster, node });
            }
            let why = chain(&e);
            if Instant::now() > until {
                let what = "the API server to become ready";
                return Err(KubernetesError::Late { what, patience: API_PATIENCE, why: Some(why) });
            }
            sleep(EAGER_POLL).await;
        }
        // Unblock even a single control plane, since the rule may remain from when there were more.
        self.refuse_clients(false).await;
        self.control_planes.send_modify(|all| *all = targets(true, all));
        self.start_controllers(&context);
        if self.role == EngineRole::Init {
            let me = Arc::clone(self);
            self.keep(async move { me.set_up().await });
        }
        let me = Arc::clone(self);
        self.keep(async move { me.sign(api).await });
        Ok(())
    }

    /// Blocks or unblocks remote connections to this node's API server. A server that has just started denies all
    /// requests, which clients treat as final, whereas a refused connection makes them try another control plane.
    async fn refuse_clients(&self, refuse: bool) {
        // Retry, so that a briefly overloaded host does not leave clients locked out.
        for _ in 0..NFT_ATTEMPTS {
            match network::refuse_clients(refuse, self.handle.reaper()).await {
                Ok(()) => return,
                Err(e) => self.handle.warn(format!("kubernetes: {}", chain(&e))),
            }
            sleep(EAGER_POLL).await;
        }
    }

    /// Promotes the new etcd learner, retrying until it has caught up.
    pub(super) async fn promote(&self, ticket: &Ticket, learner: &str) -> Result<(), KubernetesError> {
        let until = Instant::now() + READY_PATIENCE;
        let mut why = None;
        loop {
            for control_plane in &ticket.control_planes {
                match etcd::promote(&database(*control_plane), learner).await {
                    Ok(()) => return Ok(()),
                    Err(e) => why = Some(chain(&e)),
                }
            }
            if Instant::now() > until {
                let what = "the new etcd member to catch up";
                return Err(KubernetesError::Late { what, patience: READY_PATIENCE, why });
            }
            sleep(EAGER_POLL).await;
        }
    }

    /// Starts the kubelet, kube-proxy, the registry if this node hosts it, and the node's controllers.
    pub(super) async fn start_node(self: &Arc<Self>) -> Result<(), KubernetesError> {
        let context = self.context(true);
        if let Some((service, files)) =
            self.handle.spec().agent.as_ref().and_then(|identity| context.registry(identity))
        {
            self.write(files).await?;
            self.add(vec![service]);
        }
        self.write(vec![context.proxy_file()]).await?;
        let _ = self.imported.subscribe().wait_for(|done| *done).await;
        self.add(context.proxy().into_iter().collect());
        self.follow_cluster();
        if self.part.control_plane {
            let me = Arc::clone(self);
            self.keep(async move { me.label().await });
        }
        self.start_kubelet(&context).await
    }

    /// Starts the controllers that run on every member.
    pub(super) fn follow_cluster(self: &Arc<Self>) {
        let viewer = self.viewer.clone();
        let (nodes, seen) = watch::channel(Vec::new());
        let api = viewer.clone();
        self.keep(async move {
            api.follow("/api/v1/nodes", "", |items| drop(nodes.send(items.all.clone()))).await
        });
        if self.part.control_plane {
            let (me, lists) = (Arc::clone(self), seen.clone());
            self.keep(async move { me.spread_dns(lists).await });
        }
        let me = Arc::clone(self);
        let (api, lists) = (viewer.clone(), seen.clone());
        self.keep(async move { me.serve_outside(api, lists).await });
        let me = Arc::clone(self);
        self.keep(async move { me.offer_to_serve().await });
        let me = Arc::clone(self);
        self.keep(async move { me.connect_pods(seen).await });
        let me = Arc::clone(self);
        self.keep(async move { me.follow_control_planes(viewer).await });
        let me = Arc::clone(self);
        self.keep(async move { me.renew().await });
    }

    pub(super) async fn join_by(self: &Arc<Self>, token: &Token) -> Result<EngineStatus, KubernetesError> {
        let _forming = self.forming.lock().await;
        if self.recall().await?.phase != Phase::Member {
            let ticket = Ticket::decode(token, &self.node, self.part.control_plane)?;
            if let Err(e) = self.join_with(&ticket).await {
                self.stop_all().await;
                if self.recall().await?.phase == Phase::Member {
                    // The node already votes in etcd, so keep its state and restart it as a member.
                    let me = Arc::clone(self);
                    tokio::spawn(async move { me.begin().await });
                    return Err(e);
                }
                self.forget().await?;
                self.handle.note(EventKind::Engine, format!("kubernetes: join failed: {}", chain(&e)));
                self.wait_for_ticket(&format!("the last join failed: {}", chain(&e)));
                return Err(e);
            }
            self.handle.note(EventKind::Engine, "kubernetes: joined the cluster");
        }
        self.await_ready().await?;
        Ok(self.last_seen())
    }

    pub(super) async fn join_with(self: &Arc<Self>, ticket: &Ticket) -> Result<(), KubernetesError> {
        self.set(EngineState::Forming, Some("joining".into()));
        let part = self.part.control_plane;
        let memory = Memory {
            phase: Phase::Forming,
            control_plane: part,
            control_planes: ticket.control_planes.clone(),
            ..Memory::default()
        };
        self.remember(memory.clone()).await?;
        self.control_planes.send_replace(ticket.control_planes.clone());
        match &ticket.control_plane {
            Some(own) => self.control_plane(&own.keys, &own.members, Some(ticket), false).await?,
            None => {
                self.learn(&ticket.identity.ca);
                self.write(install::node(&ticket.identity, &self.node)).await?;
            }
        }
        self.start_node().await?;
        self.await_ready().await?;
        self.remember(Memory { phase: Phase::Member, ..memory }).await
    }

    pub(super) async fn await_ready(&self) -> Result<(), KubernetesError> {
        let until = Instant::now() + READY_PATIENCE;
        loop {
            self.look().await;
            let seen = self.last_seen();
            if matches!(seen.state, EngineState::Online | EngineState::Evacuated) {
                return Ok(());
            }
            if Instant::now() > until {
                let what = "the node to become ready";
                return Err(KubernetesError::Late { what, patience: READY_PATIENCE, why: seen.detail });
            }
            sleep(EAGER_POLL).await;
        }
    }

    /// Stops the controllers and every component except containerd.
    pub(super) async fn stop_all(&self) {
        for task in self.tasks.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            task.abort();
        }
        if let Some(services) = self.services.get() {
            let names: Vec<&str> =
                components::ALL.into_iter().filter(|n| *n != components::RUNTIME).collect();
            services.stop_some(&names, std::time::Instant::now() + STOP_PATIENCE).await;
        }
        self.stop_the_rest().await;
    }

    /// Deletes the certificates, configuration and database of an unused membership. Pod directories are kept, because
    /// they may contain mounts.
    pub(super) async fn forget(&self) -> Result<(), KubernetesError> {
        let emptied = blocking(|| {
            for folder in [paths::ETC, paths::ETCD, paths::KUBELET_PKI] {
                empty(Path::new(folder)).map_err(|e| (PathBuf::from(folder), e))?;
            }
            kubeadm::forget()
        });
        emptied.await?;
        self.remember(Memory::default()).await
    }
}

/// Deletes a directory's contents.
pub(super) fn empty(folder: &Path) -> std::io::Result<()> {
    let entries = match fs::read_dir(folder) {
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

/// Returns the API load balancer's targets, with the local API server first if `own` is set.
pub(super) fn targets(own: bool, others: &[SocketAddr]) -> Vec<SocketAddr> {
    let rest = others.iter().filter(|o| !o.ip().is_loopback()).copied();
    own.then(own_api).into_iter().chain(rest).collect()
}
