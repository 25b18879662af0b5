//! Tests host networks: isolation between clusters, DNS, DHCP, published ports, NAT and cleanup.

use crate::{
    Test,
    world::{Scratch, assert_no_traces, eventually, exe, in_netns, ip, sh, unique},
};
use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use stead_network::{BridgeSpec, HostEntry, HostNetworkSpec, PublishTarget, netns};
use stead_testkit::{needs::Needs, skip::require_programs};

pub const TESTS: &[Test] = &[
    ("network::same_addresses_side_by_side", Needs::host, same_addresses_side_by_side),
    ("network::names_and_leases", Needs::host, names_and_leases),
    ("network::names_without_dhcp", Needs::host, names_without_dhcp),
    ("network::published_ports", Needs::host, published_ports),
    ("network::killed_and_changed", Needs::host, killed_and_changed),
    ("network::other_releases", Needs::host, other_releases),
    ("network::unreadable_spec", Needs::host, unreadable_spec),
    ("network::egress", Needs::host, egress),
];

pub fn spec(cluster: &str, dir: &Path) -> HostNetworkSpec {
    HostNetworkSpec {
        cluster: cluster.parse().unwrap(),
        dns_name: None,
        dir: dir.to_owned(),
        bridges: vec![BridgeSpec {
            name: "lan".into(),
            addresses: vec!["10.88.0.1/24".parse().unwrap(), "fd88::1/64".parse().unwrap()],
            mtu: 1500,
            dhcp: true,
            nat: false,
            hosts: (1..=3)
                .map(|i| HostEntry {
                    name: format!("node{i}").parse().unwrap(),
                    mac: format!("02:00:00:00:00:0{i}").parse().unwrap(),
                    addresses: vec![
                        format!("10.88.0.{}", i + 1).parse().unwrap(),
                        format!("fd88::{}", i + 1).parse().unwrap(),
                    ],
                })
                .collect(),
            reserved: vec![],
        }],
        publish: vec![],
        host_routes: vec![],
        services: Vec::new(),
    }
}

/// A running network that is torn down on drop.
pub struct Up(pub HostNetworkSpec, #[allow(dead_code)] Scratch);
impl Up {
    pub fn new(name: &str, change: impl FnOnce(&mut HostNetworkSpec)) -> Self {
        let name = unique(name);
        let scratch = Scratch::new(&name);
        let mut spec = spec(&name, &scratch);
        change(&mut spec);
        let up = Self(spec, scratch);
        stead_network::up(&exe(), &up.0).expect("network up");
        up
    }
    pub fn netns(&self) -> String {
        self.0.netns()
    }
    pub fn down(self) {
        stead_network::down(&self.0).expect("network down");
        stead_network::down(&self.0).expect("network down again");
        let name = self.0.cluster.to_string();
        drop(self);
        assert_no_traces(&name);
    }
}
impl Drop for Up {
    fn drop(&mut self) {
        // Stop any machines that a failed test left running.
        for machine in std::fs::read_dir(&self.0.dir).into_iter().flatten().flatten() {
            let _ = stead_machine::supervise::kill(&machine.path());
        }
        let _ = stead_machine::layers::unmount_all(&self.0.dir.join("layers"));
        let _ = stead_network::down(&self.0);
    }
}

/// A network namespace attached to the cluster's bridge, in place of a machine.
struct Client(String);
impl Client {
    fn new(up: &Up, n: usize) -> Self {
        let name = format!("{}-c{n}", up.netns());
        ip(&["netns", "add", &name]);
        let client = Self(name);
        let (outer, netns) = (format!("c{n}"), up.netns());
        sh(
            &netns,
            &["ip", "link", "add", &outer, "type", "veth", "peer", "name", "eth0", "netns", &client.0],
        );
        sh(&netns, &["ip", "link", "set", &outer, "master", "lan", "up"]);
        sh(&client.0, &["ip", "link", "set", "eth0", "up"]);
        client
    }
    /// Assigns a node's fixed IP address, along with the MAC address that the network expects for it.
    fn with_address(self, address: &str) -> Self {
        let host: u8 =
            address.split('/').next().and_then(|a| a.rsplit(['.', ':']).next()?.parse().ok()).unwrap();
        let mac = format!("02:00:00:00:00:{:02x}", host - 1);
        sh(&self.0, &["ip", "link", "set", "eth0", "address", &mac]);
        sh(&self.0, &["ip", "addr", "add", address, "dev", "eth0", "nodad"]);
        self
    }
}
impl Drop for Client {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "del", &self.0]).output();
    }
}

