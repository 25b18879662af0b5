//! Tests of real Incus and LXD clusters on namespace nodes, with instances from Stead's own image.

mod containers;
mod state;

use crate::common::{World, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs,
    process::Stdio,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
};
use stead_testkit::{
    skip::{Skip, skip},
    stead_test,
};

/// Imports the instance image and launches one container on each of two members, using the engine's client.
fn launch_instances(w: &World, cluster: &str, members: [&str; 2]) {
    let shown: Value = serde_json::from_str(&w.ok(&["image", "show", "debian-12", "--json"])).unwrap();
    let path = |key: &str| shown["paths"][key].as_str().unwrap().to_owned();
    let run = |args: &[&str]| {
        let result = w.client(cluster, args)?;
        assert!(result.code == 0, "client {args:?}: {}\n{}", result.stdout, result.stderr);
        Some(result.stdout)
    };
    if run(&["cluster", "list", "--format", "csv"]).is_none() {
        skip(Skip::MissingProgram("the engine's client".into()));
    }
    run(&["image", "import", &path("metadata"), &path("rootfs"), "--alias", "debian-12"]);
    for (name, member) in ["c1", "c2"].iter().zip(members) {
        run(&["launch", "debian-12", name, "--target", member]);
    }
    // The instances get addresses and DNS names on the cluster's LAN through DHCP and DHCPv6.
    eventually("both instances have IPv4 and IPv6 addresses", || {
        let status = w.status(cluster);
        let list = status["instances"].as_array().unwrap();
        list.len() == 2
            && list.iter().all(|i| {
                let a: Vec<&str> =
                    i["addresses"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
                i["state"] == "Running"
                    && a.iter().any(|a| a.starts_with("10.88.0."))
                    && a.iter().any(|a| a.starts_with("fd88::"))
            })
    });
    for (from, to) in [("c1", "c2"), ("c2", "c1")] {
        for family in ["-4", "-6"] {
            eventually(&format!("{from} reaches {to} by name with ping {family}"), || {
                w.client(cluster, &["exec", from, "--", "ping", family, "-c1", "-W1", "-q", to])
                    .is_some_and(|s| s.code == 0)
            });
        }
    }
    let result = w.client(cluster, &["exec", "c1", "--", "sh", "-c", "exit 3"]).unwrap();
    assert_eq!(result.code, 3);
}

/// Asserts that all members are online immediately, as `up` and `scale` guarantee when they return.
#[track_caller]
fn assert_online(w: &World, cluster: &str, kind: &str, count: usize) {
    let status = w.status(cluster);
    let nodes = status["nodes"].as_array().unwrap();
    let is_healthy = nodes.len() == count
        && nodes.iter().all(|n| n["engine"]["kind"] == kind && n["engine"]["state"] == "online");
    assert!(is_healthy, "{status:#}");
}

/// A preseed with ambiguous YAML scalars, and a setting that the engines only accept once they are clustered.
const PRESEED: &str = "preseed: {config: {cluster.offline_threshold: 30}, profiles: [{name: written, config: {user.a: 1.50, user.b: 0755, user.c: 1e3, user.d: yes, \
                       user.e: 0x1F, user.f: 2001-12-14, user.g: 123456789012345678901234567890, user.h: \"1.50\"}}]}";

/// Asserts that profile values keep their literal text, as with the preseed commands of Incus 6.0 and LXD 5.0.
#[track_caller]
fn assert_preseed_applied(w: &World, cluster: &str) {
    for (key, value) in [
        ("user.a", "1.50"),
        ("user.b", "0755"),
        ("user.c", "1e3"),
        ("user.d", "yes"),
        ("user.e", "0x1F"),
        ("user.f", "2001-12-14"),
        ("user.g", "123456789012345678901234567890"),
        ("user.h", "1.50"),
    ] {
        let Some(result) = w.client(cluster, &["profile", "get", "written", key]) else {
            skip(Skip::MissingProgram("the engine's client".into()))
        };
        assert_eq!(result.stdout.trim(), value, "{key}: {}", result.stderr);
    }
    let result = w.client(cluster, &["config", "get", "cluster.offline_threshold"]).unwrap();
    assert_eq!(result.stdout.trim(), "30", "{}", result.stderr);
}

/// Asserts that an instance with nesting enabled can mount proc and sysfs in its own user namespace. The kernel allows
/// this only if a fully visible mount of each already exists. On a namespace node, other mounts cover parts of proc and
/// sysfs.
#[track_caller]
fn assert_nesting_works(w: &World, cluster: &str, instance: &str) {
    let run = |args: &[&str]| {
        let result = w.client(cluster, args).unwrap();
        assert!(result.code == 0, "client {args:?}: {}\n{}", result.stdout, result.stderr);
        result.stdout
    };
    run(&["config", "set", instance, "security.nesting=true"]);
    run(&["restart", "--force", instance]);
    let inner = "unshare --user --map-root-user --pid --fork --net --mount-proc sh -c 'cat /proc/1/comm && mount -t sysfs sys /mnt && ls /mnt/class/net'";
    eventually("nesting works in the instance", || {
        w.client(cluster, &["exec", instance, "--", "sh", "-c", inner])
            .is_some_and(|s| s.stdout.split_whitespace().eq(["sh", "lo"]))
    });
}

#[stead_test(engine)]
fn up_fails_at_once_if_the_engine_rejects_its_preseed() {
    let w = World::new(&["incus-node"]);
    let file = w.file(
        "t-refused",
        "name: t-refused\nimage: incus-node\nnodes: 1\nengine:\n  kind: incus\n  preseed:\n    storage_pools:\n    - {name: other, driver: dir, config: {no.such: x}}\nmachine: {backend: namespace}\n",
    );
    let result = w.stead(&["up", &file]);
    assert_eq!(result.code, 1, "{}", result.stderr);
    assert!(
        result.stderr.contains("cannot configure its engine") && result.stderr.contains("no.such"),
        "{}",
        result.stderr
    );
    w.down("t-refused");
}

#[stead_test(engine, quick)]
fn three_incus_nodes_run_instances() {
    let w = World::new(&["incus-node", "debian-12"]);
    let file = w.file(
        "t-incus",
        &format!("name: t-incus\nimage: incus-node\nnodes: 3\nengine: {{kind: incus, {PRESEED}}}\nmachine:\n  backend: namespace\n  disks: [{{name: pool, size: 6GiB, role: storage}}]\n"),
    );
    w.ok(&["up", &file]);
    assert_online(&w, "t-incus", "incus", 3);
    assert_preseed_applied(&w, "t-incus");
    launch_instances(&w, "t-incus", ["node1", "node3"]);
    let pools = w.client("t-incus", &["storage", "list", "--format", "csv"]).unwrap().stdout;
    assert!(pools.contains("default,btrfs"), "{pools}");
    assert_nesting_works(&w, "t-incus", "c1");
    containers::assert_status_matches(&w, "t-incus", "c1");
    containers::limit_memory(&w, "t-incus", "c2");
    // A member that is renamed in the engine is still recognised as the same node.
    let renamed = w.client("t-incus", &["cluster", "rename", "node3", "renamed"]).unwrap();
    assert_eq!(renamed.code, 0, "{}", renamed.stderr);
    w.ok(&["up", &file]);
    assert_online(&w, "t-incus", "incus", 3);
    // Scaling in evacuates c2 from node3, and scaling out joins a new member.
    w.ok(&["cluster", "scale", "t-incus", "2"]);
    assert_online(&w, "t-incus", "incus", 2);
    let place = |w: &World| {
        let s = w.status("t-incus");
        s["instances"]
            .as_array()
            .unwrap()
            .iter()
            .find(|i| i["name"] == "c2")
            .map(|i| (i["node"].clone(), i["state"].clone()))
    };
    let (node, _) = place(&w).expect("c2 is lost");
    assert!(node == "node1" || node == "node2", "{node}");
    containers::assert_limit_is_visible(&w, "t-incus", "c2");
    let members =
        w.client("t-incus", &["cluster", "list", "--format", "csv", "--columns", "n"]).unwrap().stdout;
    assert_eq!(
        members.split_whitespace().collect::<Vec<_>>(),
        ["node1", "node2"],
        "the renamed member must have been removed"
    );
    w.ok(&["cluster", "scale", "t-incus", "3"]);
    assert_online(&w, "t-incus", "incus", 3);
    assert!(w.ok(&["up", &w.file("t-incus", &fs::read_to_string(&file).unwrap())]).contains("nothing to do"));
    w.down("t-incus");
}

/// Scaling in is rejected before anything is stopped if it would lose data. Otherwise, each instance on a removed node
/// moves to a member on which it is allowed to run.
#[stead_test(engine)]
fn removing_nodes_loses_no_data() {
    let w = World::new(&["incus-node", "debian-12"]);
    let file = w.file(
        "t-leave",
        "name: t-leave\nimage: incus-node\nnodes: 3\nengine: incus\nmachine:\n  backend: namespace\n  disks: [{name: data, size: 2GiB, role: data}, {name: pool, size: 4GiB, role: storage}]\n",
    );
    w.ok(&["up", &file]);
    let trusted = w.exec("t-leave", "node1", &["incus", "config", "trust", "list", "--format", "csv"]);
    assert!(trusted.contains("stead-operator-t-leave"), "`env` would have to write to the engine: {trusted}");
    launch_instances(&w, "t-leave", ["node2", "node3"]);
    let on = |node: &str, command: &[&str]| w.exec("t-leave", node, command);
    let incus =
        |arguments: &str| on("node1", &[&["incus"][..], &arguments.split(' ').collect::<Vec<_>>()].concat());
    let place = |name: &str| {
        let status = w.status("t-leave");
        let found = status["instances"].as_array().unwrap().iter().find(|i| i["name"] == name);
        let found = found.unwrap_or_else(|| panic!("{name} is lost: {status:#}"));
        format!("{} on {}", found["state"].as_str().unwrap(), found["node"].as_str().unwrap())
    };

    // An instance in a project that is restricted to node1 and node3.
    incus("cluster group create east");
    for node in ["node1", "node3"] {
        incus(&format!("cluster group assign {node} default,east"));
    }
    incus(
        "project create p -c features.images=false -c restricted=true -c restricted.devices.nic=allow -c restricted.cluster.groups=east",
    );
    incus("profile device add default root disk path=/ pool=default --project p");
    incus("launch debian-12 bound --project p --target node3");
    // Simulate the leftovers of a failed migration.
    let copy = "/var/lib/incus/storage-pools/default/containers/migration.4711";
    on("node3", &["mkdir", "-m", "0100", copy]);
    on("node3", &["btrfs", "subvolume", "create", &format!("{copy}/.migration-send")]);

    let record = || fs::read(w.state.join("clusters/t-leave/cluster.json")).unwrap();
    let before = record();
    incus("storage volume create default precious --target node3");
    assert!(w.stead(&["cluster", "scale", "t-leave", "2", "--dry-run"]).stderr.contains("default/precious"));
    let refused = w.stead(&["cluster", "scale", "t-leave", "2"]);
    assert!(refused.code == 1 && refused.stderr.contains("default/precious"), "{}", refused.stderr);
    assert_eq!([place("c2"), place("p/bound")], ["Running on node3", "Running on node3"]);
    incus("storage volume delete default precious --target node3");
    incus("launch debian-12 passing --target node3 --ephemeral");
    let refused = w.stead(&["cluster", "scale", "t-leave", "2"]);
    assert!(refused.code == 1 && refused.stderr.contains("(passing)"), "{}", refused.stderr);
    assert_eq!(place("passing"), "Running on node3");
    incus("delete --force passing");
    // A host directory with the same path on another node holds different data, so the instance cannot move.
    for node in ["node1", "node2", "node3"] {
        on(node, &["mkdir", "/var/only"]);
    }
    incus("config device add c2 only disk source=/var/only path=/mnt");
    let refused = w.stead(&["cluster", "scale", "t-leave", "2"]);
    assert!(
        refused.code == 1 && refused.stderr.contains("c2 cannot run on another member"),
        "{}",
        refused.stderr
    );
    assert_eq!(place("c2"), "Running on node3");
    assert!(record() == before, "a refused command changed the record");
    assert!(w.ok(&["up", "t-leave"]).contains("nothing to do"));
    incus("config device remove c2 only");
    w.ok(&["cluster", "scale", "t-leave", "2"]);
    assert_online(&w, "t-leave", "incus", 2);
    assert_eq!(place("p/bound"), "Running on node1");
    assert!(place("c2").starts_with("Running on node"), "{}", place("c2"));

    // A member that is down cannot be removed while it has instances.
    let state = fs::read_to_string(w.state.join("clusters/t-leave/nodes/node2/state.json")).unwrap();
    let state: Value = serde_json::from_str(&state).unwrap();
    let supervisor = state["supervisor_pid"].as_i64().and_then(|pid| Pid::from_raw(pid as i32)).unwrap();
    kill_process(supervisor, Signal::KILL).unwrap();
    eventually("node2 is down", || w.status("t-leave")["nodes"][1]["phase"] == "stopped");
    let refused = w.stead(&["cluster", "scale", "t-leave", "1"]);
    // Placement may have moved c2 to either member.
    let names_c1 = ["(c1)", "(c1, c2)"].iter().any(|names| refused.stderr.contains(names));
    assert!(refused.code == 1 && names_c1, "{}", refused.stderr);
    // The same holds while the whole cluster is stopped, which it still is afterwards.
    w.ok(&["down", "t-leave", "--keep-disks"]);
    let before = record();
    let refused = w.stead(&["cluster", "scale", "t-leave", "1"]);
    assert!(refused.code == 1 && refused.stderr.contains("(c1"), "{}", refused.stderr);
    assert!(record() == before && w.status("t-leave")["nodes"][0]["phase"] == "stopped");
    w.ok(&["up", "t-leave"]);
    eventually("c1 is running again", || place("c1") == "Running on node2");

    // A manually evacuated member that still has its stopped instances.
    let evacuate = "exec -T t-leave node1 -- incus query -X POST /1.0/cluster/members/node2/state --wait -d {\"action\":\"evacuate\",\"mode\":\"stop\"}";
    // The daemon has just started and briefly rejects this request.
    eventually("node2 is evacuated", || w.stead(&evacuate.split(' ').collect::<Vec<_>>()).code == 0);
    assert_eq!(place("c1"), "Stopped on node2");
    w.ok(&["cluster", "scale", "t-leave", "1"]);
    for name in ["c1", "c2", "p/bound"] {
        assert_eq!(place(name), "Running on node1", "{name}");
    }
    w.down("t-leave");
}

#[stead_test(engine)]
fn two_lxd_nodes_run_instances() {
    let w = World::new(&["lxd-node", "debian-12"]);
    let file = w.file(
        "t-lxd",
        &format!("name: t-lxd\nimage: lxd-node\nnodes: 2\nengine: {{kind: lxd, {PRESEED}}}\nmachine: {{backend: namespace}}\n"),
    );
    w.ok(&["up", &file]);
    assert_online(&w, "t-lxd", "lxd", 2);
    assert_preseed_applied(&w, "t-lxd");
    launch_instances(&w, "t-lxd", ["node1", "node2"]);
    assert_nesting_works(&w, "t-lxd", "c1");
    containers::assert_status_matches(&w, "t-lxd", "c1");
    containers::limit_memory(&w, "t-lxd", "c2");
    containers::assert_lxcfs_recovers(&w, "t-lxd", 1, "c2");
    w.down("t-lxd");
}

#[stead_test(engine)]
fn an_instance_outlives_the_reboot_of_its_node() {
    let w = World::new(&["incus-node", "debian-12"]);
    let file = w.file(
        "t-keep",
        "name: t-keep\nimage: incus-node\nnodes: 2\nengine: incus\nmachine:\n  backend: namespace\n  disks: [{name: state, size: 2GiB, role: data}, {name: pool, size: 4GiB, role: storage}]\n",
    );
    w.ok(&["up", &file]);
    launch_instances(&w, "t-keep", ["node1", "node2"]);
    w.client("t-keep", &["exec", "c2", "--", "sh", "-c", "echo kept > /root/file"]).unwrap();
    w.client("t-keep", &["config", "set", "c2", "boot.autostart=true"]).unwrap();
    containers::limit_memory(&w, "t-keep", "c2");
    w.ok(&["node", "reboot", "t-keep", "node2"]);
    eventually("node2 is an online member again", || {
        w.status("t-keep")["nodes"][1]["engine"]["state"] == "online"
    });
    eventually("c2 is running again with its file", || {
        w.client("t-keep", &["exec", "c2", "--", "cat", "/root/file"])
            .is_some_and(|s| s.code == 0 && s.stdout == "kept\n")
    });
    containers::assert_limit_is_visible(&w, "t-keep", "c2");
    let states = || {
        let status = w.status("t-keep");
        let all = status["instances"].as_array().unwrap().iter();
        all.map(|i| i["state"].as_str().unwrap_or_default().to_owned()).collect::<Vec<_>>()
    };
    let both_run = || states() == ["Running", "Running"];
    // All members stop together without killing any instance.
    for (stop, start) in [
        (&["down", "t-keep", "--keep-disks"][..], &["up", &file][..]),
        (&["node", "stop", "t-keep", "node1", "node2"], &["node", "start", "t-keep", "node1", "node2"]),
    ] {
        w.ok(stop);
        let console = fs::read_to_string(w.state.join("clusters/t-keep/nodes/node2/console.log")).unwrap();
        let last = |event| console.rfind(event).unwrap();
        assert!(
            last("service incusd stopped") < last("shutting down"),
            "{stop:?} must stop the daemon first: {console}"
        );
        w.ok(start);
        eventually("both instances are running again", both_run);
    }
    // Kill `down` after it has stopped one instance. `up` finishes the shutdown and restarts both instances.
    let mut down = w.command(&["down", "t-keep", "--keep-disks"]).stderr(Stdio::null()).spawn().unwrap();
    while both_run() && down.try_wait().unwrap().is_none() {}
    let _ = (down.kill(), down.wait());
    w.ok(&["up", &file]);
    eventually("both instances are running after the interrupted down", both_run);
    for node in ["node1", "node2"] {
        let log = w.ok(&["logs", "t-keep", node, "incusd", "-n", "1000"]);
        assert!(!log.contains("forcefully"), "{log}");
    }
    w.down("t-keep");
}

#[stead_test(engine)]
fn changing_an_overlay_file_keeps_quorum() {
    let w = World::new(&["incus-node"]);
    let motd = w.state.join("overlay/etc/motd");
    fs::create_dir_all(motd.parent().unwrap()).unwrap();
    fs::write(&motd, "one\n").unwrap();
    let file = w.file(
        "t-roll",
        "name: t-roll\nimage: incus-node\nnodes: 3\nengine: incus\nmachine:\n  backend: namespace\n  disks: [{name: data, size: 2GiB, role: data}]\noverlays: [overlay]\n",
    );
    w.ok(&["up", &file]);
    let nodes = ["node1", "node2", "node3"];
    // This query reads the cluster database, so it only succeeds with quorum.
    let answers = |node: &str| {
        let query = ["exec", "t-roll", node, "--", "incus", "query", "/1.0/cluster/members?recursion=1"];
        let result = w.stead(&query);
        result.code == 0 && nodes.iter().all(|n| result.stdout.contains(n))
    };
    fs::write(&motd, "two\n").unwrap();
    let (done, rounds, silent) = (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    thread::scope(|s| {
        s.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                if !nodes.iter().any(|n| answers(n)) {
                    silent.fetch_add(1, Ordering::Relaxed);
                }
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        let up = w.stead(&["up", &file]);
        done.store(true, Ordering::Relaxed);
        assert_eq!(up.code, 0, "{}", up.stderr);
    });
    let (rounds, silent) = (rounds.into_inner(), silent.into_inner());
    assert!(rounds > 1, "the restart finished before the probe ran");
    assert_eq!(silent, 0, "no member responded in some of the {rounds} probe rounds");
    assert_online(&w, "t-roll", "incus", 3);
    assert!(nodes.iter().all(|n| w.exec("t-roll", n, &["cat", "/etc/motd"]) == "two\n"));
    w.down("t-roll");
}

/// In a cluster with five or more members, some members act as event hubs. The client waits for events when it launches
/// an instance, so a launch on another member shows that events still arrive.
#[stead_test(engine, long)]
fn five_incus_nodes_have_event_hubs() {
    let w = World::new(&["incus-node", "debian-12"]);
    let file = w.file(
        "t-hubs",
        "name: t-hubs\nimage: incus-node\nnodes: 4\nengine: incus\nmachine: {backend: namespace}\n",
    );
    let hubs = || count_hubs(&w, "t-hubs", "incus");
    w.ok(&["up", &file]);
    assert_eq!(hubs(), 0);
    w.ok(&["cluster", "scale", "t-hubs", "5"]);
    assert_online(&w, "t-hubs", "incus", 5);
    assert_eq!(hubs(), 3);
    launch_instances(&w, "t-hubs", ["node4", "node5"]);
    w.down("t-hubs");
}

/// Starts a daemon with the local database that it has after losing its vote during a shutdown, and another with
/// the one that it has after gaining a vote.
fn check_stale_role(cluster: &str, engine: &str, client: &str) {
    let w = World::new(&[&format!("{engine}-node"), "debian-12"]);
    w.ok(&["create", cluster, "--engine", engine, "--nodes", "4", "--no-internet"]);
    launch_instances(&w, cluster, ["node3", "node4"]);
    let query = |path: &str| w.stead(&["exec", "-T", cluster, "node4", "--", client, "query", path]);
    let json = |path: &str| serde_json::from_str::<Value>(&query(path).stdout).unwrap();
    let pids = || {
        let instances = json("/1.0/instances?recursion=2");
        instances.as_array().unwrap().iter().map(|i| i["state"]["pid"].as_u64()).collect::<Vec<_>>()
    };
    let (before, daemon) = (pids(), json("/1.0")["environment"]["server_pid"].take());
    assert!(before.len() == 2 && before.iter().all(|pid| *pid > Some(0)), "{before:?}");
    let patch = "UPDATE raft_nodes SET role = 0 WHERE address LIKE '10.88.0.5:%';";
    let script = format!("echo \"{patch}\" >/var/lib/{engine}/database/patch.local.sql; kill -KILL {daemon}");
    w.exec(cluster, "node4", &["sh", "-c", &script]);
    let status = || w.stead(&["status", cluster, "--json"]).stdout;
    eventually("the node notices the stale role", || status().contains("its database role was stale"));
    eventually("the member lists the cluster", || query("/1.0/cluster/members?recursion=1").code == 0);
    eventually("the instances still run", || {
        query("/1.0/instances?recursion=2").code == 0 && pids() == before
    });

    let patch = "UPDATE raft_nodes SET role = 1 WHERE address LIKE '10.88.0.2:%';";
    let daemon = json("/1.0?target=node1")["environment"]["server_pid"].take();
    let script = format!("echo \"{patch}\" >/var/lib/{engine}/database/patch.local.sql; kill -KILL {daemon}");
    w.exec(cluster, "node1", &["sh", "-c", &script]);
    eventually("the node notices the loop", || {
        w.stead(&["logs", cluster, "node1"]).stdout.contains("its database role was stale")
    });
    w.ok(&["up", cluster]);
    assert_online(&w, cluster, engine, 4);
    w.down(cluster);
}

#[stead_test(engine, long)]
fn an_incus_member_with_a_stale_role_recovers() {
    check_stale_role("t-role", "incus", "incus");
}

#[stead_test(engine, long)]
fn an_lxd_member_with_a_stale_role_recovers() {
    check_stale_role("t-role-lxd", "lxd", "lxc");
}

fn count_hubs(w: &World, cluster: &str, client: &str) -> usize {
    let result = w.exec(cluster, "node1", &[client, "query", "/1.0/cluster/members?recursion=1"]);
    let members: Value = serde_json::from_str(&result).unwrap();
    let is_hub = |m: &&Value| m["roles"].as_array().is_some_and(|r| r.contains(&Value::from("event-hub")));
    members.as_array().unwrap().iter().filter(is_hub).count()
}

/// With regular heartbeats half an hour apart, only a requested one can reconnect the members.
fn check_reconnection(cluster: &str, image: &str, client: &str) {
    let w = World::new(&[image]);
    let machine = "machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}";
    let file = w.file(cluster, &format!("name: {cluster}\nimage: {image}\nnodes: 3\n{machine}\n"));
    w.ok(&["up", &file]);
    w.exec(cluster, "node1", &[client, "config", "set", "cluster.offline_threshold", "3600"]);
    w.exec(cluster, "node1", &[client, "storage", "volume", "create", "default", "one", "--target", "node3"]);
    let assert_connected = || {
        for (from, to) in [("node1", "node3"), ("node2", "node3"), ("node3", "node1"), ("node1", "node2")] {
            let query = ["exec", "-T", cluster, from, "--", client, "query", &format!("/1.0?target={to}")];
            eventually(&format!("{from} reaches {to}"), || {
                let output = w.stead(&query);
                print!("{}", output.stderr);
                output.code == 0
            });
        }
        assert_eq!(count_hubs(&w, cluster, client), 0);
        // The copy is an operation on node3, whose end the client on node1 learns from an event.
        let copy = format!(
            "{client} storage volume copy default/one default/two --target node3 --destination-target node3 &&
             {client} storage volume delete default two --target node3"
        );
        w.exec(cluster, "node1", &["timeout", "60", "sh", "-c", &copy]);
    };
    // The log shows which members were asked, and whether a heartbeat was requested.
    let restart_node3 = |command: &str| {
        let output = w.stead(&["--verbose", "node", command, cluster, "node3"]);
        println!("{}", output.stderr);
        assert_eq!(output.code, 0);
    };
    restart_node3("reboot");
    assert_connected();
    let sql = |query: &str| {
        let body = serde_json::json!({ "database": "global", "query": query }).to_string();
        let post = [
            "exec",
            "-T",
            cluster,
            "node1",
            "--",
            client,
            "query",
            "-X",
            "POST",
            "-d",
            &body,
            "/internal/sql",
        ];
        // This route does not wait for the lock that another member's write holds.
        let mut response = String::new();
        eventually("the database runs the statement", || {
            let output = w.stead(&post);
            print!("{}", output.stderr);
            response = output.stdout;
            output.code == 0
        });
        serde_json::from_str::<Value>(&response).unwrap()["Results"][0]["rows"].clone()
    };
    // As if node3 had missed heartbeats. The first reboot ended the leader's round, so it records no new one.
    for restart in ["reboot", "reset"] {
        sql("UPDATE nodes SET heartbeat=datetime('now', '-50 minutes') WHERE name='node3'");
        restart_node3(restart);
        let expiring =
            sql("SELECT count(*) FROM nodes WHERE datetime(heartbeat) < datetime('now', '-40 minutes')");
        assert_eq!(expiring[0][0], 0, "{restart} must renew the member's heartbeat");
        assert_connected();
    }
    w.ok(&["down", cluster, "--keep-disks"]);
    w.ok(&["up", &file]);
    assert_connected();
    w.down(cluster);
}

#[stead_test(engine)]
fn restarted_incus_members_do_not_wait_for_a_heartbeat() {
    check_reconnection("t-beat", "incus-node", "incus");
}

#[stead_test(engine, long)]
fn restarted_incus_7_members_do_not_wait_for_a_heartbeat() {
    check_reconnection("t-beat-7", "incus7-node", "incus");
}

#[stead_test(engine, long)]
fn restarted_lxd_members_do_not_wait_for_a_heartbeat() {
    check_reconnection("t-beat-lxd", "lxd-node", "lxc");
}
