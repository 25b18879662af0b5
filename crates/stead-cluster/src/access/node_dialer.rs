//! Connects to the agents of a local cluster, around the faults that Stead has injected into their links.

use super::dial::NetnsDialer;
use crate::{Layout, Record, blocking::blocking, state::faults::stopping_fault};
use std::{
    fs::File,
    io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::AsFd,
    time::Duration,
};
use stead_agent::{Dial, client::DialFuture};
use stead_machine::{stored, supervise};
use stead_network::{HostEntry, faults, faults::WireState, netns};
use stead_spec::faults::Fault;
use tokio::net::TcpStream;

/// How long the bypass has before the link itself is tried too. A node without IPv6 is reachable only over its link.
const HEAD_START: Duration = Duration::from_millis(300);
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a remote may take to start the command that carries a connection. An attempt that is abandoned still runs
/// there, so early retries would overload a remote that is already slow.
const TUNNEL_SETUP_TIME: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(crate) struct NodeDialer {
    layout: Layout,
    netns: String,
    network: NetnsDialer,
}

impl NodeDialer {
    pub(crate) fn new(layout: &Layout) -> Self {
        let netns = layout.empty_network().netns();
        Self { layout: layout.clone(), network: NetnsDialer::new(netns.clone()), netns }
    }

    /// Returns the node with this address and the faults of its link, if the cluster has any faults.
    fn faults_at(&self, address: SocketAddr) -> Option<(HostEntry, Option<WireState>)> {
        let wires = faults::state(&self.layout.network()).wires;
        let is_pause = |entry: &crate::state::faults::Entry| matches!(entry.fault, Fault::Pause { .. });
        if wires.is_empty()
            && !crate::state::faults::FaultList::read(&self.layout)?.entries.iter().any(is_pause)
        {
            return None;
        }
        let bridge = self.layout.last_network().bridges.into_iter().next()?;
        let host = bridge.hosts.into_iter().find(|host| host.addresses.contains(&address.ip()))?;
        let is_own = |one: &WireState| {
            one.wire.bridge == bridge.name && one.wire.name.split(':').next() == Some(host.name.as_str())
        };
        let wire = wires.into_iter().find(is_own);
        Some((host, wire))
    }

    /// Connects to a namespace node from inside its own network namespace, and to a VM through its helper bridge.
    async fn bypass(&self, host: &HostEntry, wire: &WireState, port: u16) -> io::Result<TcpStream> {
        let dir = self.layout.node(&host.name);
        let machine = stored::read(&dir).ok_or(io::ErrorKind::NotFound)?;
        if machine.backend.has_kernel() {
            let (netns, device, mac) = (self.netns.clone(), wire.wire.device.clone(), host.mac);
            let address = blocking("bypass a link", move || faults::bypass(&netns, &device, mac, port));
            return self.network.dial(address.await.map_err(io::Error::other)??.into()).await;
        }
        let pid = supervise::observe(&dir)
            .and_then(|state| state.machine_pid)
            .ok_or(io::ErrorKind::ConnectionRefused)?;
        let connect = move || {
            let own = File::open(format!("/proc/{pid}/ns/net"))?;
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            netns::inside(own.as_fd(), || std::net::TcpStream::connect_timeout(&address, LOOPBACK_TIMEOUT))
        };
        let stream = blocking("bypass a link", connect).await.map_err(io::Error::other)??;
        stream.set_nonblocking(true)?;
        TcpStream::from_std(stream)
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let Some((host, wire)) = self.faults_at(address) else { return self.network.dial(address).await };
        let because = |fault: String| {
            let advice = format!(
                "it has an injected fault ({fault}), which `stead heal {}` ends",
                self.layout.cluster()
            );
            io::Error::new(io::ErrorKind::HostUnreachable, advice)
        };
        if let Some(fault) = stopping_fault(&self.layout, &host.name) {
            return Err(because(fault.effect()));
        }
        let Some(wire) = wire else { return self.network.dial(address).await };
        let explain = |_| because(format!("{}: {}", wire.wire.name, wire.faults));
        if !stored::read(&self.layout.node(&host.name)).is_some_and(|machine| machine.backend.has_kernel()) {
            return self.bypass(&host, &wire, address.port()).await;
        }
        if wire.faults.no_carrier {
            return Err(explain(io::ErrorKind::HostUnreachable.into()));
        }
        let bypass: DialFuture<'_> = Box::pin(self.bypass(&host, &wire, address.port()));
        let over_the_link = Box::pin(async {
            tokio::time::sleep(HEAD_START).await;
            self.network.dial(address).await
        });
        futures_util::future::select_ok([bypass, over_the_link])
            .await
            .map(|(stream, _)| stream)
            .map_err(explain)
    }
}

impl Dial for NodeDialer {
    fn dial(&self, address: SocketAddr) -> DialFuture<'_> {
        Box::pin(self.connect(address))
    }

    fn setup_time(&self) -> Duration {
        match Record::load(&self.layout) {
            Ok(Some(record)) if record.spec.machine.remote.is_some() => TUNNEL_SETUP_TIME,
            _ => Duration::ZERO,
        }
    }
}
