//! Manages the links, addresses and routes of a network namespace over netlink, callable from blocking code.
//!
//! Callers decide which links should exist.

use crate::netns;
use futures_util::{StreamExt, TryStreamExt};
use ipnet::IpNet;
use rtnetlink::{
    Handle, LinkBond, LinkBridge, LinkBridgePort, LinkUnspec, LinkVeth, LinkVlan, LinkVxlan,
    RouteMessageBuilder,
    packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        address::{AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope},
        link::{
            AfSpecInet, AfSpecUnspec, InetDevConf, InfoBridge, InfoData, InfoKind, InfoVeth, LinkAttribute,
            LinkFlags, LinkInfo, LinkMessage,
        },
        neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState},
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteType},
    },
};
use rustix::thread::UnshareFlags;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::{AsRawFd, BorrowedFd},
};
use stead_core::MacAddress;
use stead_supervisor::sys;

/// The all-zeros MAC address, which marks a VXLAN device's default (flood) destinations.
const FLOOD_MAC: [u8; 6] = [0; 6];
/// The link-local multicast groups 01:80:c2:00:00:0X that a transparent bridge forwards, one bit for each X. The kernel
/// allows LACP only in a port's mask, and never allows pause frames.
const BRIDGE_GROUPS: u16 = 0xfff8;
const PORT_GROUPS: u16 = 0xfffd;

/// A failed netlink request.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {subject}")]
pub struct LinkError {
    operation: &'static str,
    subject: String,
    #[source]
    source: Box<dyn std::error::Error + Send + Sync>,
}

type Result<T> = std::result::Result<T, LinkError>;

fn failed<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
    operation: &'static str,
    subject: impl ToString,
) -> impl FnOnce(E) -> LinkError {
    move |source| LinkError { operation, subject: subject.to_string(), source: source.into() }
}

/// Wraps a failure to open a netlink socket.
fn no_socket(source: io::Error) -> LinkError {
    failed("open", "a netlink socket")(source)
}

/// The end of a veth pair that is placed in another namespace.
#[derive(Debug, Clone, Copy)]
pub struct VethPeer<'a> {
    /// The interface name in that namespace.
    pub name: &'a str,
    pub netns: BorrowedFd<'a>,
    /// The MAC address. If `None`, the kernel picks one.
    pub mac: Option<MacAddress>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LinkState {
    pub(crate) index: u32,
    pub(crate) is_bridge: bool,
    /// Whether the link is attached to a bridge.
    pub(crate) is_port: bool,
    pub(crate) is_up: bool,
    pub(crate) has_carrier: bool,
    pub(crate) mac: Option<MacAddress>,
}

/// A netlink connection to one network namespace.
#[derive(Debug, Clone)]
pub struct Links(Handle);

/// Runs `work` on a dedicated thread with a netlink connection to `ns`, or to the caller's namespace if `ns` is `None`.
pub fn with<T: Send>(
    ns: Option<BorrowedFd<'_>>,
    work: impl AsyncFnOnce(Links) -> Result<T> + Send,
) -> Result<T> {
    let result = netns::on_thread(|| {
        if let Some(ns) = ns {
            netns::enter(ns)?;
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
        runtime.block_on(async {
            let (connection, handle, _) = rtnetlink::new_connection()?;
            let connection = tokio::spawn(connection);
            let result = work(Links(handle)).await;
            connection.abort();
            Ok(result)
        })
    });
    result.map_err(no_socket)?
}

/// The optional interface types that the host's kernel supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drivers {
    pub bonds: bool,
    pub vlans: bool,
}

/// Tests which interface types the host's kernel supports, using a temporary namespace. Blocks.
pub fn drivers() -> Result<Drivers> {
    let tried = netns::on_thread(|| {
        sys::unshare_thread(UnshareFlags::NEWNET)?;
        Ok(with(None, async |links: Links| links.drivers().await))
    });
    tried.map_err(no_socket)?
}

