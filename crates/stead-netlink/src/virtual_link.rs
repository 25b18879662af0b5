//! Creates veth pairs, VXLAN devices, bonds and VLAN interfaces.

use crate::{Netlink, Result, failed, is, neighbour::fdb_entry};
use rtnetlink::{
    LinkBond, LinkUnspec, LinkVeth, LinkVlan, LinkVxlan,
    packet_route::{
        link::{BondMode as Mode, BondXmitHashPolicy, InfoData, InfoVeth, LinkMessage},
        neighbour::NeighbourState,
    },
};
use rustix::io::Errno;
use std::{
    net::IpAddr,
    os::fd::{AsRawFd, BorrowedFd},
};
use stead_core::MacAddress;
use stead_spec::node::{Bond, BondMode, Vlan};

/// Interval at which a bond checks its links, in milliseconds. Failover takes two or three checks.
const BOND_MONITOR_MS: u32 = 100;
/// Maximum number of ARP targets per bond (BOND_MAX_ARP_TARGETS in the kernel).
const MAX_ARP_TARGETS: usize = 16;

/// The end of a veth pair that is placed in another namespace.
#[derive(Debug, Clone, Copy)]
pub struct VethPeer<'a> {
    /// The interface name in that namespace.
    pub name: &'a str,
    pub netns: BorrowedFd<'a>,
    /// The MAC address. If `None`, the kernel picks one.
    pub mac: Option<MacAddress>,
}

/// A VXLAN device that is routed through, and learns no peers by itself.
#[derive(Debug, Clone, Copy)]
pub struct Tunnel {
    /// The source address of the outer packets.
    pub local: IpAddr,
    pub port: u16,
    pub mac: MacAddress,
    pub mtu: u32,
}

/// The optional interface types that the host's kernel supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drivers {
    pub bonds: bool,
    pub vlans: bool,
}

impl Netlink {
    /// Creates a veth pair. The end called `name` is in this namespace and is attached to `bridge` if one is given. Its
    /// peer is in another namespace. A stale pair with the same name is deleted first.
    pub async fn add_veth(
        &self,
        name: &str,
        bridge: Option<&str>,
        mtu: u16,
        peer: VethPeer<'_>,
    ) -> Result<()> {
        let mut peer_link =
            LinkUnspec::new_with_name(peer.name).mtu(u32::from(mtu)).setns_by_fd(peer.netns.as_raw_fd());
        if let Some(mac) = peer.mac {
            peer_link = peer_link.address(mac.0.to_vec());
        }
        let mut local_link = LinkVeth::new(name, peer.name)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer_link.build())]))
            .mtu(u32::from(mtu))
            .up();
        let mut is_transparent = false;
        if let Some(bridge) = bridge {
            let controller;
            (controller, is_transparent) = self.bridge(bridge).await?;
            local_link = local_link.controller(controller);
        }
        let pair = local_link.build();
        let mut created = self.0.link().add(pair.clone()).execute().await;
        if created.as_ref().is_err_and(|e| is(e, Errno::EXIST)) {
            self.delete(name).await?;
            created = self.0.link().add(pair).execute().await;
        }
        created.map_err(failed("create veth", name))?;
        if is_transparent {
            self.forward_link_local(name).await?;
        }
        if let Some(mac) = peer.mac.filter(|_| bridge.is_some()) {
            // Add a static FDB entry. Without it, the bridge would flood the machine's traffic to all ports until it
            // learned the MAC address.
            let entry = fdb_entry(self.index(name).await?, mac).state(NeighbourState::NoArp).build();
            let added = self.0.neighbour().replace(entry).execute().await;
            added.map_err(failed("add a bridge FDB entry for", name))?;
        }
        Ok(())
    }

    /// Creates a VXLAN device without peers and attaches it to a bridge, replacing any existing device of that name.
    pub async fn add_vxlan(&self, name: &str, vni: u32, port: u16, mtu: u16, bridge: &str) -> Result<()> {
        self.delete(name).await?;
        let link = LinkVxlan::new(name, vni)
            .port(port)
            .learning(true)
            .mtu(u32::from(mtu))
            .controller(self.index(bridge).await?)
            .up()
            .build();
        self.0.link().add(link).execute().await.map_err(failed("create VXLAN device", name))
    }

    /// Creates a tunnel without [peers](Self::add_tunnel_peer), replacing any existing device of that name.
    pub async fn add_tunnel(&self, name: &str, Tunnel { local, port, mac, mtu }: Tunnel) -> Result<()> {
        self.delete(name).await?;
        let link = LinkVxlan::new(name, 1).port(port).learning(false).address(mac.0.to_vec()).mtu(mtu).up();
        let link = match local {
            IpAddr::V4(local) => link.local(local),
            IpAddr::V6(local) => link.local6(local),
        };
        self.0.link().add(link.build()).execute().await.map_err(failed("create VXLAN device", name))
    }

    /// Replaces any link of that name: loading the bonding module creates a default bond, which may have it.
    pub async fn add_bond(&self, name: &str, bond: &Bond) -> Result<()> {
        let add = async || self.0.link().add(bond_message(name, bond)).execute().await;
        let mut created = add().await;
        if created.is_err() && self.find(name).await?.is_some() {
            self.delete(name).await?;
            created = add().await;
        }
        created.map_err(failed("create bond", name))
    }

    pub async fn add_vlan(&self, name: &str, Vlan { link, id }: &Vlan) -> Result<()> {
        let message = LinkVlan::new(name, self.index(link).await?, *id).build();
        let created = self.0.link().add(message).execute().await;
        created.map_err(failed("create VLAN interface", format!("{name} (ID {id} on {link})")))
    }

    /// Tests whether the kernel supports bonds and VLAN interfaces. This leaves links behind, so use a temporary
    /// namespace.
    pub async fn drivers(&self) -> Result<Drivers> {
        let bond = self.0.link().add(LinkBond::new("bond").build()).execute().await;
        let dummy = LinkVeth::new("one", "two").build();
        self.0.link().add(dummy).execute().await.map_err(failed("create veth", "one"))?;
        let vlan = LinkVlan::new("vlan", self.index("one").await?, 1).build();
        let vlan = self.0.link().add(vlan).execute().await;
        Ok(Drivers { bonds: bond.is_ok(), vlans: vlan.is_ok() })
    }
}

/// Builds the message that creates a bond. The bond monitors its links by ARP if it has ARP targets, and by carrier
/// state otherwise.
fn bond_message(name: &str, bond: &Bond) -> LinkMessage {
    let mode = match bond.mode {
        BondMode::ActiveBackup => Mode::ActiveBackup,
        BondMode::BalanceRr => Mode::BalanceRr,
        BondMode::BalanceXor => Mode::BalanceXor,
        BondMode::Lacp => Mode::Ieee8023Ad,
    };
    let message = LinkBond::new(name).mode(mode);
    let message = match bond.mode {
        BondMode::BalanceXor | BondMode::Lacp => message.xmit_hash_policy(BondXmitHashPolicy::Layer34),
        BondMode::ActiveBackup | BondMode::BalanceRr => message,
    };
    // The kernel has no ARP monitoring for LACP, which detects dead links itself.
    match bond.arp_targets.is_empty() || bond.mode == BondMode::Lacp {
        true => message.miimon(BOND_MONITOR_MS).build(),
        false => {
            let targets = bond.arp_targets.iter().copied().take(MAX_ARP_TARGETS).collect();
            message.arp_interval(BOND_MONITOR_MS).arp_ip_target(targets).build()
        }
    }
}
