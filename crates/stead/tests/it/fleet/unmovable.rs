//! Tests instances that cannot leave their member, on a real engine. Each instance is reported with the reason why it
//! cannot move, and is stopped only on request. It runs again after `restore`, even if another instance fails to start.

use super::{
    Fleet,
    client::{cli, run},
};
use stead_incus::Dialect;

/// Needs the cluster that the differential test sets up.
pub fn tied_instances_stay_and_start_again(f: &Fleet) {
    let fleet = |args: &[&str]| {
        let output = f.w.stead(&[&["fleet"], args, &["node1", "--cluster", f.name]].concat());
        println!("fleet {args:?}: exit {}\n{}{}", output.code, output.stderr, output.stdout);
        output
    };
    let running = || {
        let all = f.instances();
        assert!(all.iter().all(|i| i.location == "node1"), "an instance has moved");
        all.into_iter().filter(|i| i.status == "Running").map(|i| i.name).collect::<Vec<_>>().join(" ")
    };
    let is_lxd = f.client.dialect() == Dialect::Lxd;
    // The engine restores instances in order of name or of age. This instance comes first in both orders.
    f.create("a-broken", "node1", &[("cluster.evacuate", "stop")]);
    for name in ["backup", "proxy", "volume"] {
        f.create(name, "node1", &[]);
    }
    cli(
        f,
        &["query", "-X", "POST", "--wait", "/1.0/instances/backup/backups", "-d", r#"{"name":"nightly"}"#],
    );
    run(f, "config device add proxy http proxy listen=tcp:127.0.0.1:8081 connect=tcp:127.0.0.1:80");
    for member in ["node1", "node2"] {
        run(f, &format!("storage volume create default data --target {member}"));
    }
    run(f, "config device add volume data disk pool=default source=data path=/data");
    run(f, "init stead-tiny forward --target node1 --network managed");
    run(f, "config device set forward eth0 ipv4.address=10.77.0.50");
    run(f, "network forward create managed 192.0.2.1 target_address=10.77.0.50 --target node1");
    run(f, "start forward");
    // By default, the engine waits 30 s before it kills an instance that ignores the shutdown signal. Shorten that
    // timeout.
    run(f, "profile set default boot.host_shutdown_timeout=2");
    let all = running();

    let refused = fleet(&["evacuate"]);
    assert_eq!(refused.code, 1);
    for reason in
        ["has backups (nightly)", "http (proxy)", "another volume data in pool", "forward 192.0.2.1"]
    {
        assert!(refused.stderr.contains(reason), "{reason}");
    }
    if is_lxd {
        // LXD 5.0.2 has no evacuation mode and would move this instance itself.
        let refused = fleet(&["evacuate", "--stop"]);
        assert!(refused.code == 1 && refused.stderr.contains("in place: forward"));
        run(f, "config set forward cluster.evacuate=stop");
    }
    assert_eq!(running(), all);
    assert_eq!(fleet(&["evacuate", "--stop"]).code, 0);
    assert_eq!(running(), "");

    cli(f, &["config", "set", "a-broken", "raw.lxc=lxc.hook.pre-start = /bin/false"]);
    let restored = fleet(&["restore"]);
    assert!(restored.code == 1 && restored.stdout.contains("a-broken was running and is now stopped"));
    assert_eq!(running().split(' ').filter(|name| *name != "a-broken").count(), 4);
    run(f, "config unset a-broken raw.lxc");
    assert_eq!(fleet(&["restore"]).code, 0);
    assert_eq!(running(), all);
    run(f, "profile unset default boot.host_shutdown_timeout");
    run(f, "network forward delete managed 192.0.2.1 --target node1");
}
