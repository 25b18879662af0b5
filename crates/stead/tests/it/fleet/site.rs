//! Tests moves on a real engine in three situations: Stead runs inside an instance of the cluster, the site has its own
//! placement scriptlet, and a snapshot is taken during a move.

use super::{
    Fleet, PROJECT,
    client::{cli, run},
};
use crate::common::{CommandOutput, eventually};
use std::{thread, time::Duration};
use stead_incus::Dialect;
use stead_testkit::{binaries, parts::Parts, stead_test};

#[stead_test(engine, long)]
fn moves_respect_the_site_on_incus() {
    let f = Fleet::up("site-incus", "incus-node", 87);
    let mut parts = Parts::new();
    parts.run("own instance", || own_instance_keeps_running(&f));
    parts.run("scriptlet", || scriptlet_is_obeyed(&f));
    parts.run("snapshot during a move", || snapshots_survive_moves(&f));
    f.w.down(f.name);
    parts.end();
}

/// LXD 5.0 has no scriptlets, and Stead moves its instances without a copy.
#[stead_test(engine, long)]
fn moves_respect_the_site_on_lxd() {
    let f = Fleet::up("site-lxd", "lxd-node", 88);
    own_instance_keeps_running(&f);
    f.w.down(f.name);
}

fn fleet(f: &Fleet, line: &str) -> CommandOutput {
    let words: Vec<&str> = line.split(' ').collect();
    let output = f.w.stead(&[&["fleet"], &words[..], &["--cluster", f.name]].concat());
    println!("fleet {line}: exit {}\n{}{}", output.code, output.stderr, output.stdout);
    output
}

/// Returns a value that changes whenever the instance is started.
fn started_at(f: &Fleet, name: &str) -> String {
    let instance = f.runtime.block_on(f.client.instance(PROJECT, name)).unwrap().value;
    assert_eq!(instance.status, "Running", "{name}");
    instance.last_used_at
}

/// The container has no NIC, so Stead must recognise it by its name and boot ID.
fn own_instance_keeps_running(f: &Fleet) {
    let client = f.client.dialect().client();
    let directory = if f.client.dialect() == Dialect::Lxd { "/var/lib/lxd" } else { "/var/lib/incus" };
    run(f, "init stead-tiny admin --target node1 -c user.stead.portable-devices=api");
    run(f, "config device add admin eth0 none");
    run(
        f,
        &format!(
            "config device add admin api proxy bind=instance listen=unix:/api connect=unix:{directory}/unix.socket"
        ),
    );
    run(f, "start admin");
    f.w.ok(&["node", "cp", binaries::stead(), &format!("{}/node1:/run/stead-copy", f.name)]);
    run(f, "file push /run/stead-copy admin/bin/stead --mode 0755");
    let before = started_at(f, "admin");
    let inside = |line: &str| {
        let command =
            format!("{client} exec admin -- /bin/stead fleet {line} --socket /api 2>&1; echo exit $?");
        f.w.exec(f.name, "node1", &["sh", "-c", &command])
    };
    for line in ["evacuate node1", "evacuate node1 --stop", "evacuate node1 --dry-run"] {
        let output = inside(line);
        assert!(
            output.contains("this command is running inside it") && output.ends_with("exit 1\n"),
            "{output}"
        );
    }
    assert_eq!(started_at(f, "admin"), before);
    assert_eq!(fleet(f, "evacuate node1 --dry-run").code, 0);
    f.delete("admin");
}

const KEEP_PAIR_APART: &str = r#"
def instance_placement(request, candidate_members):
    if CONDITION:
        taken = [i.location for i in get_instances(project=request.project) if i.name != request.name]
        free = [m.server_name for m in candidate_members if m.server_name not in taken]
        if not free:
            fail("its partner is there")
        set_target(free[0])
"#;

fn scriptlet_is_obeyed(f: &Fleet) {
    let install = |condition: &str| {
        let text = KEEP_PAIR_APART.replace("CONDITION", condition);
        cli(f, &["config", "set", &format!("instances.placement.scriptlet={text}")]);
    };
    for (name, member) in [("a", "node1"), ("b", "node2")] {
        f.create(name, member, &[]);
    }
    f.create("large", "node3", &[("limits.memory", "4GiB")]);
    install("True");
    let before = started_at(f, "b");
    let refused = fleet(f, "evacuate node2");
    assert!(refused.code == 1 && refused.stderr.contains("(its partner is there)"));
    assert_eq!(started_at(f, "b"), before);
    assert_eq!(fleet(f, "place new").code, 1);

    // Only the real move shows what this scriptlet rejects, so the first run restarts the instance.
    install("request.reason == 'relocation'");
    assert_eq!(fleet(f, "evacuate node2").code, 1);
    let before = started_at(f, "b");
    assert_eq!(fleet(f, "evacuate node2").code, 1);
    assert_eq!(started_at(f, "b"), before);

    // The planner prefers node1, which has less load.
    install("candidate_members[0].server_name == 'node1'");
    let moved = fleet(f, "evacuate node2");
    assert!(moved.code == 0 && !moved.stderr.contains("to node1"));
    assert!(moved.stdout.contains(&format!("`stead fleet restore node2 --cluster {}`", f.name)));
    assert_eq!(f.places(&["b"]), ["node3"]);
    assert_eq!(fleet(f, "restore node2").code, 0);
    run(f, "config unset instances.placement.scriptlet");
    for name in ["a", "b", "large"] {
        f.delete(name);
    }
}

/// Takes the snapshot once while the copy is made, and once after the copy has taken over the name.
fn snapshots_survive_moves(f: &Fleet) {
    for (name, sign) in [("early", "stead-copy-of-early"), ("late", "stead-original-of-late")] {
        f.create(name, "node1", &[]);
        let mut evacuation =
            f.w.command(&["fleet", "evacuate", "node1", "--cluster", f.name]).spawn().unwrap();
        while evacuation.try_wait().unwrap().is_none()
            && f.runtime.block_on(f.client.instance(PROJECT, sign)).is_err()
        {
            thread::sleep(Duration::from_millis(20));
        }
        eventually("the snapshot is taken", || {
            f.runtime.block_on(f.client.create_snapshot(PROJECT, name, "hourly", false)).is_ok()
        });
        assert!(evacuation.wait().unwrap().success());
        assert_eq!(fleet(f, "restore node1").code, 0);
        let snapshots = f.runtime.block_on(f.client.snapshots(PROJECT, name)).unwrap();
        assert_eq!(snapshots.iter().map(|s| s.name.as_str()).collect::<Vec<_>>(), ["hourly"]);
        assert_eq!(f.instances().len(), 1);
        f.delete(name);
    }
}
