//! Faults of links, partitions, and changes to the links of a running cluster.

use super::{HOLD, Lab};
use crate::common::{World, eventually};
use std::{fs, os::unix::fs::PermissionsExt};
use stead_testkit::{parts::Parts, stead_test};

/// Prints how many echo requests the node has received, whether or not its replies arrive.
const ECHOES: &str = "grep ^Icmp: /proc/net/snmp | tail -1 | cut -d' ' -f10";

#[stead_test(host, programs("nft"))]
fn faults_of_links_and_partitions() {
    check_links_and_partitions("t-flinks");
}

/// `nft` refuses the bridge family, as it does on a kernel without it. The other rules reach the real kernel.
#[stead_test(host, programs("nft"), alone)]
fn partitions_work_without_the_bridge_family() {
    let dir = tempfile::tempdir().unwrap();
    let nft = stead_os::command::find("nft").unwrap();
    let (real, wrapper) = (dir.path().join("real"), dir.path().join("nft"));
    fs::copy(&nft, &real).unwrap();
    let script = format!(
        "#!/bin/sh\n[ \"$1\" != -f ] || [ \"$2\" != - ] || {{ cat >{dir}/$$; set -- -f {dir}/$$; }}\n\
         {{ echo \"$*\"; [ \"$1\" != -f ] || cat \"$2\"; }} | grep -q 'table bridge' && exit 1\nexec {dir}/real \"$@\"\n",
        dir = dir.path().display()
    );
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    // The host would see the names in /run/netns, but not the mounts on them.
    let test = || {
        rustix::mount::mount_bind(&wrapper, &nft)?;
        fs::create_dir_all("/run/netns")?;
        rustix::mount::mount("netns", "/run/netns", "tmpfs", rustix::mount::MountFlags::empty(), None)?;
        check_links_and_partitions("t-fnetdev");
        Ok(())
    };
    stead_supervisor::sys::with_private_mounts(test).unwrap();
}

