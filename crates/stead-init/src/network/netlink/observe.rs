//! Reads the kernel's links, addresses and routes.

use super::{Netlink, NetworkError, TOPOLOGY_METRIC, failed};
use crate::network::drift::Observed;
use futures_util::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::{
        AddressFamily,
        address::AddressAttribute,
        link::{LinkAttribute, LinkFlags},
        route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage},
    },
};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

impl Netlink {
    pub async fn observe(&self) -> Result<Observed, NetworkError> {
        let mut observed = Observed::default();
        let mut links = self.handle.link().get().execute();
        while let Some(link) = links.try_next().await.map_err(failed("list interfaces"))? {
            for attribute in link.attributes {
                let LinkAttribute::IfName(name) = attribute else { continue };
                if !link.header.flags.contains(LinkFlags::Up) {
                    observed.down.insert(name.clone());
                }
                observed.links.insert(name);
            }
        }
        let mut addresses = self.handle.address().get().execute();
        while let Some(message) = addresses.try_next().await.map_err(failed("list addresses"))? {
            for attribute in message.attributes {
                if let AddressAttribute::Address(address) = attribute {
                    observed.addresses.insert(address);
                }
            }
        }
        // Without an address family, the kernel lists the routes of all.
        let mut routes = self.handle.route().get(RouteMessageBuilder::<IpAddr>::new().build()).execute();
        while let Some(route) = routes.try_next().await.map_err(failed("list routes"))? {
            let is_main = route.header.table == RouteHeader::RT_TABLE_MAIN;
            let Some(to) = destination(&route).filter(|_| is_main) else { continue };
            observed.destinations.insert(to);
            if route.attributes.contains(&RouteAttribute::Priority(TOPOLOGY_METRIC)) {
                observed.topology_hops.extend(gateways(&route.attributes).into_iter().map(|hop| (to, hop)));
            }
        }
        Ok(observed)
    }
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some((*v4).into()),
        RouteAddress::Inet6(v6) => Some((*v6).into()),
        _ => None,
    }
}

fn destination(route: &RouteMessage) -> Option<IpNet> {
    let default: IpAddr = match route.header.address_family {
        AddressFamily::Inet => Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::Inet6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    let address = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => ip(address),
        _ => None,
    });
    IpNet::new(address.unwrap_or(default), route.header.destination_prefix_length).ok()
}

fn gateways(attributes: &[RouteAttribute]) -> Vec<IpAddr> {
    let of = |attribute: &RouteAttribute| match attribute {
        RouteAttribute::Gateway(address) => Vec::from_iter(ip(address)),
        RouteAttribute::MultiPath(hops) => hops.iter().flat_map(|hop| gateways(&hop.attributes)).collect(),
        _ => Vec::new(),
    };
    attributes.iter().flat_map(of).collect()
}