/// Queries the cluster's DNS server from inside `netns`.
fn resolve(netns: &str, name: &str, v6: bool) -> Vec<std::net::IpAddr> {
    let server: std::net::IpAddr = "10.88.0.1".parse().unwrap();
    let netns = netns.to_owned();
    let mut q = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        q.push(label.len() as u8);
        q.extend(label.bytes());
    }
    q.extend([0, 0, if v6 { 28 } else { 1 }, 0, 1]);
    std::thread::spawn(move || {
        netns::enter_thread(&netns).unwrap();
        let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        socket.send_to(&q, (server, 53)).unwrap();
        let mut answer = [0; 1500];
        let n = socket.recv(&mut answer).expect("a DNS response");
        let records = usize::from(answer[7]);
        let mut at = q.len();
        let mut found = Vec::new();
        for _ in 0..records {
            // dnsmasq compresses names to two bytes.
            let len = usize::from(answer[at + 11]);
            let data = &answer[at + 12..at + 12 + len];
            match len {
                4 => found.push(<[u8; 4]>::try_from(data).unwrap().into()),
                16 => found.push(<[u8; 16]>::try_from(data).unwrap().into()),
                _ => {}
            }
            at += 12 + len;
        }
        assert!(at <= n);
        found
    })
    .join()
    .unwrap()
}

fn same_addresses_side_by_side() {
    let (a, b) = (Up::new("tst-a", |_| {}), Up::new("tst-b", |_| {}));
    for up in [&a, &b] {
        let client = Client::new(up, 1).with_address("10.88.0.2/24").with_address("fd88::2/64");
        sh(&client.0, &["ping", "-c1", "-W2", "10.88.0.1"]);
        sh(&client.0, &["ping", "-c1", "-W2", "fd88::1"]);
        // The clusters use the same addresses but cannot reach each other.
        assert!(!in_netns(&client.0, &["ping", "-c1", "-W1", "10.88.0.3"]).status.success());
    }
    assert_eq!(
        stead_network::up(&exe(), &a.0).unwrap(),
        stead_network::observe(&a.0).unwrap(),
        "a second up changed something"
    );
    a.down();
    assert!(stead_network::observe(&b.0).is_some_and(|s| s.ready), "removing one network affected the other");
    b.down();
}

/// Node names resolve on a network without DHCP, and no leases are handed out.
fn names_without_dhcp() {
    let up = Up::new("tst-nd", |spec| spec.bridges[0].dhcp = false);
    assert_eq!(resolve(&up.netns(), "node2", false), ["10.88.0.3".parse::<std::net::IpAddr>().unwrap()]);
    assert_eq!(resolve(&up.netns(), "node2", true), ["fd88::3".parse::<std::net::IpAddr>().unwrap()]);
    let client = Client::new(&up, 1);
    let lease = ["busybox", "udhcpc", "-i", "eth0", "-n", "-q", "-t", "2", "-T", "1", "-s", "/bin/true"];
    assert!(!in_netns(&client.0, &lease).status.success(), "got a lease although DHCP is disabled");
    drop(client);
    up.down();
}

