//! Configures links, addresses and routes through netlink.

mod observe;

use super::{Link, NetworkPlan, Step, plan};
use crate::sys::sysctl;
use futures_util::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::{
    AddressMessageBuilder, Handle, LinkBond, LinkBridge, LinkUnspec, LinkVlan, RouteMessageBuilder,
    packet_route::{
        address::{AddressAttribute, AddressFlags, AddressMessage, CacheInfo},
        link::{BondMode as Mode, BondXmitHashPolicy, LinkAttribute, LinkMessage},
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteNextHop},
    },
};
use rustix::io::Errno;
use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};
use stead_core::names::MacAddress;
use stead_spec::node::{Bond, BondMode, Neighbour, NetworkSpec, Route, SharedRoute};

/// Interval at which a bond checks its links, in milliseconds. Failover takes two or three checks.
const BOND_MONITOR_MS: u32 = 100;
/// Maximum number of ARP targets per bond (BOND_MAX_ARP_TARGETS in the kernel).
const MAX_ARP_TARGETS: usize = 16;
/// Metric of the routes generated from the network topology. It is high so that all other routes take precedence,
/// including those of a routing daemon. FRR reads the top byte of a kernel metric as the administrative distance.
const TOPOLOGY_METRIC: u32 = 250 << 24;

/// A netlink operation failed.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("cannot open a netlink socket")]
    Socket(#[source] io::Error),
    #[error("cannot {what}")]
    Netlink {
        /// A lowercase description of the operation.
        what: String,
        #[source]
        source: rtnetlink::Error,
    },
    #[error("interface {0} does not exist")]
    NoLink(String),
}

/// A netlink connection, driven by a background task.
#[derive(Debug, Clone)]
pub struct Netlink {
    handle: Handle,
}

