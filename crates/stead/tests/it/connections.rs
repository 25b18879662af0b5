//! Tests `stead net connect`, traces to ports, published UDP ports and partitions in a routed lab.

use crate::common::{World, eventually};
use serde_json::{Value, json};
use std::{
    io::{BufRead, BufReader},
    net::{SocketAddr, UdpSocket},
    process::Stdio,
    time::Duration,
};
use stead_testkit::stead_test;

/// Three racks. Each node answers every HTTP request and every datagram on port 7000 with its name and the client's address.
const RACKS: &str = r#"
image: base
engine: none
machine: {backend: namespace}
nodes: {node: 3, router: 1}
networks:
  - {name: lan}
  - {name: rack1, nodes: [node1, router]}
  - {name: rack2, nodes: [node2, router]}
  - {name: rack3, nodes: [node3, router]}
addresses: ["10.20.{net}.{index}/24", "fd20:0:0:{net}::{index}/64"]
roles:
  node:
    services:
      - name: tcp
        ready: {tcp_port: 7000}
        command:
          - perl
          - -MIO::Socket::INET
          - -MIO::Select
          - -e
          - >-
            chomp(my $name = `hostname`); $SIG{PIPE} = 'IGNORE';
            my $tcp = IO::Socket::INET->new(LocalPort => 7000, Listen => 1000, ReuseAddr => 1);
            my $udp = IO::Socket::INET->new(LocalPort => 7000, Proto => 'udp');
            my $all = IO::Select->new($tcp, $udp);
            for (;;) { for my $c ($all->can_read) {
              if ($c == $tcp) { $all->add(scalar $tcp->accept) }
              elsif ($c == $udp) { $c->recv(my $any, 99); $c->send("$name " . $c->peerhost) }
              elsif (sysread $c, my $any, 999) { syswrite $c, "$name " . $c->peerhost . "\n" }
              else { $all->remove($c) } } }
"#;

fn up(name: &str, more: &str) -> World {
    let w = World::new(&["base"]);
    w.ok(&["up", &w.file(name, &format!("name: {name}{RACKS}{more}"))]);
    w
}

