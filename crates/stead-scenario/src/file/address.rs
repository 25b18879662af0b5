//! The addresses of the built-in probes.

use hyper::Uri;
use std::net::{IpAddr, SocketAddr};
use stead_cluster_file::Topology;

/// Where a probe connects, and what it requests there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub address: SocketAddr,
    /// `None` for a TCP probe.
    pub url: Option<Uri>,
}

impl Endpoint {
    pub fn http(text: &str, topology: &Topology) -> Result<Self, String> {
        let url: Uri = text.parse().map_err(|e| format!("invalid URL: {e}"))?;
        let authority = url.authority().filter(|_| url.scheme_str() == Some("http"));
        let authority = authority.ok_or("the URL must start with http://; use `run` for other protocols")?;
        if authority.as_str().contains('@') {
            return Err("the URL must not have a user name or password".to_owned());
        }
        let port = match authority.as_str().strip_prefix(authority.host()) {
            Some("") => 80,
            rest => port(rest.unwrap_or_default().trim_start_matches(':'))?,
        };
        Ok(Self { address: SocketAddr::new(address(authority.host(), topology)?, port), url: Some(url) })
    }

    pub fn tcp(text: &str, topology: &Topology) -> Result<Self, String> {
        let (host, number) = text.rsplit_once(':').ok_or("expected HOST:PORT, such as node1:5432")?;
        Ok(Self { address: SocketAddr::new(address(host, topology)?, port(number)?), url: None })
    }
}

fn port(text: &str) -> Result<u16, String> {
    text.parse()
        .ok()
        .filter(|port| *port > 0)
        .ok_or_else(|| format!("{text:?} is not a port from 1 to 65535"))
}

fn address(host: &str, topology: &Topology) -> Result<IpAddr, String> {
    let of_node = || Some(topology.node(host)?.nics.first()?.addresses.first()?.addr());
    match host.trim_matches(['[', ']']).parse::<IpAddr>().ok().or_else(of_node) {
        Some(address) if address.is_loopback() || address.is_unspecified() => {
            Err(format!("{host} is not in the cluster; name a node or its address"))
        }
        Some(address) => Ok(address),
        None => Err(format!("{host:?} is neither a node nor an IP address")),
    }
}
