//! Tests of `stead fleet backup`, `restore-database` and `recover`, and of the checks on hosts, on real engines.

use super::{DISKS, Fleet, PROJECT};
use crate::common::{World, eventually};
use serde_json::Value;
use std::{fs, os::unix::fs::PermissionsExt};
use stead_testkit::{binaries, parts::Parts, stead_test};

#[stead_test(engine, long)]
fn database_of_incus_6_is_restored_and_recovered() {
    restore_and_recover("fl-db", "incus-node", 68);
}

#[stead_test(engine, long)]
fn database_of_lxd_5_is_restored_and_recovered() {
    restore_and_recover("fl-dblxd", "lxd-node", 69);
}

#[stead_test(engine, long)]
fn a_member_that_joined_after_the_backup_must_be_off_for_a_restore() {
    let name = "fl-later";
    let file = format!(
        "name: {name}\nimage: incus-node\nnodes: 2\nmachine: {{backend: namespace, disks: {DISKS}}}\n"
    );
    let f = Fleet::from_file(World::new(&["incus-node"]), name, &file);
    let backup = f.w.state.join("backup").display().to_string();
    assert_eq!(f.run_fleet(&["backup", "--to", &backup]).code, 0);
    f.w.ok(&["scale", name, "3"]);
    for node in ["node1", "node2"] {
        // The local database lists the other members from the next heartbeat on.
        eventually("the member knows node3", || {
            f.w.exec(name, node, &["incus", "admin", "cluster", "show"]).contains("node3")
        });
    }
    for node in ["node1", "node2"] {
        f.w.exec(name, node, &["rm", "-r", "/var/lib/incus/database/global"]);
    }
    let blocked = f.run_fleet(&["restore-database", &backup]);
    let reason = "node3 joined the cluster after the backup, and its host is still up";
    assert!(blocked.code == 1 && blocked.stderr.contains(reason), "{blocked:?}");

    f.w.ok(&["stop", name, "node3", "--kill"]);
    let restored = f.run_fleet(&["restore-database", &backup]);
    let warning = "node3 joined the cluster after the backup; keep its host powered off";
    assert!(restored.code == 0 && restored.stdout.contains(warning), "{restored:?}");
    assert_eq!(f.runtime.block_on(f.client.members()).unwrap().len(), 2);
    f.w.down(name);
}

fn restore_and_recover(name: &'static str, image: &str, network: u8) {
    let file = format!(
        "name: {name}\nimage: {image}\nnodes: 4\nmachine: {{backend: namespace, disks: {DISKS}}}\n\
         networks: [{{name: lan, ipv4: 10.{network}.0.0/24}}]\n"
    );
    let f = Fleet::from_file(World::new(&[image]), name, &file);
    let mut parts = Parts::new();
    parts.run("wrong host", || wrong_host_is_refused(&f));
    parts.run("restore", || instances_stay_where_they_are(&f));
    parts.run("damaged database", || a_destroyed_database_is_restored(&f));
    parts.run("two survivors", || two_survivors_recover(&f));
    parts.end();
    f.w.down(name);
}

fn client(f: &Fleet, line: &str) -> String {
    f.w.exec(f.name, "node1", &["sh", "-c", &format!("{} {line} </dev/null", f.client.dialect().client())])
}

fn pid(f: &Fleet, name: &str) -> i64 {
    f.await_members();
    let state = || f.runtime.block_on(f.client.instance_state(PROJECT, name));
    eventually("the instance's member responds", || state().is_ok());
    state().unwrap().pid
}

fn wrong_host_is_refused(f: &Fleet) {
    let script = format!(
        "#!/bin/sh\nmember=$1; shift; [ $member = node3 ] && member=node1\n\
         exec {} --state-dir {} exec -T {} $member -- sh -c \"$*\"\n",
        binaries::stead(),
        f.w.state.display(),
        f.name
    );
    let ssh = f.w.file("ssh", &script);
    fs::set_permissions(&ssh, fs::Permissions::from_mode(0o755)).unwrap();
    let shell = format!("{ssh} {{member}}");
    let touch = "touch /run/updated";
    for command in [&["backup"][..], &["upgrade", "--run", touch], &["upgrade-engine", "--run", touch]] {
        let output = f.run_fleet(&[command, &["--shell", &shell]].concat());
        assert!(output.code == 2 && output.stderr.contains("node3 reaches node1 instead"), "{output:?}");
    }
    f.w.exec(f.name, "node1", &["test", "!", "-e", "/run/updated"]);
}

