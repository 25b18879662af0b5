//! Checks that nodes keep their data by default, and that `up` erases it only when the user names them.

use crate::common::World;
use std::fs;
use stead_testkit::stead_test;

const ORDERS: &str = "/var/lib/incus/storage-pools/default/custom/default_orders/file";

fn write_orders(w: &World, cluster: &str, node: &str) {
    let script = format!("incus storage volume create default orders --target {node} && echo 17 >{ORDERS}");
    w.exec(cluster, node, &["sh", "-c", &script]);
}

/// Asserts that `up` refuses, names the option, and leaves the record unchanged.
#[track_caller]
fn assert_refused(w: &World, cluster: &str, file: &str, node: &str) {
    let record = || fs::read(w.state.join("clusters").join(cluster).join("cluster.json")).unwrap();
    let before = record();
    let result = w.stead(&["up", file]);
    assert!(result.code == 1 && result.stderr.contains(&format!("`--erase {node}`")), "{result:?}");
    assert_eq!(record(), before);
}

#[stead_test(host)]
fn a_node_that_scale_added_is_deleted_only_by_name() {
    const NAME: &str = "t-scaled";
    let w = World::new(&["base"]);
    let file = |nodes: u32| {
        let machine = "{backend: namespace, disks: [{name: data, size: 256MiB, role: data}]}";
        w.file(NAME, &format!("name: {NAME}\nimage: base\nnodes: {nodes}\nmachine: {machine}\n"))
    };
    let disk = w.state.join("clusters").join(NAME).join("nodes/node2/disks/data.raw");
    w.ok(&["up", &file(1)]);
    w.ok(&["cluster", "scale", NAME, "2"]);
    w.ok(&["up", NAME]);
    assert_refused(&w, NAME, &file(1), "node2");
    assert_eq!(w.stead(&["up", &file(1), "--dry-run"]).code, 1);
    assert_eq!(w.stead(&["up", &file(1), "--erase", "node1"]).code, 1);
    assert_eq!(w.stead(&["up", &file(1), "--erase", "node3"]).code, 1);
    assert!(disk.exists());
    for _ in 0..2 {
        w.ok(&["up", &file(1), "--erase", "node2"]);
    }
    assert!(!disk.exists());

    // Removing a node from the file that listed it is a request to delete it.
    w.ok(&["cluster", "scale", NAME, "2"]);
    w.ok(&["up", &file(2)]);
    w.ok(&["up", &file(1)]);
    assert!(!disk.exists());
    w.down(NAME);
}

#[stead_test(engine, long)]
fn the_survivor_of_a_diskless_cluster_keeps_its_volume() {
    const NAME: &str = "t-survivor";
    let w = World::new(&["incus-node"]);
    let machine = "{backend: namespace, disks: []}";
    let file = w.file(NAME, &format!("name: {NAME}\nimage: incus-node\nnodes: 2\nmachine: {machine}\n"));
    w.ok(&["up", &file]);
    write_orders(&w, NAME, "node2");
    w.ok(&["node", "stop", NAME, "node1", "--kill"]);
    assert_refused(&w, NAME, &file, "node2");

    // The hint's way to keep the data.
    w.ok(&["fleet", "recover", "--cluster", NAME, "--lost", "node1", "--yes"]);
    w.ok(&["up", &file]);
    assert_eq!(w.exec(NAME, "node2", &["cat", ORDERS]), "17\n");
    w.down(NAME);
}

#[stead_test(engine)]
fn a_member_has_a_data_disk_by_default() {
    const NAME: &str = "t-default-disk";
    let w = World::new(&["incus-node"]);
    let file = |more: &str| {
        w.file(
            NAME,
            &format!("name: {NAME}\nimage: incus-node\nnodes: 1\nmachine: {{backend: namespace{more}}}\n"),
        )
    };
    w.ok(&["up", &file("")]);
    write_orders(&w, NAME, "node1");
    w.ok(&["node", "reboot", NAME, "node1"]);
    assert_eq!(w.exec(NAME, "node1", &["cat", ORDERS]), "17\n");
    let refused = w.stead(&["up", &file(", disks: []")]);
    assert!(refused.code == 2 && refused.stderr.contains("node1 would lose"), "{refused:?}");
    w.down(NAME);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn a_kubernetes_node_keeps_host_paths_by_default() {
    const NAME: &str = "t-host-path";
    let w = World::new(&["kubernetes-node"]);
    w.ok(&["create", NAME, "--engine", "kubernetes", "--nodes", "1", "--no-internet"]);
    w.exec(NAME, "node1", &["sh", "-c", "mkdir /mnt/data && echo 17 >/mnt/data/file"]);
    w.ok(&["node", "reboot", NAME, "node1"]);
    w.ok(&["up", NAME]);
    assert_eq!(w.exec(NAME, "node1", &["cat", "/mnt/data/file"]), "17\n");
    w.down(NAME);
}
