//! Runs a pod: sets up its LAN, starts its machine, maintains membership and health probes, and shuts down.

use crate::{
    ca, discovery,
    error::PodError,
    facts::Facts,
    health,
    health::NodeHealth,
    instance_dns,
    kubernetes::{Kubernetes, MemberState},
    lan,
    lan::Event,
    membership,
    membership::{LeaveMode, Peers},
    monitor::Monitor,
    plan,
    plan::{Lan, Plan, SERIALS},
    volume,
    volume::{History, Owner, Record},
};
use std::{
    collections::BTreeSet,
    fs::File,
    future::Future,
    io,
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};
use stead_agent::{Client, DirectDialer, Identity, pki::OffsetDateTime};
use stead_cluster::{
    Host,
    alone::{
        container::BootSource,
        detached::{Detached, MachineRecord, Phase},
        member::Member,
    },
};
use stead_machine::{console, kernel_net, kernel_net::KernelNetError, relay, relay::relay};
use stead_model::{
    EngineFacts, ImageName, NodeName, PodFile,
    agent::EngineState,
    node::{AGENT_PORT, EngineRole},
    pod,
    pod::{Drain, HEALTH_PORT, LAN_PORT, Volume},
};
use stead_os::PathContext;
use stead_switch::{Options, Server};
use tokio::{
    net::TcpListener,
    sync::watch,
    task::{JoinSet, spawn_blocking},
    time::timeout,
};

/// Number of switch ports: one for the node and one for each peer.
const PORTS: usize = stead_switch::server::MAX_SIZE;
const _: () = assert!(PORTS >= plan::PODS as usize, "the switch must have a port for each peer");
/// The LAN's MTU over tunnels. Tunnels use TCP, so the pod network's MTU does not limit it.
const TUNNEL_MTU: u16 = 1500;
const CONSOLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for the pod's own shutdown after the node has stopped. The chart adds the same amount to the grace period.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(30);
/// How long pod 0 waits for the peer names to resolve.
const DNS_TIMEOUT: Duration = Duration::from_secs(120);

/// Writes a line to the pod's log.
pub type SharedLog = Arc<dyn Fn(String) + Send + Sync>;

/// A planned pod, ready to run.
#[derive(Debug)]
pub struct Pod {
    pub file: PodFile,
    pub plan: Plan,
    facts: Facts,
    engine: &'static EngineFacts,
}

impl Pod {
    /// Probes the environment and plans the pod.
    ///
    /// # Errors
    /// Fails if the node image is missing or the pod cannot run the requested configuration.
    pub fn prepare(host: &Host, file: PodFile) -> Result<Self, PodError> {
        let facts = Facts::observe(&host.state_dir);
        let (image, engine) = image(host, file.image.as_ref())?;
        if let Some(kind) = file.engine_kind().filter(|kind| *kind != engine.kind) {
            return Err(PodError::Refused(format!(
                "engine: the pod file requests {kind}, but image {image} contains {}; build the pod from \
                 images/pod.yaml for Incus or images/pod-lxd.yaml for LXD",
                engine.kind
            )));
        }
        let plan = plan::plan(&file, &facts, image)?;
        Ok(Self { file, plan, facts, engine })
    }

