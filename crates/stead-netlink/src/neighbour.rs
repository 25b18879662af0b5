//! Permanent neighbour entries, and the peers of VXLAN devices.

use crate::{Netlink, Result, dump, failed, unless};
use rtnetlink::{
    NeighbourMessageBuilder,
    packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST},
    packet_route::{
        AddressFamily,
        neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState},
    },
};
use rustix::io::Errno;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};
use stead_core::MacAddress;
use stead_spec::node::Neighbour;

/// The all-zeros MAC address, which marks a VXLAN device's default (flood) destinations.
const FLOOD_MAC: [u8; 6] = [0; 6];

impl Netlink {
    pub async fn add_neighbour(&self, Neighbour { interface, address, mac }: &Neighbour) -> Result<()> {
        self.put_neighbour(self.index(interface).await?, *address, *mac).await
    }

    async fn put_neighbour(&self, index: u32, address: IpAddr, mac: MacAddress) -> Result<()> {
        let entry =
            NeighbourMessageBuilder::new().ifindex(index).destination(address).link_layer_address(&mac.0);
        self.0.neighbour().replace(entry.build()).execute().await.map_err(failed("add neighbour", address))
    }

    /// Removes a neighbour entry if it exists.
    pub async fn remove_neighbour(&self, Neighbour { interface, address, .. }: &Neighbour) -> Result<()> {
        let Some(link) = self.find(interface).await? else { return Ok(()) };
        let removed = self.0.neighbour().del_neigh(link.index, *address).execute().await;
        removed.or_else(unless(Errno::NOENT)).map_err(failed("remove neighbour", address))
    }

    /// Sets a link's permanent neighbour entries, removing all others.
    ///
    /// Permanent entries need no ARP or neighbour discovery, and do not count against the kernel's neighbour limit,
    /// which all namespaces share.
    pub async fn ensure_neighbours(
        &self,
        link: &str,
        mut desired: BTreeMap<IpAddr, MacAddress>,
    ) -> Result<()> {
        let index = self.index(link).await?;
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let found = dump(|| self.0.neighbour().dump().match_family(family).execute()).await;
            let found = found.map_err(failed("list", "neighbours"))?;
            let is_permanent = |m: &NeighbourMessage| {
                m.header.ifindex == index && m.header.state == NeighbourState::Permanent
            };
            for neighbour in found.into_iter().filter(is_permanent) {
                let Some((address, mac)) = neighbour_of(&neighbour) else { continue };
                if desired.get(&address).is_some_and(|w| w.0[..] == mac) {
                    desired.remove(&address);
                } else {
                    let removed = self.0.neighbour().del(neighbour).execute().await;
                    removed.map_err(failed("remove neighbour", address))?;
                }
            }
        }
        for (address, mac) in desired {
            self.put_neighbour(index, address, mac).await?;
        }
        Ok(())
    }

    /// Makes a tunnel send the frames for `mac` to `peer`.
    pub async fn add_tunnel_peer(&self, index: u32, mac: MacAddress, peer: IpAddr) -> Result<()> {
        self.0
            .neighbour()
            .replace(peer_entry(index, mac, peer))
            .execute()
            .await
            .map_err(failed("connect", peer))
    }

    /// Sets the peers of a VXLAN device. Broadcast and unknown unicast frames are sent to every peer.
    pub async fn connect_vxlan(&self, name: &str, mut peers: BTreeSet<IpAddr>) -> Result<()> {
        let index = self.index(name).await?;
        let found = dump(|| self.0.neighbour().dump().match_family(AddressFamily::Bridge).execute()).await;
        let found = found.map_err(failed("list peers of", name))?;
        for entry in found.into_iter().filter(|entry| entry.header.ifindex == index) {
            // Learned entries expire on their own.
            let Some((peer, _)) = neighbour_of(&entry).filter(|(_, mac)| mac[..] == FLOOD_MAC) else {
                continue;
            };
            if !peers.remove(&peer) {
                let removed = self.0.neighbour().del(entry).execute().await;
                removed.map_err(failed("disconnect", peer))?;
            }
        }
        for peer in peers {
            // Append, because the flood address has one entry per peer.
            let request = self.0.neighbour().add(peer_entry(index, MacAddress(FLOOD_MAC), peer));
            let request = request.set_flags(NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_APPEND);
            request.execute().await.map_err(failed("connect", peer))?;
        }
        Ok(())
    }
}

pub(crate) fn fdb_entry(index: u32, mac: MacAddress) -> NeighbourMessageBuilder {
    NeighbourMessageBuilder::new().family(AddressFamily::Bridge).ifindex(index).link_layer_address(&mac.0)
}

/// Returns the entry that makes a VXLAN device send the frames for `mac` to `peer`.
fn peer_entry(index: u32, mac: MacAddress, peer: IpAddr) -> NeighbourMessage {
    fdb_entry(index, mac).destination(peer).flags(NeighbourFlags::Own).build()
}

/// Extracts a neighbour entry's IP and MAC addresses.
fn neighbour_of(message: &NeighbourMessage) -> Option<(IpAddr, Vec<u8>)> {
    let (mut address, mut mac) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => address = Some((*ip).into()),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => address = Some((*ip).into()),
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = Some(bytes.clone()),
            _ => {}
        }
    }
    Some((address?, mac?))
}
