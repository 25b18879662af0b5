//! A pod's life: its LAN, its machine, its membership and its health, until it is told to end.

use crate::{
    attend::Attendant,
    authority,
    error::PodError,
    facts::Facts,
    health::{self, View},
    kubernetes::{Kubernetes, Note},
    lan::{self, Event},
    membership::{self, Leave, Peers},
    names, peers,
    plan::{self, Lan, Plan, SERIALS},
    volume::{self, Owner, Past, Record},
};
use std::{
    collections::BTreeSet,
    fs::File,
    future::Future,
    io::{self, Read, Write},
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
        container::Origin,
        detached::{Detached, Phase, Request},
        member::Member,
    },
};
use stead_machine::{
    console,
    kernel_net::{self, KernelNetError},
    relay::{self, relay},
};
use stead_model::{
    EngineFacts, ImageName, NodeName, PodFile,
    agent::EngineState,
    node::{AGENT_PORT, EngineRole},
    pod::{self, Drain, HEALTH_PORT, LAN_PORT, Volume},
};
use stead_os::PathContext;
use stead_switch::{Options, Server};
use tokio::{
    net::TcpListener,
    sync::watch,
    task::{JoinSet, spawn_blocking},
    time::timeout,
};

/// Ports of the switch: the node, and tunnels to peers.
const PORTS: usize = stead_switch::server::MAX_SIZE;
const _: () = assert!(PORTS >= plan::PODS as usize, "a pod has a port for each peer");
/// MTU of the LAN by tunnels: they are TCP, so that of the pods' own network does not matter.
const TUNNEL_MTU: u16 = 1500;
/// Pause between two looks at the console's file.
const GLANCE: Duration = Duration::from_millis(250);
/// What a pod needs for its own end, after its node's. The chart adds as much to the grace period.
const OWN_END: Duration = Duration::from_secs(30);
/// A pod that is listed in DNS is so within moments of its start.
const LISTED: Duration = Duration::from_secs(120);

/// Says what happens, to people.
pub type Say = Arc<dyn Fn(String) + Send + Sync>;

/// A pod that can be run.
#[derive(Debug)]
pub struct Pod {
    /// What was asked for.
    pub file: PodFile,
    /// What it becomes.
    pub plan: Plan,
    facts: Facts,
    engine: &'static EngineFacts,
}

impl Pod {
    /// Looks at the pod, and chooses.
    ///
    /// # Errors
    /// [`PodError::Refused`]: it has no such image, or does not allow what its file says.
    pub fn find(host: &Host, file: PodFile) -> Result<Self, PodError> {
        let facts = Facts::observe(&host.state_dir);
        let (image, engine) = image(host, file.image.as_ref())?;
        if let Some(kind) = file.engine_kind().filter(|kind| *kind != engine.kind) {
            return Err(PodError::Refused(format!(
                "engine: the pod file says {kind}, and the image {image} has {}: images/pod.yaml makes pods with Incus, images/pod-lxd.yaml with LXD",
                engine.kind
            )));
        }
        let plan = plan::plan(&file, &facts, image)?;
        Ok(Self { file, plan, facts, engine })
    }