impl Netlink {
    /// Opens a connection on the current tokio runtime.
    pub fn open() -> Result<Self, NetworkError> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(NetworkError::Socket)?;
        tokio::spawn(connection);
        Ok(Self { handle })
    }

    /// Lists the node's links.
    pub async fn links(&self) -> Result<Vec<Link>, NetworkError> {
        let mut found = Vec::new();
        let mut stream = self.handle.link().get().execute();
        while let Some(message) = stream.try_next().await.map_err(failed("list interfaces"))? {
            let mut link = Link { index: message.header.index, name: String::new(), mac: None };
            for attribute in message.attributes {
                match attribute {
                    LinkAttribute::IfName(name) => link.name = name,
                    LinkAttribute::Address(bytes) => link.mac = bytes.try_into().ok().map(MacAddress),
                    _ => {}
                }
            }
            found.push(link);
        }
        Ok(found)
    }

    /// Changes MAC addresses, given pairs of current and new address. The interfaces must be down.
    pub async fn change_macs(&self, macs: &[(MacAddress, MacAddress)]) -> Result<(), NetworkError> {
        if macs.is_empty() {
            return Ok(());
        }
        for link in self.links().await? {
            if let Some((_, own)) = macs.iter().find(|(now, _)| link.mac == Some(*now)) {
                let message = LinkUnspec::new_with_index(link.index).address(own.0.to_vec()).build();
                self.set(message, || format!("set the MAC address of {}", link.name)).await?;
            }
        }
        Ok(())
    }

    /// Adds a permanent neighbour entry.
    pub async fn add_neighbour(
        &self,
        Neighbour { interface, address, mac }: &Neighbour,
    ) -> Result<(), NetworkError> {
        let link = self.links().await?.into_iter().find(|link| link.name == *interface);
        let index = link.ok_or_else(|| NetworkError::NoLink(interface.clone()))?.index;
        let added =
            self.handle.neighbours().add(index, *address).link_layer_address(&mac.0).replace().execute();
        added
            .await
            .map_err(|source| NetworkError::Netlink { what: format!("add neighbour {address}"), source })
    }

    /// Removes a neighbour entry if it exists.
    pub async fn remove_neighbour(
        &self,
        Neighbour { interface, address, .. }: &Neighbour,
    ) -> Result<(), NetworkError> {
        let Some(link) = self.links().await?.into_iter().find(|link| link.name == *interface) else {
            return Ok(());
        };
        let message = self.handle.neighbours().add(link.index, *address).message_mut().clone();
        match self.handle.neighbours().del(message).execute().await {
            Err(rtnetlink::Error::NetlinkError(e)) if e.raw_code() == -Errno::NOENT.raw_os_error() => Ok(()),
            done => done.map_err(failed(&format!("remove neighbour {address}"))),
        }
    }

    /// Plans and applies a network spec. Continues after failures and returns them all.
    pub async fn set_up(&self, spec: &NetworkSpec) -> Vec<String> {
        let links = match self.links().await {
            Ok(links) => links,
            Err(e) => return vec![stead_os::chain(&e)],
        };
        let plan = plan(spec, &links);
        let mut errors: Vec<String> =
            plan.missing.iter().map(|m| format!("interface {m} does not exist")).collect();
        errors.extend(self.apply(&plan, &links).await);
        errors
    }

    /// Applies every step of a plan and returns the errors.
    pub async fn apply(&self, plan: &NetworkPlan, links: &[Link]) -> Vec<String> {
        let mut indexes: HashMap<String, u32> = links.iter().map(|l| (l.name.clone(), l.index)).collect();
        let mut errors = Vec::new();
        for step in &plan.steps {
            if let Err(e) = self.step(step, &mut indexes).await {
                errors.push(stead_os::chain(&e));
            }
        }
        errors
    }

    async fn step(&self, step: &Step, indexes: &mut HashMap<String, u32>) -> Result<(), NetworkError> {
        let index = |name: &str| indexes.get(name).copied().ok_or_else(|| NetworkError::NoLink(name.into()));
        match step {
            Step::Up(name) => {
                let message = LinkUnspec::new_with_index(index(name)?).up().build();
                self.set(message, || format!("bring {name} up")).await
            }
            Step::Rename { index, name } => {
                let down = LinkUnspec::new_with_index(*index).down().build();
                self.set(down, || format!("take interface {index} down")).await?;
                let message = LinkUnspec::new_with_index(*index).name(name.clone()).build();
                self.set(message, || format!("rename interface {index} to {name}")).await?;
                indexes.retain(|_, i| i != index);
                indexes.insert(name.clone(), *index);
                Ok(())
            }
            Step::Bridge { name, mac } => {
                // Skip the forwarding delay. With a single bridge there can be no loop.
                let mut message = LinkBridge::new(name).forward_delay(0);
                if let Some(mac) = mac {
                    message = message.address(mac.0.to_vec());
                }
                self.create_link(message.build(), &format!("create bridge {name}"), indexes).await
            }
            Step::Bond { name, bond } => {
                let what = format!("create bond {name}");
                let created = self.create_link(bond_message(name, bond), &what, indexes).await;
                // Loading the bonding module creates a default bond, which may have this name. Replace it.
                let links = if created.is_err() { self.links().await? } else { Vec::new() };
                let Some(own) = links.iter().find(|link| link.name == *name) else { return created };
                self.handle.link().del(own.index).execute().await.map_err(failed(&what))?;
                self.create_link(bond_message(name, bond), &what, indexes).await
            }
            Step::Vlan { name, vlan } => {
                let message = LinkVlan::new(name, index(&vlan.link)?, vlan.id).build();
                let what = format!("create VLAN interface {name} (ID {} on {})", vlan.id, vlan.link);
                self.create_link(message, &what, indexes).await
            }
            Step::Port { name, bridge } => {
                let message = LinkUnspec::new_with_index(index(name)?).controller(index(bridge)?).build();
                self.set(message, || format!("attach {name} to {bridge}")).await
            }
            Step::Mtu { name, mtu } => self.set_mtu(index(name)?, name, *mtu).await,
            Step::Sysctl { key, value } => {
                // Ignore errors: the IPv6 sysctls do not exist on a kernel without IPv6.
                let _ = std::fs::write(sysctl::path(key), value);
                Ok(())
            }
            Step::Address { name, address } => self.add_address(index(name)?, *address).await,
            Step::Route { name, route } => self.add_route(index(name)?, route).await,
            Step::SharedRoute(route) => self.add_shared_route(route).await,
        }
    }

    /// Creates a link and updates `indexes`.
    async fn create_link(
        &self,
        message: LinkMessage,
        what: &str,
        indexes: &mut HashMap<String, u32>,
    ) -> Result<(), NetworkError> {
        self.handle.link().add(message).execute().await.map_err(failed(what))?;
        for link in self.links().await? {
            indexes.insert(link.name, link.index);
        }
        Ok(())
    }

    async fn set(&self, message: LinkMessage, what: impl Fn() -> String) -> Result<(), NetworkError> {
        self.handle
            .link()
            .set(message)
            .execute()
            .await
            .map_err(|source| NetworkError::Netlink { what: what(), source })
    }

    /// Sets the MTU of a link. `name` is used in the error.
    pub async fn set_mtu(&self, index: u32, name: &str, mtu: u16) -> Result<(), NetworkError> {
        let message = LinkUnspec::new_with_index(index).mtu(u32::from(mtu)).build();
        self.set(message, || format!("set the MTU of {name} to {mtu}")).await
    }

    /// Adds an address. Succeeds if it already exists.
    pub async fn add_address(&self, index: u32, address: IpNet) -> Result<(), NetworkError> {
        self.put_address(address, address_message(index, address)).await
    }

    /// Adds a load balancer address, marked as deprecated so that outgoing connections do not use it as their source.
    /// The kernel would otherwise prefer it as the longest prefix match (RFC 6724, rules 3 and 8).
    ///
    /// The kernel removes the address after `lifetime_s`, unless it is added again.
    pub async fn add_service_address(
        &self,
        index: u32,
        address: IpAddr,
        lifetime_s: Option<u32>,
    ) -> Result<(), NetworkError> {
        let address = IpNet::from(address);
        let mut message = address_message(index, address);
        let mut lifetimes = CacheInfo::default();
        (lifetimes.ifa_preferred, lifetimes.ifa_valid) = (0, lifetime_s.unwrap_or(u32::MAX));
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
        self.put_address(address, message).await
    }

    async fn put_address(&self, address: IpNet, message: AddressMessage) -> Result<(), NetworkError> {
        let index = message.header.index;
        let mut request = self.handle.address().add(index, address.addr(), address.prefix_len()).replace();
        *request.message_mut() = message;
        request.execute().await.map_err(failed(&format!("add address {address}")))
    }

    /// Removes an address if it exists.
    pub async fn remove_address(&self, index: u32, address: IpNet) {
        let mut found = self.handle.address().get().set_link_index_filter(index).execute();
        while let Ok(Some(message)) = found.try_next().await {
            let is_match = message
                .attributes
                .iter()
                .any(|a| matches!(a, AddressAttribute::Address(ip) if *ip == address.addr()));
            if is_match && message.header.prefix_len == address.prefix_len() {
                let _ = self.handle.address().del(message).execute().await;
            }
        }
    }

    /// Removes a route if it exists.
    pub async fn remove_route(&self, index: u32, to: IpNet) -> Result<(), NetworkError> {
        let message = match to.network() {
            IpAddr::V4(network) => RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(network, to.prefix_len())
                .output_interface(index)
                .build(),
            IpAddr::V6(network) => RouteMessageBuilder::<Ipv6Addr>::new()
                .destination_prefix(network, to.prefix_len())
                .output_interface(index)
                .build(),
        };
        self.delete_route(message, to).await
    }

    /// Removes the route that [`Self::add_shared_route`] has added, if it exists.
    pub async fn remove_shared_route(&self, to: IpNet) -> Result<(), NetworkError> {
        self.delete_route(shared_route_message(to), to).await
    }

    async fn delete_route(&self, message: RouteMessage, to: IpNet) -> Result<(), NetworkError> {
        match self.handle.route().del(message).execute().await {
            Err(rtnetlink::Error::NetlinkError(e)) if e.raw_code() == -Errno::SRCH.raw_os_error() => Ok(()),
            done => done.map_err(failed(&format!("remove route {to}"))),
        }
    }

    /// Adds or replaces a route.
    pub async fn add_route(&self, index: u32, route: &Route) -> Result<(), NetworkError> {
        let prefix = route.to.prefix_len();
        let message = match (route.to.network(), route.via) {
            (IpAddr::V4(to), via) => {
                let builder = RouteMessageBuilder::<Ipv4Addr>::new()
                    .destination_prefix(to, prefix)
                    .output_interface(index);
                match via {
                    Some(IpAddr::V4(via)) => builder.gateway(via).build(),
                    _ => builder.scope(rtnetlink::packet_route::route::RouteScope::Link).build(),
                }
            }
            (IpAddr::V6(to), via) => {
                let builder = RouteMessageBuilder::<Ipv6Addr>::new()
                    .destination_prefix(to, prefix)
                    .output_interface(index);
                match via {
                    Some(IpAddr::V6(via)) => builder.gateway(via).build(),
                    _ => builder.build(),
                }
            }
        };
        let what = match route.via {
            Some(via) => format!("add route {} via {via}", route.to),
            None => format!("add route {}", route.to),
        };
        self.handle.route().add(message).replace().execute().await.map_err(failed(&what))
    }

    /// Adds or replaces a multipath route. The kernel picks the interfaces, and fails if a next hop is not directly
    /// reachable.
    pub async fn add_shared_route(&self, route: &SharedRoute) -> Result<(), NetworkError> {
        let hops = route.via.iter().map(|hop| {
            let mut next = RouteNextHop::default();
            next.attributes.push(RouteAttribute::Gateway(RouteAddress::from(*hop)));
            next
        });
        let hops: Vec<RouteNextHop> = hops.collect();
        let mut message = shared_route_message(route.to);
        message.attributes.push(match (&hops[..], route.via.first()) {
            ([_], Some(hop)) => RouteAttribute::Gateway(RouteAddress::from(*hop)),
            _ => RouteAttribute::MultiPath(hops),
        });
        let via: Vec<String> = route.via.iter().map(ToString::to_string).collect();
        let what = format!("add route {} via {}", route.to, via.join(", "));
        self.handle.route().add(message).replace().execute().await.map_err(failed(&what))
    }
}

/// Builds the message for a route of the topology, without its next hops.
fn shared_route_message(to: IpNet) -> RouteMessage {
    let prefix = to.prefix_len();
    let mut message = match to.network() {
        IpAddr::V4(to) => RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(to, prefix).build(),
        IpAddr::V6(to) => RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(to, prefix).build(),
    };
    message.attributes.push(RouteAttribute::Priority(TOPOLOGY_METRIC));
    message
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

/// Builds an address message. IPv6 skips duplicate address detection, which takes a second and is unnecessary because
/// one plan assigns all addresses.
fn address_message(index: u32, address: IpNet) -> AddressMessage {
    match address {
        IpNet::V4(net) => AddressMessageBuilder::<Ipv4Addr>::new()
            .index(index)
            .address(net.addr(), net.prefix_len())
            .build(),
        IpNet::V6(net) => {
            let mut message = AddressMessageBuilder::<Ipv6Addr>::new()
                .index(index)
                .address(net.addr(), net.prefix_len())
                .build();
            message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad));
            message
        }
    }
}

fn failed(what: &str) -> impl FnOnce(rtnetlink::Error) -> NetworkError {
    let what = what.to_owned();
    move |source| NetworkError::Netlink { what, source }
}
