//! Sequences of commands on one cluster: the lock, dry runs, and what a refused or failed command leaves behind.

use crate::common::{World, eventually};
use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    thread,
};
use stead_testkit::{parts::Parts, stead_test};

const CLUSTER: &str = "t-seq";

/// Starts a command, and returns once it reports that it waits for the lock.
fn queue(w: &World, args: &[&str]) -> Child {
    let mut child = w.command(args).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("waiting for another command")), "{args:?}");
    child
}

#[stead_test(host)]
fn commands_share_one_life_cycle() {
    let w = World::new(&["base"]);
    let text = |nodes: u32, more: &str| {
        format!(
            "name: {CLUSTER}\nimage: base\nnodes: {nodes}\n{more}\
             machine: {{backend: namespace, disks: [{{name: data, size: 256MiB, role: data}}]}}\n"
        )
    };
    w.ok(&["up", &w.file(CLUSTER, &text(2, ""))]);
    let node = |at: usize| w.status(CLUSTER)["nodes"][at].clone();
    let boots = || [0, 1].map(|at| node(at)["agent"]["boot_id"].clone());
    let record = || fs::read(w.state.join("clusters/t-seq/cluster.json")).unwrap();
    let lock = File::open(w.state.join("clusters/.lock-t-seq")).unwrap();
    let mut parts = Parts::new();

    parts.run("dry runs change nothing", || {
        let before = (boots(), record());
        for (args, expected) in [
            (&["cluster", "scale", CLUSTER, "1"][..], "deletes on node2: disk data"),
            (&["down", CLUSTER], "would delete on node1: disk data"),
            (&["down", CLUSTER, "--keep-disks"], "node2: stop cleanly"),
            (&["node", "stop", CLUSTER, "node1", "--kill"], "node1: kill"),
            (&["node", "reset", CLUSTER, "node2"], "node2: start"),
            (&["node", "reboot", CLUSTER, "node2"], "node2: reboot"),
            (&["up", "--all"], "nothing to do"),
        ] {
            let plan = w.ok(&[args, &["--dry-run"]].concat());
            assert!(plan.contains(expected), "{args:?}: {plan}");
        }
        assert_eq!((boots(), record()), before);
    });
    parts.run("nodes reboot at the same time", || {
        let before = boots();
        lock.lock_shared().unwrap();
        thread::scope(|scope| {
            for name in ["node1", "node2"] {
                let w = &w;
                scope.spawn(move || w.ok(&["node", "reboot", CLUSTER, name]));
            }
        });
        lock.unlock().unwrap();
        assert!(boots().iter().all(|boot| !before.contains(boot)));
    });
    parts.run("faults work while another command holds the lock", || {
        lock.lock().unwrap();
        for args in
            [&["node", "stop", CLUSTER, "node1"][..], &["down", CLUSTER], &["cluster", "scale", CLUSTER, "1"]]
        {
            let refused = w.stead(args);
            assert!(refused.code == 1 && refused.stderr.contains("is locked"), "{refused:?}");
        }
        w.ok(&["net", "fault", CLUSTER, "node2:eth0", "--down"]);
        w.ok(&["net", "heal", CLUSTER]);
        let before = boots();
        let mut reboot = queue(&w, &["node", "reboot", CLUSTER, "node1"]);
        w.ok(&["node", "stop", CLUSTER, "node2", "--kill"]);
        let mut reset = queue(&w, &["node", "reset", CLUSTER, "node2"]);
        assert!(node(0)["agent"]["boot_id"] == before[0] && node(1)["phase"] == "stopped");
        lock.unlock().unwrap();
        assert!(reboot.wait().unwrap().success() && reset.wait().unwrap().success());
        assert!(boots().iter().all(|boot| boot.is_string() && !before.contains(boot)));
    });
    parts.run("a snapshot holds the lock until the cluster runs again", || {
        let mut snapshot =
            w.command(&["snapshot", "create", CLUSTER, "s"]).stdout(Stdio::null()).spawn().unwrap();
        eventually("the snapshot exists", || w.state.join("clusters/.snapshots/s").exists());
        lock.lock().unwrap();
        let phases = [0, 1].map(|at| node(at)["phase"].clone());
        lock.unlock().unwrap();
        assert!(snapshot.wait().unwrap().success() && phases == ["running", "running"], "{phases:?}");
        assert!(w.ok(&["snapshot", "rm", "s", "--dry-run"]).contains("would delete snapshot s"));
        w.ok(&["snapshot", "rm", "s"]);
    });
    parts.run("no later command continues a removal that failed", || {
        let broken = text(1, "services: [{name: broken, command: [/bin/false], restart: never}]\n");
        assert_eq!(w.stead(&["up", &w.file("broken", &broken)]).code, 1);
        // The record has the new service, with which node1 has restarted, and still has both nodes.
        let stored: serde_json::Value = serde_json::from_slice(&record()).unwrap();
        assert!(
            stored["spec"]["nodes"] == 2 && stored["spec"]["services"][0]["name"] == "broken",
            "{stored}"
        );
        w.ok(&["down", CLUSTER, "--keep-disks"]);
        w.ok(&["up", &w.file(CLUSTER, &text(2, ""))]);
        assert_eq!(node(1)["phase"], "running");
        w.ok(&["cluster", "scale", CLUSTER, "1"]);
        assert!(w.ok(&["up", CLUSTER]).contains("nothing to do") && node(1).is_null());
    });
    parts.end();
    w.down(CLUSTER);
}