    /// Runs it until `stop` says so, or its machine ends. `say` tells people what happens; `screen` gets the node's console.
    ///
    /// # Errors
    /// It cannot be made, or its machine has failed.
    pub async fn run(
        self,
        host: &Host,
        stop: impl Future<Output = ()>,
        say: Say,
        screen: impl Write + Send + 'static,
    ) -> Result<(), PodError> {
        let Self { file, plan, facts, engine } = &self;
        plan.passed_over.iter().for_each(|one| say(format!("not in {one}")));
        plan.drawbacks.iter().for_each(|one| say(format!("warning: {one}")));
        // Each tunnel takes three.
        stead_os::origin::allow_files();
        let listener = relay::open(HEALTH_PORT, false).and_then(TcpListener::from_std);
        let listener = listener.at("listen on port 8080 for", Path::new("health"))?;
        let (view, seen) = watch::channel(View::default());
        tokio::spawn(health::serve(listener, seen));

        let place = host.own.join("pods").join(plan.name.as_str());
        stead_files::private_dir(&place).at("make", &place)?;
        let switch = place.join("lan");
        let server = Server::bind(&switch, Options { size: PORTS, seed: None })?;
        let stopper = server.stopper();
        let lan = thread::Builder::new().name("lan".to_owned());
        lan.spawn(move || server.run(drop)).at("run the switch of", &switch)?;
        let _lan = OnDrop(move || stopper.stop());

        let (disks, past) = self.disks(&*say)?;
        let (agent, client) = self.identities()?;
        let kubernetes = match &file.peers {
            Some(pod::Peers::Services(_)) => Some(Kubernetes::find(&plan.name)?),
            _ => None,
        };
        let Peered { mut tasks, mut listed, peers } =
            self.lan(&switch, &agent, &client, kubernetes.as_ref(), &say);
        let lan = match plan.mode.has_taps() {
            true => self.kernel_lan(&peers, &mut tasks, &say).await?,
            false => {
                let [engine, agent] = plan.ports;
                tasks.spawn(async move {
                    let relayed = relay(engine, false, plan::BEHIND_RELAY.into()).await;
                    Ok(relayed.at("listen on port", Path::new(&engine.to_string()))?)
                });
                tasks.spawn(reach_by_v6(agent));
                if file.peers.is_some() {
                    say(format!("the LAN goes by encrypted tunnels; its MTU is {TUNNEL_MTU}"));
                }
                Lan::Switch(switch.clone())
            }
        };
        let address = SocketAddr::new([127, 0, 0, 1].into(), AGENT_PORT);
        let own = Client::new(&client, &plan.name, address, Arc::new(DirectDialer))?;
        let role = async {
            if let Some(kubernetes) = &kubernetes {
                return Ok(
                    membership::role_as_noted(plan.replica, past, &own, kubernetes, &peers, &*say).await
                );
            }
            if let Some(peers) = &file.peers
                && plan.replica == 0
                && past != Past::Member
                && timeout(LISTED, listed.wait_for(|listed| !listed.is_empty())).await.is_err()
            {
                // Others may have a cluster.
                return Err(format!(
                    "peers: {} has no addresses in DNS, not even this pod's: a headless service with publishNotReadyAddresses has them",
                    peers.names().join(" or ")
                ));
            }
            membership::role(plan.replica, past, &own, (&listed, &peers), &*say).await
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
        // Never inferred: a volume that is missing may only have been forgotten.
        // Instances on a persistent storage volume are intact, so their records must not be deleted either.
        let is_ephemeral = file.data.ephemeral && disks[1].is_lost;
        let disks = disks.map(|disk| disk.path);
        let machine = plan.machine(file, &lan, disks.clone());
        let origin = Origin::find(host, &machine, Path::new("/"), &mut drop)?;
        let request =
            Request { member: Some(Box::new(member)), ..Request::new(machine, PathBuf::from("/"), origin) };
        say(format!("{} runs {} in mode {}, as {}", plan.name, plan.image, plan.mode, role_word(role)));
        let machine = start(host, facts, &plan.name, &request)?;
        let _console = follow(&machine, screen)?;
        let mut failed = None;
        let address = SocketAddr::new(plan.address.addr().into(), engine.port);
        let mut at_once = false;
        let addresses = plan.addresses();
        let names = names::follow(&own, &addresses, &peers);
        let kubernetes = kubernetes.as_ref();
        let member = membership::Member {
            own: &own,
            engine: address,
            is_ephemeral,
            peers: &peers,
            kubernetes,
            say: &*say,
        };
        let attendant =
            Attendant { plan, machine: &machine, disks: &disks, view: &view, kubernetes, say: &*say };
        tokio::select! {
            () = &mut stop => {
                let state = view.borrow().engine.as_ref().map(|engine| engine.state);
                let is_evacuated = state == Some(EngineState::Evacuated);
                self.leave(&own, address, &peers, kubernetes, is_evacuated, &*say).await;
                at_once = file.drain == Drain::None;
                say(format!("{} stops", plan.name));
            }
            () = attendant.until_it_ends() => {}
            () = names => {}
            () = membership::keep(member, &view) => {}
            () = remember(&file.data, &disks, self.owner(), view.subscribe(), &*say) => {}
            Some(Ok(Err(e))) = tasks.join_next() => failed = Some(e),
        }
        let ended = machine.clone();
        let stopped = spawn_blocking(move || ended.stop(at_once)).await;
        stopped.map_err(|e| PodError::Refused(e.to_string()))??;
        if let Some(e) = failed {
            return Err(e);
        }
        let summary = machine.summary()?;
        match summary.phase {
            Phase::Failed | Phase::Lost => {
                let why = summary.why.unwrap_or_else(|| "it ended without a word".to_owned());
                Err(PodError::Refused(format!("the node of {} has ended: {why}", plan.name)))
            }
            _ => Ok(()),
        }
    }

    /// Does for the instances what is to be done before the node stops.
    async fn leave(
        &self,
        own: &Client,
        engine: SocketAddr,
        peers: &watch::Receiver<Peers>,
        kubernetes: Option<&Kubernetes>,
        is_evacuated: bool,
        say: membership::Say<'_>,
    ) {
        let Some(kubernetes) = kubernetes else { return };
        let name = &self.plan.name;
        let report = |reason: &str, text: String, is_trouble: bool| {
            kubernetes.tell(reason, &text, is_trouble);
            say(text);
        };
        match kubernetes.scaled_away(self.plan.replica).await {
            Ok(Some(fewer)) => {
                report(
                    "Leaves",
                    format!("{name} leaves the cluster: its instances move to other members"),
                    false,
                );
                let patience =
                    fewer.period.saturating_sub(Duration::from_secs(self.file.grace.into()) + OWN_END);
                let failed = |why: &str| report("LeavesNot", format!("{name} cannot leave: {why}"), true);
                if !membership::leave_for_good(own, engine, peers, (fewer.replicas, patience), failed).await {
                    let text = format!(
                        "{name} stays a member, and its instances stay on its volumes: scale up again"
                    );
                    report("LeavesNot", text, true);
                } else if let Err(e) = kubernetes.note(name, Note::None).await {
                    say(stead_os::chain(&e));
                }
            }
            // An administrator's evacuation outlives the pod.
            Ok(None) if is_evacuated || self.file.drain != Drain::Evacuate => {}
            Ok(None) => {
                report(
                    "Evacuates",
                    format!("{name} has its instances move to other members until it is back"),
                    false,
                );
                // It is back from an evacuation that was not finished, too.
                if let Err(e) = kubernetes.note(name, Note::Evacuated).await {
                    return say(stead_os::chain(&e));
                }
                let peers = peers.borrow().clone();
                if let Err(why) = membership::leave(own, engine, &peers, Leave::ForAWhile).await {
                    report("EvacuatesNot", format!("{name} cannot give its instances away: {why}"), true);
                }
            }
            Err(e) => say(format!("{name} stays a member: {}", stead_os::chain(&e))),
        }
    }

    /// Makes the kernel's LAN, and keeps it connected with the peers that have proved themselves to the switch.
    async fn kernel_lan(
        &self,
        peers: &watch::Receiver<Peers>,
        tasks: &mut JoinSet<Result<(), PodError>>,
        say: &Say,
    ) -> Result<Lan, PodError> {
        let ports = self.plan.ports;
        let mtu = blocking(move || kernel_net::make(LAN_PORT, &ports)).await?;
        say(format!("the LAN is the kernel's, by VXLAN without encryption; its MTU is {mtu}"));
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
                    // This pod has no peers.
                    std::future::pending::<()>().await;
                }
            }
        });
        Ok(Lan::Kernel { mtu })
    }

    /// Connects the pod's switch with those of its peers.
    fn lan(
        &self,
        switch: &Path,
        server: &Identity,
        client: &Identity,
        kubernetes: Option<&Kubernetes>,
        say: &Say,
    ) -> Peered {
        let (found, listed) = watch::channel(BTreeSet::new());
        let (connected, peers) = watch::channel(Peers::new());
        let mut tasks = JoinSet::new();
        let telling = Arc::clone(say);
        match (self.file.peers.clone(), kubernetes.cloned()) {
            (Some(pod::Peers::Services(of)), Some(kubernetes)) => tasks.spawn(async move {
                kubernetes.follow(&of.services, &found, &*telling).await;
                Ok(())
            }),
            (Some(peers), _) => tasks.spawn(async move {
                peers::follow(peers.names(), &found, &*telling).await;
                Ok(())
            }),
            (None, _) => return Peered { tasks, listed, peers },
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
        let (telling, addresses) = (Arc::clone(say), listed.clone());
        tasks.spawn(async move {
            let hear = move |event: Event| {
                match &event {
                    Event::Connected { peer, address } => {
                        let address = address.ip().to_canonical();
                        connected.send_modify(|peers| {
                            peers.insert(peer.clone(), address);
                        });
                    }
                    Event::Gone { peer, .. } => connected.send_modify(|peers| {
                        peers.remove(peer);
                    }),
                    Event::Refused { .. } | Event::NotAccepted(_) => {}
                }
                telling(event.to_string());
            };
            Ok(lan::run(options, addresses, hear).await?)
        });
        Peered { tasks, listed, peers }
    }

    fn owner(&self) -> Owner {
        Owner { member: self.plan.name.clone(), lan: self.plan.address.trunc() }
    }

    fn disks(&self, say: &(dyn Fn(String) + Send + Sync)) -> Result<([volume::Disk; 2], Past), PodError> {
        let (disks, past) =
            volume::both([&self.file.data, &self.file.storage], SERIALS, self.file.sizes(), &self.owner())?;
        if disks[0].path == disks[1].path {
            let why = format!("storage: {} is the engine's own disk", disks[0].path.display());
            return Err(PodError::Refused(why));
        }
        for disk in disks.iter().filter(|disk| disk.is_lost) {
            say(format!("warning: there is no volume for {}: it is gone with the pod", disk.path.display()));
        }
        Ok((disks, past))
    }

    /// What the agent proves itself with, and what asks it.
    fn identities(&self) -> Result<(Identity, Identity), PodError> {
        let cluster = &self.plan.cluster;
        let authority = match &self.file.authority {
            Some(folder) => authority::ensure(folder, cluster)?.0,
            None => authority::new(cluster)?,
        };
        let now = OffsetDateTime::now_utc();
        let agent = authority.issue_node(&self.plan.name, &[self.plan.address.addr().into()], now)?;
        Ok((agent, authority.issue_client(self.plan.name.as_str(), now)?))
    }
}

