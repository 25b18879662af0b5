//! Names, creates and deletes the host side of machines' NICs in a cluster's network namespace.

use crate::{MachineError, MachineSpec};
use sha2::{Digest, Sha256};
use std::{
    io,
    os::fd::{AsFd, OwnedFd},
};
use stead_model::NodeName;
use stead_network::{LinkError, faults, netlink, netlink::Links, netns};
use stead_supervisor::sys;

/// The kind of device on the host side of a NIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkKind {
    /// One end of a veth pair.
    Veth,
    Tap,
}

impl LinkKind {
    fn letter(self) -> char {
        match self {
            Self::Veth => 'v',
            Self::Tap => 't',
        }
    }
}

/// Returns the name of a NIC's host side. It is unique within the cluster's namespace and fits the kernel's limit of 15
/// characters.
pub(crate) fn link_name(kind: LinkKind, node: &NodeName, index: usize) -> String {
    let digest = Sha256::digest(node.as_str());
    let hex: String = digest[..5].iter().map(|b| format!("{b:02x}")).collect();
    format!("{}{hex}{index}", kind.letter())
}

/// Deletes the host side of every NIC of the given machines, which must belong to one cluster.
pub(crate) fn delete(kind: LinkKind, machines: &[&MachineSpec]) -> Result<(), LinkError> {
    // A missing namespace has no links to delete.
    let Some(cluster) = machines.first().and_then(|m| netns::open(&m.netns).ok()) else { return Ok(()) };
    netlink::with(Some(cluster.as_fd()), async |links: Links| {
        for machine in machines {
            for i in 0..machine.nics.len() {
                links.delete(&link_name(kind, &machine.name, i)).await?;
            }
        }
        Ok(())
    })
}

/// Opens the network namespace of a machine's cluster.
pub(crate) fn open_netns(netns: &str) -> Result<OwnedFd, MachineError> {
    netns::open(netns).map_err(|source| MachineError::NoNetwork { netns: netns.to_owned(), source })
}

/// Opens a tap on a bridge in a cluster's namespace. The tap is deleted when its last descriptor is closed.
pub(crate) fn open_bridged_tap(
    machine: &str,
    tap: &str,
    bridge: &str,
    mtu: u16,
    netns: &str,
) -> Result<OwnedFd, MachineError> {
    let cluster = open_netns(netns)?;
    let open = netns::inside(cluster.as_fd(), || stead_network::tap::open(tap))
        .map_err(MachineError::start(machine))?;
    netlink::with(Some(cluster.as_fd()), async |links: Links| {
        faults::plug(&links, tap, bridge, async |bridge| links.attach(tap, bridge, mtu).await).await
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

/// Creates a persistent tap on a bridge in a cluster's namespace, for a program that opens it by name.
pub(crate) fn create_persistent_tap(
    machine: &str,
    tap: &str,
    bridge: &str,
    mtu: u16,
    netns: &str,
) -> Result<(), MachineError> {
    let open = open_bridged_tap(machine, tap, bridge, mtu, netns)?;
    stead_network::tap::persist(&open).map_err(MachineError::start(machine))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_names_are_short_and_differ() {
        let long = "n".repeat(48).parse().unwrap();
        let a = link_name(LinkKind::Veth, &long, 12);
        assert!(a.len() <= 15, "{a}");
        let (one, eleven) = ("node1".parse().unwrap(), "node11".parse().unwrap());
        assert_ne!(link_name(LinkKind::Veth, &one, 1), link_name(LinkKind::Veth, &eleven, 0));
        assert_ne!(link_name(LinkKind::Veth, &one, 0), link_name(LinkKind::Tap, &one, 0));
    }
}