/// Restores a backup that was taken while a member was down, after instances have been moved, created and deleted.
fn instances_stay_where_they_are(f: &Fleet) {
    f.create("web", "node2", &[("user.note", "old")]);
    f.create("gone", "node2", &[]);
    f.w.ok(&["stop", f.name, "node4"]);
    let backup = f.w.state.join("backup").display().to_string();
    let output = f.run_fleet(&["backup", "--to", &backup, "--json"]);
    f.w.ok(&["start", f.name, "node4"]);
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert!(output.code == 0 && report["skipped"] == serde_json::json!(["node4"]), "{output:?}");
    f.await_members();

    f.delete("gone");
    f.create("new", "node4", &[("user.note", "it's; new")]);
    for line in [
        "stop -f web",
        "move web --target node3",
        "start web",
        "config set web user.note=changed",
        "storage volume create default data --target node2",
        "storage volume snapshot create default data --target node2 2>/dev/null || lxc storage volume snapshot default data --target node2",
        "snapshot create new one 2>/dev/null || lxc snapshot new one",
        "profile create later",
        "profile add new later",
    ] {
        client(f, line);
    }
    let blocked = f.run_fleet(&["restore-database", &backup]);
    assert!(blocked.code == 1 && blocked.stderr.contains("new uses profile default/later"), "{blocked:?}");
    client(f, "profile remove new later");
    let pids = [pid(f, "web"), pid(f, "new")];
    let planned = f.run_fleet(&["restore-database", &backup, "--dry-run"]);
    assert!(
        planned.stdout.contains("web keeps running on node3 (the backup has it on node2)"),
        "{planned:?}"
    );

    assert_eq!(f.run_fleet(&["restore-database", &backup]).code, 0);
    assert_eq!([pid(f, "web"), pid(f, "new")], pids);
    assert_eq!(
        client(f, "list -f csv -c nsSL,user.note"),
        "new,RUNNING,1,node4,it's; new\nweb,RUNNING,0,node3,old\n"
    );
    assert!(!client(f, "profile list -f csv").contains("later"));
    // The records that the restore wrote are complete enough for the engine to use them.
    client(f, "restart -f web");
    client(f, "storage volume delete default data --target node2");
    f.delete("new");
}

fn a_destroyed_database_is_restored(f: &Fleet) {
    let backup = f.w.state.join("second").display().to_string();
    assert_eq!(f.run_fleet(&["backup", "--to", &backup]).code, 0);
    ["stop -f web", "move web --target node1", "start web"]
        .into_iter()
        .for_each(|line| drop(client(f, line)));
    let before = pid(f, "web");
    for node in ["node1", "node2", "node3", "node4"] {
        f.w.exec(f.name, node, &["rm", "-r", &format!("{}/database", f.client.dialect().facts().directory)]);
    }
    let output = f.run_fleet(&["restore-database", &backup]);
    assert!(output.code == 0 && output.stdout.contains("no member has a readable database"), "{output:?}");
    assert!(output.stdout.contains("no database lists the current members"), "{output:?}");
    assert_eq!(pid(f, "web"), before);
    f.assert_runs_on("web", "node1");
}

fn two_survivors_recover(f: &Fleet) {
    let mut lost = Vec::new();
    eventually("the cluster has three voters", || {
        let members = f.runtime.block_on(f.client.members()).unwrap_or_default();
        lost = members.into_iter().filter(|m| m.is_voter()).map(|m| m.server_name).collect();
        lost.len() == 3
    });
    lost.retain(|name| name != "node1");
    f.w.ok(&["stop", f.name, &lost[0], &lost[1], "--kill"]);
    let output = f.run_fleet(&["recover", "--lost", &lost[0], "--lost", &lost[1], "--yes"]);
    assert_eq!(output.code, 0);
    f.await_members();
    assert_eq!(f.runtime.block_on(f.client.members()).unwrap().len(), 2);
}
