//! Network namespaces, which keep tests away from the host's firewall and from its network.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::{fs, os::fd::AsFd, path::Path};
use stead_testkit::host::run;

/// The default gateway after [`isolate`]. Nothing has this address.
pub const GATEWAY: &str = "192.0.2.1";

/// Moves this thread, and all threads and processes that it starts, into a new network namespace. Its default route,
/// through the interface `uplink`, ends inside the namespace.
pub fn isolate(name: &str) {
    let name = format!("{name}-{}", std::process::id());
    let ip = |line: &str| run("ip", &Vec::from_iter(line.split(' ')));
    ip(&format!("netns add {name}"));
    let namespace = fs::File::open(format!("/run/netns/{name}")).unwrap();
    ip(&format!("netns del {name}"));
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    ip("link set lo up");
    ip("link add uplink up type veth peer name sink");
    ip("link set sink up");
    ip("address add 192.0.2.2/24 dev uplink");
    ip(&format!("neighbour add {GATEWAY} lladdr 02:00:00:00:00:01 dev uplink"));
    ip(&format!("route add default via {GATEWAY}"));
}

/// Creates a named network namespace. It replaces one that an interrupted test left, unless that has processes.
pub fn add_namespace(name: &str) {
    if Path::new("/run/netns").join(name).exists() {
        assert_eq!(run("ip", &["netns", "pids", name]).trim(), "", "the network namespace {name} is in use");
        run("ip", &["netns", "del", name]);
    }
    run("ip", &["netns", "add", name]);
}
