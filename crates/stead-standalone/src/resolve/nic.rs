//! Resolves a machine's NICs, including the management NIC.

use super::params::MachineParams;
use crate::error::{Result, StandaloneError};
use std::{fs, net::Ipv4Addr, os::unix::fs::FileTypeExt, path::Path};
use stead_core::NodeName;
use stead_machine::{
    backend,
    machine::{Link, Nic},
};
use stead_network::passt;
use stead_spec::{
    Backend,
    machine::{NicArg, NicKind, PublishArg},
    node::AGENT_PORT,
};

pub(super) fn resolve_nic(at: usize, word: NicArg, seed: &str, params: MachineParams<'_>) -> Result<Nic> {
    let MachineParams { file, base, .. } = params;
    let link = resolve_link(&word.kind, base, &file.publish)?;
    let mac = word.mac.unwrap_or_else(|| Nic::default_mac(seed, at));
    Ok(Nic {
        mtu: word.mtu,
        rx: word.rx,
        tx: word.tx,
        has_metadata: word.has_metadata,
        ..Nic::new(mac, link)
    })
}

/// Resolves the host side of a NIC, and checks that it exists.
pub(crate) fn resolve_link(kind: &NicKind, base: &Path, publish: &[PublishArg]) -> Result<Link> {
    Ok(match kind {
        NicKind::User => Link::User { publish: publish.to_vec() },
        NicKind::Switch(socket) => {
            let socket = base.join(socket);
            if !socket.metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
                return Err(StandaloneError::NoSwitch(socket));
            }
            Link::Socket(socket)
        }
        NicKind::Tap(tap) => {
            // Check first, because opening a tap device that does not exist would create a new, unconnected device.
            if !Path::new("/sys/class/net").join(tap).join("tun_flags").exists() {
                return Err(StandaloneError::NoTap(tap.clone()));
            }
            Link::Tap(tap.clone())
        }
    })
}

/// Returns the management NIC, which lets the host reach the guest regardless of its other networks.
///
/// The NIC carries the agent port. Unless vsock takes its place, it also takes over any published ports whose
/// connections passt would drop.
pub(super) fn management_nic(
    backend: Backend,
    nics: &mut [Nic],
    seed: &str,
    params: MachineParams<'_>,
) -> Option<Nic> {
    if params.image.is_none() || !backend::has_management_nic(backend) {
        return None;
    }
    let to_agent = params.agent.map(|endpoint| {
        let listen = (Ipv4Addr::LOCALHOST, endpoint.port).into();
        PublishArg { listen, port: AGENT_PORT, udp: false }
    });
    let mut ports = Vec::from_iter(to_agent);
    // Only ports published on the loopback address can move to the management NIC, because the guest sends replies to
    // other hosts through its default route.
    let is_loopback_tcp =
        |port: &PublishArg| !port.udp && port.listen.is_ipv4() && port.listen.ip().is_loopback();
    for nic in nics.iter_mut() {
        if let Link::User { publish } = &mut nic.link
            && !backend::uses_vsock(backend)
            && publish.iter().any(is_loopback_tcp)
            && !passt::keeps_connections()
        {
            ports.extend(publish.iter().copied().filter(is_loopback_tcp));
            publish.retain(|port| !is_loopback_tcp(port));
        }
    }
    let mac = Nic::default_mac(seed, nics.len());
    (!ports.is_empty()).then(|| Nic::new(mac, Link::Management(ports)))
}

/// Returns the seed for a machine's MAC addresses. The seed includes the host ID and the state directory, because other
/// hosts or users may have a machine with the same name on the same network.
pub(crate) fn mac_seed(machines: &Path, name: &NodeName) -> String {
    let host = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    format!("{}{}/{name}", host.trim(), machines.display())
}
