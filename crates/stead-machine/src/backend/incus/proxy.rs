//! A TCP proxy that makes a remote machine reachable on this host, in the network of the machine's cluster.
//!
//! The proxy is a network namespace that has the machine's IP addresses. It redirects all incoming connections,
//! whatever their port, to a single socket. Each connection is then tunnelled to the node through a command that runs
//! in the node's instance, so this host only needs to reach the remote's API.

use super::objects::PROJECT;
use crate::{
    Machine, MachineError,
    links::{LinkKind, new_netns, open_netns},
};
use ipnet::IpNet;
use rustix::net::sockopt;
use std::{
    io,
    net::SocketAddr,
    os::fd::{AsFd, OwnedFd},
};
use stead_incus::{Client, Exec, requests::exec::Command};
use stead_netlink::{Netlink, VethPeer};
use stead_network::{HostNetworkSpec, netlink, netns, relay};
use stead_os::Program;
use stead_spec::node::NODE_PROGRAM;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// The port to which all connections are redirected.
const PORT: u16 = 1;
/// The maximum size of one tunnel message, in bytes.
const CHUNK: usize = 64 << 10;

/// The proxy's network namespace. Dropping it removes the namespace and its links.
pub(super) struct Proxy(OwnedFd);

impl Proxy {
    pub(super) fn create(spec: &Machine, network: &HostNetworkSpec) -> Result<Self, MachineError> {
        let failed = MachineError::start(&spec.name);
        let own = new_netns().map_err(failed)?;
        let rules = format!(
            "table inet stead {{ chain connections {{ type nat hook prerouting priority -100; meta l4proto tcp redirect to :{PORT}; }}; }}"
        );
        let nft = || Program::new("nft").package("nftables").arg(rules).run().map_err(io::Error::other);
        netns::inside(own.as_fd(), nft).map_err(failed)?;
        let Some(cluster) = spec.netns().map(open_netns).transpose()? else { return Ok(Self(own)) };
        netlink::with(Some(cluster.as_fd()), async |links: Netlink| {
            for (nic, mac) in spec.bridge_ports() {
                let peer = VethPeer { name: &nic.interface, netns: own.as_fd(), mac: Some(mac) };
                links.add_veth(&LinkKind::Veth.device(nic), Some(&nic.bridge), nic.mtu, peer).await?;
            }
            Ok(())
        })?;
        netlink::with(Some(own.as_fd()), async |links: Netlink| {
            for (nic, _) in spec.bridge_ports() {
                for address in addresses(spec, network, &nic.bridge) {
                    links.add_address_to(&nic.interface, address).await?;
                }
                links.up(&nic.interface).await?;
            }
            Ok(())
        })?;
        Ok(Self(own))
    }

    /// Accepts connections until the returned listener is dropped. While there is no listener, connections are refused
    /// as if the node were powered off.
    pub(super) fn listen(&self) -> io::Result<TcpListener> {
        TcpListener::from_std(netns::inside(self.0.as_fd(), || relay::open(PORT, false))?)
    }
}

/// Returns those of the machine's addresses on `bridge` that this host can reach.
fn addresses(spec: &Machine, network: &HostNetworkSpec, bridge: &str) -> Vec<IpNet> {
    let Some(bridge) = network.bridges.iter().find(|one| one.name == bridge) else { return Vec::new() };
    let own =
        bridge.hosts.iter().filter(|host| host.name.as_str() == spec.name).flat_map(|host| &host.addresses);
    own.filter_map(|address| {
        let prefix = bridge.addresses.iter().find(|prefix| prefix.contains(address))?;
        IpNet::new(*address, prefix.prefix_len()).ok()
    })
    .collect()
}

/// Returns the original destination of a redirected connection.
pub(super) fn destination(stream: &TcpStream) -> io::Result<SocketAddr> {
    let address = stream.local_addr()?.ip().to_canonical();
    let port = match address.is_ipv4() {
        true => sockopt::ip_original_dst(stream)?.port(),
        false => sockopt::ipv6_original_dst(stream)?.port(),
    };
    Ok(SocketAddr::new(address, port))
}

/// Tunnels a connection to the address `to` inside the instance.
pub(super) async fn tunnel(
    client: Client,
    instance: String,
    mut stream: TcpStream,
    to: SocketAddr,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let command = Command::new([NODE_PROGRAM, "connect", &to.to_string()]);
    // The server kills the command when its control channel is dropped.
    let Exec { mut stdin, mut stdout, stderr: _stderr, control: _control, .. } =
        client.exec(PROJECT, &instance, &command).await.map_err(io::Error::other)?;
    let (mut from, mut to) = stream.split();
    let sent = async {
        let mut buffer = vec![0; CHUNK];
        while let n @ 1.. = from.read(&mut buffer).await? {
            stdin.write(buffer[..n].to_vec().into()).await.map_err(io::Error::other)?;
        }
        stdin.close().await.map_err(io::Error::other)?;
        // Keep the connection open for the rest of the response.
        std::future::pending().await
    };
    let received = async {
        while let Some(bytes) = stdout.next().await.map_err(io::Error::other)? {
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::select! {
        broken = sent => broken,
        ended = received => ended,
    }
}