    /// Runs the pod until `stop` completes or the machine exits. The node's console is copied to `screen`.
    ///
    /// # Errors
    /// Fails if setup fails or the machine crashes.
    pub async fn run(
        self,
        host: &Host,
        stop: impl Future<Output = ()>,
        log: SharedLog,
        screen: impl Write + Send + 'static,
    ) -> Result<(), PodError> {
        let Self { file, plan, facts, engine } = &self;
        plan.rejected_modes.iter().for_each(|one| log(format!("skipping {one}")));
        plan.drawbacks.iter().for_each(|one| log(format!("warning: {one}")));
        // Each tunnel uses three file descriptors.
        stead_os::process_state::raise_open_file_limit();
        let listener = relay::open(HEALTH_PORT, false).and_then(TcpListener::from_std);
        let listener = listener.at("listen on port 8080 for", Path::new("health"))?;
        let (view, seen) = watch::channel(NodeHealth::default());
        tokio::spawn(health::serve(listener, seen));

        let place = host.user_dir.join("pods").join(plan.name.as_str());
        stead_files::private_dir(&place).at("create", &place)?;
        let switch = place.join("lan");
        let server = Server::bind(&switch, Options { size: PORTS, seed: None })?;
        let stopper = server.stopper();
        let lan = thread::Builder::new().name("lan".to_owned());
        lan.spawn(move || server.run(drop)).at("start the switch at", &switch)?;
        let _lan = OnDrop(move || stopper.stop());

        let (disks, history) = self.disks(&*log)?;
        let (agent, client) = self.identities()?;
        let kubernetes = match &file.peers {
            Some(pod::Peers::Services(_)) => Some(Kubernetes::in_cluster(&plan.name)?),
            _ => None,
        };
        let Peering { mut tasks, mut listed, peers } =
            self.lan(&switch, &agent, &client, kubernetes.as_ref(), &log);
        let lan = match plan.mode.has_taps() {
            true => self.kernel_lan(&peers, &mut tasks, &log).await?,
            false => {
                let [engine, agent] = plan.ports;
                tasks.spawn(async move {
                    let relayed = relay(engine, false, plan::RELAY_TARGET.into()).await;
                    Ok(relayed.at("listen on port", Path::new(&engine.to_string()))?)
                });
                tasks.spawn(relay_ipv6(agent));
                if file.peers.is_some() {
                    log(format!("the LAN uses encrypted tunnels (MTU {TUNNEL_MTU})"));
                }
                Lan::Switch(switch.clone())
            }
        };
        let address = SocketAddr::new([127, 0, 0, 1].into(), AGENT_PORT);
        let own = Client::new(&client, &plan.name, address, Arc::new(DirectDialer))?;
        let role = async {
            if let Some(kubernetes) = &kubernetes {
                return Ok(membership::role_from_configmap(
                    plan.replica,
                    history,
                    &own,
                    kubernetes,
                    &peers,
                    &*log,
                )
                .await);
            }
            if let Some(peers) = &file.peers
                && plan.replica == 0
                && history != History::Member
                && timeout(DNS_TIMEOUT, listed.wait_for(|listed| !listed.is_empty())).await.is_err()
            {
                // Without DNS, pod 0 cannot rule out an existing cluster.
                return Err(format!(
                    "peers: {} does not resolve to any address, not even this pod's; use a headless \
                     Service with publishNotReadyAddresses",
                    peers.names().join(" or ")
                ));
            }
            membership::role_from_peers(plan.replica, history, &own, (&listed, &peers), &*log).await
        };
        tokio::pin!(stop);
        let role = tokio::select! {
            () = &mut stop => return Ok(()),
            role = role => role.map_err(PodError::Refused)?,
        };
        let member = Member {
            cluster: plan.cluster.clone(),
            agent,
            client,
            engine: plan.engine(file, engine, role),
            addresses: plan.addresses(),
            system: plan.system(engine.bridge.unwrap_or_default()),
            disks: SERIALS.map(str::to_owned).to_vec(),
        };
        // Require an explicit `ephemeral`, because a missing volume may be a configuration mistake.
        // The storage volume must be ephemeral too. Otherwise its instances are intact, and their records must be kept.
        let is_ephemeral = file.data.ephemeral && disks[1].is_ephemeral;
        let disks = disks.map(|disk| disk.path);
        let machine = plan.machine(file, &lan, disks.clone());
        let origin = BootSource::find(host, &machine, Path::new("/"), &mut drop)?;
        let request = MachineRecord {
            member: Some(Box::new(member)),
            ..MachineRecord::new(machine, PathBuf::from("/"), origin)
        };
        log(format!(
            "starting {} from image {} in mode {}, as {}",
            plan.name,
            plan.image,
            plan.mode,
            describe_role(role)
        ));
        let machine = start(host, facts, &plan.name, &request)?;
        let _console = follow_console(&machine, screen)?;
        let mut failed = None;
        let address = SocketAddr::new(plan.address.addr().into(), engine.port);
        let mut kill = false;
        let addresses = plan.addresses();
        let names = instance_dns::sync(&own, &addresses, &peers);
        let kubernetes = kubernetes.as_ref();
        let member = membership::Member {
            own: &own,
            engine: address,
            is_ephemeral,
            peers: &peers,
            kubernetes,
            log: &*log,
        };
        let attendant =
            Monitor { plan, machine: &machine, disks: &disks, view: &view, kubernetes, log: &*log };
        tokio::select! {
            () = &mut stop => {
                let state = view.borrow().engine.as_ref().map(|engine| engine.state);
                let is_evacuated = state == Some(EngineState::Evacuated);
                self.leave(&own, address, &peers, kubernetes, is_evacuated, &*log).await;
                kill = file.drain == Drain::None;
                log(format!("stopping {}", plan.name));
            }
            () = attendant.run() => {}
            () = names => {}
            () = membership::maintain(member, &view) => {}
            () = record_membership(&file.data, &disks, self.owner(), view.subscribe(), &*log) => {}
            Some(Ok(Err(e))) = tasks.join_next() => failed = Some(e),
        }
        let ended = machine.clone();
        let stopped = spawn_blocking(move || ended.stop(kill)).await;
        stopped.map_err(|e| PodError::Refused(e.to_string()))??;
        if let Some(e) = failed {
            return Err(e);
        }
        let summary = machine.summary()?;
        match summary.phase {
            Phase::Failed | Phase::Lost => {
                let error =
                    summary.reason.unwrap_or_else(|| "it exited without recording a reason".to_owned());
                Err(PodError::Refused(format!("the node of {} failed: {error}", plan.name)))
            }
            _ => Ok(()),
        }
    }

