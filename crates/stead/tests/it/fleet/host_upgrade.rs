//! Tests of `stead fleet health`, `evacuate`, `restore` and `upgrade` on real clusters. They check that a dead member
//! is distinguished from a lost quorum, that evacuated instances return, and that an instance stays available while all
//! members reboot in turn.

use crate::{
    common::{CommandOutput, eventually, faults::kill_after},
    engine,
    fleet::{DISKS, Fleet, PROJECT, engine_upgrade, observed, trust_remote},
};
use rustix::process::Pid;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};
use stead_incus::requests::{exec::Command, instances::StateAction};
use stead_testkit::{
    needs::repetitions,
    parts::Parts,
    random::Random,
    stead_test,
    wait::{SOON, within},
};

/// Timeout for one member's upgrade on a busy machine. It takes seconds on an idle one.
const TURN_TIMEOUT: Duration = Duration::from_secs(300);

impl Fleet {
    /// Runs `stead fleet` with `--cluster`.
    pub fn run_fleet(&self, args: &[&str]) -> CommandOutput {
        let began = Instant::now();
        let cluster: &[&str] = if args.contains(&"--socket") { &[] } else { &["--cluster", self.name] };
        let output = self.w.stead(&[&["fleet"], args, cluster].concat());
        println!(
            "fleet {args:?}: exit {} in {:?}\n{}{}",
            output.code,
            began.elapsed(),
            output.stderr,
            output.stdout
        );
        output
    }
    fn health(&self) -> (i32, Value) {
        let output = self.run_fleet(&["health", "--json"]);
        (output.code, serde_json::from_str(&output.stdout).unwrap())
    }
    pub fn cut_power(&self, node: &str) {
        self.w.ok(&["node", "stop", "--kill", self.name, node]);
    }
    pub fn machine_pid(&self, node: &str) -> Pid {
        let file = self.w.state.join("clusters").join(self.name).join("nodes").join(node).join("state.json");
        let state: Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
        state["machine_pid"].as_i64().and_then(|pid| Pid::from_raw(pid as i32)).unwrap()
    }
    pub(super) fn member_status(&self, node: &str) -> String {
        self.runtime.block_on(self.client.member(node)).unwrap().value.status
    }
    #[track_caller]
    pub fn assert_runs_on(&self, name: &str, member: &str) {
        let now = self.runtime.block_on(self.client.instance(PROJECT, name)).unwrap().value;
        assert_eq!((now.location.as_str(), now.status.as_str()), (member, "Running"), "{name}");
    }
    /// Asserts that no lock or evacuation record remains and that all members are online.
    #[track_caller]
    pub fn assert_clean(&self) {
        let server = self.runtime.block_on(self.client.server()).unwrap().value;
        assert_eq!(server.config.get("user.stead.lock"), None);
        self.await_members();
        for member in self.runtime.block_on(self.client.members()).unwrap() {
            assert!(member.config.is_empty(), "{member:?}");
        }
    }
}

#[stead_test(engine)]
fn a_member_of_incus_6_is_inspected_evacuated_and_restored() {
    let f = Fleet::with_disks("fl-evac", "incus-node", 67, DISKS);
    let mut parts = Parts::new();
    parts.run("healthy", || healthy(&f));
    parts.run("a failed check", || observed::a_failed_check_is_a_warning(&f));
    parts.run("a read-only pool", || observed::a_read_only_pool_is_critical_and_receives_nothing(&f));
    parts.run("a failed network", || observed::a_network_whose_creation_failed(&f));
    parts.run("an empty image", || observed::an_empty_image(&f));
    parts.run("split followers", || observed::split_followers_cannot_lose_their_leader(&f));
    parts.run("evacuate and restore", || evacuate_and_restore(&f));
    parts.end();
    f.w.down(f.name);
}

