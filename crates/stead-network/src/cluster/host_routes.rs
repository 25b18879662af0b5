//! Routes address ranges of a cluster's network from the host, so that the host's programs can connect to them.
//!
//! ```text
//! host: route RANGE ── steadlb-<hash> ══ veth ══ _host ── masquerade ── bridge
//! ```
//!
//! The host gets one veth, with its addresses and the routes. Its firewall and forwarding settings are unchanged. The
//! kernel deletes the routes with the veth, whose name derives from the cluster's, so no state has to be stored.

use super::{HostNetworkSpec, NetworkError, nat};
use crate::{netlink, netns, nftables::Ruleset, session};
use ipnet::IpNet;
use sha2::{Digest, Sha256};
use std::{
    fs,
    os::fd::{AsFd, BorrowedFd},
};
use stead_netlink::{Netlink, NetlinkError, VethPeer};

const LINK_PREFIX: &str = "steadlb-";
/// The veth's name inside the namespace. No network can have this name.
const INNER_LINK: &str = "_host";
/// The nftables table inside the namespace, and its number of rules.
const TABLE: &str = "host_routes";
const RULES: usize = 3;
/// Shorter prefixes count as default routes, because VPNs split the default route into a few large ones.
const MIN_PREFIX: u8 = 7;
const MTU: u16 = 1500;

/// The reason why a range cannot be routed from this host.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error(
        "only root can add routes to this host; without root, forward a Service's NodePort with `publish`, or \
         use `kubectl port-forward`"
    )]
    Rootless,
    #[error(
        "{range} overlaps with this host's route to {route}{}; give the cluster's first network another \
         prefix in `networks`", describe_link(.link.as_deref())
    )]
    InUse { range: IpNet, route: IpNet, link: Option<String> },
}

fn describe_link(link: Option<&str>) -> String {
    match link {
        Some(link) if link.starts_with(LINK_PREFIX) => {
            format!(" on {link}, which belongs to another cluster")
        }
        Some(link) => format!(" on {link}"),
        None => String::new(),
    }
}

/// Returns the name of the veth on the host, which has the maximum length of 15 characters.
pub(super) fn link_name(spec: &HostNetworkSpec) -> String {
    format!("{LINK_PREFIX}{}", &stead_os::hex(&Sha256::digest(spec.cluster.as_str()))[..7])
}

/// Describes what bringing up `desired` changes on the host. `applied` is the network that is running, if any.
pub fn changes(desired: &HostNetworkSpec, applied: Option<&HostNetworkSpec>) -> Vec<String> {
    let (old, new) = (applied.map_or(&[][..], |spec| &spec.host_routes), &desired.host_routes[..]);
    if old == new {
        return Vec::new();
    }
    let describe = |verb: &str, ranges: &[IpNet]| {
        let link = link_name(desired);
        (!ranges.is_empty()).then(|| format!("{verb} link {link} and its routes to {}", list(ranges)))
    };
    describe("remove", old).into_iter().chain(describe("add", new)).collect()
}

fn list<'a>(ranges: impl IntoIterator<Item = &'a IpNet>) -> String {
    ranges.into_iter().map(IpNet::to_string).collect::<Vec<_>>().join(", ")
}

/// Checks that the ranges can be routed, without changing anything. Blocks.
///
/// # Errors
/// Returns [`NetworkError::HostRoute`] in a rootless session, or if the host has another route to one of the addresses.
pub fn check(spec: &HostNetworkSpec) -> Result<(), NetworkError> {
    if spec.host_routes.is_empty() {
        return Ok(());
    }
    if session::is_inside() {
        return Err(Refusal::Rootless.into());
    }
    let own = link_name(spec);
    for (route, link) in netlink::with(None, async |links: Netlink| links.routes_by_link().await)? {
        let overlaps = |range: &&IpNet| range.contains(&route) || route.contains(*range);
        if let Some(range) = spec.host_routes.iter().find(overlaps)
            && route.prefix_len() >= MIN_PREFIX
            && link.as_ref() != Some(&own)
        {
            return Err(Refusal::InUse { range: *range, route, link }.into());
        }
    }
    Ok(())
}

/// Returns whether the host routes exactly the spec's ranges, and the namespace's side is complete.
pub(super) fn is_intact(spec: &HostNetworkSpec, ns: BorrowedFd<'_>) -> Result<bool, NetworkError> {
    let link = link_name(spec);
    let Some(mut outer) = addresses(None, &link)? else { return Ok(false) };
    let Some(mut inner) = addresses(Some(ns), INNER_LINK)? else { return Ok(false) };
    let mut routed = netlink::with(None, async |links: Netlink| links.gateway_routes(&link).await)?;
    let mut wanted = spec.host_routes.clone();
    for all in [&mut outer, &mut inner, &mut routed, &mut wanted] {
        all.sort();
    }
    let is_connected = outer.len() == families(spec).count() && outer == inner;
    if !is_connected || routed != wanted {
        return Ok(false);
    }
    let ruleset = netns::inside(ns, || Ok(Ruleset::read())).map_err(nat::NatError::Enter)?;
    Ok(ruleset.map_err(nat::NatError::from)?.rules_in("inet", TABLE).count() == RULES + outer.len())
}