    /// Evacuates or removes the member before the node stops, if the pod's configuration or a scale-down requires it.
    async fn leave(
        &self,
        own: &Client,
        engine: SocketAddr,
        peers: &watch::Receiver<Peers>,
        kubernetes: Option<&Kubernetes>,
        is_evacuated: bool,
        log: membership::Log<'_>,
    ) {
        let Some(kubernetes) = kubernetes else { return };
        let name = &self.plan.name;
        let report = |reason: &str, text: String, is_warning: bool| {
            kubernetes.publish_event(reason, &text, is_warning);
            log(text);
        };
        match kubernetes.scale_down(self.plan.replica).await {
            Ok(Some(fewer)) => {
                report(
                    "Leaves",
                    format!("{name} is leaving the cluster; moving its instances to other members"),
                    false,
                );
                let leave_timeout = fewer
                    .grace_period
                    .saturating_sub(Duration::from_secs(self.file.grace.into()) + SHUTDOWN_MARGIN);
                let failed = |error: &str| {
                    report("LeavesNot", format!("{name} cannot leave the cluster: {error}"), true)
                };
                if !membership::remove_after_scale_down(
                    own,
                    engine,
                    peers,
                    (fewer.replicas, leave_timeout),
                    failed,
                )
                .await
                {
                    let text = format!(
                        "{name} is still a member and its instances are still on its volumes; scale up \
                         again to recover them"
                    );
                    report("LeavesNot", text, true);
                } else if let Err(e) = kubernetes.record(name, MemberState::None).await {
                    log(stead_os::chain(&e));
                }
            }
            // A member that an administrator evacuated stays evacuated after a restart.
            Ok(None) if is_evacuated || self.file.drain != Drain::Evacuate => {}
            Ok(None) => {
                report(
                    "Evacuates",
                    format!("evacuating {name}; its instances move to other members until it returns"),
                    false,
                );
                // Record this first, so that a partial evacuation is also restored.
                if let Err(e) = kubernetes.record(name, MemberState::Evacuated).await {
                    return log(stead_os::chain(&e));
                }
                let peers = peers.borrow().clone();
                if let Err(error) = membership::leave(own, engine, &peers, LeaveMode::Evacuate).await {
                    report("EvacuatesNot", format!("cannot evacuate {name}: {error}"), true);
                }
            }
            Err(e) => log(format!("{name} remains a member: {}", stead_os::chain(&e))),
        }
    }

    /// Creates the kernel LAN, and keeps its VXLAN peers in sync with the authenticated tunnel peers.
    async fn kernel_lan(
        &self,
        peers: &watch::Receiver<Peers>,
        tasks: &mut JoinSet<Result<(), PodError>>,
        log: &SharedLog,
    ) -> Result<Lan, PodError> {
        let ports = self.plan.ports;
        let mtu = blocking(move || kernel_net::create(LAN_PORT, &ports)).await?;
        log(format!("the LAN uses kernel VXLAN without encryption (MTU {mtu})"));
        for port in ports {
            let relay =
                async move { kernel_net::relay(port).await.at("relay", Path::new(&port.to_string())) };
            tasks.spawn(async move { Ok(relay.await?) });
        }
        let mut peers = peers.clone();
        tasks.spawn(async move {
            loop {
                let addresses: BTreeSet<IpAddr> = peers.borrow_and_update().values().copied().collect();
                blocking(move || kernel_net::connect(LAN_PORT, &addresses)).await?;
                if peers.changed().await.is_err() {
                    // The sender is dropped if the pod has no peers configured.
                    std::future::pending::<()>().await;
                }
            }
        });
        Ok(Lan::Kernel { mtu })
    }

