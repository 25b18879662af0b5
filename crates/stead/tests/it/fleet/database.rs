//! Tests of `stead fleet backup`, `restore-database` and `recover`, and of the checks on hosts, on real engines.

use super::{DISKS, Fleet, PROJECT};
use crate::common::{CommandOutput, World, eventually};
use serde_json::{Value, json};
use std::{fs, os::unix::fs::PermissionsExt};
use stead_incus::Dialect;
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
    f.w.ok(&["cluster", "scale", name, "3"]);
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

    f.w.ok(&["node", "stop", name, "node3", "--kill"]);
    let restored = f.run_fleet(&["restore-database", &backup]);
    let warning = "node3 joined the cluster after the backup; keep its host powered off";
    assert!(restored.code == 0 && restored.stdout.contains(warning), "{restored:?}");
    assert_eq!(f.runtime.block_on(f.client.members()).unwrap().len(), 2);
    f.w.down(name);
}

#[stead_test(engine)]
fn a_restore_readmits_no_client_of_incus() {
    no_client_is_readmitted("fl-trust", "incus-node");
}

#[stead_test(engine, long)]
fn a_restore_readmits_no_client_of_lxd() {
    no_client_is_readmitted("fl-trustlxd", "lxd-node");
}

fn no_client_is_readmitted(name: &'static str, image: &str) {
    let file =
        format!("name: {name}\nimage: {image}\nnodes: 1\nmachine: {{backend: namespace, disks: {DISKS}}}\n");
    let f = Fleet::from_file(World::new(&[image]), name, &file);
    let add = |client_name: &str, options: &str| {
        let pem = stead_agent::pki::engine_identity(client_name).unwrap().certificate_pem;
        f.w.exec(name, "node1", &["sh", "-c", "printf %s \"$0\" >/tmp/client.crt", &pem]);
        let verb = if f.client.dialect() == Dialect::Lxd { "add" } else { "add-certificate" };
        client(&f, &format!("config trust {verb} /tmp/client.crt --name {client_name} {options}"));
        stead_fleet::database::certificate_fingerprint(pem.as_bytes()).unwrap()
    };
    let trusted = || {
        let all: Vec<Value> = serde_json::from_str(&client(&f, "config trust list -f json")).unwrap();
        let own = all.iter().filter(|it| it["name"].as_str().unwrap().starts_with("t-"));
        let mut own: Vec<_> =
            own.map(|it| json!([it["name"], it["restricted"], it["projects"]]).to_string()).collect();
        own.sort();
        own
    };
    let restrict = "--restricted --projects default";
    let revoked = add("t-revoked", restrict);
    let narrowed = add("t-narrowed", "");
    add("t-kept", "");
    let backup = f.w.state.join("backup").display().to_string();
    assert_eq!(f.run_fleet(&["backup", "--to", &backup]).code, 0);
    client(&f, &format!("config trust remove {revoked}"));
    client(
        &f,
        &format!(
            r#"query -X PATCH -d '{{"restricted": true, "projects": ["default"]}}' /1.0/certificates/{narrowed}"#
        ),
    );
    add("t-later", restrict);
    let before = trusted();
    assert_eq!(
        before,
        [r#"["t-kept",false,[]]"#, r#"["t-later",true,["default"]]"#, r#"["t-narrowed",true,["default"]]"#]
    );

    let restored = f.run_fleet(&["restore-database", &backup]);
    assert_eq!(restored.code, 0, "{restored:?}");
    assert_eq!(trusted(), before);

    in_engine_directory(&f, "node1", "rm -r database/global");
    let restored = f.run_fleet(&["restore-database", &backup]);
    assert!(restored.code == 0 && restored.stdout.contains("need new tokens"), "{restored:?}");
    assert_eq!(trusted(), [""; 0]);
    // The operator's own certificate is still trusted.
    f.await_members();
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
    parts.run("outdated certificate", || an_outdated_certificate_does_not_stop_a_backup(&f));
    parts.run("odd member", || an_odd_member_does_not_stop_a_backup(&f));
    parts.run("schemas", || backups_are_checked_against_the_schema(&f));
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

    // The other members are backed up all the same.
    let backup = f.w.state.join("misdirected").display().to_string();
    assert_eq!(f.run_fleet(&["backup", "--shell", &shell, "--to", &backup]).code, 2);
    assert_eq!(f.run_fleet(&["restore-database", &backup, "--dry-run"]).code, 0);
}

/// Runs a shell command in the engine's state directory on a member.
fn in_engine_directory(f: &Fleet, member: &str, line: &str) {
    let directory = f.client.dialect().facts().directory;
    f.w.exec(f.name, member, &["sh", "-c", &format!("cd {directory} && {line}")]);
}

/// Asserts that a backup has succeeded, and returns its directory and the members that were left out.
#[track_caller]
fn saved(output: &CommandOutput) -> (String, Value) {
    assert_eq!(output.code, 0, "{output:?}");
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    (report["folder"].as_str().unwrap().to_owned(), report["skipped"].clone())
}

fn rotate(f: &Fleet) -> CommandOutput {
    f.run_fleet(&["backup", "--keep", "1", "--json"])
}

fn an_outdated_certificate_does_not_stop_a_backup(f: &Fleet) {
    let daemon = f.client.dialect().facts().daemon;
    let restart = || f.w.ok(&["fault", f.name, "node4", "--service", daemon, "--kill"]);
    // Any other key pair has the effect of the one from before a renewal.
    in_engine_directory(
        f,
        "node4",
        "cp cluster.* /root && cp server.crt cluster.crt && cp server.key cluster.key",
    );
    restart();
    let output = rotate(f);
    in_engine_directory(f, "node4", "cp /root/cluster.* .");
    restart();
    eventually("node4 responds", || f.runtime.block_on(f.client.member_server("node4")).is_ok());
    f.await_members();
    assert_eq!(saved(&output).1, json!(["node4"]));
    assert!(output.stderr.contains("outdated cluster certificate"), "{output:?}");
}

/// A member that responds but has a damaged raft segment is left out, and the last backup that has it is kept.
pub fn an_odd_member_does_not_stop_a_backup(f: &Fleet) {
    let (complete, _) = saved(&rotate(f));
    // The file has the format version and none of the entries in its name. A running daemon does not read it.
    let segment = "database/global/0000000099999998-0000000099999999";
    in_engine_directory(f, "node2", &format!(r"printf '\1\0\0\0\0\0\0\0' >{segment}"));
    let output = rotate(f);
    in_engine_directory(f, "node2", &format!("rm {segment}"));
    let (partial, skipped) = saved(&output);
    assert_eq!(skipped, json!(["node2"]));
    assert!(fs::exists(complete).unwrap());
    assert_eq!(f.run_fleet(&["restore-database", &partial, "--dry-run"]).code, 0);
}

/// Gives the database other schemas while a backup is taken. A view replaces each renamed table, so that the engine keeps
/// working. This stands in for LXD 5.21 and 6 in the one table in which they differ, and does not test those engines.
pub fn backups_are_checked_against_the_schema(f: &Fleet) {
    let admin = if f.client.dialect() == Dialect::Lxd { "lxd" } else { "incus admin" };
    let sql = |query: &str| in_engine_directory(f, "node1", &format!(r#"{admin} sql global "{query}""#));
    let rotate_without = |table: &str| {
        sql(&format!(
            "ALTER TABLE {table} RENAME TO set_aside; CREATE VIEW {table} AS SELECT * FROM set_aside"
        ));
        let output = rotate(f);
        sql(&format!("DROP VIEW {table}; ALTER TABLE set_aside RENAME TO {table}"));
        output
    };
    let (good, _) = saved(&rotate(f));
    for (table, defect) in [("certificates", "trusts no member's"), ("networks", "schema, without networks")]
    {
        let refused = rotate_without(table);
        assert!(refused.code == 1 && refused.stderr.contains(defect), "{refused:?}");
        assert!(fs::exists(&good).unwrap(), "the last restorable backup was deleted");
    }

    sql("CREATE TABLE identities (id INTEGER PRIMARY KEY, type INTEGER, identifier TEXT, name TEXT)");
    sql(
        "INSERT INTO identities SELECT id, CASE type WHEN 2 THEN 3 ELSE 2 END, fingerprint, name FROM certificates",
    );
    let output = rotate_without("certificates");
    sql("DROP TABLE identities");
    let (with_identities, _) = saved(&output);
    assert_eq!(f.run_fleet(&["restore-database", &with_identities, "--dry-run"]).code, 0);
    assert!(!fs::exists(&good).unwrap());
}

/// Restores a backup that was taken while a member was down, after instances have been moved, created and deleted.
fn instances_stay_where_they_are(f: &Fleet) {
    f.create("web", "node2", &[("user.note", "old")]);
    f.create("gone", "node2", &[]);
    f.w.ok(&["node", "stop", f.name, "node4"]);
    let backup = f.w.state.join("backup").display().to_string();
    let output = f.run_fleet(&["backup", "--to", &backup, "--json"]);
    f.w.ok(&["node", "start", f.name, "node4"]);
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert!(output.code == 0 && report["skipped"] == json!(["node4"]), "{output:?}");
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
    f.w.ok(&["node", "stop", f.name, &lost[0], &lost[1], "--kill"]);
    let output = f.run_fleet(&["recover", "--lost", &lost[0], "--lost", &lost[1], "--yes"]);
    assert_eq!(output.code, 0);
    f.await_members();
    assert_eq!(f.runtime.block_on(f.client.members()).unwrap().len(), 2);
}
