//! Tests that `stead fleet` notices and protects the services in instances.

use super::{DISKS, Fleet};
use serde_json::{Value, json};
use std::{fs, os::unix::fs::PermissionsExt};
use stead_testkit::{parts::Parts, stead_test};

fn check_services(name: &'static str, image: &str, network: u8) {
    let f = Fleet::with_disks(name, image, network, DISKS);
    let dialect = f.client.dialect();
    let client = |arguments: &str| f.run_on("node1", &format!("{} {arguments}", dialect.client()));
    let pid = |name: &str| f.runtime.block_on(f.client.instance_state("default", name)).unwrap().pid;
    let json = |arguments: &[&str]| {
        let output = f.run_fleet(arguments);
        serde_json::from_str::<Value>(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    };
    let mut parts = Parts::new();
    parts.run("a crash is not healthy", || {
        f.create("db", "node1", &[("boot.autostart", "true")]);
        f.await_healthy();
        f.run_on("node1", &format!("kill -KILL {}", pid("db")));
        f.await_problem("warning", "instance-stopped", Some("node1"));
        f.delete("db");
    });
    parts.run("a strict group on one member is not healthy, and leaves it one instance at a time", || {
        let group = [("user.stead.group", "pg"), ("user.stead.group.strength", "strict")];
        ["pg1", "pg2"].into_iter().for_each(|name| f.create(name, "node1", &group));
        f.await_problem("warning", "group-broken", None);
        let output = f.run_fleet(&["evacuate", "node1", "--parallel", "2"]);
        let events =
            output.stderr.lines().filter(|line| line.starts_with("moving pg") || line.contains(" is on "));
        let starts = Vec::from_iter(events.map(|line| line.starts_with("moving")));
        assert_eq!((output.code, starts), (0, vec![true, false, true, false]), "{output:?}");
        ["pg1", "pg2"].into_iter().for_each(|name| f.delete(name));
        assert_eq!(f.run_fleet(&["restore", "node1"]).code, 0);
    });
    parts.run("an instance is created beside its volume, and gets changed settings", || {
        f.create("other", "node3", &[("limits.cpu", "1"), ("limits.memory", "512MiB")]);
        client("storage volume create default books size=32MiB --target node3");
        client("profile create books");
        client("profile device add books data disk pool=default source=books path=/srv");
        client("profile device remove default eth0");
        let provision = |memory: &str| {
            let create =
                ["provision", "ledger", "--create", "stead-tiny", "-p", "default", "-p", "books", "--json"];
            json(&[&create[..], &["-c", &format!("limits.memory={memory}")]].concat())
        };
        assert_eq!(provision("256MiB")["member"], "node3");
        assert_eq!(provision("256MiB")["steps"], json!([]));
        assert_eq!(provision("1GiB")["steps"], json!([{"step": "configure", "settings": ["limits.memory"]}]));
        assert_eq!(client("config get ledger limits.memory").trim(), "1GiB");
    });
    parts.run("a full volume is not healthy", || {
        let file = format!("{}/storage-pools/default/custom/default_books/table", dialect.facts().directory);
        f.run_on("node3", &format!("dd if=/dev/urandom of={file} bs=1M count=30 conv=fsync"));
        f.await_problem("warning", "volume-full", Some("node3"));
        f.run_on("node3", &format!("rm {file}; sync -f $(dirname {file})"));
    });
    parts.run("an upgrade names its stops, and does not begin if a member is blocked", || {
        let upgrade = ["upgrade", "--run", "touch /run/upgraded"];
        let plan = json(&[&upgrade[..], &["--stop", "--dry-run", "--json"]].concat());
        let names = |key: &str| plan[key]["node3"].to_string();
        assert!(names("stops").contains("ledger") && names("restarts").contains("other"), "{plan}");
        assert_ne!(plan["turns"][0]["member"], "node3");
        let refused = f.run_fleet(&upgrade);
        assert!(refused.code == 1 && refused.stderr.contains("ledger"), "{refused:?}");
        ["node1", "node2"].into_iter().for_each(|node| drop(f.run_on(node, "test ! -e /run/upgraded")));
    });
    parts.run("Ansible's check mode changes nothing", || {
        // Only Stead's own steps are tested, so a script stands in for Ansible.
        let ansible = f.w.state.join("ansible-playbook");
        fs::write(&ansible, "#!/bin/sh\n").unwrap();
        fs::set_permissions(&ansible, fs::Permissions::from_mode(0o755)).unwrap();
        let (before, file) = (pid("other"), f.w.file("site", "[]"));
        let check = [
            "fleet",
            "provision",
            "other",
            "--cluster",
            name,
            "--bootstrap",
            &file,
            "--ansible",
            &file,
            "--",
            "-C",
        ];
        let path = format!("{}:{}", f.w.state.display(), std::env::var("PATH").unwrap());
        let output = crate::common::decode_output(f.w.command(&check).env("PATH", path).output().unwrap());
        assert!(
            output.code == 0 && output.stderr.contains("would first run the bootstrap script"),
            "{output:?}"
        );
        assert_eq!((f.places(&["other"]), pid("other")), (vec!["node3".to_owned()], before));
        f.run_on("node3", &format!("test ! -e /proc/{before}/root/var/lib/stead"));
    });
    parts.end();
    f.w.down(name);
}

#[stead_test(engine, long)]
fn services_are_watched_and_protected_on_incus() {
    check_services("fl-svi", "incus-node", 57);
}

#[stead_test(engine, long)]
fn services_are_watched_and_protected_on_lxd() {
    check_services("fl-svl", "lxd-node", 58);
}
