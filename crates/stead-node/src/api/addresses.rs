//! Lists the node's IP addresses through netlink.

use std::{collections::BTreeSet, io, net::IpAddr};
use stead_netlink::Netlink;
use tokio::sync::OnceCell;

/// Reads addresses through a single netlink socket, which is opened on first use.
#[derive(Debug, Default)]
pub struct Addresses {
    netlink: OnceCell<Netlink>,
}

impl Addresses {
    /// Returns the addresses at which other machines can reach the node, IPv4 first.
    pub async fn read(&self) -> io::Result<Vec<String>> {
        let netlink = self.netlink.get_or_try_init(async || Netlink::open()).await?;
        Ok(usable(netlink.addresses(None).await?.iter().map(|address| address.net.addr())))
    }
}

fn usable(addresses: impl Iterator<Item = IpAddr>) -> Vec<String> {
    let unique: BTreeSet<IpAddr> = addresses
        .filter(|a| match a {
            IpAddr::V4(v4) => !v4.is_loopback() && !v4.is_link_local(),
            IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
        })
        .collect();
    unique.iter().map(IpAddr::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_and_link_local_addresses_are_dropped() {
        let all = ["fd00::2", "10.0.0.2", "127.0.0.1", "::1", "fe80::1", "169.254.3.4", "10.0.0.2"];
        let parsed = all.iter().map(|a| a.parse().unwrap());
        assert_eq!(usable(parsed), ["10.0.0.2", "fd00::2"]);
    }

    #[tokio::test]
    async fn reads_addresses_from_the_kernel() {
        let addresses = Addresses::default();
        for _ in 0..2 {
            assert!(addresses.read().await.unwrap().iter().all(|a| !a.starts_with("127.")));
        }
    }
}
