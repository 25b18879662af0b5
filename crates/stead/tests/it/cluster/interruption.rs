//! Kills `up`, `scale` and `down` at random moments, and checks that `up` can always resume and `down` can always clean
//! up.

use crate::common::{World, eventually, faults::kill_after};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    path::Path,
    process::{Child, Stdio},
    time::{Duration, Instant},
};
use stead_testkit::{needs::repetitions, random::Random, stead_test};

fn rounds(w: &World, cluster: &str, file: &str, kills: u32, assert_healthy: impl Fn(&World)) {
    let mut random = Random::new();
    let began = Instant::now();
    w.ok(&["up", file]);
    let up_takes = began.elapsed().as_micros() as u64;
    let began = Instant::now();
    w.down(cluster);
    let down_takes = began.elapsed().as_micros() as u64;
    let mut landed = 0;
    let mut tries = 0;
    let mut misses = 0_u32;
    while landed < kills {
        tries += 1;
        assert!(
            tries < kills * 8,
            "only {landed} of {tries} commands were still running at the time of the kill"
        );
        let exists = !w.stead(&["status", cluster]).stderr.contains("not found on this host");
        let command = random.below(if exists { 4 } else { 1 });
        // A miss means that the command exited before the kill. Kill sooner after each consecutive miss, because the
        // host may have been busier when the durations were measured.
        let mut moment = |takes: u64| Duration::from_micros(random.below(takes) >> misses.min(10));
        let hit = match command {
            0 => kill_after(w, &["up", file], moment(up_takes)),
            1 => kill_after(w, &["scale", cluster, "3"], moment(up_takes)),
            2 => kill_after(w, &["scale", cluster, "1"], moment(up_takes)),
            _ => kill_after(w, &["down", cluster], moment(down_takes)),
        };
        landed += u32::from(hit);
        misses = if hit { 0 } else { misses + 1 };
        match random.below(3) {
            // Resume from the current state.
            0 => {
                w.ok(&["up", file]);
                assert_healthy(w);
            }
            // Clean up.
            1 => {
                let result = w.stead(&["down", cluster]);
                assert!(
                    result.code == 0 || result.stderr.contains("not found on this host"),
                    "{}",
                    result.stderr
                );
                w.assert_nothing_left(cluster);
            }
            // Leave the state as it is, so that the next command is killed too.
            _ => {}
        }
    }
    w.ok(&["up", file]);
    assert_healthy(w);
    w.down(cluster);
    println!("{landed} kills in {tries} commands");
}

/// Asserts that both nodes have this value immediately, as a successful command guarantees.
#[track_caller]
fn assert_both(w: &World, cluster: &str, key: &str, value: &str) {
    let status = w.status(cluster);
    let nodes = status["nodes"].as_array().unwrap();
    let all_match = nodes.len() == 2 && nodes.iter().all(|n| n.pointer(key).is_some_and(|v| v == value));
    assert!(all_match, "{status:#}");
}

/// Asserts that both members are online and stay online.
#[track_caller]
fn assert_stays_online(w: &World, cluster: &str) {
    for _ in 0..6 {
        assert_both(w, cluster, "/engine/state", "online");
        std::thread::sleep(Duration::from_millis(200));
    }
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

#[stead_test(host, soak)]
fn base_cluster_survives_kills() {
    let w = World::new(&["base"]);
    let file = w.file("t-kill", "name: t-kill\nimage: base\nnodes: 2\nmachine: {backend: namespace}\n");
    rounds(&w, "t-kill", &file, repetitions(30, 100), |w| assert_both(w, "t-kill", "/phase", "running"));
}

#[stead_test(host, soak)]
fn lab_with_faults_survives_kills() {
    let w = World::new(&["base"]);
    let text = "name: t-killl\nimage: base\nnodes: {node: 2, router: 2}\nmachine: {backend: namespace}\n\
                networks: [{name: lan}, {name: inside, nodes: [node, router1]}]\nlinks: [{between: [router1, router2], name: far}]\n\
                addresses: ['10.32.{net}.{index}/24']\n\
                faults: [{link: far, delay: 30ms}, {link: 'router1:inside', rate: 10mbit, for: 1s, every: 2s}]\n";
    rounds(&w, "t-killl", &w.file("t-killl", text), repetitions(10, 100), |w| {
        let result = w.ok(&["net", "trace", "t-killl", "node2", "router2:far", "--json", "--wait", "5s"]);
        let paths: serde_json::Value = serde_json::from_str(&result).unwrap();
        assert!(paths[0]["took_us"].as_u64() >= Some(30_000), "{result}");
    });
}

#[stead_test(engine, soak)]
fn incus_cluster_survives_kills() {
    let w = World::new(&["incus-node"]);
    let file =
        w.file("t-killi", "name: t-killi\nimage: incus-node\nnodes: 2\nmachine: {backend: namespace}\n");
    rounds(&w, "t-killi", &file, repetitions(8, 100), |w| assert_stays_online(w, "t-killi"));
}

/// The engine continues to remove a member after the command is killed. The next `up` can therefore find the removal at
/// any stage: not started, evacuating, leaving the database, resetting, or done.
#[stead_test(engine, soak)]
fn interrupted_removal_is_rolled_back() {
    let w = World::new(&["incus-node"]);
    let file =
        w.file("t-killr", "name: t-killr\nimage: incus-node\nnodes: 2\nmachine: {backend: namespace}\n");
    w.ok(&["up", &file]);
    let began = Instant::now();
    w.ok(&["scale", "t-killr", "1"]);
    let mut takes = began.elapsed();
    let moments = repetitions(10, 50);
    let mut landed = 0;
    for moment in 0..moments {
        w.ok(&["up", &file]);
        assert_stays_online(&w, "t-killr");
        let after = takes * moment / moments;
        if kill_after(&w, &["scale", "t-killr", "1"], after) {
            landed += 1;
        } else {
            // The command finished before the kill, so lower the estimate of its duration.
            takes = after;
        }
    }
    w.ok(&["up", &file]);
    assert_stays_online(&w, "t-killr");
    assert!(
        landed > moments / 2,
        "only {landed} of {moments} commands were still running at the time of the kill"
    );
    w.down("t-killr");
}
