//! The routes of all tables.

use crate::{Netlink, Result, dump, failed, unless};
use ipnet::IpNet;
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::{
        AddressFamily,
        route::{
            RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteNextHop,
            RouteNextHopAttribute, RouteScope, RouteType,
        },
    },
};
use rustix::io::Errno;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use stead_spec::node::{Route, SharedRoute};

/// Metric of the routes generated from the network topology. It is high so that all other routes take precedence,
/// including those of a routing daemon. FRR reads the top byte of a kernel metric as the administrative distance.
const TOPOLOGY_METRIC: u32 = 250 << 24;

/// A route as the kernel reports it.
#[derive(Debug, Clone)]
pub struct KernelRoute {
    pub to: IpNet,
    /// The index of the output interface.
    pub link: Option<u32>,
    pub gateways: Vec<IpAddr>,
    pub mtu: Option<u32>,
    pub is_in_main_table: bool,
    pub is_unicast: bool,
    /// Whether [`Netlink::add_shared_route`] has added it.
    pub is_shared: bool,
}

impl KernelRoute {
    fn of(message: RouteMessage) -> Option<Self> {
        let mut destination: IpAddr = match message.header.address_family {
            AddressFamily::Inet => Ipv4Addr::UNSPECIFIED.into(),
            AddressFamily::Inet6 => Ipv6Addr::UNSPECIFIED.into(),
            _ => return None,
        };
        let (mut link, mut mtu) = (None, None);
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(address) => destination = ip(address)?,
                RouteAttribute::Oif(index) => link = Some(*index),
                RouteAttribute::Metrics(metrics) => mtu = metrics.iter().find_map(mtu_of),
                _ => {}
            }
        }
        Some(Self {
            to: IpNet::new(destination, message.header.destination_prefix_length).ok()?,
            link,
            gateways: gateways(&message.attributes),
            mtu,
            is_in_main_table: message.header.table == RouteHeader::RT_TABLE_MAIN,
            is_unicast: message.header.kind == RouteType::Unicast,
            is_shared: message.attributes.contains(&RouteAttribute::Priority(TOPOLOGY_METRIC)),
        })
    }

    fn is_default(&self) -> bool {
        self.to.prefix_len() == 0
    }
}

impl Netlink {
    pub async fn routes(&self) -> Result<Vec<KernelRoute>> {
        let messages = dump(|| self.0.route().dump().execute()).await.map_err(failed("list", "routes"))?;
        Ok(messages.into_iter().filter_map(KernelRoute::of).collect())
    }

    /// Returns each route with the name of its output interface.
    async fn named_routes(&self) -> Result<impl Iterator<Item = (KernelRoute, Option<String>)>> {
        let links = self.links().await?;
        Ok(self.routes().await?.into_iter().map(move |route| {
            let name = links.iter().find(|link| Some(link.index) == route.link).map(|link| link.name.clone());
            (route, name)
        }))
    }

    /// Returns the destinations of all routes except default routes.
    pub async fn destinations(&self) -> Result<Vec<IpNet>> {
        Ok(self
            .routes()
            .await?
            .into_iter()
            .filter(|route| !route.is_default())
            .map(|route| route.to)
            .collect())
    }

    /// Like [`Self::destinations`], with the output interface of each.
    pub async fn routes_by_link(&self) -> Result<Vec<(IpNet, Option<String>)>> {
        let specific = self.named_routes().await?.filter(|(route, _)| !route.is_default());
        Ok(specific.map(|(route, name)| (route.to, name)).collect())
    }

    /// Like [`Self::destinations`], for those that are routed through a gateway on a link.
    pub async fn gateway_routes(&self, link: &str) -> Result<Vec<IpNet>> {
        let index = self.index(link).await?;
        let mut routes = self.routes().await?;
        routes.retain(|route| route.link == Some(index) && !route.gateways.is_empty() && !route.is_default());
        Ok(routes.into_iter().map(|route| route.to).collect())
    }

    /// Returns the output interface of each route whose prefix is at most `max_prefix` bits long, paired with `true` if
    /// the route is IPv6.
    pub async fn route_interfaces(&self, max_prefix: u8) -> Result<Vec<(String, bool)>> {
        // The kernel has an unreachable IPv6 default route, which points at the loopback interface.
        let wide = self
            .named_routes()
            .await?
            .filter(|(route, _)| route.to.prefix_len() <= max_prefix && route.is_unicast);
        let mut found =
            Vec::from_iter(wide.filter_map(|(route, name)| Some((name?, route.to.addr().is_ipv6()))));
        found.sort();
        found.dedup();
        Ok(found)
    }

    /// Returns the interfaces that lead to the internet, each paired with `true` for IPv6.
    pub async fn egress_interfaces(&self) -> Result<Vec<(String, bool)>> {
        // VPNs override the default route with two routes for half of the address space each.
        self.route_interfaces(1).await
    }

