//! Starts a real Ceph cluster, and tests that a host upgrade waits for it.

use crate::{common::World, one::disks::build};
use stead_testkit::{stead_test, wait::within};

const NAME: &str = "t-ceph";

pub const MEMBERS: [&str; 3] = ["node1", "node2", "node3"];

const START_MANAGER: &str = "
mkdir -p /var/lib/ceph/mgr/ceph-a
ceph auth get-or-create mgr.a mon 'allow profile mgr' osd 'allow *' >/var/lib/ceph/mgr/ceph-a/keyring
ceph-mgr -i a
";

/// Starts Ceph on the node `server`, and gives [`MEMBERS`] access to the pool `one` as the user `one`.
pub fn start(w: &World, cluster: &str, server: &str, address: &str) {
    w.exec(cluster, server, &["sh", "-c", include_str!("../one/ceph.sh"), "sh", address]);
    w.exec(cluster, server, &["sh", "-ec", START_MANAGER]);
    for file in ["/etc/ceph/ceph.conf", "/etc/ceph/ceph.client.one.keyring"] {
        let text = w.exec(cluster, server, &["cat", file]);
        for member in MEMBERS {
            w.exec(cluster, member, &["sh", "-c", "mkdir -p /etc/ceph; printf %s \"$1\" >$0", file, &text]);
        }
    }
}

#[stead_test(engine, long)]
fn host_upgrade_waits_for_ceph() {
    let w = World::new(&["incus-node"]);
    let image = build(&w, "ceph", "incus", &["ceph-common", "ceph-mgr", "ceph-mon", "ceph-osd"]);
    let file = format!(
        "name: {NAME}\nimage: {image}\nnodes: 3\nmachine: {{backend: namespace}}\n\
         networks: [{{name: lan, ipv4: 10.72.0.0/24}}]\n"
    );
    w.ok(&["up", &w.file(NAME, &file)]);
    let sh = |node: &str, script: &str| w.exec(NAME, node, &["sh", "-ec", script]);
    let address = sh("node1", "ip -4 -o address show scope global | grep -o '10.72.0.[0-9]*' | head -1");
    start(&w, NAME, "node1", address.trim());
    for node in MEMBERS {
        sh("node1", &format!("incus storage create shared ceph source=one --target {node}"));
    }
    sh("node1", "incus storage create shared ceph ceph.user.name=one");

    let upgrade = |more: &[&str]| {
        let run =
            ["fleet", "upgrade", "--cluster", NAME, "--member", "node2", "--run", "echo ran >>/run/ran"];
        w.stead(&[&run, more].concat())
    };
    within(std::time::Duration::from_secs(120), "Ceph is healthy", || upgrade(&["--dry-run"]).code == 0);
    sh("node1", "ceph osd set noup; ceph osd down 0");
    let reason = "the Ceph cluster ceph is not ready: only 0 of 1 OSDs are up";
    let planned = upgrade(&["--dry-run"]);
    assert!(planned.code == 1 && planned.stdout.contains(reason), "{planned:?}");
    let refused = upgrade(&["--timeout", "2"]);
    assert!(refused.code == 1 && refused.stderr.contains(reason), "{refused:?}");
    assert_eq!(upgrade(&["--dry-run", "--skip-storage-check"]).code, 0);
    sh("node2", "test ! -e /run/ran");

    // The flag `noout` is usual during maintenance. Its warning does not block the upgrade.
    sh("node1", "ceph osd set noout; ceph osd unset noup");
    let done = upgrade(&["--timeout", "120"]);
    assert_eq!((done.code, sh("node2", "cat /run/ran").as_str()), (0, "ran\n"), "{done:?}");
    w.down(NAME);
}