fn names_and_leases() {
    let up = Up::new("tst-n", |_| {});
    let domain = up.0.cluster.to_string();
    for name in ["node2".to_owned(), format!("node2.{domain}"), format!("node2.{domain}.internal")] {
        assert_eq!(resolve(&up.netns(), &name, false), ["10.88.0.3".parse::<std::net::IpAddr>().unwrap()]);
        assert_eq!(resolve(&up.netns(), &name, true), ["fd88::3".parse::<std::net::IpAddr>().unwrap()]);
    }
    assert!(resolve(&up.netns(), "nobody", false).is_empty());
    let client = Client::new(&up, 1);
    let lease = sh(
        &client.0,
        &[
            "busybox",
            "udhcpc",
            "-i",
            "eth0",
            "-n",
            "-q",
            "-t",
            "5",
            "-T",
            "1",
            "-x",
            "hostname:web1",
            "-s",
            "/bin/true",
        ],
    );
    let _ = lease;
    let web1 = resolve(&up.netns(), "web1", false);
    assert!(web1.len() == 1 && web1[0].to_string().starts_with("10.88.0."), "{web1:?}");
    assert!(
        web1[0] >= "10.88.0.100".parse::<std::net::IpAddr>().unwrap(),
        "{web1:?} is in the range reserved for nodes"
    );
    for name in [format!("web1.{domain}"), format!("web1.{domain}.internal")] {
        assert_eq!(resolve(&up.netns(), &name, false), web1, "{name}");
    }
    // The client configures an IPv6 address by SLAAC, which then resolves under the same name.
    eventually("a SLAAC address", || {
        sh(&client.0, &["ip", "-6", "addr", "show", "dev", "eth0"]).contains("fd88::")
    });
    eventually("the SLAAC address to resolve", || {
        !resolve(&up.netns(), &format!("web1.{domain}"), true).is_empty()
    });
    drop(client);
    up.down();
}

/// Starts a server inside the cluster that echoes a request after the client has finished sending.
fn echo_after_end(netns: &str, addr: &str) -> std::thread::JoinHandle<()> {
    let (netns, addr) = (netns.to_owned(), addr.to_owned());
    let (ready, is_ready) = std::sync::mpsc::channel();
    let thread = std::thread::spawn(move || {
        netns::enter_thread(&netns).unwrap();
        let listener = TcpListener::bind(addr).unwrap();
        ready.send(()).unwrap();
        for client in listener.incoming().take(3) {
            let mut client = client.unwrap();
            let mut got = Vec::new();
            client.read_to_end(&mut got).unwrap();
            client.write_all(&got).unwrap();
        }
    });
    is_ready.recv().unwrap();
    thread
}

fn round_trip(at: SocketAddr) -> Vec<u8> {
    let mut client = TcpStream::connect(at).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let sent: Vec<u8> = (0..300_000u32).map(|i| i as u8).collect();
    client.write_all(&sent).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    let mut got = Vec::new();
    client.read_to_end(&mut got).unwrap();
    assert!(got == sent, "{} bytes of {}", got.len(), sent.len());
    got
}

fn published_ports() {
    let publish = |listen: &str, target: &str| PublishTarget {
        publish: format!("{listen}:node1:80").parse().unwrap(),
        target: target.parse().unwrap(),
        others: vec![],
        identity: None,
        probe: None,
    };
    // Nothing listens on port 81, and the second address is unassigned.
    let mut either = publish("127.0.0.2:0", "10.88.0.1:81");
    either.others = ["10.88.0.77:80", "10.88.0.1:80"].map(|a| a.parse().unwrap()).into();
    let up = Up::new("tst-p", |s| {
        s.publish = vec![publish("127.0.0.1:0", "10.88.0.1:80"), publish("[::1]:0", "10.88.0.1:81"), either];
    });
    let state = stead_network::observe(&up.0).unwrap();
    let [at, v6, either] = state.listening[..] else { panic!("{state:?}") };
    assert!(at.port() != 0 && v6.is_ipv6());
    let server = echo_after_end(&up.netns(), "10.88.0.1:80");
    round_trip(at);
    // The connection fails over to the first target that responds.
    round_trip(either);
    // If the target refuses the connection, the client receives a reset instead of hanging.
    let mut refused = TcpStream::connect(v6).unwrap();
    refused.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    assert!(refused.read(&mut [0]).is_err(), "expected a connection reset");
    // After the supervisor is killed, a new supervisor reuses the same ports and is not blocked by the old dnsmasq.
    let pid = rustix::process::Pid::from_raw(state.supervisor_pid).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    eventually("the supervisor to exit", || stead_network::observe(&up.0).is_none());
    let again = stead_network::up(&exe(), &up.0).unwrap();
    assert_eq!(again.listening, state.listening);
    round_trip(at);
    server.join().unwrap();
    let from_inside = || {
        netns::enter_thread(&up.netns())?;
        TcpStream::connect_timeout(&"10.88.0.1:53".parse().unwrap(), Duration::from_secs(2))
    };
    let mut direct = std::thread::scope(|s| s.spawn(from_inside).join().unwrap()).unwrap();
    direct.write_all(&[0]).unwrap();
    up.down();
}

