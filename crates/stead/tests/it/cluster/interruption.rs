//! Interruptions at moments that the random sequences of `soak` rarely hit.

use crate::common::{World, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use std::{
    fs,
    path::Path,
    process::{Child, Stdio},
};
use stead_testkit::stead_test;

/// Asserts that both nodes have this value immediately, as a successful command guarantees.
#[track_caller]
fn assert_both(w: &World, cluster: &str, key: &str, value: &str) {
    let status = w.status(cluster);
    let nodes = status["nodes"].as_array().unwrap();
    let all_match = nodes.len() == 2 && nodes.iter().all(|n| n.pointer(key).is_some_and(|v| v == value));
    assert!(all_match, "{status:#}");
}

/// Returns the first child of `parent` whose arguments contain `words`, or `None` if `parent` exits first.
fn child_with(parent: &mut Child, words: &str) -> Option<Pid> {
    while parent.try_wait().unwrap().is_none() {
        for thread in fs::read_dir(format!("/proc/{}/task", parent.id())).into_iter().flatten().flatten() {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            for pid in children.split_whitespace() {
                let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                if String::from_utf8_lossy(&arguments).replace('\0', " ").contains(words) {
                    return Pid::from_raw(pid.parse().unwrap());
                }
            }
        }
    }
    None
}

/// A supervisor may outlive the command that started it only after it has acquired its lock. Otherwise the supervisor
/// could acquire the lock after the next command has already found the lock free.
#[stead_test(host)]
fn starting_supervisors_die_with_a_killed_command() {
    const ROUNDS: u32 = 24;
    let w = World::new(&["base"]);
    let file = w.file("t-late", "name: t-late\nimage: base\nnodes: 2\nmachine: {backend: namespace}\n");
    let (mut seen, mut caught) = (0, 0);
    for round in 0..ROUNDS {
        let words = ["network run", "machine supervise"][round as usize % 2];
        let mut up = w.command(&["up", &file]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let Some(supervisor) = child_with(&mut up, words) else {
            // On a busy host, `up` may finish before the child is seen.
            w.down("t-late");
            continue;
        };
        seen += 1;
        // Freeze the supervisor to simulate a slow host.
        kill_process(supervisor, Signal::STOP).unwrap();
        up.kill().unwrap();
        up.wait().unwrap();
        let holds = || {
            let locks = fs::read_to_string("/proc/locks").unwrap();
            locks.lines().any(|l| l.split_whitespace().nth(4) == Some(&supervisor.to_string()))
        };
        let lives = || Path::new("/proc").join(supervisor.to_string()).exists();
        let held = holds();
        // The supervisor may already have exited.
        let _ = kill_process(supervisor, Signal::CONT);
        if !held {
            eventually("the supervisor exits", || {
                assert!(!holds(), "the supervisor took its lock after its command was killed");
                !lives()
            });
            caught += 1;
        }
        // Both `up` and `down` must cope with the resulting state.
        if round % 4 < 2 {
            w.ok(&["up", &file]);
            assert_both(&w, "t-late", "/phase", "running");
        }
        w.down("t-late");
        assert!(!w.state.join("clusters/t-late").exists());
    }
    println!("{caught} of {seen} supervisors were caught before taking their lock, in {ROUNDS} rounds");
    assert!(
        seen > 0 && caught > seen / 4,
        "only {caught} of {seen} supervisors were caught before taking their lock"
    );
}

/// The state after a power cut of the member that handles a removal, before it has told the leaving member.
#[stead_test(engine)]
fn a_member_that_was_dropped_without_its_knowledge_joins_again() {
    let w = World::new(&["incus-node"]);
    let disks = "[{name: data, size: 1GiB, role: data}]";
    let text = format!(
        "name: t-drop\nimage: incus-node\nnodes: 2\nmachine: {{backend: namespace, disks: {disks}}}\n"
    );
    w.ok(&["up", &w.file("t-drop", &text)]);
    w.exec("t-drop", "node1", &["incus", "cluster", "remove", "--force", "--yes", "node2"]);
    w.ok(&["node", "reset", "t-drop", "node1"]);
    eventually("node2 has lost its cluster", || {
        w.status("t-drop")["nodes"][1]["engine"]["state"] == "offline"
    });
    let file = w.state.join("clusters/t-drop/cluster.json");
    let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    record["leaving"] = json!({"node2": "node1"});
    fs::write(&file, record.to_string()).unwrap();
    w.ok(&["up", "t-drop"]);
    assert_both(&w, "t-drop", "/engine/state", "online");

    // The node boots after its removal, which the record may or may not have yet.
    for (members, leaving) in
        [(json!(["node1", "node2"]), json!({"node2": "node1"})), (json!(["node1"]), json!({}))]
    {
        w.ok(&["node", "stop", "t-drop", "node2", "--kill"]);
        w.exec("t-drop", "node1", &["incus", "cluster", "remove", "--force", "--yes", "node2"]);
        record["members"] = members;
        record["leaving"] = leaving;
        fs::write(&file, record.to_string()).unwrap();
        w.ok(&["up", "t-drop"]);
        assert_both(&w, "t-drop", "/engine/state", "online");
    }
    w.down("t-drop");
}

/// A stopped cluster refuses a removal only after its first member has started. A router needs no removal from the engine.
#[stead_test(engine)]
fn a_late_refusal_deletes_no_other_node() {
    let w = World::new(&["incus-node"]);
    let file = |nodes: &str| {
        let machine = "{backend: namespace, disks: [{name: data, size: 1GiB, role: data}]}";
        w.file(
            "t-refusal",
            &format!("name: t-refusal\nimage: incus-node\nnodes: {nodes}\nmachine: {machine}\n"),
        )
    };
    w.ok(&["up", &file("{node: 3, router: 1}")]);
    w.exec("t-refusal", "node1", &["incus", "create", "--empty", "kept", "--target", "node3"]);
    w.ok(&["down", "t-refusal", "--keep-disks"]);
    let refused = w.stead(&["up", &file("{node: 2}")]);
    assert!(refused.code == 1 && refused.stderr.contains("cannot remove node3"), "{refused:?}");
    assert!(w.state.join("clusters/t-refusal/nodes/router1/disks/data.raw").exists());
    w.down("t-refusal");
}
