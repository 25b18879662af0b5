//! Tests the plans of `stead fleet failover` on real engines. `storage` has the failover on Ceph.

use super::{Fleet, client::run, engine_upgrade::DAEMON};
use crate::common::eventually;
use std::time::Duration;
use stead_testkit::{stead_test, wait::within};

/// Suspends the Incus daemon of node1, which Stead contacts first, and waits until the member is offline.
pub fn hang_first_member(f: &Fleet) {
    f.w.exec(f.name, "node1", &["sh", "-c", &format!("kill -STOP {DAEMON}")]);
    within(Duration::from_secs(600), "node1 is offline", || {
        let show =
            ["exec", "-T", f.name, "node2", "--", "timeout", "20", "incus", "cluster", "show", "node1"];
        f.w.stead(&show).stdout.contains("status: Offline")
    });
}

#[stead_test(engine, long)]
fn a_hung_member_does_not_block_the_plan() {
    let f = Fleet::up("fl-hung", "incus-node", 70);
    f.create("web", "node1", &[]);
    hang_first_member(&f);
    let output = f.run_fleet(&["failover", "node1", "--dry-run"]);
    assert!(output.stdout.contains("web stays on node1"), "{output:?}");
    f.cut_power("node1");
    f.w.down(f.name);
}

/// The root pool of an offline member's instance comes from its last profile, unless the instance overrides it.
pub fn settings_come_from_the_database(f: &Fleet) {
    for member in ["node1", "node2", "node3"] {
        run(f, &format!("storage create second dir --target {member}"));
    }
    run(f, "storage create second dir");
    run(f, "profile create second");
    run(f, "profile device add second root disk path=/ pool=second");
    let instances = [
        ("inherited", "-p default -p second", "second"),
        ("reversed", "-p second -p default", "default"),
        ("overridden", "-s second", "second"),
    ];
    for (name, options, _) in instances {
        run(f, &format!("init stead-tiny {name} {options} --target node3"));
    }
    let failover = || f.run_fleet(&["failover", "node3", "--fence", "false"]);
    assert!(failover().stderr.contains("node3 is not offline"));
    f.cut_power("node3");
    eventually("node3 is offline", || {
        f.runtime.block_on(f.client.member("node3")).is_ok_and(|m| m.value.status == "Offline")
    });
    let output = failover();
    f.w.ok(&["up", f.name]);
    f.await_members();
    for (name, _, pool) in instances {
        let line = format!(
            "{name} stays on node3: its root disk is in the local pool {pool}, and it has no replica\n"
        );
        assert!(output.code == 1 && output.stdout.contains(&line), "{output:?}");
        f.delete(name);
    }
    f.assert_clean();
}