fn check_links_and_partitions(name: &'static str) {
    let w = World::new(&["base"]);
    let file = format!("image: base\nnodes: 4\nmachine: {{backend: namespace}}\nservices: [{HOLD}]\n");
    let lab = Lab::up(&w, name, &file);
    let mut parts = Parts::new();
    let mut part = |name: &str, body: &dyn Fn()| {
        parts.run(name, body);
        lab.heal();
        eventually("all nodes are connected", || {
            ["node2", "node3", "node4"].iter().all(|to| lab.pings("node1", to))
        });
    };
    let ping = || lab.try_sh("node1", "ping -4 -n -c100 -i0.002 -W1 10.88.0.3").stdout;
    part("duplicates", &|| {
        lab.ok("fault --link node1:lan --duplicate 50%");
        assert!(ping().contains("DUP!"));
    });
    part("reordering", &|| {
        lab.ok("fault --link node1:lan --reorder 30% --delay 10ms");
        let numbers = |text: String| -> Vec<u32> {
            text.split("icmp_seq=")
                .skip(1)
                .map(|rest| rest.split(' ').next().unwrap().parse().unwrap())
                .collect()
        };
        assert!(!numbers(ping()).is_sorted());
    });
    part("corruption", &|| {
        lab.ok("fault --link node1:lan --corrupt 50% --one-way");
        let errors = "grep ^Icmp: /proc/net/snmp | tail -1 | cut -d' ' -f4";
        eventually("node2 sees wrong checksums", || !ping().is_empty() && lab.number("node2", errors) > 0.0);
    });
    part("one port", &|| {
        lab.ok("fault --link node2:lan --down --port 7000");
        assert!(!lab.connects("node1", "node2", 7000));
        assert!(lab.pings("node1", "node2") && lab.connects("node1", "node3", 7000));
    });
    part("one port in one direction, on a link with a delay", &|| {
        lab.ok("fault --link node2:lan --delay 1ms");
        lab.ok("fault --link node2:lan --down --port 7001 --one-way");
        let unknown_ports = "grep ^Udp: /proc/net/snmp | tail -1 | cut -d' ' -f3";
        let before = ["node1", "node2"].map(|node| lab.number(node, unknown_ports));
        lab.sh("node2", "echo >/dev/udp/10.88.0.2/7001");
        lab.sh("node1", "echo >/dev/udp/10.88.0.3/7001");
        eventually("node2 receives", || lab.number("node2", unknown_ports) > before[1]);
        assert_eq!(lab.number("node1", unknown_ports), before[0]);
    });
    part("one peer", &|| {
        lab.ok("fault --link node2:lan --down --peer node1");
        assert!(!lab.pings("node1", "node2") && lab.pings("node3", "node2"));
    });
    part("a one-way partition", &|| {
        lab.ok("fault --partition node1 --one-way");
        let echoes = || ["node1", "node2"].map(|node| lab.number(node, ECHOES));
        let before = echoes();
        assert!(!lab.pings("node1", "node2") && !lab.pings("node2", "node1"));
        assert_eq!(echoes(), [before[0] + 1.0, before[1]]);
    });
    part("a partition outlasts a reboot and a fault of the link", &|| {
        lab.ok("fault --partition node1,node2");
        for change in ["node reset node2", "node reset node3", "fault --link node2:lan --delay 1ms"] {
            lab.ok(change);
            eventually("each side is connected", || {
                lab.pings("node1", "node2") && lab.pings("node3", "node4")
            });
            assert!(!lab.pings("node2", "node3") && !lab.pings("node3", "node1"), "{change}");
        }
    });
    part("a ring", &|| {
        let groups = ["node1,node2", "node2,node3", "node3,node4", "node4,node1"];
        lab.ok(&format!("fault --partition {}", groups.join(" --partition ")));
        for (from, to) in groups.map(|group| group.split_once(',').unwrap()) {
            eventually("neighbours are connected", || lab.pings(from, to));
        }
        assert!(!lab.pings("node1", "node3") && !lab.pings("node4", "node2"));
    });
    for cut in ["--down", "--no-carrier"] {
        part(&format!("exec, logs and cp pass {cut}"), &|| {
            lab.ok(&format!("fault --link node2:lan {cut}"));
            assert!(!lab.pings("node2", "node1") && lab.ok("logs node2 hold").contains("life "));
            w.ok(&["node", "cp", &w.file("note", "text"), &format!("{name}/node2:/root/note")]);
            assert_eq!(lab.sh("node2", "cat /root/note; rm /root/note"), "text");
            assert!(lab.run("status").stdout.contains("node2:lan"));
        });
    }
    part("a timed fault ends by itself", &|| {
        lab.ok("fault --partition node1 --at 200ms --for 1s");
        lab.await_recovery("node1");
        assert!(lab.pings("node1", "node2"));
    });
    part("faults of a timeline that start together", &|| {
        let timeline = "faults: [{at: 1s, link: 'node2:lan', down: true}, {at: 1s, partition: [[node3]]}, \
                        {at: 1s, node: [node1, node4], service: hold, kill: true, for: 1h}, {at: 1s, node: node4, pause: true}]";
        Lab::up(&w, lab.name, &format!("{file}{timeline}"));
        eventually("all have started", || {
            ["node2", "node3", "node4"].iter().all(|to| !lab.pings("node1", to))
                && !lab.connects("node1", "node1", 7000)
        });
        assert!(!lab.run("status").stdout.contains("error"));
    });
    part("faults that are healed while they are being prepared leave nothing", &|| {
        for at in ["100ms", "200ms", "300ms"] {
            lab.ok(&format!("fault --link node2:lan --down --at {at}"));
            lab.ok(&format!("fault --partition node3 --at {at}"));
            lab.heal();
        }
        // A machine that starts is attached to the helper bridge of its link, if there is one.
        lab.ok("node reset node2");
    });
    parts.end();
    w.down(lab.name);
}

#[stead_test(host)]
fn numbered_links_keep_their_numbers_when_others_change() {
    let w = World::new(&["base"]);
    let up = |links: &str| {
        let file = format!(
            "image: base\nnodes: {{router: 4}}\nmachine: {{backend: namespace}}\nnetworks: [{{name: lan}}]\n\
             links: [{links}]\naddresses: ['10.1.{{net}}.{{index}}/24']\n"
        );
        Lab::up(&w, "t-fnumber", &file)
    };
    let lab = up("[router1, router2], [router3, router4]");
    let identity = || (lab.boot_id("router4"), lab.sh("router4", "ip -4 -br address show eth1"));
    let before = identity();
    for links in ["[router3, router4]", "[router3, router4], [router1, router2]"] {
        up(links);
        assert_eq!(identity(), before, "{links}");
    }
    eventually("both links work", || {
        lab.pings("router3", "10.1.2.204") && lab.pings("router1", "10.1.1.202")
    });
    w.down(lab.name);
}

