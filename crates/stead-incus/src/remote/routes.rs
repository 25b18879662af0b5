//! Decides which member addresses of a remote this host may connect to.
//!
//! An address from the token or from `--address` is always permitted. Other addresses are reported by the cluster and
//! may belong to a different machine on this host's networks, so they must pass [`stead_os::route`]. If a
//! user-specified address is reached through the default route, its /24 or /64 counts as routed, which preserves
//! failover for routed clusters.

use crate::{
    Client, Endpoint,
    quorum::{MemberList, ProbeResult},
};
use futures_util::future::join_all;
use ipnet::IpNet;
use std::{io, net::IpAddr};
use stead_os::{route, route::RouteError};

/// Checks that this host may connect to `address`. `named` lists the addresses that the user specified.
///
/// # Errors
/// Fails if the address does not resolve or has no permitted route. The message explains how to fix that.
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
    Ok(tokio::net::lookup_host(address).await?.map(|found| found.ip()).collect())
}

/// Returns whether all members may be probed. A partial probe would misreport the skipped members as a lost quorum.
pub(super) async fn permit_all(known: &MemberList, named: &[String]) -> bool {
    let checks = known.members.iter().map(|member| check(&member.address, named));
    join_all(checks).await.iter().all(Result::is_ok)
}

/// Probes the members of the cluster behind `client`. Returns an empty, inconclusive result unless this host may
/// connect to all of them.
pub async fn probe_members(client: &Client, known: &MemberList) -> ProbeResult {
    match client.endpoint() {
        Endpoint::Https { address, .. } if !permit_all(known, std::slice::from_ref(address)).await => {
            ProbeResult::default()
        }
        // With a unix socket, this host is a member and its engine already connects to these addresses.
        _ => known.probe().await,
    }
}