/// Changes the version that the running supervisor has recorded, as if another release had started it.
fn record_version(spec: &HostNetworkSpec, version: u32) {
    let path = spec.dir.join("state.json");
    let mut state: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    state["supervisor_version"] = version.into();
    std::fs::write(path, state.to_string()).unwrap();
}

fn other_releases() {
    let up = Up::new("tst-r", |spec| {
        let (publish, target) = ("127.0.0.1:0:node1:80".parse().unwrap(), "10.88.0.2:80".parse().unwrap());
        spec.publish.push(PublishTarget { publish, target, others: vec![], identity: None, probe: None });
    });
    let first = stead_network::observe(&up.0).unwrap();
    let stored = || std::fs::read(up.0.dir.join("network.json")).unwrap();
    let before = stored();

    record_version(&up.0, stead_network::SUPERVISOR_VERSION + 1);
    let error = stead_network::up(&exe(), &HostNetworkSpec { publish: vec![], ..up.0.clone() }).unwrap_err();
    assert!(error.to_string().ends_with("upgrade Stead"), "{error}");
    assert_eq!(
        (stored(), stead_network::observe(&up.0).unwrap().supervisor_pid),
        (before, first.supervisor_pid)
    );

    record_version(&up.0, 0);
    let links = || sh(&up.netns(), &["ip", "-o", "link", "show", "lan"]);
    let bridge = links();
    let second = stead_network::up(&exe(), &up.0).unwrap();
    assert!(second.supervisor_pid != first.supervisor_pid && !second.is_outdated(), "{second:?}");
    assert_eq!((second.listening, links()), (first.listening, bridge));
    assert_eq!(resolve(&up.netns(), "node1", false).len(), 1);
    up.down();
}

fn unreadable_spec() {
    let up = Up::new("tst-u", |_| {});
    let pid = stead_network::observe(&up.0).unwrap().supervisor_pid;
    std::fs::write(up.0.dir.join("network.json"), "{").unwrap();
    let process = rustix::process::Pid::from_raw(pid).unwrap();
    rustix::process::kill_process(process, rustix::process::Signal::HUP).unwrap();
    eventually("the supervisor to report the file", || {
        stead_network::observe(&up.0)
            .is_some_and(|s| s.ready && s.reload_error.is_some_and(|e| e.contains("network.json")))
    });
    assert_eq!(resolve(&up.netns(), "node1", false).len(), 1);
    let repaired = stead_network::up(&exe(), &up.0).unwrap();
    assert_eq!((repaired.supervisor_pid, repaired.reload_error), (pid, None));
    up.down();
}

fn killed_and_changed() {
    let mut up = Up::new("tst-k", |_| {});
    let name = up.0.cluster.to_string();
    let dnsmasq = || -> Vec<i32> {
        crate::world::traces(&name)
            .into_iter()
            .filter(|t| t.starts_with("process") && t.contains("dnsmasq"))
            .map(|t| t.split(' ').nth(1).unwrap().parse().unwrap())
            .collect()
    };
    let first = dnsmasq();
    assert_eq!(first.len(), 1, "{first:?}");
    let kill = |pid: i32| {
        let pid = rustix::process::Pid::from_raw(pid).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    };
    kill(first[0]);
    eventually("another dnsmasq", || dnsmasq().len() == 1 && dnsmasq() != first);
    eventually("the network to be ready again", || stead_network::observe(&up.0).is_some_and(|s| s.ready));
    // Adding a node does not restart the supervisor.
    let before = stead_network::observe(&up.0).unwrap().supervisor_pid;
    up.0.bridges[0].hosts.push(HostEntry {
        name: "node9".parse().unwrap(),
        mac: "02:00:00:00:00:09".parse().unwrap(),
        addresses: vec!["10.88.0.10".parse().unwrap()],
    });
    let state = stead_network::up(&exe(), &up.0).unwrap();
    assert_eq!(state.supervisor_pid, before);
    assert_eq!(resolve(&up.netns(), "node9", false).len(), 1);
    // The node has a permanent neighbour entry until it is removed.
    let known = || sh(&up.netns(), &["ip", "neigh", "show", "dev", "lan", "nud", "permanent"]);
    assert!(
        known().contains("10.88.0.10 lladdr 02:00:00:00:00:09") && known().contains("fd88::2 "),
        "{}",
        known()
    );
    up.0.bridges[0].hosts.pop();
    stead_network::up(&exe(), &up.0).unwrap();
    let known = sh(&up.netns(), &["ip", "neigh", "show", "dev", "lan", "nud", "permanent"]);
    assert!(!known.contains("10.88.0.10 ") && known.contains("10.88.0.4 "), "{known}");
    // dnsmasq exits with the supervisor. The namespace stays until `down` or the next `up`.
    kill(before);
    eventually("dnsmasq to exit with its supervisor", || dnsmasq().is_empty());
    up.down();
}