#[stead_test(engine, long, soak)]
fn incus_6_cluster_is_upgraded_while_in_service() {
    let f = Fleet::with_disks("fl-up", "incus-node", 93, DISKS);
    let mut parts = Parts::new();
    parts.run("evacuate and restore", || evacuate_and_restore(&f));
    parts.run("killed evacuations", || killed_evacuations(&f));
    parts.run("two operators", || two_operators(&f));
    parts.run("upgrade", || upgraded(&f));
    parts.run("another version", || engine_upgrade::upgrade_to_next_version(&f));
    parts.run("trust", || trust_remote(&f, &["incus", "config", "trust", "add"]));
    parts.run("recovered", || engine_upgrade::recover_from_quorum_loss(&f, "incus", "node1", "next"));
    parts.run("lost members", || lost_members(&f));
    parts.end();
    f.w.down(f.name);
}

#[stead_test(engine, long)]
fn a_member_of_lxd_5_is_evacuated_and_restored() {
    let f = Fleet::with_disks("fl-uplxd", "lxd-node", 92, DISKS);
    let mut parts = Parts::new();
    parts.run("healthy", || healthy(&f));
    parts.run("evacuate and restore", || evacuate_and_restore(&f));
    parts.run("failover plan", || super::failover::settings_come_from_the_database(&f));
    parts.run("recovered", || engine_upgrade::recover_from_quorum_loss(&f, "lxc", "node2", f.name));
    parts.end();
    f.w.down(f.name);
}

pub(super) fn healthy(f: &Fleet) {
    let (code, health) = f.health();
    assert_eq!((code, health["level"].as_str()), (0, Some("well")), "{health:#}");
    assert_eq!((&health["quorum"]["voters"], &health["quorum"]["may_lose"]), (&3.into(), &1.into()));
    for m in health["members"].as_array().unwrap() {
        assert!(m["heartbeat_age_ms"].as_u64().is_some_and(|ms| ms < 30_000), "{m}");
        for known in ["api", "state", "role", "clock_ahead_s", "certificate_expires", "version", "kernel"] {
            assert!(!m[known].is_null(), "{known} is unknown: {m}");
        }
    }
    let status = f.run_fleet(&["status", "--json"]);
    let status: Value = serde_json::from_str(&status.stdout).unwrap();
    let memory = &status["members"][2]["loads"][0];
    assert!(memory["usable"].as_u64() > Some(256) && status["plan"]["moves"].is_array(), "{status:#}");
    let page = f.w.state.join("page.html");
    assert_eq!(f.run_fleet(&["status", "--html", page.to_str().unwrap()]).code, 0);
    assert!(fs::read_to_string(page).unwrap().contains("node3"));
    let metrics = f.run_fleet(&["health", "--metrics"]).stdout;
    assert!(metrics.contains("stead_fleet_member_up{member=\"node2\",cluster="), "{metrics}");
}

/// An evacuation moves or stops every running instance and marks the member as evacuated. A restore brings all of these
/// instances back.
pub(super) fn evacuate_and_restore(f: &Fleet) {
    for name in ["web", "db"] {
        f.create(name, "node2", &[("limits.memory", "256MiB")]);
    }
    f.create("cache", "node2", &[("cluster.evacuate", "stop")]);
    let planned = f.run_fleet(&["evacuate", "node2", "--dry-run"]);
    assert!(planned.code == 0 && planned.stdout.contains("cache is stopped until"), "{}", planned.stdout);
    f.assert_runs_on("web", "node2");
    let output = f.run_fleet(&["evacuate", "node2"]);
    assert_eq!(output.code, 0);
    assert_eq!(f.member_status("node2"), "Evacuated");
    let places = f.places(&["web", "db", "cache"]);
    assert!(places[0] != "node2" && places[1] != "node2" && places[2] == "node2", "{places:?}");
    f.assert_runs_on("web", &places[0]);
    assert_eq!(f.run_fleet(&["evacuate", "node2"]).code, 0, "evacuating again should succeed");
    assert_eq!(f.run_fleet(&["restore", "node2"]).code, 0);
    for name in ["web", "db", "cache"] {
        f.assert_runs_on(name, "node2");
        f.delete(name);
    }
    f.assert_clean();

    let mut new = stead_incus::requests::instances::NewInstance::from_image("job", "stead-tiny");
    new.ephemeral = true;
    f.runtime.block_on(f.client.create_instance(PROJECT, Some("node2"), &new)).unwrap();
    f.runtime.block_on(f.client.set_instance_state(PROJECT, "job", StateAction::Start, SOON)).unwrap();
    let output = f.run_fleet(&["evacuate", "node2", "--stop"]);
    assert!(output.code == 1 && output.stderr.contains("is ephemeral"), "{}", output.stderr);
    f.assert_runs_on("job", "node2");
    f.assert_clean();
    f.runtime.block_on(f.client.set_instance_state(PROJECT, "job", StateAction::Kill, SOON)).unwrap();
    eventually("the ephemeral instance is gone", || f.instances().is_empty());
}

