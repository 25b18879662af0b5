//! Which member addresses of a remote this host may connect to.
//!
//! An address that the user named, in the token or with `--address`, is always permitted. Other addresses come from the cluster
//! itself and may mean something else on this host, so [`stead_os::route`] applies to them. A named address that is reached
//! through the default route marks its /24 or /64 as routed, so that a routed cluster keeps its failover.

use futures_util::future::join_all;
use ipnet::IpNet;
use std::{io, net::IpAddr};
use stead_incus::{
    Client, Endpoint,
    quorum::{Known, Probed},
};
use stead_os::route::{self, RouteError};

/// Checks an `address:port`, given those that the user named.
///
/// # Errors
/// The address does not resolve, or no permitted route leads to it. The message includes the remedy.
pub(super) async fn check(address: &str, named: &[String]) -> io::Result<()> {
    if named.iter().any(|own| own == address) {
        return Ok(());
    }
    for ip in resolve(address).await? {
        let checked = match route::check(ip, &[]) {
            Err(RouteError::DefaultRoute(_)) => route::check(ip, &routed(named).await?),
            checked => checked,
        };
        checked.map_err(RouteError::with_remedy)?;
    }
    Ok(())
}

/// The networks that may be reached through the default route.
async fn routed(named: &[String]) -> Result<Vec<IpNet>, RouteError> {
    let named = join_all(named.iter().map(|address| resolve(address))).await.into_iter().flatten().flatten();
    let by_default_route =
        named.filter(|ip| matches!(route::check(*ip, &[]), Err(RouteError::DefaultRoute(_))));
    Ok(by_default_route.map(route::subnet).chain(route::routed_networks()?).collect())
}

async fn resolve(address: &str) -> io::Result<Vec<IpAddr>> {
    Ok(tokio::net::lookup_host(address).await?.map(|found| found.ip()).collect())
}

/// Whether all members may be probed. A partial probe is useless: the members left out would count as a lost majority.
pub(super) async fn permit_all(known: &Known, named: &[String]) -> bool {
    let checks = known.members.iter().map(|member| check(&member.address, named));
    join_all(checks).await.iter().all(Result::is_ok)
}

/// Probes the members of the cluster behind `client`. The result is empty, and so inconclusive, if this host may not connect to
/// all of them.
pub async fn probe_members(client: &Client, known: &Known) -> Probed {
    match client.endpoint() {
        Endpoint::Https { address, .. } if !permit_all(known, std::slice::from_ref(address)).await => {
            Probed::default()
        }
        // Behind a unix socket this host is a member, and its engine connects to the same addresses.
        _ => known.probe().await,
    }
}
