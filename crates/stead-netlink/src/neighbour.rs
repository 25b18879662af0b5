//! Permanent neighbour entries, and the peers of VXLAN devices.

use crate::{Netlink, Result, failed, unless};
use futures_util::{StreamExt, TryStreamExt};
use rtnetlink::{
    packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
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
        let request = self.0.neighbours().add(index, address).link_layer_address(&mac.0);
        request.replace().execute().await.map_err(failed("add neighbour", address))
    }

    /// Removes a neighbour entry if it exists.
    pub async fn remove_neighbour(&self, Neighbour { interface, address, .. }: &Neighbour) -> Result<()> {
        let Some(link) = self.find(interface).await? else { return Ok(()) };
        let message = self.0.neighbours().add(link.index, *address).message_mut().clone();
        let removed = self.0.neighbours().del(message).execute().await;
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
            let found: Vec<NeighbourMessage> = self
                .0
                .neighbours()
                .get()
                .set_address_family(family)
                .execute()
                .try_collect()
                .await
                .map_err(failed("list", "neighbours"))?;
            let is_permanent = |m: &NeighbourMessage| {
                m.header.ifindex == index && m.header.state == NeighbourState::Permanent
            };
            for neighbour in found.into_iter().filter(is_permanent) {
                let Some((address, mac)) = neighbour_of(&neighbour) else { continue };
                if desired.get(&address).is_some_and(|w| w.0[..] == mac) {
                    desired.remove(&address);
                } else {
                    let removed = self.0.neighbours().del(neighbour).execute().await;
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
        let mut entry = self.0.neighbours().add_bridge(index, &mac.0).destination(peer).replace();
        entry.message_mut().header.flags = NeighbourFlags::Own;
        entry.execute().await.map_err(failed("connect", peer))
    }

    /// Sets the peers of a VXLAN device. Broadcast and unknown unicast frames are sent to every peer.
    pub async fn connect_vxlan(&self, name: &str, mut peers: BTreeSet<IpAddr>) -> Result<()> {
        let index = self.index(name).await?;
        let request = self.0.neighbours().get().set_address_family(AddressFamily::Bridge);
        let found: Vec<NeighbourMessage> =
            request.execute().try_collect().await.map_err(failed("list peers of", name))?;
        for entry in found.into_iter().filter(|entry| entry.header.ifindex == index) {
            // Learned entries expire on their own.
            let Some((peer, _)) = neighbour_of(&entry).filter(|(_, mac)| mac[..] == FLOOD_MAC) else {
                continue;
            };
            if !peers.remove(&peer) {
                let removed = self.0.neighbours().del(entry).execute().await;
                removed.map_err(failed("disconnect", peer))?;
            }
        }
        for peer in peers {
            let mut entry = self.0.neighbours().add_bridge(index, &FLOOD_MAC).destination(peer);
            entry.message_mut().header.flags = NeighbourFlags::Own;
            let mut message =
                NetlinkMessage::from(RouteNetlinkMessage::NewNeighbour(entry.message_mut().clone()));
            // Append, because the flood address has one entry per peer.
            message.header.flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_APPEND;
            let mut responses = self.0.clone().request(message).map_err(failed("connect", peer))?;
            while let Some(answer) = responses.next().await {
                if let NetlinkPayload::Error(e) = answer.payload {
                    return Err(failed("connect", peer)(e.to_io()));
                }
            }
        }
        Ok(())
    }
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
