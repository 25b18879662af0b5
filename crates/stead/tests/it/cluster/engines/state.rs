//! Checks that nodes with a storage disk but no data disk, as in examples/demo.yaml, keep their instances.

use crate::common::{World, eventually};
use serde_json::Value;
use std::{fs, process::Stdio};
use stead_testkit::stead_test;

/// A two-node cluster with a container `c1` on node2 that holds a test file.
struct Lab {
    w: World,
    name: &'static str,
    client: &'static str,
    file: String,
}

impl Lab {
    fn new(name: &'static str, image: &str, client: &'static str) -> Self {
        let w = World::new(&[image, "debian-12"]);
        fs::create_dir_all(w.state.join("overlay/etc")).unwrap();
        fs::write(w.state.join("overlay/etc/motd"), "one\n").unwrap();
        let machine = "{backend: namespace, disks: [{name: pool, size: 4GiB, role: storage}]}";
        let text =
            format!("name: {name}\nimage: {image}\nnodes: 2\nmachine: {machine}\noverlays: [overlay]\n");
        let lab = Self { file: w.file(name, &text), w, name, client };
        lab.up();
        let shown: Value =
            serde_json::from_str(&lab.w.ok(&["image", "show", "debian-12", "--json"])).unwrap();
        for part in ["metadata", "rootfs"] {
            let path = shown["paths"][part].as_str().unwrap();
            lab.w.ok(&["node", "cp", path, &format!("{name}/node1:/root")]);
            let copy = format!("/root/{}", path.rsplit('/').next().unwrap());
            lab.w.exec(name, "node1", &["mv", &copy, &format!("/root/{part}")]);
        }
        lab.run("image import /root/metadata /root/rootfs --alias debian-12");
        lab.run("launch debian-12 c1 --target node2 --config user.note=mine");
        lab.run("storage volume create default extra --target node2");
        lab.w.exec(name, "node1", &[client, "exec", "c1", "--", "sh", "-c", "echo kept >/root/file && sync"]);
        lab
    }

    fn up(&self) -> String {
        self.w.ok(&["up", &self.file])
    }

    fn run(&self, arguments: &str) -> String {
        let command: Vec<&str> = [self.client].into_iter().chain(arguments.split(' ')).collect();
        self.w.exec(self.name, "node1", &command)
    }

    #[track_caller]
    fn assert_intact(&self, after: &str) {
        let read =
            ["exec", "-T", self.name, "node1", "--", self.client, "exec", "c1", "--", "cat", "/root/file"];
        eventually(&format!("c1 is running with its file after {after}"), || {
            self.w.stead(&read).stdout == "kept\n"
        });
        assert_eq!(self.run("config get c1 user.note"), "mine\n", "{after}");
        assert!(self.run("storage volume show default extra --target node2").contains("location: node2"));
    }

    /// Restarts nodes without their automatic data disk, so that they lose their engine state. Earlier releases ran
    /// nodes this way.
    fn lose_state(&self, nodes: &[&str]) {
        self.w.ok(&[&["node", "stop", "--kill", self.name], nodes].concat());
        for node in nodes {
            let dir = self.w.state.join("clusters").join(self.name).join("nodes").join(node);
            let mut machine: Value =
                serde_json::from_slice(&fs::read(dir.join("machine.json")).unwrap()).unwrap();
            machine["disks"].as_array_mut().unwrap().retain(|disk| disk["serial"] == "pool");
            fs::write(dir.join("machine.json"), machine.to_string()).unwrap();
            fs::remove_file(dir.join("disks/state.auto.raw")).unwrap();
        }
        self.w.ok(&[&["node", "start", self.name], nodes].concat());
    }

    fn has_state_in_memory(&self) -> bool {
        self.w.status(self.name)["warnings"].to_string().contains("in memory")
    }

    fn survives_the_loss_of_the_database(&self) {
        self.lose_state(&["node1", "node2"]);
        self.up();
        // Start c1 manually, because only the lost database recorded that it was running.
        self.w.stead(&["exec", "-T", self.name, "node1", "--", self.client, "start", "c1"]);
        self.assert_intact("the loss of the whole database");
    }

    fn refuses_to_lose_its_pool(&self) {
        let renamed = fs::read_to_string(&self.file).unwrap().replace("name: pool,", "name: other,");
        let result = self.w.stead(&["up", &self.w.file("renamed", &renamed)]);
        assert!(result.code == 2 && result.stderr.contains("disk pool holds the storage pool"), "{result:?}");
        let record = self.w.state.join("clusters").join(self.name).join("cluster.json");
        fs::rename(&record, record.with_extension("away")).unwrap();
        let result = self.w.stead(&["up", &self.file]);
        fs::rename(record.with_extension("away"), &record).unwrap();
        assert!(result.code == 1 && result.stderr.contains("nodes have disks"), "{result:?}");
    }