    /// Returns the lowest MTU set on a default route. Cilium sets the MTU there instead of on the interface.
    pub async fn default_route_mtu(&self) -> Result<Option<u32>> {
        Ok(self.routes().await?.iter().filter(|route| route.is_default()).filter_map(|route| route.mtu).min())
    }

    /// Adds a route. Fails if the same destination already has one.
    pub async fn create_route(&self, to: IpNet, gateway: IpAddr) -> Result<()> {
        let message = message(to, [RouteAttribute::Gateway(gateway.into())]);
        self.0.route().add(message).execute().await.map_err(failed("add a route to", to))
    }

    /// Adds a default route via `gateway` unless one exists.
    pub async fn default_route(&self, gateway: IpAddr) -> Result<()> {
        let message = match gateway {
            IpAddr::V4(ip) => RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(ip).build(),
            IpAddr::V6(ip) => RouteMessageBuilder::<Ipv6Addr>::new_static().gateway(ip).build(),
        };
        let added = self.0.route().add(message).execute().await;
        added.or_else(unless(Errno::EXIST)).map_err(failed("add default route via", gateway))
    }

    /// Adds or replaces a route.
    pub async fn add_route(&self, index: u32, &Route { to, via }: &Route) -> Result<()> {
        let mut message = message(to, [RouteAttribute::Oif(index)]);
        match via.filter(|via| via.is_ipv4() == to.addr().is_ipv4()) {
            Some(via) => message.attributes.push(RouteAttribute::Gateway(via.into())),
            None if to.addr().is_ipv4() => message.header.scope = RouteScope::Link,
            None => {}
        }
        let subject = via.map_or(to.to_string(), |via| format!("{to} via {via}"));
        self.0.route().replace(message).execute().await.map_err(failed("add route", subject))
    }

    /// Adds or replaces a multipath route. The kernel picks the interfaces, and fails if a next hop is not directly
    /// reachable.
    pub async fn add_shared_route(&self, SharedRoute { to, via }: &SharedRoute) -> Result<()> {
        let next_hop = |hop: &IpAddr| {
            let mut next = RouteNextHop::default();
            next.attributes.push(RouteNextHopAttribute::Gateway((*hop).into()));
            next
        };
        let hops = match via[..] {
            [only] => RouteAttribute::Gateway(only.into()),
            _ => RouteAttribute::MultiPath(via.iter().map(next_hop).collect()),
        };
        let message = message(*to, [RouteAttribute::Priority(TOPOLOGY_METRIC), hops]);
        let subject = format!("{to} via {}", Vec::from_iter(via.iter().map(ToString::to_string)).join(", "));
        self.0.route().replace(message).execute().await.map_err(failed("add route", subject))
    }

    /// Removes a route if it exists.
    pub async fn remove_route(&self, index: u32, to: IpNet) -> Result<()> {
        self.delete_route(to, RouteAttribute::Oif(index)).await
    }

    /// Removes the route that [`Self::add_shared_route`] has added, if it exists.
    pub async fn remove_shared_route(&self, to: IpNet) -> Result<()> {
        self.delete_route(to, RouteAttribute::Priority(TOPOLOGY_METRIC)).await
    }

    async fn delete_route(&self, to: IpNet, selector: RouteAttribute) -> Result<()> {
        let removed = self.0.route().del(message(to, [selector])).execute().await;
        removed.or_else(unless(Errno::SRCH)).map_err(failed("remove route", to))
    }
}

fn message(to: IpNet, attributes: impl IntoIterator<Item = RouteAttribute>) -> RouteMessage {
    let prefix = to.prefix_len();
    let mut message = match to.network() {
        IpAddr::V4(to) => {
            RouteMessageBuilder::<Ipv4Addr>::new_static().destination_prefix(to, prefix).build()
        }
        IpAddr::V6(to) => {
            RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(to, prefix).build()
        }
    };
    message.attributes.extend(attributes);
    message
}

fn mtu_of(metric: &RouteMetric) -> Option<u32> {
    let RouteMetric::Mtu(mtu) = metric else { return None };
    Some(*mtu)
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some((*v4).into()),
        RouteAddress::Inet6(v6) => Some((*v6).into()),
        _ => None,
    }
}

fn gateways(attributes: &[RouteAttribute]) -> Vec<IpAddr> {
    let of = |attribute: &RouteAttribute| match attribute {
        RouteAttribute::Gateway(address) => Vec::from_iter(ip(address)),
        RouteAttribute::MultiPath(hops) => {
            hops.iter().flat_map(|hop| &hop.attributes).filter_map(gateway_of_hop).collect()
        }
        _ => Vec::new(),
    };
    attributes.iter().flat_map(of).collect()
}

fn gateway_of_hop(attribute: &RouteNextHopAttribute) -> Option<IpAddr> {
    let RouteNextHopAttribute::Gateway(address) = attribute else { return None };
    ip(address)
}