#[stead_test(host)]
fn links_change_without_restarting_other_nodes() {
    let w = World::new(&["base"]);
    let up = |links: &[&str]| {
        let file = format!(
            "image: base\nnodes: {{node: 1, router: 3}}\nmachine: {{backend: namespace}}\nlinks: [{}]\n\
             roles: {{router: {{sysctl: {{net.ipv4.ip_default_ttl: '99'}}, services: [{HOLD}]}}}}\n",
            links.join(", ")
        );
        Lab::up(&w, "t-fcable", &file)
    };
    let old = "{between: [router1, router2], name: old, ipv4: 10.1.1.0/30}";
    let kept = "{between: [router1, router3], name: kept, ipv4: 10.1.2.0/31, ipv6: 'fd01::/127'}";
    let own = "{between: [node1, router3], name: own, ipv4: 10.1.3.0/24}";
    let lab = up(&[old, kept, own]);
    let mut parts = Parts::new();
    parts.run("small prefixes", || {
        assert!(lab.pings("router1", "10.1.1.2") && lab.pings("router1", "10.1.2.1"));
        eventually("IPv6 works", || lab.try_sh("router1", "ping -c1 -W1 fd01::1").code == 0);
    });
    parts.run("roles have their own services and sysctls", || {
        let ttls = ["node1", "router1"].map(|node| lab.sh(node, "cat /proc/sys/net/ipv4/ip_default_ttl"));
        assert_eq!(ttls, ["64", "99"]);
        assert!(lab.connects("node1", "router1", 7000) && !lab.connects("router1", "node1", 7000));
    });
    parts.run("both ends lose the carrier", || {
        let carrier = |node: &str, expected: &str| {
            eventually(&format!("{node} has carrier {expected}"), || {
                lab.sh(node, "cat /sys/class/net/eth1/carrier") == expected
            });
        };
        lab.ok("fault --link old --no-carrier");
        ["router1", "router2"].iter().for_each(|node| carrier(node, "0"));
        lab.heal();
        carrier("router2", "1");
        for state in [("down", "0"), ("up", "1")] {
            lab.sh("router1", &format!("ip link set eth1 {}", state.0));
            carrier("router2", state.1);
        }
        lab.ok("fault --node router1 --power-cut");
        carrier("router2", "0");
        lab.heal();
        carrier("router2", "1");
    });
    parts.run("`status` and `up` notice what a flap of an interface has removed", || {
        let shown = "ip -br address show eth2; ip route; ip -6 route | grep -v fe80";
        let before = lab.sh("router1", shown);
        lab.sh("router1", "ip link set eth2 down");
        assert!(lab.run("status").stdout.contains("router1: eth2 is down, and"));
        lab.sh("router1", "ip link set eth2 up");
        assert!(lab.run("status").stdout.contains("router1: eth2 lacks the address fd01::/127"));
        assert!(lab.ok("up --dry-run").contains("router1: set its addresses and routes"));
        lab.sh("router1", "ip link set eth2 down");
        lab.ok("up");
        eventually("the network is restored", || lab.sh("router1", shown) == before);
        assert!(lab.ok("up").contains("nothing to do") && !lab.run("status").stdout.contains("warning"));
    });
    parts.run("`net heal` ends the faults of one end, or of a named link", || {
        let net = |verb: &str, rest: &[&str]| w.ok(&[&["net", verb, lab.name], rest].concat());
        net("fault", &["router2:eth1", "--down", "--one-way"]);
        let other_end = lab.faults();
        net("fault", &["router1:eth1", "--delay", "5ms", "--one-way"]);
        net("heal", &["router1:eth1"]);
        assert_eq!(lab.faults(), other_end);
        assert!(!lab.pings("router1", "10.1.1.2"));
        net("heal", &["old"]);
        assert_eq!(lab.faults(), [""; 0]);
    });
    parts.run("a fault goes with its link, and other nodes only get new routes", || {
        let boots = || ["node1", "router3"].map(|node| lab.boot_id(node));
        let has_route = || lab.sh("node1", "ip route").contains("10.1.1.0/30");
        let before = boots();
        assert!(has_route());
        lab.ok("fault --link old --down");
        up(&[kept, own]);
        assert!(lab.faults().is_empty() && !has_route());
        eventually("the other link works", || lab.pings("router1", "10.1.2.1"));
        up(&[old, kept, own]);
        eventually("the new link is routed", || lab.pings("node1", "10.1.1.2"));
        assert_eq!(boots(), before);
    });
    parts.end();
    w.down(lab.name);
}