/// A DNS server in a namespace that resolves every name to one address. It stops on drop.
struct NameServer(Arc<AtomicBool>, Option<std::thread::JoinHandle<()>>);
impl NameServer {
    fn start(netns: &str, at: std::net::IpAddr, address: [u8; 4]) -> Self {
        let (netns, on) = (netns.to_owned(), Arc::new(AtomicBool::new(true)));
        let (ready, is_ready) = std::sync::mpsc::channel();
        let still = Arc::clone(&on);
        let thread = std::thread::spawn(move || {
            netns::enter_thread(&netns).unwrap();
            let socket = std::net::UdpSocket::bind((at, 53)).unwrap();
            socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
            ready.send(()).unwrap();
            let mut question = [0; 512];
            while still.load(Ordering::Relaxed) {
                let Ok((length, from)) = socket.recv_from(&mut question) else { continue };
                // Echo the question without any EDNS record, and append one answer.
                let name = question[12..length].iter().position(|b| *b == 0).unwrap();
                let mut answer = question[..12 + name + 5].to_vec();
                answer[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0]);
                answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
                answer.extend(address);
                socket.send_to(&answer, from).unwrap();
            }
        });
        is_ready.recv().unwrap();
        Self(on, Some(thread))
    }
}
impl Drop for NameServer {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
        let _ = self.1.take().map(std::thread::JoinHandle::join);
    }
}

