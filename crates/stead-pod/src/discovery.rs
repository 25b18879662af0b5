//! Discovers peers by resolving DNS names, such as the name of a headless Service.

use crate::file::LAN_PORT;
use crate::log::Log;
use hickory_resolver::{TokioResolver, net::NetError};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};
use tokio::{sync::watch, time::sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Resolves `names` periodically and publishes changes to `found`. Keeps the previous addresses if resolution fails or
/// returns no addresses. Never returns.
pub async fn watch_dns(names: &[String], found: &watch::Sender<BTreeSet<SocketAddr>>, log: Log<'_>) {
    let mut last = None;
    loop {
        let warning = match resolve(names).await {
            Ok((addresses, unknown)) => {
                found.send_if_modified(|old| {
                    !addresses.is_empty() && addresses != *old && {
                        *old = addresses;
                        true
                    }
                });
                (!unknown.is_empty()).then(|| format!("no DNS records for {}", unknown.join(", ")))
            }
            Err(e) => Some(format!("cannot resolve {}: {e}", names.join(" and "))),
        };
        if let Some(warning) = warning.as_ref().filter(|_| warning != last) {
            log(warning.clone());
        }
        last = warning;
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the resolved addresses, and the names that did not resolve.
async fn resolve(names: &[String]) -> Result<(BTreeSet<SocketAddr>, Vec<&str>), NetError> {
    // Use a new resolver each time, to avoid caching and to pick up changes to /etc/resolv.conf.
    let resolver = TokioResolver::builder_tokio()?.build()?;
    let (mut addresses, mut unknown, mut failed) = (BTreeSet::new(), Vec::new(), None);
    for name in names {
        match resolver.lookup_ip(name.as_str()).await {
            Ok(found) => addresses.extend(found.iter().map(|ip| SocketAddr::new(ip, LAN_PORT))),
            Err(e) if e.is_no_records_found() => unknown.push(name.as_str()),
            Err(e) => {
                unknown.push(name);
                failed = Some(e);
            }
        }
    }
    // Tolerate partial failure: the DNS server may forward unknown names to an upstream that is unreachable.
    match failed {
        Some(e) if addresses.is_empty() => Err(e),
        _ => Ok((addresses, unknown)),
    }
}

/// Returns whether `address` belongs to this pod.
pub fn is_local_address(address: IpAddr) -> bool {
    let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    // Connecting a UDP socket sends nothing. It only selects the route and source address.
    let chosen = UdpSocket::bind(any).and_then(|socket| {
        socket.connect((address, LAN_PORT))?;
        socket.local_addr()
    });
    chosen.is_ok_and(|own| own.ip() == address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_address_is_recognized() {
        assert!(is_local_address([127, 0, 0, 1].into()));
        assert!(!is_local_address([203, 0, 113, 7].into()));
    }
}