    /// Starts peer discovery and the tunnels to the peers' switches.
    fn lan(
        &self,
        switch: &Path,
        server: &Identity,
        client: &Identity,
        kubernetes: Option<&Kubernetes>,
        log: &SharedLog,
    ) -> Peering {
        let (found, listed) = watch::channel(BTreeSet::new());
        let (connected, peers) = watch::channel(Peers::new());
        let mut tasks = JoinSet::new();
        let telling = Arc::clone(log);
        match (self.file.peers.clone(), kubernetes.cloned()) {
            (Some(pod::Peers::Services(of)), Some(kubernetes)) => tasks.spawn(async move {
                kubernetes.watch_peers(&of.services, &found, &*telling).await;
                Ok(())
            }),
            (Some(peers), _) => tasks.spawn(async move {
                discovery::watch_dns(peers.names(), &found, &*telling).await;
                Ok(())
            }),
            (None, _) => return Peering { tasks, listed, peers },
        };
        let anywhere: IpAddr =
            if self.facts.host.ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let options = lan::Options {
            name: self.plan.name.clone(),
            switch: switch.to_owned(),
            listen: SocketAddr::new(anywhere, LAN_PORT),
            server: server.clone(),
            client: client.clone(),
        };
        let (telling, addresses) = (Arc::clone(log), listed.clone());
        tasks.spawn(async move {
            let hear = move |event: Event| {
                match &event {
                    Event::Connected { peer, address } => {
                        let address = address.ip().to_canonical();
                        connected.send_modify(|peers| {
                            peers.insert(peer.clone(), address);
                        });
                    }
                    Event::Disconnected { peer, .. } => connected.send_modify(|peers| {
                        peers.remove(peer);
                    }),
                    Event::Refused { .. } | Event::AcceptFailed(_) => {}
                }
                telling(event.to_string());
            };
            Ok(lan::run(options, addresses, hear).await?)
        });
        Peering { tasks, listed, peers }
    }

    fn owner(&self) -> Owner {
        Owner { member: self.plan.name.clone(), lan: self.plan.address.trunc() }
    }

    fn disks(&self, log: &(dyn Fn(String) + Send + Sync)) -> Result<([volume::Disk; 2], History), PodError> {
        let (disks, history) = volume::prepare_disks(
            [&self.file.data, &self.file.storage],
            SERIALS,
            self.file.sizes(),
            &self.owner(),
        )?;
        if disks[0].path == disks[1].path {
            let error = format!("storage: {} is already used as the data disk", disks[0].path.display());
            return Err(PodError::Refused(error));
        }
        for disk in disks.iter().filter(|disk| disk.is_ephemeral) {
            log(format!(
                "warning: {} is not on a volume and will be lost when the pod is deleted",
                disk.path.display()
            ));
        }
        Ok((disks, history))
    }

    /// Issues the agent's server certificate and this pod's client certificate.
    fn identities(&self) -> Result<(Identity, Identity), PodError> {
        let cluster = &self.plan.cluster;
        let authority = match &self.file.authority {
            Some(dir) => ca::ensure(dir, cluster)?.0,
            None => ca::generate(cluster)?,
        };
        let now = OffsetDateTime::now_utc();
        let agent = authority.issue_node(&self.plan.name, &[self.plan.address.addr().into()], now)?;
        Ok((agent, authority.issue_client(self.plan.name.as_str(), now)?))
    }
}

/// Handles to peer discovery and the tunnels.
struct Peering {
    /// The discovery and tunnel tasks.
    tasks: JoinSet<Result<(), PodError>>,
    /// The discovered peer addresses.
    listed: watch::Receiver<BTreeSet<SocketAddr>>,
    /// The peers that have a tunnel.
    peers: watch::Receiver<Peers>,
}