/// Uses a private namespace as the host and another as the internet, so that the real host's network is untouched.
fn egress() {
    require_programs(&["nft"]);
    let (host, outside) = (unique("tst-host"), unique("tst-outside"));
    struct Gone(Vec<String>);
    impl Drop for Gone {
        fn drop(&mut self) {
            for name in &self.0 {
                let _ = Command::new("ip").args(["netns", "del", name]).output();
            }
        }
    }
    ip(&["netns", "add", &host]);
    ip(&["netns", "add", &outside]);
    let gone = Gone(vec![host.clone(), outside.clone()]);
    // A new namespace inherits the host's IP forwarding setting, which Docker or Podman may have enabled.
    sh(&host, &["sh", "-c", "echo 0 >/proc/sys/net/ipv4/ip_forward"]);
    sh(&host, &["ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", &outside]);
    for (ns, address) in [(&host, "192.0.2.2/24"), (&outside, "192.0.2.1/24")] {
        sh(ns, &["ip", "addr", "add", address, "dev", "eth0"]);
        sh(ns, &["ip", "link", "set", "eth0", "up"]);
    }
    sh(&host, &["ip", "route", "add", "default", "via", "192.0.2.1"]);
    sh(&outside, &["ip", "addr", "add", "198.51.100.1/32", "dev", "lo"]);
    let nat = |name: &str| {
        std::thread::scope(|s| {
            s.spawn(|| {
                netns::enter_thread(&host).unwrap();
                Up::new(name, |s| s.bridges[0].nat = true)
            })
            .join()
            .unwrap()
        })
    };
    let (a, b) = (nat("tst-x"), nat("tst-y"));
    for up in [&a, &b] {
        let client = Client::new(up, 1).with_address("10.88.0.2/24");
        sh(&client.0, &["ip", "route", "add", "default", "via", "10.88.0.1"]);
        sh(&client.0, &["ping", "-c1", "-W2", "198.51.100.1"]);
    }
    let forwarding = || sh(&host, &["cat", "/proc/sys/net/ipv4/conf/eth0/forwarding"]);
    assert_eq!(forwarding().trim(), "1");
    assert_eq!(
        sh(&host, &["nft", "list", "tables"]).lines().count(),
        3,
        "one for each cluster, and one that restricts forwarding"
    );

    // External names are resolved by the host's name server, even if they end with the cluster's name.
    sh(&host, &["ip", "link", "set", "lo", "up"]);
    let resolv_conf = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let first = resolv_conf
        .lines()
        .find_map(|l| l.strip_prefix("nameserver")?.trim().parse::<std::net::IpAddr>().ok());
    let at = first.filter(std::net::IpAddr::is_ipv4).unwrap_or([127, 0, 0, 1].into());
    if !at.is_loopback() {
        sh(&host, &["ip", "addr", "add", &at.to_string(), "dev", "lo"]);
    }
    let server = NameServer::start(&host, at, [198, 51, 100, 7]);
    let www = format!("www.{}", a.0.cluster);
    assert_eq!(resolve(&a.netns(), &www, false), [std::net::IpAddr::from([198, 51, 100, 7])]);
    assert_eq!(resolve(&a.netns(), "node2", false), [std::net::IpAddr::from([10, 88, 0, 3])]);
    assert!(resolve(&a.netns(), &format!("{www}.internal"), false).is_empty());
    drop(server);

    // The host's default route moves to another interface.
    sh(&host, &["ip", "link", "add", "eth1", "type", "veth", "peer", "name", "eth1", "netns", &outside]);
    sh(&host, &["ip", "link", "set", "eth1", "up"]);
    sh(&host, &["ip", "route", "replace", "default", "via", "192.0.2.1", "dev", "eth1", "onlink"]);
    eventually("forwarding on the new egress interface", || {
        sh(&host, &["cat", "/proc/sys/net/ipv4/conf/eth1/forwarding"]).trim() == "1"
    });

    // Install a firewall like Docker's.
    sh(&host, &["nft", "add table ip filter"]);
    sh(&host, &["nft", "add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }"]);
    let c = nat("tst-w");
    let check_firewall = || {
        netns::enter_thread(&host)?;
        assert_eq!(stead_network::inspect(&c.0).unwrap().blockers.len(), 1);
        let sets = stead_network::firewall::Firewall::observe().unwrap().allow();
        sets.iter().flat_map(|set| &set.changes).for_each(|change| change.apply().unwrap());
        assert_eq!(stead_network::inspect(&c.0).unwrap(), stead_network::Inspection::default());
        Ok(())
    };
    netns::on_thread(check_firewall).unwrap();
    let client = Client::new(&a, 2).with_address("10.88.0.3/24");
    sh(&client.0, &["ip", "route", "add", "default", "via", "10.88.0.1"]);
    sh(&host, &["ip", "route", "replace", "default", "via", "192.0.2.1", "dev", "eth0"]);
    sh(&client.0, &["ping", "-c1", "-W2", "198.51.100.1"]);
    drop(client);
    sh(&host, &["nft", "delete table ip filter"]);

    // The last cluster of another namespace must not discard the record of this namespace's settings.
    let elsewhere =
        || netns::enter_thread(&outside).map(|()| Up::new("tst-z", |s| s.bridges[0].nat = true).down());
    netns::on_thread(elsewhere).unwrap();

    for up in [a, b, c] {
        std::thread::scope(|s| {
            s.spawn(|| {
                netns::enter_thread(&host).unwrap();
                up.down();
            })
            .join()
            .unwrap()
        });
    }
    assert_eq!(forwarding().trim(), "0", "forwarding was left on");
    assert_eq!(sh(&host, &["nft", "list", "tables"]), "");
    assert!(!sh(&host, &["ip", "-br", "link"]).contains("stead-"));
    drop(gone);
    assert_no_traces(&host);
    assert_no_traces(&outside);
}
