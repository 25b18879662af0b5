//! Sets up the pod's networking: its switch, peer discovery, tunnels and port forwarding.

use super::{OnDrop, Pod};
use crate::file::{self, LAN_PORT};
use crate::{
    discovery, error::PodError, kubernetes::Kubernetes, lan, lan::Event, log::SharedLog, membership::Peers,
    plan, plan::Lan,
};
use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};
use stead_agent::Identity;
use stead_core::NodeName;
use stead_network::{
    kernel_net,
    kernel_net::{KernelNetError, SwitchUplink},
    relay::relay,
};
use stead_os::PathContext;
use stead_standalone::Host;
use stead_switch::{Options, Server};
use tokio::{
    sync::watch,
    task::{JoinSet, spawn_blocking},
};

/// Number of switch ports: one for the node and one for each peer.
const PORTS: usize = stead_switch::server::MAX_SIZE;
const _: () = assert!(PORTS >= plan::PODS as usize, "the switch must have a port for each peer");
/// The LAN's MTU over tunnels. Tunnels use TCP, so the pod network's MTU does not limit it.
const TUNNEL_MTU: u16 = 1500;

/// Handles to peer discovery and the tunnels.
pub(super) struct Peering {
    /// The discovery and tunnel tasks.
    pub tasks: JoinSet<Result<(), PodError>>,
    /// The discovered peer addresses.
    pub listed: watch::Receiver<BTreeSet<SocketAddr>>,
    /// The peers that have a tunnel.
    pub peers: watch::Receiver<Peers>,
}

impl Pod {
    /// Starts peer discovery and the tunnels to the peers' switches.
    pub(super) fn start_peering(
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
        let task_log = Arc::clone(log);
        match (self.file.peers.clone(), kubernetes.cloned()) {
            (Some(file::Peers::Services(of)), Some(kubernetes)) => tasks.spawn(async move {
                kubernetes.watch_peers(&of.services, &found, &*task_log).await;
                Ok(())
            }),
            (Some(peers), _) => tasks.spawn(async move {
                discovery::watch_dns(peers.names(), &found, &*task_log).await;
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
        let (task_log, addresses) = (Arc::clone(log), listed.clone());
        tasks.spawn(async move {
            let on_event = move |event: Event| {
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
                task_log(event.to_string());
            };
            Ok(lan::run(options, addresses, on_event).await?)
        });
        Peering { tasks, listed, peers }
    }

    /// Sets up the node's side of the LAN, and forwards the pod's ports to the node.
    pub(super) async fn connect_node(
        &self,
        switch: PathBuf,
        peers: &watch::Receiver<Peers>,
        tasks: &mut JoinSet<Result<(), PodError>>,
        log: &SharedLog,
    ) -> Result<Lan, PodError> {
        if self.file.peers.is_some() && !self.plan.mode.has_taps() {
            log(format!("the LAN uses encrypted tunnels (MTU {TUNNEL_MTU})"));
        }
        if self.plan.has_taps {
            let pod_mtu = self.kernel_egress(tasks).await?;
            let mtu = match self.plan.mode.has_taps() {
                true => Some(vxlan_lan(pod_mtu, peers, tasks, log).await?),
                false => self.bridge_to_switch(&switch, tasks).await.map(|()| None)?,
            };
            return Ok(Lan::Kernel { mtu, egress_mtu: kernel_net::egress_mtu(pod_mtu) });
        }
        let [engine, agent] = self.plan.ports;
        tasks.spawn(async move {
            let relayed = relay(engine, false, plan::RELAY_TARGET.into()).await;
            Ok(relayed.at("listen on port", Path::new(&engine.to_string()))?)
        });
        tasks.spawn(relay_ipv6(agent));
        Ok(Lan::Switch(switch))
    }

    /// Sets up egress, DNS and port forwarding through a tap. Returns the MTU of the pod's network.
    async fn kernel_egress(&self, tasks: &mut JoinSet<Result<(), PodError>>) -> Result<u16, PodError> {
        let ports = self.plan.ports;
        let pod_mtu = blocking(move || kernel_net::create_egress(&ports)).await?;
        for port in ports {
            let relay =
                async move { kernel_net::relay(port).await.at("relay", Path::new(&port.to_string())) };
            tasks.spawn(async move { Ok(relay.await?) });
        }
        tasks.spawn(async { Ok(kernel_net::proxy_dns().await.at("proxy", Path::new("DNS"))?) });
        Ok(pod_mtu)
    }

    /// Connects the node's LAN tap to the pod's switch, and thereby to the tunnels.
    async fn bridge_to_switch(
        &self,
        switch: &Path,
        tasks: &mut JoinSet<Result<(), PodError>>,
    ) -> Result<(), PodError> {
        let relay = blocking(SwitchUplink::create).await?.connect(switch, self.plan.name.as_str())?;
        tasks.spawn(async move {
            let _relay = relay;
            std::future::pending().await
        });
        Ok(())
    }
}

/// Creates the LAN with VXLAN and returns its MTU. Keeps the list of VXLAN peers in sync with the peers that have an
/// authenticated tunnel.
async fn vxlan_lan(
    pod_mtu: u16,
    peers: &watch::Receiver<Peers>,
    tasks: &mut JoinSet<Result<(), PodError>>,
    log: &SharedLog,
) -> Result<u16, PodError> {
    let mtu = blocking(move || kernel_net::create_vxlan(LAN_PORT, pod_mtu)).await?;
    log(format!("the LAN uses kernel VXLAN without encryption (MTU {mtu})"));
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
    Ok(mtu)
}

/// Starts the pod's switch in a thread. Returns its socket, and a guard that stops it.
pub(super) fn start_switch(host: &Host, name: &NodeName) -> Result<(PathBuf, impl Drop + use<>), PodError> {
    let dir = host.user_dir.join("pods").join(name.as_str());
    stead_files::private_dir(&dir).at("create", &dir)?;
    let switch = dir.join("lan");
    let server = Server::bind(&switch, Options { size: PORTS, seed: None })?;
    let stopper = server.stopper();
    let lan = thread::Builder::new().name("lan".to_owned());
    lan.spawn(move || server.run(drop)).at("start the switch at", &switch)?;
    Ok((switch, OnDrop(move || stopper.stop())))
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
    let done = spawn_blocking(work).await?;
    Ok(done?)
}
