//! Sets up the host side of a machine's NICs.
//!
//! Firecracker opens every NIC as a tap in its own network namespace. That is the cluster's namespace for bridged NICs,
//! the caller's for host taps, and a private one for NICs whose frames are relayed to passt or a switch.

use super::api;
use crate::{
    MachineError, links,
    machine::{Link, Machine},
};
use std::{io, os::fd::OwnedFd, process::Command};
use stead_network::{
    frame_relay,
    frame_relay::{Endpoint, FrameRelay},
    passt::Uplink,
    private_taps,
    private_taps::Namespaces,
    tap,
};
use stead_os::PathContext;

/// The network namespace in which Firecracker runs.
#[derive(Debug)]
pub(super) enum Netns {
    Caller,
    Cluster(OwnedFd),
    Private(Namespaces),
}

impl Netns {
    /// Prepares `command` to run in the namespace. Returns the namespace if the spawning thread must enter it instead.
    pub(super) fn apply(self, command: &mut Command) -> Option<OwnedFd> {
        match self {
            Self::Private(namespaces) => {
                namespaces.enter_on_exec(command);
                None
            }
            other => other.for_root(),
        }
    }

    /// Returns the namespace for a thread of root to enter.
    pub(super) fn for_root(self) -> Option<OwnedFd> {
        match self {
            Self::Caller => None,
            Self::Cluster(netns) => Some(netns),
            Self::Private(namespaces) => Some(namespaces.into_net()),
        }
    }
}

/// The helpers that serve a machine's NICs, all stopped on drop.
#[derive(Debug, Default)]
pub(super) struct Network {
    _relays: Vec<FrameRelay>,
    _uplinks: Vec<Uplink>,
}

impl Network {
    pub(super) async fn create(vm: &Machine) -> Result<(Self, Netns), MachineError> {
        let failed = MachineError::start(&vm.name);
        let mut network = Self::default();
        if let Some(netns) = vm.netns() {
            for (port, _) in vm.bridge_ports() {
                // Firecracker opens its taps by name, so they must outlive this descriptor.
                let bridged = links::open_bridged_tap(&vm.name, port)?;
                tap::set_owner(&bridged, vmm_user(vm))
                    .and_then(|()| tap::persist(&bridged))
                    .map_err(failed)?;
            }
            return Ok((network, Netns::Cluster(links::open_netns(netns)?)));
        }
        if !api::nics(vm).any(api::is_relayed) {
            return Ok((network, Netns::Caller));
        }
        let (netns, taps) = private(vm)?;
        for (nic, tap) in api::nics(vm).zip(taps) {
            let far_end = match &nic.link {
                Link::User { publish } => {
                    let (uplink, listener) = Uplink::start(&vm.dir, publish).await?;
                    network._uplinks.push(uplink);
                    frame_relay::Network::accepted(listener).map_err(failed)?
                }
                Link::Socket(path) => {
                    frame_relay::Network::switch(path, &vm.name).at("connect to switch", path)?
                }
                // `api::boot` rejects a machine that mixes these with relayed NICs.
                Link::Bridge(_) | Link::Tap(_) | Link::Management(_) => continue,
            };
            // Firecracker serves the metadata itself.
            network._relays.push(FrameRelay::start(Endpoint::Tap(tap), far_end, None).map_err(failed)?);
        }
        Ok((network, netns))
    }
}

/// Returns the user that Firecracker runs as.
fn vmm_user(vm: &Machine) -> u32 {
    vm.extras.jail.map_or_else(|| rustix::process::geteuid().as_raw(), |owner| owner.uid)
}

/// Creates a private tap for each NIC. Returns their namespace and the ends from which frames can be relayed.
pub(super) fn private(vm: &Machine) -> Result<(Netns, Vec<OwnedFd>), MachineError> {
    match api::nics(vm).count() {
        0 => Ok((Netns::Caller, Vec::new())),
        count => match private_taps::create(count, vmm_user(vm)) {
            Ok((namespaces, taps)) => Ok((Netns::Private(namespaces), taps)),
            Err(e) => Err(MachineError::start(&vm.name)(io::Error::other(e))),
        },
    }
}
