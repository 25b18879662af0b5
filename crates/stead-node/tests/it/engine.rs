//! Tests bootstrap on real engines in plain namespaces. Needs root and mmdebstrap.

use crate::support::{Kind, Lan, tree};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use stead_agent::pki::{ClusterCa, OffsetDateTime};
use stead_spec::agent::Access;
use stead_testkit::{
    needs::repetitions,
    skip::{Skip, skip},
    stead_test, wait,
};

/// Timeout for these tests. It must exceed the 45 s that an interrupted engine is given to make progress.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Skips the test unless a root filesystem containing this engine can be built.
fn require_engine(kind: Kind) {
    if let Err(reason) = tree(kind) {
        skip(Skip::Other(reason));
    }
}

fn token(answer: Result<Value, String>) -> String {
    answer.unwrap().as_str().unwrap().to_owned()
}

fn online(names: &[&str]) -> Vec<(String, String)> {
    names.iter().map(|n| ((*n).to_owned(), "Online".to_owned())).collect()
}

/// Asserts that granting access is idempotent and returns the stock client's environment and files.
fn trusts_a_client(node: &mut crate::support::Node, variable: &str) {
    let now = OffsetDateTime::now_utc();
    let ca = ClusterCa::create(&"demo".parse().unwrap(), now).unwrap();
    let certificate = ca.issue_client("me", now).unwrap().certificate_pem;
    let request = json!({ "cluster": "demo", "address": "127.0.0.1:8443", "directory": "/client",
        "client": "me", "certificate_pem": certificate });
    for _ in 0..2 {
        let access: Access =
            serde_json::from_value(node.request(&format!("access {request}")).unwrap()).unwrap();
        assert_eq!(access.environment[variable], "/client");
        let names: Vec<&str> = access.files.iter().map(|f| f.name.as_str()).collect();
        assert_eq!(names, ["servercerts/demo.crt", "config.yml"]);
        assert!(access.files[0].bytes.starts_with(b"-----BEGIN CERTIFICATE-----"));
    }
    let trusted = node.client(&["query", "/1.0/certificates?recursion=1"]).unwrap();
    assert_eq!(
        trusted.matches("BEGIN CERTIFICATE").count(),
        trusted.matches(r#""type""#).count(),
        "{trusted}"
    );
    assert_eq!(trusted.matches(r#""me""#).count(), 1, "{trusted}");
}

#[stead_test(engine)]
fn three_incus_nodes_form_a_cluster() {
    require_engine(Kind::Incus);
    let lan = Lan::new();
    let began = Instant::now();
    let user = json!({ "preseed": { "config": { "images.auto_update_interval": 0 } } });
    let mut nodes: Vec<_> = (1..=3).map(|n| lan.node(Kind::Incus, n, user.clone())).collect();
    nodes[0].await_state("online", TIMEOUT);
    println!("first online after {:?}", began.elapsed());
    for i in [1, 2] {
        let name = nodes[i].name();
        let t = token(nodes[0].request(&format!("join-token {name}")));
        let status = nodes[i].request(&format!("join {t}")).unwrap();
        assert_eq!(status["state"], "online");
        println!("{name} joined after {:?}", began.elapsed());
        // Joining again with the used token succeeds, because the node is already a member.
        assert_eq!(nodes[i].request(&format!("join {t}")).unwrap()["state"], "online");
    }
    assert_eq!(nodes[2].members(), online(&["node1", "node2", "node3"]));
    let certificates: Vec<Value> =
        nodes.iter_mut().map(|n| n.request("status").unwrap()["certificate"].take()).collect();
    assert!(certificates[0].as_str().unwrap().starts_with("-----BEGIN CERTIFICATE-----"));
    assert!(certificates.iter().all(|c| *c == certificates[0]), "members show different certificates");
    let config = nodes[1].client(&["config", "get", "images.auto_update_interval"]).unwrap();
    assert_eq!(config.trim(), "0");
    let profile = nodes[2].client(&["profile", "device", "get", "default", "eth0", "parent"]).unwrap();
    assert_eq!(profile.trim(), "br0");

    assert!(nodes[0].request("join-token node2").unwrap_err().contains("already a member"));
    trusts_a_client(&mut nodes[1], "INCUS_CONF");
    assert_eq!(nodes[1].request("instances").unwrap(), json!([]));

    // Removal is idempotent, and the node can rejoin afterwards.
    nodes[0].request("remove node3").unwrap();
    nodes[0].request("remove node3").unwrap();
    assert_eq!(nodes[0].members(), online(&["node1", "node2"]));
    nodes[2].await_state("waiting", TIMEOUT);
    let t = token(nodes[1].request("join-token node3"));
    assert_eq!(nodes[2].request(&format!("join {t}")).unwrap()["state"], "online");

    // With two of the three members down, the remaining member reports itself as offline.
    nodes[1].power_off();
    nodes[2].power_off();
    nodes[0].await_state("offline", TIMEOUT);
}

#[stead_test(engine)]
fn two_lxd_nodes_form_a_cluster() {
    require_engine(Kind::Lxd);
    let lan = Lan::new();
    let began = Instant::now();
    let mut nodes: Vec<_> = (1..=2).map(|n| lan.node(Kind::Lxd, n, json!({}))).collect();
    nodes[0].await_state("online", TIMEOUT);
    let t = token(nodes[0].request("join-token node2"));
    assert_eq!(nodes[1].request(&format!("join {t}")).unwrap()["state"], "online");
    println!("two LXD members after {:?}", began.elapsed());
    assert_eq!(nodes[0].members(), online(&["node1", "node2"]));
    let status = nodes[1].request("status").unwrap();
    assert!(status["version"].as_str().unwrap().starts_with("5.0"));
    trusts_a_client(&mut nodes[0], "LXD_CONF");
    nodes[0].request("remove node2").unwrap();
    assert_eq!(nodes[0].members(), online(&["node1"]));
    nodes[1].await_state("waiting", TIMEOUT);
}

/// The disk becomes a btrfs pool, which is mounted again after a reboot.
#[stead_test(engine)]
fn the_storage_disk_becomes_the_pool() {
    require_engine(Kind::Incus);
    let lan = Lan::new();
    let (disk1, disk2) = (lan.disk(1), lan.disk(2));
    let mut first = lan.node_with_disk(Kind::Incus, 1, &disk1);
    first.await_state("online", TIMEOUT);
    let mut second = lan.node_with_disk(Kind::Incus, 2, &disk2);
    let t = token(first.request("join-token node2"));
    let began = Instant::now();
    second.request(&format!("join {t}")).unwrap();
    // The engine checks for the by-uuid link immediately, then every 500 ms for up to 10 s.
    println!("joining took {:?}", began.elapsed());
    for node in [&first, &second] {
        let pool = node.client(&["storage", "show", "default", "--target", &node.name()]).unwrap();
        assert!(pool.contains("driver: btrfs"), "{pool}");
        let mounts = node.exec(&["cat", "/proc/mounts"]).unwrap();
        assert!(mounts.contains("/var/lib/incus/storage-pools/default btrfs"), "{mounts}");
    }
    drop(t);
    second.power_off();
    second.power_on();
    second.await_state("online", TIMEOUT);
    assert!(second.exec(&["cat", "/proc/mounts"]).unwrap().contains("storage-pools/default btrfs"));
}

#[stead_test(engine)]
fn a_disk_with_data_is_left_unchanged() {
    require_engine(Kind::Incus);
    let lan = Lan::new();
    let disk = lan.disk(1);
    let made = std::process::Command::new("mkfs.ext4").arg("-q").arg(disk.device()).status().unwrap();
    assert!(made.success());
    let before = std::fs::read(disk.device()).unwrap();
    let mut node = lan.node_with_disk(Kind::Incus, 1, &disk);
    let detail = wait::wait_for_value(TIMEOUT, "the failure", || {
        let status = node.request("status").unwrap();
        (status["state"] == "failed").then(|| status["detail"].to_string())
    });
    assert!(detail.contains("contains data that is not a pool"), "{detail}");
    assert!(std::fs::read(disk.device()).unwrap() == before, "the disk was written to");
}

/// After a power cut at any point during initialisation, the node still comes online as the only member, and its pool
/// is on the storage disk.
#[stead_test(engine, soak)]
fn power_cuts_while_initialising() {
    require_engine(Kind::Incus);
    let lan = Lan::new();
    let disk = lan.disk(1);
    let cuts = repetitions(8, 40);
    for cut in 0..cuts {
        let mut node = lan.node_with_disk(Kind::Incus, 1, &disk);
        // Initialisation finishes 0.4 s to 0.9 s after the node is up.
        std::thread::sleep(Duration::from_millis(100 + cut * 840 / cuts));
        node.power_off();
        node.power_on();
        node.await_state("online", TIMEOUT);
        assert_eq!(node.members(), online(&["node1"]), "cut {cut}");
        let pool = node.client(&["query", "/1.0/storage-pools/default?target=node1"]).unwrap();
        let pool: Value = serde_json::from_str(&pool).unwrap();
        assert_eq!(pool["status"], "Created", "cut {cut}");
        assert!(
            node.exec(&["cat", "/proc/mounts"]).unwrap().contains("storage-pools/default btrfs"),
            "cut {cut}"
        );
        node.power_off();
        node.wipe_state();
        disk.clear();
    }
}

/// If the power is cut or the daemon is killed at any point during a join, the node still comes online, either directly
/// or with a new token. The failed attempt leaves nothing behind in the cluster.
#[stead_test(engine, soak)]
fn a_joiner_dies_at_any_moment() {
    require_engine(Kind::Incus);
    let lan = Lan::new();
    let (disk1, disk) = (lan.disk(1), lan.disk(2));
    let mut first = lan.node_with_disk(Kind::Incus, 1, &disk1);
    first.await_state("online", TIMEOUT);
    let mut retried = 0;
    let cuts = repetitions(8, 32);
    for cut in 0..cuts {
        let whole_node = cut % 2 == 0;
        let mut joiner = lan.node_with_disk(Kind::Incus, 2, &disk);
        joiner.await_state("waiting", TIMEOUT);
        let t = token(first.request("join-token node2"));
        joiner.send(&format!("join {t}"));
        std::thread::sleep(Duration::from_millis(10 + cut * 720 / cuts));
        if whole_node {
            joiner.power_off();
            joiner.power_on();
        } else {
            joiner.kill_daemon();
            if let Err(e) = joiner.receive() {
                println!("cut {cut}: {e}");
            }
        }
        let begun = Instant::now();
        let state = wait::wait_for_value(TIMEOUT, "the node to be online or waiting", || {
            let state = joiner.state();
            (state == "online" || state == "waiting").then_some(state)
        });
        println!("cut {cut}: {state} after {:?}", begun.elapsed());
        if state == "waiting" {
            retried += 1;
            let t = token(first.request("join-token node2"));
            assert_eq!(joiner.request(&format!("join {t}")).unwrap()["state"], "online", "cut {cut}");
        }
        assert_eq!(first.members(), online(&["node1", "node2"]), "cut {cut}");
        first.request("remove-force node2").unwrap();
        joiner.power_off();
        joiner.wipe_state();
        disk.clear();
    }
    println!("{retried} of {cuts} joined by a second token");
    assert!(retried > 0, "no power cut interrupted a join");
}