impl Links {
    /// Looks up a link by name.
    pub async fn find(&self, name: &str) -> Result<Option<LinkMessage>> {
        match self.0.link().get().match_name(name.to_owned()).execute().try_next().await {
            Ok(link) => Ok(link),
            Err(e) if is(&e, rustix::io::Errno::NODEV) => Ok(None),
            Err(e) => Err(failed("look up link", name)(e)),
        }
    }

    async fn index(&self, name: &str) -> Result<u32> {
        match self.find(name).await? {
            Some(link) => Ok(link.header.index),
            None => Err(failed("find link", name)("no such link")),
        }
    }

    /// Returns the name, index and kind of every link.
    pub async fn list(&self) -> Result<Vec<(String, u32, Option<InfoKind>)>> {
        let links: Vec<LinkMessage> =
            self.0.link().get().execute().try_collect().await.map_err(failed("list", "links"))?;
        Ok(links
            .into_iter()
            .map(|link| {
                let (mut name, mut kind) = (String::new(), None);
                for attribute in link.attributes {
                    match attribute {
                        LinkAttribute::IfName(n) => name = n,
                        LinkAttribute::LinkInfo(infos) => {
                            kind = infos.into_iter().find_map(|i| match i {
                                LinkInfo::Kind(k) => Some(k),
                                _ => None,
                            });
                        }
                        _ => {}
                    }
                }
                (name, link.header.index, kind)
            })
            .collect())
    }

    /// Returns the state of every link, by name.
    pub(crate) async fn states(&self) -> Result<BTreeMap<String, LinkState>> {
        let links: Vec<LinkMessage> =
            self.0.link().get().execute().try_collect().await.map_err(failed("list", "links"))?;
        let state = |link: LinkMessage| {
            let has = |flag| link.header.flags.contains(flag);
            let (is_up, has_carrier) = (has(LinkFlags::Up), has(LinkFlags::LowerUp));
            let mut state =
                LinkState { index: link.header.index, is_up, has_carrier, ..LinkState::default() };
            let mut name = None;
            for attribute in link.attributes {
                match attribute {
                    LinkAttribute::IfName(own) => name = Some(own),
                    LinkAttribute::Address(bytes) => state.mac = bytes.try_into().ok().map(MacAddress),
                    LinkAttribute::Controller(index) => state.is_port = index != 0,
                    LinkAttribute::LinkInfo(infos) => {
                        state.is_bridge = infos.contains(&LinkInfo::Kind(InfoKind::Bridge))
                    }
                    _ => {}
                }
            }
            Some((name?, state))
        };
        Ok(links.into_iter().filter_map(state).collect())
    }

    /// Undoes [`Self::disable_arp`], and returns the link's index.
    pub(crate) async fn enable_arp(&self, name: &str) -> Result<u32> {
        let index = self.index(name).await?;
        let message = LinkUnspec::new_with_index(index).arp(true).build();
        self.0.link().change(message).execute().await.map_err(failed("enable ARP on", name)).map(|()| index)
    }

    /// Returns whether a link exists, is up and has all of these addresses.
    pub(crate) async fn is_configured(&self, name: &str, addresses: &[IpNet]) -> Result<bool> {
        let Some(link) = self.find(name).await? else { return Ok(false) };
        let found = self.addresses(Some(link.header.index)).await?;
        let has = |address: &IpNet| found.iter().any(|(_, own)| own == address);
        Ok(link.header.flags.contains(LinkFlags::Up) && addresses.iter().all(has))
    }

    /// Deletes a link if it exists.
    pub async fn delete(&self, name: &str) -> Result<()> {
        let Some(link) = self.find(name).await? else { return Ok(()) };
        match self.0.link().del(link.header.index).execute().await {
            Err(e) if !is(&e, rustix::io::Errno::NODEV) => Err(failed("delete link", name)(e)),
            _ => Ok(()),
        }
    }