#[stead_test(host)]
fn connections_are_counted_traced_and_held() {
    const LAB: &str = "t-connect";
    let w = up(LAB, "publish: ['127.0.0.1:0:node2:7000/udp', '[::ffff:127.0.0.2]:0:node2:7000/udp']\n");
    let net =
        |command: &str, arguments: &[&str]| w.stead(&[&["net", command, LAB, "node1"], arguments].concat());

    for protocol in [&[][..], &["--udp"]] {
        let said = net("connect", &[&["node2:7000", "--json", "--timeout", "20s"], protocol].concat());
        let summary: Value = serde_json::from_str(&said.stdout).unwrap();
        let expected = json!({ "node2": { "connections": 100, "sources": { "10.20.1.2": 100 } } });
        assert_eq!((said.code, &summary["backends"]), (0, &expected), "{said:?}");
    }
    let ports = |range: &str| {
        w.exec(LAB, "node1", &["sh", "-c", &format!("echo {range} >/proc/sys/net/ipv4/ip_local_port_range")])
    };
    ports("40000 40399");
    let more_than_ports = net("connect", &["node2:7000", "--connections", "1000", "--timeout", "20s"]);
    assert_eq!(more_than_ports.code, 0, "{more_than_ports:?}");
    ports("32768 60999");
    let refused = net("connect", &["node2:7001"]);
    assert!(refused.code == 1 && refused.stdout.contains("100 failed: Connection refused"), "{refused:?}");
    for bad in ["node2", "node9:80", "service/web"] {
        assert_eq!(net("connect", &[bad]).code, 2, "{bad}");
    }

    // A node that holds an address and never replies has still received the packet.
    w.exec(
        LAB,
        "node2",
        &["sh", "-c", "ip address add 10.20.2.99/32 dev lo; echo 0 >/proc/sys/net/ipv4/icmp_msgs_per_sec"],
    );
    for (to, code, end) in [
        ("node2:7000", 0, "node2"),
        ("[fd20:0:0:2::3]:7001", 1, "node2 -> refused"),
        ("10.20.2.99", 0, "node2"),
        ("10.20.2.98:7000", 1, "lost"),
    ] {
        let said = net("trace", &[to, "--connections", "20", "--wait", "2s"]);
        let expected = format!("  20  node1 -> router1 -> {end}  (");
        assert!(said.code == code && said.stdout.starts_with(&expected), "{to}: {said:?}");
    }

    w.ok(&["fault", LAB, "--link", "router1:rack2", "--delay", "700ms"]);
    let slow = net("trace", &["node2:7000", "--wait", "1200ms"]);
    assert_eq!(slow.code, 0, "the round trip takes longer than the wait: {slow:?}");
    w.ok(&["heal", LAB]);

    for port in w.status(LAB)["published"].as_array().unwrap() {
        let published: SocketAddr = port["listen"].as_str().unwrap().parse().unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        client.connect((published.ip().to_canonical(), published.port())).unwrap();
        client.send(b"?").unwrap();
        let mut answer = [0; 64];
        let length = client.recv(&mut answer).unwrap();
        assert_eq!(&answer[..length], b"node2 10.20.0.1");
    }

    let hold =
        ["net", "connect", LAB, "node1", "node2:7000", "--connections", "5", "--hold", "5min", "--json"];
    let mut holding = w.command(&hold).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let first = BufReader::new(holding.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
    assert_eq!(first, "holding 5 connections to 10.20.2.3:7000");
    w.ok(&["fault", LAB, "--link", "router1:rack2", "--down"]);
    let output = holding.wait_with_output().unwrap();
    let broken = serde_json::from_slice::<Value>(&output.stdout).unwrap()["broken"].take();
    assert_eq!((output.status.code(), broken.as_array().unwrap().len()), (Some(1), 5), "{broken}");
    assert_eq!((&broken[0]["backend"], &broken[0]["error"]), (&json!("node2"), &json!("no answer")));
    w.down(LAB);
}

#[stead_test(host)]
fn a_partition_separates_its_groups_behind_a_router_and_nothing_else() {
    const LAB: &str = "t-routed";
    let w = up(LAB, "");
    // Addresses that the cluster file does not know, like those of pods with BGP.
    for rack in 1..=3 {
        let (node, router) = (format!("node{rack}"), "router1");
        for (own, hop, router_hop) in [
            (
                format!("10.99.0.{rack}"),
                format!("10.20.{rack}.{}", rack + 1),
                format!("10.99.0.0/24 via 10.20.{rack}.201"),
            ),
            (
                format!("fd99::{rack}"),
                format!("fd20:0:0:{rack}::{}", rack + 1),
                format!("fd99::/64 via fd20:0:0:{rack}::c9"),
            ),
        ] {
            w.exec(
                LAB,
                &node,
                &["sh", "-ec", &format!("ip address add {own} dev lo; ip route add {router_hop}")],
            );
            w.exec(LAB, router, &["ip", "route", "add", &own, "via", &hop]);
        }
    }
    let echoes = |node: &str| {
        let count = "awk '/^Icmp: [0-9]/ { n += $10 } $1 == \"Icmp6InEchos\" { n += $2 } END { print n }' \
                     /proc/net/snmp /proc/net/snmp6";
        w.exec(LAB, node, &["sh", "-c", count]).trim().parse::<u32>().unwrap()
    };
    let pod_arrivals = || {
        [(1, 2), (1, 3), (3, 1)].map(|(from, to)| {
            let before = echoes(&format!("node{to}"));
            let ping = format!(
                "for a in 10.99.0. fd99::; do ping -c 1 -W 0.3 -I ${{a}}{from} ${{a}}{to}; done; true"
            );
            w.exec(LAB, &format!("node{from}"), &["sh", "-c", &ping]);
            echoes(&format!("node{to}")) - before
        })
    };
    eventually("all of them arrive", || pod_arrivals() == [2; 3]);
    // In both families, from node1 to node2 and node3, and from node3 to node1.
    let arrivals = || {
        let routes = [("node1", 2), ("node1", 3), ("node3", 1)];
        routes.map(|(from, rack)| {
            let [ipv4, ipv6] =
                [format!("10.20.{rack}.{}", rack + 1), format!("fd20:0:0:{rack}::{}", rack + 1)]
                    .map(|to| w.stead(&["net", "trace", LAB, from, &to, "--wait", "300ms"]).code == 0);
            (ipv4 == ipv6).then_some(ipv4)
        })
    };
    for (partition, expected) in [
        (&["--partition", "node1,node2"][..], [true, false, false]),
        (&["--partition", "node1", "--partition", "node3", "--one-way"], [true, false, true]),
        (&["--partition", "node1", "--one-way"], [false, false, true]),
    ] {
        w.ok(&[&["fault", LAB], partition].concat());
        eventually(&format!("{partition:?} has its effect"), || arrivals() == expected.map(Some));
        assert_eq!(pod_arrivals(), expected.map(|arrives| 2 * u32::from(arrives)), "{partition:?}");
        w.ok(&["heal", LAB]);
    }
    w.down(LAB);
}

#[stead_test(host)]
fn a_test_counts_the_connections_that_a_fault_breaks() {
    let w = World::new(&["base"]);
    w.file("cluster", &format!("name: t-held{RACKS}"));
    let scenario = "cluster: cluster.yaml\nworkload: [{connect: 'node2:7000', node: node1, hold: 7, timeout: 10s}]\n\
                    faults:\n- {at: 2s, for: 1s, link: 'node3:rack3', down: true}\n\
                    - {at: 4s, for: 1s, node: node2, service: tcp, kill: true}\nchecks: {recovers_within: 40s}\n";
    let said = w.stead(&[
        "test",
        &w.file("test", scenario),
        "--no-shrink",
        "--json",
        "--output",
        w.state.join("out").to_str().unwrap(),
    ]);
    let report: Value = serde_json::from_str(&said.stdout).unwrap_or_else(|_| panic!("{said:?}"));
    let broken = [0, 1].map(|fault| report["runs"][0]["faults"][fault]["broken_connections"].as_u64());
    assert_eq!(broken, [None, Some(7)], "{said:?}");
}

#[stead_test(engine, programs("incus"))]
fn incus_runs_on_the_network_that_the_file_names() {
    const LAB: &str = "t-inner";
    let w = World::new(&["incus-node"]);
    let file = format!(
        "name: {LAB}\nimage: incus-node\nnodes: 2\nmachine: {{backend: namespace}}\naddresses: ['10.20.{{net}}.{{index}}/24']\n\
         networks: [{{name: lan}}, {{name: inner, engine: true, host: 0}}]\n"
    );
    w.ok(&["up", &w.file(LAB, &file)]);
    let members = w.client(LAB, &["cluster", "list", "--format", "csv"]).unwrap().stdout;
    assert_eq!(members.matches("https://10.20.1.").count(), 2, "{members}");
    w.ok(&["fleet", "status", "--cluster", LAB]);
    w.down(LAB);
}
