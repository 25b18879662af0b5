//! Checks of lxcfs and of what `status` reports about containers. The reference host tests AppArmor itself.

use crate::common::{World, eventually};
use serde_json::Value;

#[track_caller]
fn client(w: &World, cluster: &str, args: &[&str]) -> String {
    let result = w.client(cluster, args).unwrap();
    assert!(result.code == 0, "client {args:?}: {}\n{}", result.stdout, result.stderr);
    result.stdout
}

/// Limits a running container to 128 MiB, and asserts that it sees the limit.
#[track_caller]
pub fn limit_memory(w: &World, cluster: &str, instance: &str) {
    client(w, cluster, &["config", "set", instance, "limits.memory=128MiB"]);
    assert_limit_is_visible(w, cluster, instance);
}

#[track_caller]
pub fn assert_limit_is_visible(w: &World, cluster: &str, instance: &str) {
    let total = client(w, cluster, &["exec", instance, "--", "grep", "MemTotal", "/proc/meminfo"]);
    assert_eq!(Vec::from_iter(total.split_whitespace()), ["MemTotal:", "131072", "kB"]);
}

/// Asserts that `status` reports AppArmor exactly if `instance`, which runs on node1, has a profile.
#[track_caller]
pub fn assert_status_matches(w: &World, cluster: &str, instance: &str) {
    let state: Value =
        serde_json::from_str(&client(w, cluster, &["query", &format!("/1.0/instances/{instance}/state")]))
            .unwrap();
    let read_label = format!("cat /proc/{}/attr/current || true", state["pid"]);
    let is_confined =
        w.exec(cluster, "node1", &["sh", "-c", &read_label]).contains(&format!("-{instance}_<"));
    for node in w.status(cluster)["nodes"].as_array().unwrap() {
        let containers = &node["engine"]["containers"];
        assert_eq!(containers["apparmor"]["active"], is_confined, "{containers}");
        assert_eq!(containers["apparmor"]["reason"].is_null(), is_confined, "{containers}");
        assert_eq!(containers["lxcfs"]["active"], true, "{containers}");
    }
    let text = w.ok(&["status", cluster]);
    assert_eq!(text.contains("containers are not confined by AppArmor: "), !is_confined, "{text}");
}

/// Kills the daemon and then lxcfs on the node with this index, where `instance` runs with a memory limit.
#[track_caller]
pub fn assert_lxcfs_recovers(w: &World, cluster: &str, index: usize, instance: &str) {
    let node = || w.status(cluster)["nodes"][index].clone();
    let restart = |is_lxcfs: bool| {
        let service = || {
            let services = node()["agent"]["services"].as_array().unwrap().clone();
            services.into_iter().find(|s| (s["name"] == "lxcfs") == is_lxcfs).unwrap()
        };
        let kill = format!("kill -KILL {}", service()["pid"]);
        w.exec(cluster, node()["name"].as_str().unwrap(), &["sh", "-c", &kill]);
        eventually("the service is ready again", || {
            let service = service();
            service["restarts"] == 1 && service["state"] == "ready"
        });
    };
    restart(false);
    eventually("the engine runs commands again", || {
        w.client(cluster, &["exec", instance, "--", "true"]).is_some_and(|result| result.code == 0)
    });
    assert_limit_is_visible(w, cluster, instance);

    restart(true);
    let warns = || w.ok(&["status", cluster]).contains("restart those containers");
    eventually("status warns about the container", warns);
    client(w, cluster, &["restart", "--force", instance]);
    assert_limit_is_visible(w, cluster, instance);
    eventually("the warning is gone", || !warns());
}

#[stead_testkit::stead_test(engine)]
fn a_node_without_lxcfs_is_healthy_and_reports_it() {
    let w = World::new(&["incus-node"]);
    let program = w.state.join("overlay/usr/bin/lxcfs");
    std::fs::create_dir_all(program.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink("false", program).unwrap();
    let file =
        "name: t-nofuse\nimage: incus-node\nnodes: 1\nmachine: {backend: namespace}\noverlays: [overlay]\n";
    let up = w.ok(&["up", &w.file("t-nofuse", file)]);
    assert!(up.contains("instead of their limits: lxcfs is not running: exit 1"), "{up}");
    let node = &w.status("t-nofuse")["nodes"][0];
    assert_eq!([&node["phase"], &node["engine"]["state"]], ["running", "online"]);
    assert_eq!(node["engine"]["containers"]["lxcfs"]["active"], false);
    w.down("t-nofuse");
}
