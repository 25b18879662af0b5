//! Compares what programs observe of a failure on namespace nodes and on QEMU nodes, which have a real kernel boundary.

use super::{HOLD, Lab, PERSISTENT};
use crate::common::World;
use std::{collections::BTreeMap, thread};
use stead_testkit::{
    stead_test,
    wait::{EMULATED, within},
};

type Observations = BTreeMap<String, String>;

/// Each failure of node2, and the command that ends it.
const FAILURES: [(&str, &str, &str); 5] = [
    ("power cut", "node stop node2 --kill", "node start node2"),
    ("reset", "node reset node2", "heal"),
    ("reboot", "node reboot node2", "heal"),
    ("pause", "fault --node node2 --pause", "heal"),
    ("cable", "fault --link cable --no-carrier", "heal"),
];

/// The differences that docs/reference/faults.md describes, with the observations in namespaces and in QEMU.
const DOCUMENTED: [(&str, &str, &str); 1] =
    [("pause: uptime", "includes the failure", "excludes the failure")];

/// How long a failure lasts, in seconds.
const LASTS: f64 = 6.0;

/// Holds a connection to node2 over the cable. Records whether the peer ends it, and probes it once `/run/probe` exists.
const CLIENT: &str = r#"rm -f /run/probe; perl -MIO::Socket::INET -MIO::Select -e '
    $s = IO::Socket::INET->new("10.1.1.3:7000") or die; fork and exit; close STDOUT; close STDERR;
    sub note { open F, ">/run/socket"; print F @_; close F } note("open"); $ready = IO::Select->new($s);
    until ($ready->can_read(0.2)) { syswrite $s, "x" if -e "/run/probe" }
    note(defined(sysread $s, $_, 1) ? "closed" : "reset")' </dev/null
    until [ "$(cat /run/socket)" = open ]; do sleep 0.1; done"#;

fn uptime(lab: Lab) -> f64 {
    lab.number("node2", "cut -d' ' -f1 /proc/uptime")
}

fn identifiers(lab: Lab) -> BTreeMap<&'static str, String> {
    let files = [
        "/proc/sys/kernel/random/boot_id",
        "/proc/sys/kernel/hostname",
        "/etc/hostname",
        "/sys/class/net/eth1/address",
    ];
    files
        .into_iter()
        .zip(lab.sh("node2", &format!("cat {}", files.join(" "))).lines().map(String::from))
        .collect()
}

fn observe(lab: Lab, (failure, begin, end): (&str, &str, &str)) -> Observations {
    let mut seen = Observations::new();
    let mut note = |key: &str, value: &str| drop(seen.insert(format!("{failure}: {key}"), value.to_owned()));
    let link = "cat /sys/class/net/eth1/carrier; ip -4 route show dev eth1";
    within(EMULATED, "the service responds", || lab.connects("node1", "10.1.1.3", 7000));
    lab.sh("node1", CLIENT);
    // The uptime must be longer than a boot, so that a reboot lowers it.
    within(EMULATED, "node2 has run for a while", || uptime(lab) > 4.0 * LASTS);
    let (ids, log) = (identifiers(lab), lab.ok("logs node2 hold"));
    let files = "cd /root; rm -f *; echo 1 >synced; sync synced .; echo 1 >unsynced; echo 1 >/run/volatile";
    // When a kernel writes unsynced data by itself depends on its settings.
    lab.sh("node2", "sync /var/log/stead/hold.log /var/log/stead");
    lab.sh("node2", files);
    let (before, began) = (uptime(lab), std::time::Instant::now());

    lab.ok(begin);
    lab.sh("node1", &format!("sleep {LASTS}"));
    note("the peer's idle socket", &lab.sh("node1", "cat /run/socket"));
    note("the peer's carrier and routes", &lab.sh("node1", link));
    note("ping", &lab.pings("node1", "10.1.1.3").to_string());
    note("connect", &lab.connects("node1", "10.1.1.3", 7000).to_string());
    if failure == "cable" {
        note("the node's carrier and routes", &lab.sh("node2", link));
    }

    lab.ok(end);
    let missing = began.elapsed().as_secs_f64() - (uptime(lab) - before);
    let uptime = match missing {
        _ if missing > 0.75 * before => "restarts",
        _ if missing > LASTS / 2.0 => "excludes the failure",
        _ => "includes the failure",
    };
    note("uptime", uptime);
    within(EMULATED, "the peer reaches the service", || lab.connects("node1", "10.1.1.3", 7000));
    note("the peer's socket after a write", &lab.sh("node1", "touch /run/probe; sleep 3; cat /run/socket"));
    note("files", &lab.sh("node2", "find /root/* /run/volatile -size +0 2>/dev/null || true"));
    note("carriers and routes afterwards", &(lab.sh("node1", link) + &lab.sh("node2", link)));
    for (file, id) in identifiers(lab) {
        note(file, if ids[file] == id { "kept" } else { "new" });
    }
    note("log has earlier lines", &lab.ok("logs node2 hold").contains(&log).to_string());
    note("previous log has them", &(lab.run("logs node2 hold --previous").stdout == log).to_string());
    lab.sh("node1", "for p in /proc/[0-9]*; do if grep -qs IO::Select $p/cmdline && [ $p != /proc/$$ ]; then kill ${p#/proc/}; fi; done; rm /run/socket");
    seen
}

/// It runs alone, because a `sync` of another test would save the unsynced writes of the namespace nodes.
#[stead_test(vm, alone, long)]
fn namespace_nodes_fail_like_qemu_nodes() {
    let w = World::new(&["base"]);
    let run = |name: &str, machine: &str| {
        let file = format!(
            "image: base\nnodes: 2\nmachine: {{{machine}, {PERSISTENT}}}\nservices: [{HOLD}]\n\
             links: [{{between: [node1, node2], name: cable, ipv4: 10.1.1.0/24}}]\n"
        );
        let lab = Lab::up(&w, name, &file);
        let seen: Observations = FAILURES.into_iter().flat_map(|failure| observe(lab, failure)).collect();
        w.down(name);
        seen
    };
    let (namespace, qemu) = thread::scope(|scope| {
        let qemu = scope.spawn(|| run("t-diffq", "backend: qemu, cpus: 1, memory: 384MiB"));
        (run("t-diffn", "backend: namespace"), qemu.join().unwrap())
    });
    println!("{qemu:#?}");
    let both = qemu.iter().map(|(key, value)| (key.as_str(), namespace[key].as_str(), value.as_str()));
    assert_eq!(Vec::from_iter(both.filter(|(_, ours, theirs)| ours != theirs)), DOCUMENTED);
    assert_eq!(
        [&qemu["power cut: files"], &qemu["power cut: the peer's idle socket"]],
        ["/root/synced", "open"]
    );
}
