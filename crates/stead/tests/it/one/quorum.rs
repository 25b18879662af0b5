//! Tests deploys after cluster members fail. A deploy must succeed while the cluster has a quorum. Once the quorum is
//! lost, the error must name the missing members.

use super::host::*;
use crate::common::{World, eventually};
use stead_testkit::{needs::is_long_run, stead_test};

const NODES: [&str; 3] = ["node1", "node2", "node3"];
const DAEMON: &str = "/usr/libexec/incus/incusd";

#[stead_test(engine, uses(OneDatastores), long)]
fn member_failure_does_not_block_deploys() {
    let w = World::new(&["incus-node"]);
    let image = image(&w);
    let cluster = "one-dead";
    let file = format!(
        "name: {cluster}\nimage: incus-node\nnodes: 3\nengine: incus\nmachine: {{backend: namespace}}\n"
    );
    w.ok(&["up", &w.file(cluster, &file)]);
    let hosts = NODES.map(|node| Host { world: &w, cluster, node, driver: "incus", local: false });
    // Fail the database leader, because that is the most disruptive case.
    let members = hosts[0].ok(&["incus", "cluster", "list", "--format", "csv"]);
    let leader = members.lines().find(|l| l.contains("database-leader")).unwrap();
    let (leading, others): (Vec<_>, Vec<_>) =
        hosts.iter().partition(|h| leader.starts_with(&format!("{},", h.node)));
    let ([leader], [host, third]): (&[&Host], &[&Host]) = (&leading, &others) else { panic!("{members}") };
    host.install(&image, "6.6.0");
    let deploy = |id: u32| {
        host.prepare(id);
        let number = id.to_string();
        host.call("deploy", &["/x", "host", &number, "host"], Some(&vm(id, "", "", "")))
    };
    let deployed = |id: u32| {
        let output = deploy(id);
        assert!(output.code == 0, "{}", output.stderr);
        assert_eq!(host.status(&format!("one-{id}")), "RUNNING");
    };
    let signal = |host: &Host<'_>, signal: &str| {
        let daemon = format!(
            "for p in /proc/[0-9]*; do case $(readlink $p/exe) in {DAEMON}*) kill -{signal} ${{p#/proc/}};; esac; done"
        );
        host.ok(&["sh", "-c", &daemon]);
    };
    deployed(1);

    // The long test run leaves the leader's connections open, as after a power loss. The engine normally detects this
    // within 30 s, but can take over two minutes on a busy machine. The standard run resets the connections, as after a
    // daemon crash.
    leader.ok(&["nft", "table ip gone { chain in { type filter hook input priority 0; }; }"]);
    signal(leader, "STOP");
    if !is_long_run() {
        leader.ok(&["nft", "add rule ip gone in tcp dport 8443 reject with tcp reset"]);
    }
    deployed(2);

    // Kill a second member and prevent its restart, so that the cluster loses quorum.
    third.ok(&["mv", DAEMON, &format!("{DAEMON}.gone")]);
    signal(third, "KILL");
    let refused = deploy(3);
    assert_eq!(refused.code, 1, "{}", refused.stderr);
    let mut offline = [leader.node, third.node];
    offline.sort_unstable();
    let expected = format!(
        "1 of 3 database voters is reachable, but 2 are required; {} are unreachable",
        offline.join(", ")
    );
    assert!(
        refused.stderr.contains("the cluster has no quorum") && refused.stderr.contains(&expected),
        "{}",
        refused.stderr
    );
    assert_eq!(host.leftovers().lines().filter(|l| l.contains("one-3")).count(), 0);

    // Bringing one member back restores quorum.
    leader.ok(&["nft", "delete table ip gone"]);
    signal(leader, "CONT");
    eventually("deploys succeed again", || {
        let output = deploy(3);
        println!("{}", output.stderr);
        output.code == 0
    });
    for id in 1..=3 {
        host.call_ok("cancel", &[&format!("one-{id}"), "host", &id.to_string(), "host"], None);
    }
    host.assert_clean();
    host.ok(&["ip", "link", "del", "onebr0"]);
    w.down(cluster);
}
