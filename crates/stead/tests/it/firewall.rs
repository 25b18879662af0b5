//! Tests that `up` repairs a cluster's NAT, that the host forwards nothing else, and that other firewalls are detected and opened.
//!
//! The host and the internet are network namespaces of the test.

use crate::common::{World, eventually};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::{Value, json};
use std::{fs::File, net::UdpSocket, os::fd::AsFd, time::Duration};
use stead_testkit::{host::run, parts::Parts, skip::require_programs, stead_test};

const CLUSTER: &str = "t-repair";
const SERVER: &str = "192.0.2.1";

fn sh(script: &str) -> String {
    run("sh", &["-ec", script]).trim().to_owned()
}

/// Moves this thread into a new network namespace, which lasts as long as the returned file is open.
pub fn enter_new_namespace() -> File {
    let name = format!("{CLUSTER}-{}", std::process::id());
    sh(&format!("ip netns add {name}"));
    let namespace = File::open(format!("/run/netns/{name}")).unwrap();
    sh(&format!("ip netns del {name}"));
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    namespace
}

/// Moves this thread to a new host, whose gateway has no route back to the cluster. Returns the gateway's namespace.
fn enter_host() -> File {
    let host = enter_new_namespace();
    let internet = enter_new_namespace();
    let host_path = format!("/proc/{}/fd/{}", std::process::id(), std::os::fd::AsRawFd::as_raw_fd(&host));
    sh(&format!(
        "ip link add eth0 up type veth peer name eth0 netns {host_path}; ip address add {SERVER}/24 dev eth0"
    ));
    move_into_link_name_space(host.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    sh(&format!(
        "echo 0 >/proc/sys/net/ipv4/ip_forward; ip link set lo up; ip link set eth0 up
         ip address add 192.0.2.2/24 dev eth0; ip route add default via {SERVER}"
    ));
    internet
}

struct Cluster(World);

impl Cluster {
    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.0.ok(args)).unwrap()
    }

    fn reaches_server(&self, timeout_s: &str) -> bool {
        self.0.stead(&["exec", CLUSTER, "node1", "--", "ping", "-c1", "-i0.2", "-w", timeout_s, SERVER]).code
            == 0
    }

    fn warnings(&self) -> String {
        self.0.status(CLUSTER)["warnings"].to_string()
    }

    #[track_caller]
    fn assert_healthy(&self) {
        assert!(self.reaches_server("60"));
        assert_eq!(self.0.ok(&["up", CLUSTER, "--dry-run"]), format!("cluster {CLUSTER}: nothing to do\n"));
        assert_eq!(self.warnings(), "null");
    }

    fn assert_repaired(&self, damage: &str, reason: &str) {
        sh(damage);
        let plan = self.0.ok(&["up", CLUSTER, "--dry-run"]);
        assert!(plan.contains("repair the network (") && plan.contains(reason), "{plan}");
        assert!(self.warnings().contains(reason), "the dry run repaired it, or `status` does not report it");
        let report = self.json(&["up", CLUSTER, "--json"]);
        assert_eq!(report["plan"]["steps"][0]["change"], "repair");
        self.assert_healthy();
    }

    /// `rules` installs a firewall, and `list` prints it.
    fn assert_opened(&self, rules: &str, list: &str, blocker: &str) {
        sh(rules);
        let before = sh(list);
        assert!(!self.reaches_server("1"));
        let up = self.0.stead(&["up", CLUSTER]);
        assert!(up.code == 0 && up.stderr.contains(blocker), "{up:?}");
        assert!(self.warnings().contains("stead net firewall allow"));
        let doctor = || self.0.stead(&["doctor"]).stdout;
        assert!(doctor().contains(blocker));
        assert_ne!(self.json(&["net", "firewall", "allow", "--dry-run", "--json"]), json!([]));
        assert_eq!(sh(list), before, "the firewall was changed without a request");

        self.0.ok(&["net", "firewall", "allow"]);
        self.assert_healthy();
        assert!(!doctor().contains("firewall"));
        assert_eq!(self.json(&["net", "firewall", "allow", "--json"]), json!([]));
        self.0.ok(&["net", "firewall", "revoke"]);
        assert_eq!(sh(list), before);
    }
}