fn describe_role(role: EngineRole) -> &'static str {
    match role {
        EngineRole::Init => "the first member",
        EngineRole::Join => "a joining member",
    }
}

/// Finds the node image and its engine.
fn image(host: &Host, wanted: Option<&ImageName>) -> Result<(ImageName, &'static EngineFacts), PodError> {
    let images = host.store()?.list().map_err(stead_cluster::ClusterError::from)?;
    let mut found = images
        .iter()
        .filter(|image| image.manifest.boot.is_some() && wanted.is_none_or(|name| *name == image.name))
        .filter_map(|image| Some((image.name.clone(), image.manifest.engine.facts()?)))
        .filter(|(_, engine)| !engine.control_planes);
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one),
        (Some(_), Some(_)) => Err(PodError::Refused(
            "image: the pod contains several images with an engine; choose one with `image` in the pod file"
                .to_owned(),
        )),
        (None, _) => {
            let named = wanted.map_or(String::new(), |name| format!(" named {name}"));
            Err(PodError::Refused(format!("image: the pod contains no Incus or LXD image{named}")))
        }
    }
}

/// Creates and starts the machine, replacing one left by an earlier container of this pod.
fn start(host: &Host, facts: &Facts, name: &NodeName, request: &MachineRecord) -> Result<Detached, PodError> {
    if let Ok(old) = Detached::find(host, name) {
        if !old.is_member().unwrap_or(true) {
            return Err(PodError::Refused(format!(
                "machine {name} already exists and does not belong to a pod; change the pod's host name, \
                 or remove the machine with `stead machine rm {name}`"
            )));
        }
        old.remove(true)?;
    }
    let machine = Detached::create(host, &facts.host, name, request)?;
    machine.start(host, &facts.host)?;
    Ok(machine)
}

/// Relays IPv6 connections to `port`, because ports are published on IPv4 only.
async fn relay_ipv6(port: u16) -> Result<(), PodError> {
    match relay(port, true, (Ipv4Addr::LOCALHOST, port).into()).await {
        Err(e) if e.kind() == io::ErrorKind::AddrInUse => {
            Ok(Err(e).at("listen on IPv6 port", Path::new(&port.to_string()))?)
        }
        // This pod has no IPv6.
        _ => std::future::pending().await,
    }
}

/// Runs `work` on the blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, KernelNetError> + Send + 'static,
) -> Result<T, PodError> {
    let done = spawn_blocking(work).await.map_err(|e| PodError::Refused(e.to_string()))?;
    Ok(done?)
}

/// Writes the volume record as soon as the node becomes a member. Never returns.
async fn record_membership(
    data: &Volume,
    disks: &[PathBuf; 2],
    owner: Owner,
    mut view: watch::Receiver<NodeHealth>,
    log: membership::Log<'_>,
) {
    let is_member =
        |view: &NodeHealth| view.engine.as_ref().is_some_and(|engine| membership::is_member(engine.state));
    if view.wait_for(is_member).await.is_ok()
        && let Err(e) = Record::write(data, [&disks[0], &disks[1]], owner)
    {
        log(stead_os::chain(&e));
    }
    std::future::pending().await
}

/// Copies the node's console to `screen` until the returned guard is dropped.
fn follow_console<W: Write + Send + 'static>(
    machine: &Detached,
    mut screen: W,
) -> Result<impl Drop + use<W>, PodError> {
    let path = console::path(machine.dir());
    let (over, is_over) = std::sync::mpsc::channel::<()>();
    let read = move || {
        let mut buffer = [0; 8192];
        let mut file = None;
        loop {
            file = file.or_else(|| File::open(&path).ok());
            match file.as_mut().map_or(Ok(0), |file| file.read(&mut buffer)) {
                Ok(n @ 1..) => drop(screen.write_all(&buffer[..n]).and_then(|()| screen.flush())),
                _ if is_over.recv_timeout(CONSOLE_POLL_INTERVAL)
                    == Err(std::sync::mpsc::RecvTimeoutError::Timeout) => {}
                _ => return,
            }
        }
    };
    let reader = thread::Builder::new().name("console".to_owned()).spawn(read);
    let mut reader = Some(reader.at("read the console in", machine.dir())?);
    let mut over = Some(over);
    Ok(OnDrop(move || {
        over.take();
        if let Some(reader) = reader.take() {
            let _ = reader.join();
        }
    }))
}

/// Calls a closure when dropped.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
