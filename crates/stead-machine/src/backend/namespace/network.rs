//! Connects a namespace machine's NICs.
//!
//! A NIC on a bridge is a veth. Any other NIC is a tap inside the machine's network namespace, and the supervisor
//! relays its frames. The machine can therefore connect to the same networks as a VM.

use crate::{
    MachineError,
    links::{LinkKind, open_netns},
    machine::{Link, Machine},
};
use std::{
    net::Ipv4Addr,
    os::fd::{AsFd, OwnedFd},
};
use stead_core::NodeName;
use stead_netlink::{Netlink, VethPeer};
use stead_network::{
    PublishTarget, faults,
    forward::{Connector, Forwarder},
    frame_relay::{self, Endpoint, FrameRelay},
    metadata::Metadata,
    netlink, netns,
    passt::{self, Uplink},
};
use stead_os::PathContext;
use stead_spec::{Publish, machine::PublishArg};

/// Creates the veths between the machine's bridges and its network namespace, `own`. Blocks the calling thread.
pub(super) fn add_veths(machine: &Machine, own: &OwnedFd) -> Result<(), MachineError> {
    let Some(cluster) = machine.netns().map(open_netns).transpose()? else { return Ok(()) };
    Ok(netlink::with(Some(cluster.as_fd()), async |links: Netlink| {
        for (port, mac) in machine.bridge_ports() {
            let device = LinkKind::Veth.device(port);
            let add = async |bridge: &str| {
                let peer = VethPeer { name: &port.interface, netns: own.as_fd(), mac: Some(mac) };
                links.add_veth(&device, Some(bridge), port.mtu, peer).await
            };
            faults::plug(&links, &device, &port.bridge, add).await?;
        }
        Ok(())
    })?)
}

/// The machine's frame relays and published ports, all released on drop.
#[derive(Default)]
pub(super) struct Network {
    _wires: Vec<FrameRelay>,
    _uplinks: Vec<Uplink>,
    _ports: Vec<Forwarder>,
}

impl Network {
    pub(super) async fn create(machine: &Machine, netns: &OwnedFd) -> Result<Self, MachineError> {
        let failed = MachineError::start(&machine.name);
        let mut network = Self::default();
        for (at, nic) in machine.nics.iter().enumerate() {
            let far_end = match &nic.link {
                Link::User { publish } => {
                    let (passt, listener) = Uplink::start(&machine.dir, publish).await?;
                    network._uplinks.push(passt);
                    frame_relay::Network::accepted(listener).map_err(failed)?
                }
                Link::Socket(path) => {
                    frame_relay::Network::switch(path, &machine.name).at("connect to switch", path)?
                }
                Link::Management(ports) => {
                    network.publish(machine, ports, netns).await?;
                    continue;
                }
                Link::Bridge(_) => continue,
                Link::Tap(_) => return Err(machine.unsupported("host taps are not supported")),
            };
            let tap = netns::inside(netns.as_fd(), || stead_network::tap::open_plain(&format!("eth{at}")))
                .map_err(failed)?;
            let file = machine.relayed_metadata(nic);
            let metadata = file.map(|path| Metadata::read(path).at("read", path)).transpose()?;
            let wire = FrameRelay::start(Endpoint::Tap(tap), far_end, metadata);
            network._wires.push(wire.map_err(failed)?);
        }
        Ok(network)
    }

    /// Forwards host ports to the machine's loopback interface.
    async fn publish(
        &mut self,
        machine: &Machine,
        ports: &[PublishArg],
        netns: &OwnedFd,
    ) -> Result<(), MachineError> {
        let failed = MachineError::start(&machine.name);
        passt::check_ports_free(ports).await?;
        let gate = Connector::open(netns.try_clone().map_err(failed)?).map_err(failed)?;
        let node = NodeName::new(machine.name.as_str()).map_err(|e| machine.unsupported(e.to_string()))?;
        for published in ports {
            let PublishArg { listen, port, .. } = *published;
            let target = PublishTarget {
                publish: Publish { listen, node: node.clone(), port, udp: false },
                target: (Ipv4Addr::LOCALHOST, port).into(),
                others: Vec::new(),
                identity: None,
                probe: None,
            };
            let open = Forwarder::listen(&gate, &target, None).await;
            self._ports.push(open.map_err(|source| MachineError::Publish { port: *published, source })?);
        }
        Ok(())
    }
}
