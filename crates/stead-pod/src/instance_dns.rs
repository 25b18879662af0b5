//! Distributes instance names to the DNS server of every pod.
//!
//! Each pod's DNS server knows only its own DHCP leases. Of the connected pods, the one whose name sorts first lists
//! all instances and writes a hosts file to every node. The engine therefore answers only one query, regardless of the
//! number of pods.

use crate::membership::Peers;
use ipnet::IpNet;
use std::{
    collections::BTreeMap,
    fmt::Write as _,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use stead_agent::{Client, ClientError};
use stead_core::NodeName;
use stead_spec::{agent::InstanceStatus, node::AGENT_PORT};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// The directory on the node where dnsmasq reads hosts files.
pub const HOSTS_DIR: &str = "/run/lan/hosts";
const HOSTS_FILE: &str = "instances";
/// Minimum interval between requests to list the instances. Each such request involves every member.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// If listing the instances is slow, the interval grows to this multiple of the time that the last request took.
const BACKOFF_FACTOR: u32 = 5;
/// Limits each request, because a request can hang if the engine restarts or a member disappears.
const TIMEOUT: Duration = Duration::from_secs(60);
/// An unchanged hosts file is sent again at this interval, in case the node has restarted.
const RESEND_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps the hosts file on all nodes up to date whenever this pod's name sorts first among the connected pods. Never
/// returns.
pub async fn sync(own: &Client, lan: &[IpNet], peers: &watch::Receiver<Peers>) {
    let (mut sent, mut pause) = (BTreeMap::new(), POLL_INTERVAL);
    loop {
        sleep(pause).await;
        let peers = peers.borrow().clone();
        if peers.keys().any(|peer| peer < own.node()) {
            sent.clear();
            continue;
        }
        let started = Instant::now();
        let answer = timeout(TIMEOUT, own.instances()).await;
        pause = POLL_INTERVAL.max(started.elapsed() * BACKOFF_FACTOR).min(TIMEOUT);
        if let Ok(Ok(instances)) = answer {
            distribute(own, &peers, &hosts(&instances, lan), &mut sent).await;
        }
    }
}

/// Writes the hosts file to every node whose copy may be out of date.
async fn distribute(
    own: &Client,
    peers: &Peers,
    text: &str,
    sent: &mut BTreeMap<NodeName, (String, Instant)>,
) {
    let others =
        peers.iter().map(|(peer, address)| own.for_node(peer, SocketAddr::new(*address, AGENT_PORT)));
    for node in std::iter::once(Ok(own.clone())).chain(others).flatten() {
        let name = node.node().clone();
        if sent.get(&name).is_some_and(|(last, at)| last == text && at.elapsed() < RESEND_INTERVAL) {
            continue;
        }
        match timeout(TIMEOUT, write(&node, text)).await {
            Ok(Ok(())) => drop(sent.insert(name, (text.to_owned(), Instant::now()))),
            _ => drop(sent.remove(&name)),
        }
    }
}

/// Formats the instances' LAN addresses as a hosts(5) file.
fn hosts(instances: &[InstanceStatus], lan: &[IpNet]) -> String {
    let mut text = String::new();
    for instance in instances {
        for address in instance.addresses.iter().filter_map(|text| text.parse::<IpAddr>().ok()) {
            if lan.iter().any(|lan| lan.contains(&address)) {
                let _ = writeln!(text, "{address} {}", instance.name);
            }
        }
    }
    text
}

async fn write(own: &Client, text: &str) -> Result<(), ClientError> {
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o644);
    let archive = tar.append_data(&mut header, HOSTS_FILE, text.as_bytes()).and_then(|()| tar.into_inner());
    // Writing to a `Vec` cannot fail.
    let archive = archive.unwrap_or_default();
    own.put_files(HOSTS_DIR, &mut archive.as_slice()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lan_addresses_get_dns_records() {
        let instance = |name: &str, addresses: &[&str]| InstanceStatus {
            empty_dir: false,
            name: name.to_owned(),
            node: "stead-0".to_owned(),
            state: "Running".to_owned(),
            addresses: addresses.iter().map(ToString::to_string).collect(),
        };
        let all = [
            instance("web", &["10.212.128.4", "fd00::1", "172.17.0.1", "fd99::1"]),
            instance("stopped", &[]),
        ];
        let lan = ["10.212.0.0/16", "fd00::/64"].map(|lan| lan.parse().unwrap());
        assert_eq!(hosts(&all, &lan), "10.212.128.4 web\nfd00::1 web\n");
    }
}
