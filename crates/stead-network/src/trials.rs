//! Tries the kernel's network features in a temporary namespace. That needs root.

use crate::{netlink, netns, nftables, tap};
use rustix::thread::UnshareFlags;
use std::{fs::File, io, os::fd::AsFd, time::Duration};
use stead_core::MacAddress;
use stead_netlink::{Netlink, VethPeer};
use stead_supervisor::sys;

/// The start of the reason if `nft` has not got as far as asking the kernel.
pub const BROKEN_NFT: &str = "nft does not work";
const NFT_TIMEOUT: Duration = Duration::from_secs(20);
const MTU: u16 = 1500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Bridges and veth pairs.
    Links,
    Taps,
    /// The nftables rules of NAT and host routes.
    Nat,
    /// The bridge family of nftables.
    BridgeFilter,
    /// The egress hook of the netdev family, which replaces [`Self::BridgeFilter`].
    DeviceFilter,
    /// The `fib` expression of nftables, for IPv4 and IPv6.
    Fib,
}

impl Feature {
    /// Returns why the feature does not work. Blocks.
    pub fn try_out(self) -> io::Result<()> {
        netns::on_thread(|| {
            sys::unshare_thread(UnshareFlags::NEWNET)?;
            match self {
                Self::Links => try_links(),
                Self::Taps => tap::open_plain("trial").map(drop),
                Self::Nat => try_rules(
                    "table inet trial { chain nat { type nat hook postrouting priority srcnat; masquerade; }; \
                     chain filter { ct state new drop; }; }",
                ),
                Self::BridgeFilter => {
                    try_rules("table bridge trial { chain filter { type filter hook forward priority 0; }; }")
                }
                Self::DeviceFilter => try_rules(
                    "table netdev trial { chain filter { type filter hook egress device lo priority 0; }; }",
                ),
                Self::Fib => try_rules(
                    "table ip trial { chain filter { fib daddr type local accept; }; }; \
                     table ip6 trial { chain filter { fib daddr type local accept; }; }",
                ),
            }
        })
    }
}

fn try_links() -> io::Result<()> {
    let own = File::open("/proc/thread-self/ns/net")?;
    let created = netlink::with(None, async |links: Netlink| {
        links.ensure_bridge("bridge", MacAddress([2, 0, 0, 0, 0, 1]), MTU, &[]).await?;
        links
            .add_veth("port", Some("bridge"), MTU, VethPeer { name: "peer", netns: own.as_fd(), mac: None })
            .await
    });
    created.map(drop).map_err(io::Error::other)
}

fn try_rules(rules: &str) -> io::Result<()> {
    let Err(error) = nftables::program().args(["--check", rules]).timeout(NFT_TIMEOUT).run() else {
        return Ok(());
    };
    // The other lines repeat the rules.
    let text = error.to_string();
    let reason = text.split_once("Error: ").and_then(|(_, reason)| reason.lines().next());
    Err(io::Error::other(match reason {
        Some(reason) => format!("nft: {reason}"),
        None => format!("{BROKEN_NFT}: {}", text.replace(rules, "RULES")),
    }))
}
