//! Names, creates and deletes the host side of machines' NICs in a cluster's network namespace.

use crate::{
    MachineError,
    machine::{BridgePort, Machine},
};
use sha2::{Digest, Sha256};
use std::{
    fs::File,
    io,
    os::fd::{AsFd, OwnedFd},
};
use stead_core::NodeName;
use stead_netlink::{Netlink, NetlinkError};
use stead_network::{faults, netlink, netns};
use stead_supervisor::sys;

/// The kind of device on the host side of a NIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkKind {
    /// One end of a veth pair.
    Veth,
    Tap,
}

impl LinkKind {
    /// Returns the name of a NIC's host side.
    pub(crate) fn device(self, port: &BridgePort) -> String {
        match self {
            Self::Veth => format!("v{}", port.id),
            Self::Tap => format!("t{}", port.id),
        }
    }
}

/// Returns a [`BridgePort::id`]. It is unique within the cluster's namespace, and short enough for the kernel's limit
/// of 15 characters per device name.
pub(crate) fn link_id(node: &NodeName, index: usize) -> String {
    let digest = Sha256::digest(node.as_str());
    let hex: String = digest[..5].iter().map(|b| format!("{b:02x}")).collect();
    format!("{hex}{index}")
}

/// Deletes the host side of the machines' bridged NICs, which must all be in one network namespace.
pub(crate) fn delete(kind: LinkKind, machines: &[&Machine]) -> Result<(), NetlinkError> {
    // A missing namespace has no links to delete.
    let Some(Ok(cluster)) = machines.iter().find_map(|m| m.netns()).map(netns::open) else { return Ok(()) };
    netlink::with(Some(cluster.as_fd()), async |links: Netlink| {
        for (port, _) in machines.iter().flat_map(|machine| machine.bridge_ports()) {
            links.delete(&kind.device(port)).await?;
        }
        Ok(())
    })
}

/// Creates an empty network namespace.
pub(crate) fn new_netns() -> io::Result<OwnedFd> {
    netns::on_thread(|| {
        sys::unshare_thread(rustix::thread::UnshareFlags::NEWNET)?;
        Ok(File::open("/proc/thread-self/ns/net")?.into())
    })
}

/// Opens the network namespace of a machine's cluster.
pub(crate) fn open_netns(netns: &str) -> Result<OwnedFd, MachineError> {
    netns::open(netns).map_err(|source| MachineError::NoNetwork { netns: netns.to_owned(), source })
}

/// Opens a tap on a bridge in a cluster's namespace. The tap is deleted when its last descriptor is closed.
pub(crate) fn open_bridged_tap(machine: &str, port: &BridgePort) -> Result<OwnedFd, MachineError> {
    let (tap, BridgePort { bridge, mtu, netns, .. }) = (&LinkKind::Tap.device(port), port);
    let cluster = open_netns(netns)?;
    let open = netns::inside(cluster.as_fd(), || stead_network::tap::open(tap))
        .map_err(MachineError::start(machine))?;
    netlink::with(Some(cluster.as_fd()), async |links: Netlink| {
        faults::plug(&links, tap, bridge, async |bridge| links.attach(tap, bridge, *mtu).await).await
    })?;
    Ok(open)
}

/// Opens an unconnected tap in a new network namespace.
pub(crate) fn open_idle_tap() -> io::Result<OwnedFd> {
    netns::on_thread(|| {
        sys::unshare_thread(rustix::thread::UnshareFlags::NEWNET)?;
        stead_network::tap::open("idle")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_names_are_short_and_differ() {
        let long = "n".repeat(48).parse().unwrap();
        assert!(link_id(&long, 12).len() < 15);
        let (one, eleven) = ("node1".parse().unwrap(), "node11".parse().unwrap());
        assert_ne!(link_id(&one, 1), link_id(&eleven, 0));
    }
}
