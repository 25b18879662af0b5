//! Connects a VMM that supports only taps to a userspace switch.
//!
//! A tap has one reader, so the VMM and the relay to the switch each get their own, and a bridge joins the two.

use super::{BRIDGE, BRIDGE_MAC, KernelNetError, LAN_TAP, MTU, TUNNELS, persistent_tap};
use crate::{
    frame_relay::{Endpoint, FrameRelay, Network},
    netlink, tap,
};
use std::{os::fd::OwnedFd, path::Path};
use stead_netlink::Netlink;
use stead_os::PathContext;

/// The relay's tap. It has no offloads, so the kernel segments the machine's packets and completes their checksums.
const RELAY_TAP: &str = "lan-switch";

/// The switch's end of the machine's LAN bridge.
#[derive(Debug)]
pub struct SwitchUplink(OwnedFd);

impl SwitchUplink {
    /// Creates [`LAN_TAP`] and its bridge with the standard MTU, replacing any left by an earlier container of the pod.
    /// Blocks.
    pub fn create() -> Result<Self, KernelNetError> {
        persistent_tap(LAN_TAP)?;
        let relay =
            tap::open_plain(RELAY_TAP).map_err(|source| KernelNetError::Tap { name: RELAY_TAP, source })?;
        netlink::with(None, async |links: Netlink| {
            links.delete(TUNNELS).await?;
            links.ensure_bridge(BRIDGE, BRIDGE_MAC, MTU, &[]).await?;
            links.attach(LAN_TAP, BRIDGE, MTU).await?;
            links.attach(RELAY_TAP, BRIDGE, MTU).await
        })?;
        Ok(Self(relay))
    }

    /// Starts relaying frames on the current runtime. The switch lists the port under the name `machine`.
    pub fn connect(self, switch: &Path, machine: &str) -> Result<FrameRelay, KernelNetError> {
        let relay = Network::switch(switch, machine)
            .and_then(|network| FrameRelay::start(Endpoint::Tap(self.0), network, None));
        Ok(relay.at("connect to the switch at", switch)?)
    }
}
