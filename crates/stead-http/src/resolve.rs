//! Resolves host names as the host's other programs do.
//!
//! A static binary cannot load the host's name service modules (see [`crate::nss`]), so the lookup runs in the host's
//! `getent`. That covers /etc/hosts, search domains, systemd-resolved, mDNS and directory services, in the host's order.
//! Without a working `getent`, only /etc/hosts and the servers in /etc/resolv.conf are used.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    process::Stdio,
};
use tokio::process::Command;

const GETENT: &str = "/usr/bin/getent";
/// The exit code for a key that is not in the database. See getent(1).
const NOT_FOUND: i32 = 2;

/// Splits `HOST:PORT`, and removes the brackets of an IPv6 address.
pub fn split(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} is not HOST:PORT"));
    parts.map(|(host, port)| (host.trim_matches(['[', ']']), port)).ok_or_else(invalid)
}

/// Returns at least one address of `host`, in the order in which to try them.
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let getent = if Path::new(GETENT).exists() { GETENT } else { "getent" };
    Box::pin(lookup_with(getent, host, port)).await
}

async fn lookup_with(getent: &str, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(address) = literal(host, port) {
        return Ok(vec![address]);
    }
    if is_localhost(host) {
        return Ok(vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()]);
    }
    if host.is_empty() || host.starts_with('-') {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{host:?} is not a host name")));
    }
    let found = match ask_host(getent, host).await {
        Some(answer) => addresses(&answer, port),
        None => built_in(host, port).await,
    };
    tracing::debug!("{host} resolves to {found:?}");
    if found.is_empty() { Err(io::Error::other(format!("cannot resolve host {host}"))) } else { Ok(found) }
}

/// Returns whether a name is reserved for loopback (RFC 6761, section 6.3).
pub(crate) fn is_localhost(host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host);
    name.rsplit('.').next().is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
}

/// Parses an IP address. An IPv6 address may have a numeric zone.
fn literal(text: &str, port: u16) -> Option<SocketAddr> {
    let plain = text.parse::<IpAddr>().map(|address| SocketAddr::new(address, port));
    plain.or_else(|_| format!("[{text}]:{port}").parse()).ok()
}

/// Returns the lines that `getent` prints for a name, or `None` if it does not work.
async fn ask_host(getent: &str, host: &str) -> Option<String> {
    if let Some(answer) = run(getent, &["--no-addrconfig", "ahosts", host]).await {
        return Some(answer);
    }
    // Before glibc 2.37, `ahosts` omits IPv6 on a host without a global IPv6 address. `hosts` does not.
    let queries = [["ahosts", host], ["hosts", host]];
    let (first, second) = tokio::join!(run(getent, &queries[0]), run(getent, &queries[1]));
    Some(first? + &second.unwrap_or_default())
}

async fn run(getent: &str, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new(getent);
    let output = command.args(arguments).stdin(Stdio::null()).kill_on_drop(true).output().await.ok()?;
    matches!(output.status.code(), Some(0 | NOT_FOUND))
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the distinct addresses in the first column of `answer`.
fn addresses(answer: &str, port: u16) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for address in answer.lines().filter_map(|line| literal(line.split_whitespace().next()?, port)) {
        if !found.contains(&address) {
            found.push(address);
        }
    }
    found
}

/// Asks the resolver that is linked into this binary.
#[allow(clippy::disallowed_methods)]
async fn built_in(host: &str, port: u16) -> Vec<SocketAddr> {
    tokio::net::lookup_host((host, port)).await.map(Iterator::collect).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_keeps_its_order_and_zones() {
        let answer =
            "fe80::1%2  STREAM nas.local\nfe80::1%2  DGRAM\n10.0.0.9  STREAM\n10.0.0.9  RAW\n::1 nas\n";
        let found: Vec<String> = addresses(answer, 80).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["[fe80::1%2]:80", "10.0.0.9:80", "[::1]:80"]);
    }

    #[tokio::test]
    async fn addresses_and_localhost_need_no_lookup() {
        for (address, expected) in [
            ("10.0.0.1:1", "[10.0.0.1:1]"),
            ("[fd00::1]:2", "[[fd00::1]:2]"),
            ("LocalHost.:3", "[127.0.0.1:3, [::1]:3]"),
            ("registry.localhost:4", "[127.0.0.1:4, [::1]:4]"),
        ] {
            let (host, port) = split(address).unwrap();
            assert_eq!(format!("{:?}", lookup_with("true", host, port).await.unwrap()), expected);
        }
        assert!(split("name").is_err() && split("name:http").is_err());
    }

    #[tokio::test]
    async fn unknown_and_invalid_names_are_errors() {
        let error = async |host| lookup_with("true", host, 1).await.unwrap_err().to_string();
        assert_eq!(error("absent.invalid").await, "cannot resolve host absent.invalid");
        assert_eq!(error("--help").await, "\"--help\" is not a host name");
    }

    #[tokio::test]
    async fn the_built_in_resolver_replaces_a_missing_or_broken_getent() {
        for getent in ["/nonexistent", "false"] {
            // Only a resolver accepts this short form of an address.
            assert_eq!(lookup_with(getent, "127.1", 1).await.unwrap(), ["127.0.0.1:1".parse().unwrap()]);
        }
    }
}