/// The way to a pod's peers.
struct Peered {
    /// What looks for them and keeps tunnels.
    tasks: JoinSet<Result<(), PodError>>,
    /// The addresses that DNS lists.
    listed: watch::Receiver<BTreeSet<SocketAddr>>,
    /// Those that are connected.
    peers: watch::Receiver<Peers>,
}

fn role_word(role: EngineRole) -> &'static str {
    match role {
        EngineRole::Init => "the first member",
        EngineRole::Join => "one that joins",
    }
}

/// The image of the node, and its engine.
fn image(host: &Host, wanted: Option<&ImageName>) -> Result<(ImageName, &'static EngineFacts), PodError> {
    let images = host.store()?.list().map_err(stead_cluster::ClusterError::from)?;
    let mut found = images
        .iter()
        .filter(|image| image.manifest.boot.is_some() && wanted.is_none_or(|name| *name == image.name))
        .filter_map(|image| Some((image.name.clone(), image.manifest.engine.facts()?)))
        .filter(|(_, engine)| !engine.control_planes);
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one),
        (Some(_), Some(_)) => {
            Err(PodError::Refused("image: there are several with an engine: name one".to_owned()))
        }
        (None, _) => {
            let named = wanted.map_or(String::new(), |name| format!(" of the name {name}"));
            Err(PodError::Refused(format!("image: there is none{named} with Incus or LXD in this pod")))
        }
    }
}