#[stead_test(host, programs("nft"))]
fn nat_is_repaired_and_firewalls_are_opened_on_request() {
    let cluster = Cluster(World::new(&["base"]));
    let _internet = enter_host();
    let w = &cluster.0;
    let yaml = format!(
        "name: {CLUSTER}\nimage: base\nnodes: 1\nmachine: {{backend: namespace}}\n\
         networks: [{{name: lan, ipv4: 10.88.0.0/24, nat: true}}]\n"
    );
    w.ok(&["up", &w.file(CLUSTER, &yaml)]);
    cluster.assert_healthy();
    let boot_id = || w.status(CLUSTER)["nodes"][0]["agent"]["boot_id"].as_str().unwrap().to_owned();
    let first_boot = boot_id();
    let link = sh("ip -o link | grep -o 'stead-[0-9a-f]\\{8\\}' | head -n 1");
    let inside = format!("ip netns exec stead-{CLUSTER}");

    let mut parts = Parts::new();
    for (name, damage, reason) in [
        ("ruleset_flushed", "nft flush ruleset".to_owned(), "nftables table"),
        ("table_flushed", format!("nft flush table inet stead_{CLUSTER}"), "nftables table"),
        ("link_deleted", format!("ip link del {link}"), &link),
        ("link_down", format!("ip link set {link} down"), &link),
        ("address_removed", format!("ip -4 address flush dev {link}"), &link),
        ("route_removed", format!("ip route flush dev {link}"), &link),
        ("default_route_removed", format!("{inside} ip route del default"), &link),
        ("inner_rules_flushed", format!("{inside} nft flush ruleset"), "NAT rules"),
        ("bridge_down", format!("{inside} ip link set lan down"), "bridge lan"),
        ("forwarding_disabled", "echo 0 >/proc/sys/net/ipv4/conf/eth0/forwarding".to_owned(), "on eth0"),
    ] {
        parts.run(name, || cluster.assert_repaired(&damage, reason));
    }
    parts.run("nftables_policy", || {
        let rules = "nft 'add table inet own; add chain inet own fw { type filter hook forward priority 0; policy drop; }'";
        cluster.assert_opened(rules, "nft list table inet own", "chain fw of table inet own");
        sh("nft delete table inet own");
    });
    for program in ["iptables-nft", "iptables-legacy"] {
        parts.run(&program.replace('-', "_"), || {
            require_programs(&[program]);
            let rules = format!(
                "{program} -P FORWARD DROP; {program} -A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT"
            );
            cluster.assert_opened(&rules, &format!("{program} -S"), program);
            sh(&format!("{program} -P FORWARD ACCEPT"));
        });
    }
    parts.run("node_was_not_restarted", || assert_eq!(boot_id(), first_boot));
    parts.run("down_keeps_forwarding_that_another_program_enabled", || {
        sh("echo 1 >/proc/sys/net/ipv4/ip_forward");
        w.down(CLUSTER);
        assert_eq!(sh("cat /proc/sys/net/ipv4/conf/eth0/forwarding"), "1");
    });
    parts.end();
}

/// A machine on one of the host's links, with the addresses `IPV4.2` and `IPV6::2`. The host is its gateway.
struct Neighbour {
    namespace: File,
    ipv4: &'static str,
    ipv6: &'static str,
}

