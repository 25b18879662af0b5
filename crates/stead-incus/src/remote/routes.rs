//! Decides which member addresses of a remote this host may connect to.
//!
//! An address from the token or from `--address` is always permitted. The other addresses are reported by the cluster.
//! On this host's networks, they may belong to an unrelated machine, so they must pass the checks in
//! [`stead_os::route`].
//!
//! If an address that the user specified is reached through the default route, the other addresses in its /24 or /64
//! are permitted too. This keeps failover working for clusters behind a router.

use crate::{
    Client, Endpoint,
    quorum::{MemberList, ProbeResult},
};
use futures_util::future::join_all;
use ipnet::IpNet;
use std::{
    io,
    net::{IpAddr, SocketAddr},
};
use stead_http::resolve;
use stead_os::{route, route::RouteError};

/// Checks that this host may connect to `address`. `named` lists the addresses that the user specified.
///
/// # Errors
/// Fails if the address cannot be resolved or has no permitted route. For a routing failure, the message explains how
/// to fix it.
pub(super) async fn check(address: &str, named: &[String]) -> io::Result<()> {
    if named.iter().any(|own| own == address) {
        return Ok(());
    }
    for ip in resolve(address).await? {
        let checked = match route::check(ip, &[]) {
            Err(RouteError::DefaultRoute(_)) => route::check(ip, &routed(named).await?),
            checked => checked,
        };
        checked.map_err(RouteError::into_io_error_with_hint)?;
    }
    Ok(())
}

/// Returns the networks that may be reached through the default route.
async fn routed(named: &[String]) -> Result<Vec<IpNet>, RouteError> {
    let named = join_all(named.iter().map(|address| resolve(address))).await.into_iter().flatten().flatten();
    let by_default_route =
        named.filter(|ip| matches!(route::check(*ip, &[]), Err(RouteError::DefaultRoute(_))));
    Ok(by_default_route.map(route::subnet).chain(route::routed_networks()?).collect())
}

async fn resolve(address: &str) -> io::Result<Vec<IpAddr>> {
    let (host, port) = resolve::split(address)?;
    Ok(resolve::lookup(host, port).await?.iter().map(SocketAddr::ip).collect())
}

/// Returns whether all members may be probed. Probing only some of them would make the others look offline, and quorum
/// could wrongly be reported as lost.
pub(super) async fn permit_all(known: &MemberList, named: &[String]) -> bool {
    let checks = known.members.iter().map(|member| check(&member.address, named));
    join_all(checks).await.iter().all(Result::is_ok)
}

/// Probes the members of the cluster that `client` is connected to. If this host is not permitted to connect to every
/// member, nothing is probed and the result is empty.
pub async fn probe_members(client: &Client, known: &MemberList) -> ProbeResult {
    match client.endpoint() {
        Endpoint::Https { address, .. } if !permit_all(known, std::slice::from_ref(address)).await => {
            ProbeResult::default()
        }
        // If the client uses a Unix socket, this host is itself a member, so its engine already connects to these
        // addresses.
        _ => known.probe().await,
    }
}