    fn survives_restarts(&self) {
        self.w.ok(&["node", "reboot", self.name, "node2"]);
        self.assert_intact("a reboot");
        self.lose_state(&["node2"]);
        let plan: Value = serde_json::from_str(&self.w.ok(&["up", &self.file, "--json"])).unwrap();
        assert_eq!(plan["plan"]["deletes"], serde_json::json!([]), "{plan:#}");
        self.assert_intact("the loss of the engine's state");
        assert!(self.has_state_in_memory());
        self.w.ok(&["node", "reboot", self.name, "node2"]);
        self.assert_intact("the move of the state to a disk");
        assert!(!self.has_state_in_memory());
        self.w.ok(&["node", "reset", self.name, "node1", "node2"]);
        for (from, to) in [("node1", "/1.0?target=node2"), ("node2", "/1.0?target=node1")] {
            self.w.exec(self.name, from, &[self.client, "query", to]);
        }
        self.assert_intact("a power loss of all nodes");
    }
}

#[stead_test(engine)]
fn a_storage_disk_keeps_instances() {
    let lab = Lab::new("t-pool", "incus-node", "incus");
    lab.refuses_to_lose_its_pool();
    lab.survives_restarts();
    lab.run("launch debian-12 job --target node2 --ephemeral");
    let result = lab.w.stead(&["node", "reboot", lab.name, "node2"]);
    assert!(
        result.stderr.contains("stopping node2 may delete the ephemeral instance job"),
        "{}",
        result.stderr
    );
    let result = lab.w.stead(&["down", lab.name]);
    assert!(
        result.stderr.contains("deleting on node2: ") && result.stderr.contains("disk pool"),
        "{}",
        result.stderr
    );
    lab.w.assert_nothing_left(lab.name);
}

#[stead_test(engine, long)]
fn faults_of_lxd_nodes_lose_no_instance() {
    let lab = Lab::new("t-pool-lxd", "lxd-node", "lxc");
    lab.survives_restarts();
    lab.survives_the_loss_of_the_database();
    lab.w.down(lab.name);
}

#[stead_test(engine, long)]
fn faults_of_incus_nodes_lose_no_instance() {
    let lab = Lab::new("t-pool-all", "incus-node", "incus");
    let (w, name) = (&lab.w, lab.name);
    lab.survives_the_loss_of_the_database();
    assert!(lab.has_state_in_memory());
    fs::write(w.state.join("overlay/etc/motd"), "two\n").unwrap();
    assert!(w.ok(&["up", &lab.file, "--dry-run"]).contains("node2: save its state to disk"));
    lab.up();
    lab.assert_intact("a rolling change");
    assert!(!lab.has_state_in_memory());

    // The container ignores the shutdown signal, so the node stays in `stopping` until the timeout.
    lab.run("config set c1 raw.lxc=lxc.signal.halt=SIGWINCH boot.host_shutdown_timeout=15");
    lab.run("restart --force c1");
    let mut reboot = w.command(&["node", "reboot", name, "node2"]).stdout(Stdio::null()).spawn().unwrap();
    let node2 = || w.status(name)["nodes"][1].clone();
    let before = node2()["agent"]["boot_id"].clone();
    eventually("node2 is stopping", || {
        let node = node2();
        node["phase"] == "stopping" && node["engine"]["state"] == "stopping"
    });
    let _ = (reboot.kill(), reboot.wait());
    assert!(!lab.up().contains("nothing to do"));
    let after = node2();
    assert!(after["agent"]["boot_id"] != before && after["engine"]["state"] == "online", "{after:#}");
    lab.assert_intact("an interrupted reboot");
    w.down(name);
}

#[stead_test(engine, long)]
fn a_removal_that_a_stopped_cluster_refuses_changes_nothing() {
    const NAME: &str = "t-refuse";
    let w = World::new(&["incus-node"]);
    let machine = "{backend: namespace, disks: [{name: pool, size: 4GiB, role: storage}]}";
    let file = |nodes: &str| {
        w.file(NAME, &format!("name: {NAME}\nimage: incus-node\nnodes: {nodes}\nmachine: {machine}\n"))
    };
    // The first three members are the voters, so the cluster has a quorum without the others.
    w.ok(&["up", &file("3")]);
    w.ok(&["up", &file("5")]);
    w.exec(
        NAME,
        "node5",
        &["incus", "storage", "volume", "create", "default", "precious", "--target", "node5"],
    );
    let dir = w.state.join("clusters").join(NAME);
    let assert_refused = |command: &[&str], reason: &str| {
        let record = fs::read_to_string(dir.join("cluster.json")).unwrap();
        let result = w.stead(command);
        assert!(result.code == 1 && result.stderr.contains(reason), "{}", result.stderr);
        assert_eq!(fs::read_to_string(dir.join("cluster.json")).unwrap(), record);
        assert!(dir.join("nodes/node4/disks/pool.raw").exists() && !dir.join("nodes/other").exists());
    };

    w.ok(&["node", "stop", NAME, "node1", "node2", "node3", "node4", "node5"]);
    assert_refused(&["cluster", "scale", NAME, "3"], "default/precious");
    w.ok(&["node", "start", NAME, "node1", "node2", "node3"]);

    w.ok(&["down", NAME, "--keep-disks"]);
    assert_refused(&["cluster", "scale", NAME, "3"], "default/precious");
    let replaced = file("[{name: node1}, {name: node2}, {name: node3}, {name: node4}, {name: other}]");
    assert_refused(&["up", &replaced], "no member is online");
    w.ok(&["up", NAME]);
    assert!(w.exec(NAME, "node5", &["incus", "storage", "volume", "list", "default"]).contains("precious"));
    w.down(NAME);
}