/// `evacuate` and `restore` resume after being killed at random points.
fn killed_evacuations(f: &Fleet) {
    for name in ["a", "b"] {
        f.create(name, "node2", &[]);
    }
    let mut random = Random::new();
    let (mut landed, mut latest_ms) = (0, 3000);
    for verb in ["evacuate", "restore"].into_iter().cycle().take(2 * repetitions(3, 20) as usize) {
        let run = ["fleet", verb, "node2", "--cluster", f.name];
        landed += u32::from(kill_after(&f.w, &run, Duration::from_millis(300 + random.below(latest_ms))));
        // A run is short on an idle host, so shorten the delay until the kill arrives before the command exits.
        latest_ms = if landed == 0 { latest_ms / 4 + 1 } else { 3000 };
        assert_eq!(f.run_fleet(&[verb, "node2"]).code, 0);
        let away = f.places(&["a", "b"]).iter().all(|at| at != "node2");
        assert_eq!((away, f.member_status("node2") == "Evacuated"), (verb == "evacuate", verb == "evacuate"));
        for (name, at) in ["a", "b"].into_iter().zip(f.places(&["a", "b"])) {
            f.assert_runs_on(name, &at);
        }
    }
    assert!(landed > 0, "no run was killed");
    f.assert_clean();
    f.delete("a");
    f.delete("b");
}

/// A held lock blocks other operators, and the error names its holder.
fn two_operators(f: &Fleet) {
    let other = r#"{"by":"ann@ops2","doing":"upgrade","since":"2026-11-01T10:00:00Z","id":"another"}"#;
    let lock = |value: &str| {
        let config = [("user.stead.lock".to_owned(), value.to_owned())].into();
        let request = stead_incus::requests::server::patch_config(&config);
        f.runtime.block_on(f.client.run(&request, SOON)).unwrap();
    };
    lock(other);
    for work in [&["evacuate", "node2"][..], &["rebalance"]] {
        let output = f.run_fleet(work);
        let expected = "the cluster is locked by ann@ops2";
        assert!(output.code == 1 && output.stderr.contains(expected), "{}", output.stderr);
    }
    assert_eq!(f.member_status("node2"), "Online");
    assert_eq!(f.run_fleet(&["evacuate", "node2", "--take-over"]).code, 0);
    assert_eq!(f.run_fleet(&["restore", "node2"]).code, 0);
    f.assert_clean();
}