impl Neighbour {
    /// Connects the machine to the new interface `link` of this thread's namespace, which is `host`.
    fn new(host: &File, link: &str, ipv4: &'static str, ipv6: &'static str) -> Self {
        let namespace = enter_new_namespace();
        let host_path = format!("/proc/{}/fd/{}", std::process::id(), std::os::fd::AsRawFd::as_raw_fd(host));
        sh(&format!(
            "ip link add eth0 up type veth peer name {link} netns {host_path}
             ip address add {ipv4}.2/24 dev eth0; ip address add {ipv6}::2/64 dev eth0 nodad"
        ));
        move_into_link_name_space(host.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        sh(&format!("ip link set {link} up"));
        let neighbour = Self { namespace, ipv4, ipv6 };
        neighbour
            .inside(|| sh(&format!("ip route add default via {ipv4}.1; ip route add default via {ipv6}::1")));
        neighbour
    }

    fn give_host_its_addresses(&self, link: &str) {
        sh(&format!(
            "ip address add {}.1/24 dev {link}; ip address add {}::1/64 dev {link} nodad",
            self.ipv4, self.ipv6
        ));
    }

    fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter =
            || move_into_link_name_space(self.namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        std::thread::scope(|scope| scope.spawn(|| (enter(), work()).1).join().unwrap())
    }

    /// Returns whether datagrams from this machine reach `address` on `other`.
    fn reaches(&self, other: &Self, address: &str) -> bool {
        let receiver = other.inside(|| UdpSocket::bind((address, 0)).unwrap());
        receiver.set_read_timeout(Some(Duration::from_millis(250))).unwrap();
        let sender = self.inside(|| UdpSocket::bind("[::]:0").unwrap());
        let target = receiver.local_addr().unwrap();
        (0..4).any(|_| sender.send_to(b"x", target).is_ok() && receiver.recv(&mut [0]).is_ok())
    }

    /// Returns whether IPv4 and IPv6 are forwarded to `other`.
    fn is_forwarded_to(&self, other: &Self) -> [bool; 2] {
        [format!("{}.2", other.ipv4), format!("{}::2", other.ipv6)]
            .map(|address| self.reaches(other, &address))
    }
}

#[stead_test(host, programs("nft"))]
fn the_host_forwards_only_the_traffic_of_clusters() {
    let w = World::new(&["base"]);
    let host = enter_new_namespace();
    // The uplink is a bridge, on which the host has a guest of its own.
    let outside = Neighbour::new(&host, "port1", "192.0.2", "2001:db8:1");
    let guest = Neighbour::new(&host, "port2", "203.0.113", "2001:db8:3");
    let private = Neighbour::new(&host, "private", "198.51.100", "2001:db8:2");
    sh("echo 0 >/proc/sys/net/ipv4/ip_forward; ip link set lo up; ip link add br0 up type bridge
        ip link set port1 master br0; ip link set port2 master br0");
    guest.inside(|| sh("ip address add 192.0.2.3/24 dev eth0"));
    for (neighbour, link) in [(&outside, "br0"), (&guest, "br0"), (&private, "private")] {
        neighbour.give_host_its_addresses(link);
    }
    sh("ip route add default via 192.0.2.2; ip route add default via 2001:db8:1::2");
    let names = ["t-guard1", "t-guard2"];
    for name in names {
        let yaml = format!(
            "name: {name}\nimage: base\nnodes: 1\nmachine: {{backend: namespace}}\n\
             networks: [{{name: lan, ipv4: 10.88.0.0/24, ipv6: 'fd88::/64', nat: true}}]\n"
        );
        w.ok(&["up", &w.file(name, &yaml)]);
    }
    let has_guard = || sh("nft list tables").contains("stead-forwarding");
    let assert_guarded = |cluster: &str| {
        w.exec(cluster, "node1", &["ping", "-c1", "-i0.2", "-w60", "192.0.2.2"]);
        if std::fs::exists("/proc/sys/net/ipv6/conf/all/force_forwarding").unwrap() {
            w.exec(cluster, "node1", &["ping", "-c1", "-i0.2", "-w60", "2001:db8:1::2"]);
        }
        assert_eq!(outside.is_forwarded_to(&private), [false; 2]);
        assert_eq!(w.status(cluster)["warnings"], Value::Null);
    };

    let mut parts = Parts::new();
    parts.run("two clusters", || names.into_iter().for_each(assert_guarded));
    parts.run("bridged frames pass, but are not routed", || {
        eventually("the guest is reachable", || outside.reaches(&guest, "192.0.2.3"));
        assert_eq!(outside.is_forwarded_to(&guest), [false; 2]);
    });
    parts.run("one cluster is left", || {
        w.down(names[0]);
        assert_guarded(names[1]);
    });
    parts.run("a firewall deletes the table", || {
        sh("nft delete table inet stead-forwarding");
        eventually("the table is back", has_guard);
        assert_guarded(names[1]);
    });
    parts.run("another program enables forwarding", || {
        sh("echo 1 >/proc/sys/net/ipv4/ip_forward");
        eventually("only IPv4 is forwarded", || outside.is_forwarded_to(&private) == [true, false]);
        sh("echo 1 >/proc/sys/net/ipv6/conf/all/forwarding");
        eventually("both families are forwarded", || outside.is_forwarded_to(&private) == [true; 2]);
        sh("echo 0 >/proc/sys/net/ipv4/ip_forward; echo 0 >/proc/sys/net/ipv6/conf/all/forwarding");
        w.ok(&["up", names[1]]);
        assert_guarded(names[1]);
    });
    parts.run("no cluster is left", || {
        w.down(names[1]);
        assert!(!has_guard());
        assert_eq!(outside.is_forwarded_to(&private), [false; 2]);
    });
    parts.end();
}