/// Returns the subnets of a link's addresses other than link-local ones, or `None` if the link is missing or down.
fn addresses(ns: Option<BorrowedFd<'_>>, link: &str) -> Result<Option<Vec<IpNet>>, NetlinkError> {
    netlink::with(ns, async |links: Netlink| {
        let Some(found) = links.find(link).await? else { return Ok(None) };
        let is_global = |net: &IpNet| !matches!(net, IpNet::V6(net) if net.addr().is_unicast_link_local());
        let all = links.addresses(Some(found.index)).await?.into_iter().map(|address| address.net);
        let subnets = all.filter(is_global).map(|net| net.trunc()).collect();
        Ok(links.is_configured(link, &[]).await?.then_some(subnets))
    })
}

/// Returns the address families of the ranges, as `true` for IPv6.
fn families(spec: &HostNetworkSpec) -> impl Iterator<Item = bool> {
    [false, true].into_iter().filter(|v6| spec.host_routes.iter().any(|range| range.addr().is_ipv6() == *v6))
}

/// Returns the namespace's nftables rules. They admit only new connections from the host to the ranges, and masquerade
/// them, because a node may have no default route.
fn rules(spec: &HostNetworkSpec, ends: &[(IpNet, IpNet)]) -> String {
    let accept = |(host, _): &(IpNet, IpNet)| {
        let (host, ip) = (host.addr(), if host.addr().is_ipv6() { "ip6" } else { "ip" });
        let ranges = list(spec.host_routes.iter().filter(|range| range.addr().is_ipv6() == host.is_ipv6()));
        format!("\t\tiifname \"{INNER_LINK}\" {ip} saddr {host} {ip} daddr {{ {ranges} }} accept\n")
    };
    let accepted: String = ends.iter().map(accept).collect();
    format!(
        "table inet {TABLE} {{}}\ndelete table inet {TABLE}\ntable inet {TABLE} {{\n\
         \tchain postrouting {{\n\
         \t\ttype nat hook postrouting priority srcnat; policy accept;\n\
         \t\tiifname \"{INNER_LINK}\" masquerade\n\
         \t}}\n\
         \tchain forward {{\n\
         \t\ttype filter hook forward priority filter; policy accept;\n\
         {accepted}\
         \t\tiifname \"{INNER_LINK}\" ct state new drop\n\
         \t\toifname \"{INNER_LINK}\" ct state new drop\n\
         \t}}\n}}\n"
    )
}

/// Creates, repairs or removes the routes to match the spec. Idempotent.
pub(super) fn ensure(spec: &HostNetworkSpec) -> Result<(), NetworkError> {
    if spec.host_routes.is_empty() {
        return Ok(remove(spec)?);
    }
    check(spec)?;
    let name = spec.netns();
    let ns = netns::open(&name).map_err(|source| NetworkError::Namespace {
        operation: "enter",
        netns: name,
        source,
    })?;
    let ns = ns.as_fd();
    if is_intact(spec, ns)? {
        return Ok(());
    }
    remove(spec)?;
    let subnets = nat::choose_second(&spec.cluster)?;
    let ends: Vec<(IpNet, IpNet)> = families(spec).map(|v6| subnets.ends(v6)).collect();
    nat::nft(&spec.dir.join("host-routes.nft"), &rules(spec, &ends), Some(ns))?;
    let link = link_name(spec);
    netlink::with(Some(ns), async |links: Netlink| links.delete(INNER_LINK).await)?;
    netlink::with(None, async |links: Netlink| {
        links.add_veth(&link, None, MTU, VethPeer { name: INNER_LINK, netns: ns, mac: None }).await?;
        // These sysctls do not exist on a host without IPv6.
        for key in ["accept_dad", "accept_ra", "disable_ipv6"] {
            let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{link}/{key}"), "0");
        }
        Ok(())
    })?;
    netlink::with(Some(ns), async |links: Netlink| {
        // Neighbour discovery for forwarded packets needs a link-local address.
        let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{INNER_LINK}/addr_gen_mode"), "0");
        links.up(INNER_LINK).await?;
        for (_, inner) in &ends {
            links.add_address_to(INNER_LINK, *inner).await?;
        }
        Ok(())
    })?;
    Ok(netlink::with(None, async |links: Netlink| {
        for (host, inner) in &ends {
            links.add_address_to(&link, *host).await?;
            for range in
                spec.host_routes.iter().filter(|range| range.addr().is_ipv6() == host.addr().is_ipv6())
            {
                links.create_route(*range, inner.addr()).await?;
            }
        }
        Ok(())
    })?)
}

/// Deletes the veth with its routes, if it exists. This works without the spec's ranges.
pub(super) fn remove(spec: &HostNetworkSpec) -> Result<(), NetlinkError> {
    // A rootless session has no routes, and may see the link of root's cluster with the same name.
    if session::is_inside() {
        return Ok(());
    }
    netlink::with(None, async |links: Netlink| links.delete(&link_name(spec)).await)
}