/// Stops the polling thread on drop, so that a panic does not leave the thread scope waiting forever.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Reboots all members in turn while one instance stays available. The run is killed in the middle and resumed.
pub(super) fn upgraded(f: &Fleet) {
    f.create("web", "node2", &[]);
    let planned = f.run_fleet(&["upgrade", "--reboot", "--dry-run"]);
    assert!(planned.code == 0 && planned.stdout.contains("evacuate (1 move)"), "{}", planned.stdout);
    let marks = f.w.state.join("turns");
    let after = format!("echo {{member}} >>{}", marks.display());
    let args = [
        "fleet",
        "upgrade",
        "--cluster",
        f.name,
        "--run",
        "touch /run/upgraded",
        "--reboot",
        "--after",
        &after,
    ];

    // Poll the instance with a command, recording where it runs and its longest outage.
    let done = AtomicBool::new(false);
    let (answered_on, longest) = std::thread::scope(|scope| {
        let stop_polling = StopOnDrop(&done);
        let watching = scope.spawn(|| {
            let (mut places, mut longest, mut last) = (BTreeSet::new(), Duration::ZERO, Instant::now());
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let client = engine::client(&f.w, f.name);
            while !done.load(Ordering::Relaxed) {
                let answers = runtime.block_on(async {
                    let at = client.instance(PROJECT, "web").await.ok()?.value.location;
                    let ran = client
                        .exec_to_end(PROJECT, "web", &Command::new(["true"]), b"", 1 << 10, SOON)
                        .await
                        .ok()?;
                    (ran.code == 0).then_some(at)
                });
                if let Some(at) = answers {
                    places.insert(at);
                    last = Instant::now();
                }
                longest = longest.max(last.elapsed());
                std::thread::sleep(Duration::from_millis(100));
            }
            (places, longest)
        });
        let log = fs::File::create(f.w.state.join("upgrade.log")).unwrap();
        let mut child = f.w.command(&args).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        within(TURN_TIMEOUT, "the first member's turn is over", || marks.exists());
        std::thread::sleep(Duration::from_secs(4));
        child.kill().unwrap();
        child.wait().unwrap();
        // The cluster cannot be identified while the member that handles requests is shutting down.
        within(TURN_TIMEOUT, "other options are refused", || {
            let other = f.run_fleet(&["upgrade", "--reboot"]);
            assert_ne!(other.code, 0);
            other.code == 2 && other.stderr.contains("different options")
        });
        let output = f.w.stead(&args);
        println!("{}--- killed\n", fs::read_to_string(f.w.state.join("upgrade.log")).unwrap());
        println!("{}{}", output.stderr, output.stdout);
        drop(stop_polling);
        assert!(output.code == 0 && output.stderr.contains("resuming the upgrade at"), "{}", output.stderr);
        watching.join().unwrap()
    });
    println!("the instance responded on {answered_on:?}; its longest outage was {longest:?}");
    assert!(answered_on.len() > 1, "the instance never ran on another member");
    let mut turns: Vec<String> = fs::read_to_string(&marks).unwrap().lines().map(str::to_owned).collect();
    turns.sort();
    turns.dedup();
    assert_eq!(turns, ["node1", "node2", "node3"]);
    for node in ["node1", "node2", "node3"] {
        // A reboot empties /run.
        assert_ne!(f.w.stead(&["exec", f.name, node, "--", "test", "-e", "/run/upgraded"]).code, 0, "{node}");
    }
    f.assert_runs_on("web", "node2");
    f.assert_clean();
    f.delete("web");
}

/// One dead member is reported as a problem with that member. Two dead members are reported as a lost quorum. Both
/// cases block an upgrade.
fn lost_members(f: &Fleet) {
    f.cut_power("node3");
    let (code, health) = f.health();
    assert_eq!(
        (code, &health["quorum"]["holds"], &health["quorum"]["may_lose"]),
        (2, &true.into(), &0.into()),
        "{health:#}"
    );
    assert!(health["problems"].to_string().contains("\"member\":\"node3\""), "{health:#}");
    let output = f.run_fleet(&["upgrade", "--reboot", "--member", "node2", "--dry-run"]);
    assert!(
        output.code == 1 && output.stdout.contains("without node2, only 1 of 3 voters would be available"),
        "{}",
        output.stdout
    );
    f.cut_power("node2");
    let (code, health) = f.health();
    assert_eq!((code, &health["quorum"]["holds"]), (2, &false.into()), "{health:#}");
    let api = |n: usize| health["members"][n]["api"].as_str();
    assert_eq!(api(0), Some("ready"), "{health:#}");
    assert!(api(1) != Some("ready") && api(2) != Some("ready"), "{health:#}");
}