    /// Brings a link up.
    pub async fn up(&self, name: &str) -> Result<()> {
        let index = self.index(name).await?;
        let message = LinkUnspec::new_with_index(index).up().build();
        self.0.link().change(message).execute().await.map_err(failed("bring up link", name))
    }

    /// Enables forwarding of the IPv4 packets that arrive on a link.
    pub(crate) async fn enable_forwarding(&self, name: &str) -> Result<()> {
        let mut settings = InetDevConf::default();
        settings.forwarding = 1;
        let ipv4 = AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)]);
        let mut message = LinkUnspec::new_with_index(self.index(name).await?).build();
        message.attributes.push(LinkAttribute::AfSpecUnspec(vec![ipv4]));
        self.0.link().change(message).execute().await.map_err(failed("enable forwarding on", name))
    }

    /// Sets a link down, unless it is down already.
    pub(crate) async fn down(&self, name: &str) -> Result<()> {
        let Some(link) = self.find(name).await?.filter(|link| link.header.flags.contains(LinkFlags::Up))
        else {
            return Ok(());
        };
        let message = LinkUnspec::new_with_index(link.header.index).down().build();
        self.0.link().change(message).execute().await.map_err(failed("set down link", name))
    }

    /// Creates or updates a bridge so that it is up and has the given MTU and exactly these addresses.
    pub(crate) async fn ensure_bridge(
        &self,
        name: &str,
        mac: MacAddress,
        mtu: u16,
        addresses: &[IpNet],
    ) -> Result<()> {
        // Disable multicast snooping, because there is no querier and neighbour discovery must reach every node. Set a
        // fixed MAC address, or the bridge would adopt the lowest MAC address among its ports. Each change of address
        // flushes the neighbour entries and their queued packets, so connections would stall for one second until TCP
        // retries.
        let bridge = LinkBridge::new(name)
            .append_info_data(InfoBridge::MulticastSnooping(false))
            .address(mac.0.to_vec())
            .mtu(u32::from(mtu))
            .up()
            .build();
        match self.find(name).await? {
            None => self.0.link().add(bridge).execute().await.map_err(failed("create bridge", name))?,
            Some(link) => {
                let message = LinkUnspec::new_with_index(link.header.index).mtu(u32::from(mtu)).up().build();
                self.0.link().change(message).execute().await.map_err(failed("set up bridge", name))?;
            }
        }
        let index = self.index(name).await?;
        for (message, address) in self.addresses(Some(index)).await? {
            if message.header.scope == AddressScope::Universe && !addresses.contains(&address) {
                self.0
                    .address()
                    .del(message)
                    .execute()
                    .await
                    .map_err(failed("remove address", format!("{address} from {name}")))?;
            }
        }
        for address in addresses {
            self.add_address(index, name, *address).await?;
        }
        Ok(())
    }

    /// Makes a bridge behave like a cable: ports that are attached from now on also forward LLDP, LACP and other
    /// link-local protocols.
    pub(crate) async fn make_transparent(&self, bridge: &str) -> Result<()> {
        let message =
            LinkBridge::new(bridge).append_info_data(InfoBridge::GroupFwdMask(BRIDGE_GROUPS)).build();
        self.0.link().change(message).execute().await.map_err(failed("set up bridge", bridge))
    }

    /// Returns a bridge's index, and whether it is [transparent](Self::make_transparent).
    async fn bridge(&self, name: &str) -> Result<(u32, bool)> {
        let link = self.find(name).await?.ok_or_else(|| failed("find link", name)("no such link"))?;
        let has_mask = |info: &LinkInfo| matches!(info, LinkInfo::Data(InfoData::Bridge(all)) if all.contains(&InfoBridge::GroupFwdMask(BRIDGE_GROUPS)));
        let is_transparent = link
            .attributes
            .iter()
            .any(|a| matches!(a, LinkAttribute::LinkInfo(infos) if infos.iter().any(has_mask)));
        Ok((link.header.index, is_transparent))
    }

    async fn forward_link_local(&self, port: &str) -> Result<()> {
        let message = LinkBridgePort::new(self.index(port).await?).group_fwd_mask(PORT_GROUPS).build();
        self.0.link().set_port(message).execute().await.map_err(failed("set up bridge port", port))
    }

    /// Adds an address to a link, without duplicate address detection.
    pub async fn add_address_to(&self, link: &str, address: IpNet) -> Result<()> {
        let index = self.index(link).await?;
        self.add_address(index, link, address).await
    }

    async fn add_address(&self, index: u32, link: &str, address: IpNet) -> Result<()> {
        let mut request = self.0.address().add(index, address.addr(), address.prefix_len());
        let message = request.message_mut();
        message.header.flags |= AddressHeaderFlags::Nodad;
        message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad));
        match request.execute().await {
            Err(e) if !is(&e, rustix::io::Errno::EXIST) => {
                Err(failed("add address", format!("{address} to {link}"))(e))
            }
            _ => Ok(()),
        }
    }

    /// Sets a link's permanent neighbour entries, removing all others.
    ///
    /// Permanent entries need no ARP or neighbour discovery, and do not count against the kernel's neighbour limit,
    /// which all namespaces share.
    pub(crate) async fn ensure_neighbours(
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
            let request = self.0.neighbours().add(index, address).link_layer_address(&mac.0);
            request.replace().execute().await.map_err(failed("add neighbour", address))?;
        }
        Ok(())
    }

    /// Lists the addresses of one link, or of all links if `link` is `None`.
    pub async fn addresses(&self, link: Option<u32>) -> Result<Vec<(AddressMessage, IpNet)>> {
        let mut request = self.0.address().get();
        if let Some(index) = link {
            request = request.set_link_index_filter(index);
        }
        let messages: Vec<AddressMessage> =
            request.execute().try_collect().await.map_err(failed("list", "addresses"))?;
        Ok(messages
            .into_iter()
            .filter(|m| link.is_none_or(|index| m.header.index == index))
            .filter_map(|m| {
                let address = m.attributes.iter().find_map(|a| match a {
                    AddressAttribute::Local(ip) => Some(*ip),
                    _ => None,
                });
                let address = address.or_else(|| {
                    m.attributes.iter().find_map(|a| match a {
                        AddressAttribute::Address(ip) => Some(*ip),
                        _ => None,
                    })
                })?;
                let net = IpNet::new(address, m.header.prefix_len).ok()?;
                Some((m, net))
            })
            .collect())
    }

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
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer_link.build())))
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
        if created.as_ref().is_err_and(|e| is(e, rustix::io::Errno::EXIST)) {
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
            let entry = self.0.neighbours().add_bridge(self.index(name).await?, &mac.0);
            let entry = entry.state(NeighbourState::Noarp).replace();
            entry.execute().await.map_err(failed("add a bridge FDB entry for", name))?;
        }
        Ok(())
    }

    /// Creates a VXLAN device without peers and attaches it to a bridge, replacing any existing device of that name.
    pub(crate) async fn add_vxlan(
        &self,
        name: &str,
        vni: u32,
        port: u16,
        mtu: u16,
        bridge: &str,
    ) -> Result<()> {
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

    /// Sets the peers of a VXLAN device. Broadcast and unknown unicast frames are sent to every peer.
    pub(crate) async fn connect_vxlan(&self, name: &str, mut peers: BTreeSet<IpAddr>) -> Result<()> {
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

    /// Attaches a link to a bridge and brings it up.
    pub async fn attach(&self, name: &str, bridge: &str, mtu: u16) -> Result<()> {
        let (controller, is_transparent) = self.bridge(bridge).await?;
        let message = LinkUnspec::new_with_index(self.index(name).await?)
            .controller(controller)
            .mtu(u32::from(mtu))
            .up()
            .build();
        self.0
            .link()
            .change(message)
            .execute()
            .await
            .map_err(failed("attach", format!("{name} to bridge {bridge}")))?;
        if is_transparent {
            self.forward_link_local(name).await?;
        }
        Ok(())
    }

    /// Makes a link a port of a bridge, with a single request.
    pub(crate) async fn set_controller(&self, link: u32, bridge: u32) -> Result<()> {
        let message = LinkUnspec::new_with_index(link).controller(bridge).build();
        self.0.link().change(message).execute().await.map_err(failed("attach", format!("link {link}")))
    }

    /// Disables ARP on a link, so that this namespace does not answer ARP requests on that link for the addresses of
    /// its other links.
    pub(crate) async fn disable_arp(&self, name: &str) -> Result<()> {
        let message = LinkUnspec::new_with_index(self.index(name).await?).arp(false).build();
        self.0.link().change(message).execute().await.map_err(failed("disable ARP on", name))
    }

    pub(crate) async fn set_alias(&self, name: &str, alias: &str) -> Result<()> {
        let message = LinkUnspec::new_with_index(self.index(name).await?).alias(alias).build();
        self.0.link().change(message).execute().await.map_err(failed("set the alias of", name))
    }

    /// Returns the index of the bridge that a link is attached to, or `None` if the link is unattached or does not
    /// exist.
    pub(crate) async fn bridge_of(&self, name: &str) -> Result<Option<u32>> {
        let link = self.find(name).await?;
        Ok(link.and_then(|link| {
            link.attributes.iter().find_map(|attribute| match attribute {
                LinkAttribute::Controller(index) if *index != 0 => Some(*index),
                _ => None,
            })
        }))
    }

    /// Tests whether the kernel supports bonds and VLAN interfaces. This leaves links behind, so use a temporary
    /// namespace.
    async fn drivers(&self) -> Result<Drivers> {
        let bond = self.0.link().add(LinkBond::new("bond").build()).execute().await;
        let dummy = LinkVeth::new("one", "two").build();
        self.0.link().add(dummy).execute().await.map_err(failed("create veth", "one"))?;
        let vlan = LinkVlan::new("vlan", self.index("one").await?, 1).build();
        let vlan = self.0.link().add(vlan).execute().await;
        Ok(Drivers { bonds: bond.is_ok(), vlans: vlan.is_ok() })
    }

    /// Returns the destinations of all routes except default routes.
    pub(crate) async fn destinations(&self) -> Result<Vec<IpNet>> {
        let routes = self.routes().await?;
        Ok(routes.iter().filter(|r| r.header.destination_prefix_length > 0).filter_map(destination).collect())
    }

    /// Returns the destination and the output interface of every route in all tables, except default routes.
    pub(crate) async fn routes_by_link(&self) -> Result<Vec<(IpNet, Option<String>)>> {
        let (names, routes) = (self.list().await?, self.routes().await?);
        let name = |index| names.iter().find(|(_, own, _)| *own == index).map(|(name, ..)| name.clone());
        Ok(routes.iter().filter_map(|r| Some((destination(r)?, output_link(r).and_then(name)))).collect())
    }

    /// Returns the destinations that are routed through a gateway on a link.
    pub(crate) async fn gateway_routes(&self, link: &str) -> Result<Vec<IpNet>> {
        let (index, routes) = (self.index(link).await?, self.routes().await?);
        let has_gateway =
            |r: &&RouteMessage| r.attributes.iter().any(|a| matches!(a, RouteAttribute::Gateway(_)));
        let own = routes.iter().filter(has_gateway).filter(|r| output_link(r) == Some(index));
        Ok(own.filter_map(destination).collect())
    }

    /// Adds a route. Fails if the same destination already has one.
    pub(crate) async fn add_route(&self, to: IpNet, gateway: IpAddr) -> Result<()> {
        let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to.addr(), to.prefix_len());
        let route = route.and_then(|route| route.gateway(gateway)).map_err(failed("add a route to", to))?;
        self.0.route().add(route.build()).execute().await.map_err(failed("add a route to", to))
    }

    /// Returns the output interface of each route whose prefix is at most `max_prefix` bits long, paired with `true` if
    /// the route is IPv6.
    pub(crate) async fn route_interfaces(&self, max_prefix: u8) -> Result<Vec<(String, bool)>> {
        let names = self.list().await?;
        let mut found: Vec<(String, bool)> = self
            .routes()
            .await?
            .iter()
            // Skip the kernel's unreachable IPv6 default route, which points at the loopback interface.
            .filter(|r| {
                r.header.destination_prefix_length <= max_prefix && r.header.kind == RouteType::Unicast
            })
            .filter_map(|r| {
                let index = output_link(r)?;
                let (name, _, _) = names.iter().find(|(_, i, _)| *i == index)?;
                Some((name.clone(), r.header.address_family == AddressFamily::Inet6))
            })
            .collect();
        found.sort();
        found.dedup();
        Ok(found)
    }

    /// Returns the interfaces that lead to the internet, each paired with `true` for IPv6.
    pub(crate) async fn egress_interfaces(&self) -> Result<Vec<(String, bool)>> {
        // VPNs override the default route with two routes for half of the address space each.
        self.route_interfaces(1).await
    }

    /// Returns the lowest MTU set on a default route. Cilium sets the MTU there instead of on the interface.
    pub(crate) async fn default_route_mtu(&self) -> Result<Option<u32>> {
        let routes = self.routes().await?;
        let defaults = routes.iter().filter(|r| r.header.destination_prefix_length == 0);
        let metrics = defaults.flat_map(|r| &r.attributes).flat_map(|a| match a {
            RouteAttribute::Metrics(metrics) => metrics.as_slice(),
            _ => &[],
        });
        let mtus = metrics.filter_map(|metric| match metric {
            RouteMetric::Mtu(mtu) => Some(*mtu),
            _ => None,
        });
        Ok(mtus.min())
    }

    async fn routes(&self) -> Result<Vec<RouteMessage>> {
        let mut all = Vec::new();
        let v4 = RouteMessageBuilder::<Ipv4Addr>::new().build();
        let v6 = RouteMessageBuilder::<Ipv6Addr>::new().build();
        for query in [v4, v6] {
            let found: Vec<RouteMessage> =
                self.0.route().get(query).execute().try_collect().await.map_err(failed("list", "routes"))?;
            all.extend(found);
        }
        Ok(all)
    }

    /// Adds a default route via `gateway` unless one exists.
    pub(crate) async fn default_route(&self, gateway: IpAddr) -> Result<()> {
        let message = match gateway {
            IpAddr::V4(ip) => RouteMessageBuilder::<Ipv4Addr>::new().gateway(ip).build(),
            IpAddr::V6(ip) => RouteMessageBuilder::<Ipv6Addr>::new().gateway(ip).build(),
        };
        match self.0.route().add(message).execute().await {
            Err(e) if !is(&e, rustix::io::Errno::EXIST) => Err(failed("add default route via", gateway)(e)),
            _ => Ok(()),
        }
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

fn output_link(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|a| match a {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })
}

fn destination(route: &RouteMessage) -> Option<IpNet> {
    route.attributes.iter().find_map(|a| match a {
        RouteAttribute::Destination(RouteAddress::Inet(ip)) => {
            IpNet::new((*ip).into(), route.header.destination_prefix_length).ok()
        }
        RouteAttribute::Destination(RouteAddress::Inet6(ip)) => {
            IpNet::new((*ip).into(), route.header.destination_prefix_length).ok()
        }
        _ => None,
    })
}

fn is(error: &rtnetlink::Error, errno: rustix::io::Errno) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(m) if m.to_io().raw_os_error() == Some(errno.raw_os_error()))
}

impl From<LinkError> for io::Error {
    fn from(e: LinkError) -> Self {
        io::Error::other(e)
    }
}