/// Makes the machine anew: what is left of one is of an earlier container of this pod.
fn start(host: &Host, facts: &Facts, name: &NodeName, request: &Request) -> Result<Detached, PodError> {
    if let Ok(old) = Detached::find(host, name) {
        if !old.is_member().unwrap_or(true) {
            return Err(PodError::Refused(format!(
                "there is a machine {name} here that is no pod's: give the pod another host name, or remove it by `stead machine rm {name}`"
            )));
        }
        old.remove(true)?;
    }
    let machine = Detached::create(host, &facts.host, name, request)?;
    machine.start(host, &facts.host)?;
    Ok(machine)
}

/// Leads to the node who comes by IPv6: who publishes its ports has IPv4 only.
async fn reach_by_v6(port: u16) -> Result<(), PodError> {
    match relay(port, true, (Ipv4Addr::LOCALHOST, port).into()).await {
        Err(e) if e.kind() == io::ErrorKind::AddrInUse => {
            Ok(Err(e).at("listen by IPv6 on port", Path::new(&port.to_string()))?)
        }
        // This pod has no IPv6.
        _ => std::future::pending().await,
    }
}

/// Does what blocks.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, KernelNetError> + Send + 'static,
) -> Result<T, PodError> {
    let done = spawn_blocking(work).await.map_err(|e| PodError::Refused(e.to_string()))?;
    Ok(done?)
}

/// Notes beside the engine's disk that its node is a member, as soon as it is one. Never ends.
async fn remember(
    data: &Volume,
    disks: &[PathBuf; 2],
    owner: Owner,
    mut view: watch::Receiver<View>,
    say: membership::Say<'_>,
) {
    let is_member =
        |view: &View| view.engine.as_ref().is_some_and(|engine| membership::is_member(engine.state));
    if view.wait_for(is_member).await.is_ok()
        && let Err(e) = Record::write(data, [&disks[0], &disks[1]], owner)
    {
        say(stead_os::chain(&e));
    }
    std::future::pending().await
}

/// Writes what the node's console says to `screen`.
fn follow<W: Write + Send + 'static>(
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
                _ if is_over.recv_timeout(GLANCE) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) => {}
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

/// Does something when it is dropped.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
