//! Tests of `stead fleet upgrade-engine`, `backup` and `recover` on real clusters: an upgrade from Incus 6 to 7,
//! restoring a backup, and recovering from the loss of two of three members.

use crate::{
    common::{CommandOutput, eventually},
    fleet::{DISKS, Fleet, PROJECT},
};
use serde_json::Value;
use std::{
    fs,
    fs::File,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};
use stead_incus::{requests::projects, types::Config};
use stead_testkit::{
    needs::is_long_run,
    parts::Parts,
    random::Random,
    skip::require_images,
    stead_test,
    wait::{SOON, within},
};

/// The image with the newer engine.
const NEXT: &str = "incus7-node";
const NODES: [&str; 3] = ["node1", "node2", "node3"];

/// A shell expression for the PID of a node's daemon.
pub const DAEMON: &str = r#"$(ss -xlpH | sed -n 's|.*/unix.socket .*(("incusd",pid=\([0-9]*\),.*|\1|p')"#;
/// Together with [`INSTALL`], simulates a package manager that installs the files copied by [`download`].
pub const UNPACK: &str =
    "unsquashfs -q -n -f -d /srv/next /srv/next.squashfs usr/libexec/incus usr/bin/incus";
pub const INSTALL: &str = "cp -a --remove-destination /srv/next/usr /";

/// Copies the newer engine's binaries to a node.
pub fn download(f: &Fleet, node: &str) {
    let shown: Value = serde_json::from_str(&f.w.ok(&["image", "show", NEXT, "--json"])).unwrap();
    let layer = format!("layer {}", shown["manifest"]["layers"][0]["name"].as_str().unwrap());
    let layer = File::open(shown["paths"][&layer].as_str().unwrap()).unwrap();
    let mut copy = f.w.command(&["exec", "-T", f.name, node, "--", "sh", "-c", "cat >/srv/next.squashfs"]);
    assert!(copy.stdin(layer).status().unwrap().success());
}

/// Returns the PID of an instance's init process, which changes when the instance restarts. Runs the engine's client on
/// the member, so it works even if the published API port is unavailable.
fn process_of(f: &Fleet, client: &str, member: &str, name: &str) -> String {
    let on = f.w.exec(f.name, member, &[client, "info", name]);
    on.lines().find_map(|line| line.trim().strip_prefix("PID: ")).unwrap_or_else(|| panic!("{on}")).to_owned()
}

fn versions(f: &Fleet) -> Vec<String> {
    let of = |node| f.runtime.block_on(f.client.member_server(node)).unwrap().environment.server_version;
    NODES.map(of).into()
}

/// Upgrades all members to Incus 7. Every instance must keep its member and power state.
pub fn upgrade_to_next_version(f: &Fleet) {
    require_images(&[NEXT]);
    f.create("web", "node2", &[]);
    f.create("db", "node3", &[]);
    // This one stays stopped.
    f.create("c9", "node1", &[]);
    let before = versions(f);
    assert!(before.iter().all(|version| version.starts_with("6.")), "{before:?}");

    // `up` must refuse to upgrade the engine. It restarts members one at a time, but an upgraded member waits for all
    // the others.
    let file = fs::read_to_string(f.w.state.join(format!("{}.yaml", f.name))).unwrap();
    let next = f.w.file("next", &file.replace("image: incus-node", &format!("image: {NEXT}")));
    let output = f.w.stead(&["up", &next, "--dry-run"]);
    assert!(output.code == 2 && output.stderr.contains("stead fleet upgrade-engine"), "{}", output.stderr);

    let planned = f.run_fleet(&["upgrade-engine", "--image", NEXT, "--dry-run"]);
    assert!(planned.code == 0 && planned.stdout.starts_with("from 6.0.4 to 7."), "{}", planned.stdout);
    assert!(planned.stdout.contains("2 instances restart with their members"), "{}", planned.stdout);
    let output = f.run_fleet(&["upgrade-engine", "--image", NEXT, "--json"]);
    assert_eq!(output.code, 0);
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert!(report["blocked_ms"].is_u64(), "{report:#}");
    let after = versions(f);
    assert!(after.iter().all(|version| *version == report["to"] && version.starts_with("7.")), "{after:?}");
    assert_intact(f);

    let (dir, manifest) = take_backup(f);
    let ends: Vec<u64> =
        NODES.map(|node| manifest["members"][node]["position"]["entry"].as_u64().unwrap()).into();
    assert!(ends.iter().max().unwrap() - ends.iter().min().unwrap() < 100, "{ends:?}");
    if is_long_run() {
        restore_backup(f, &dir);
        assert_eq!(f.w.stead(&["up", &next]).code, 0, "the cluster should match its file");
    }
    for name in ["web", "db", "c9"] {
        f.delete(name);
    }
}

/// Asserts that the three instances have their original members and power states.
fn assert_intact(f: &Fleet) {
    // After a restart, a member can miss a heartbeat and go offline again even though it was already online.
    for (name, member, status) in
        [("web", "node2", "Running"), ("db", "node3", "Running"), ("c9", "node1", "Stopped")]
    {
        eventually(&format!("{name} is {status} on {member}"), || {
            let instance = f.runtime.block_on(f.client.instance(PROJECT, name));
            instance.is_ok_and(|found| found.value.location == member && found.value.status == status)
        });
    }
    f.assert_clean();
}

/// Takes a backup and returns its directory and manifest. Asserts that only its owner can read it.
fn take_backup(f: &Fleet) -> (PathBuf, Value) {
    let output = f.run_fleet(&["backup", "--json"]);
    assert_eq!(output.code, 0);
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    let dir = PathBuf::from(report["folder"].as_str().unwrap());
    for file in fs::read_dir(&dir).unwrap() {
        let file = file.unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0, "{file:?}");
    }
    assert!(fs::read_to_string(dir.join("global.sql")).unwrap().contains("INSERT INTO instances"));
    (dir, report["manifest"].clone())
}

/// Restores the backup. Changes made after the backup must be gone, and everything else must be intact.
fn restore_backup(f: &Fleet, backup: &Path) {
    let since = projects::create("since", &Config::new(), "");
    f.runtime.block_on(f.client.run(&since, SOON)).unwrap();
    assert_eq!(f.run_fleet(&["restore-database", backup.to_str().unwrap()]).code, 0);
    eventually("the backup is restored", || {
        f.runtime.block_on(async {
            let online = |m: Vec<stead_incus::types::Member>| m.iter().all(|m| m.status == "Online");
            f.client.members().await.is_ok_and(online)
                && f.client.projects().await.is_ok_and(|all| all.len() == 1)
        })
    });
    assert_intact(f);
}

/// Kills members permanently. Their disks remain, as on a host that was powered off.
fn lose(f: &Fleet, nodes: &[&str]) {
    for node in nodes {
        f.cut_power(node);
    }
    for node in nodes {
        let disks = f.w.state.join("clusters").join(f.name).join("nodes").join(node).join("disks");
        eventually("the machine has released its disks", || {
            !f.w.leftovers(f.name)
                .iter()
                .any(|left| left.contains("loop") && left.contains(disks.to_str().unwrap()))
        });
    }
}

/// Kills two of three members and recovers the cluster. The surviving member keeps its instance running. Running `up`
/// with the cluster file `file` then replaces the lost members.
pub fn recover_from_quorum_loss(f: &Fleet, client: &str, survivor: &str, file: &str) {
    let lost: Vec<&str> = NODES.into_iter().filter(|node| *node != survivor).collect();
    f.create("web", survivor, &[]);
    f.create("gone", lost[0], &[]);
    f.w.exec(
        f.name,
        survivor,
        &[client, "storage", "volume", "create", "default", "data", "--target", lost[1]],
    );
    let process = process_of(f, client, survivor, "web");
    lose(f, &lost);
    let recover = |args: &[&str]| -> CommandOutput { f.run_fleet(&[&["recover"], args].concat()) };
    let output = recover(&[]);
    assert!(output.code == 1 && output.stdout.contains("the cluster has no quorum"), "{}", output.stdout);
    let output = recover(&["--lost", lost[1]]);
    assert!(
        output.code == 2 && output.stderr.contains(&format!("cannot inspect {}", lost[0])),
        "{}",
        output.stderr
    );
    let output = recover(&["--lost", lost[0], "--lost", lost[1], "--lost", survivor]);
    assert!(
        output.code == 2
            && output.stderr.contains(&format!("{survivor} is reachable and cannot be marked as lost")),
        "{}",
        output.stderr
    );
    let named = ["--lost", lost[0], "--lost", lost[1]];
    let output = recover(&named);
    assert!(output.code == 0 && output.stdout.contains("recover-from-quorum-loss"), "{}", output.stdout);
    // Without a quorum, the plan reads these objects from the surviving member's raft log.
    for item in [format!("instance gone on {}", lost[0]), format!("custom volume data on {}", lost[1])] {
        assert!(output.stdout.contains(&format!("{item} (project default): deleted")), "{}", output.stdout);
    }
    let output = recover(&[&named[..], &["--yes"]].concat());
    assert_eq!(output.code, 0);
    assert!(output.stderr.contains(&format!("gone on {}", lost[0])), "{}", output.stderr);
    assert_eq!(process_of(f, client, survivor, "web"), process, "the instance was restarted");

    let file = f.w.state.join(format!("{file}.yaml"));
    let output = f.w.stead(&["up", file.to_str().unwrap()]);
    assert!(output.code == 0, "{}", output.stderr);
    let members = f.runtime.block_on(f.client.members()).unwrap();
    assert!(members.len() == 3 && members.iter().all(|m| m.status == "Online"), "{members:?}");
    assert_eq!(process_of(f, client, survivor, "web"), process);
    assert_eq!(f.instances().len(), 1);
    f.delete("web");
}

/// Recovery never deletes an instance whose pool has an unknown driver. It asks the engine to move the instance, and
/// removes no member if the engine refuses. The test makes the database large enough to have a raft snapshot.
#[stead_test(engine, long)]
fn recovery_keeps_an_instance_that_may_be_on_shared_storage() {
    let f = Fleet::with_disks("fl-shared", "incus-node", 83, DISKS);
    f.create("kept", "node2", &[]);
    let sql = |query: &str| {
        let command = ["exec", f.name, "node1", "--", "incus", "admin", "sql", "global", query];
        eventually("the database is not locked", || f.w.stead(&command).code == 0);
    };
    // Each statement is a transaction, and the engine takes a raft snapshot after 1024 transactions.
    let updates: String = (0..50).map(|n| format!("UPDATE nodes SET description='{n}';")).collect();
    (0..24).for_each(|_| sql(&updates));
    assert!(f.w.exec(f.name, "node1", &["ls", "/var/lib/incus/database/global"]).contains("snapshot-"));
    sql("INSERT INTO storage_pools (name, driver, description) VALUES ('san', 'future', '')");
    sql(
        "UPDATE storage_volumes SET node_id=NULL, storage_pool_id=(SELECT MAX(id) FROM storage_pools) WHERE name='kept'",
    );
    lose(&f, &["node2", "node3"]);
    let command = ["recover", "--lost", "node2", "--lost", "node3", "--timeout", "60"];
    let fate = "instance kept on node2 (project default): moved to node1";
    let output = f.run_fleet(&command);
    assert!(output.code == 0 && output.stdout.contains(fate), "{output:?}");
    let output = f.run_fleet(&[&command[..], &["--yes"]].concat());
    assert!(output.code == 1 && output.stderr.contains("no member was removed"), "{output:?}");
    // The cluster now has a quorum, and the live database gives the same plan.
    let output = f.run_fleet(&command);
    assert!(
        output.stdout.contains(fate) && !output.stdout.contains("recover-from-quorum-loss"),
        "{output:?}"
    );
    f.w.down(f.name);
}

fn progress_file(f: &Fleet) -> PathBuf {
    let server = f.runtime.block_on(f.client.server_info()).unwrap();
    f.w.state.join("fleet").join(format!("{}.version", server.environment.certificate_fingerprint))
}

/// The new version cannot create a table that already exists.
#[stead_test(engine, long)]
fn a_schema_update_that_would_fail_is_found_on_a_copy() {
    require_images(&[NEXT]);
    let f = Fleet::with_disks("fl-try", "incus-node", 64, DISKS);
    let sql = |query: &str| f.w.exec(f.name, "node1", &["incus", "admin", "sql", "global", query]);
    NODES.iter().for_each(|node| download(&f, node));
    let install = format!("{UNPACK} && {INSTALL} && kill {DAEMON}");
    let upgrade = |options: &[&str]| f.run_fleet(&[&["upgrade-engine"], options].concat());
    let has_temporary_cluster = || f.w.ok(&["ls", "--json"]).contains("\"try-");
    let backups = f.w.state.join(format!("fleet/backups/{}.cluster", f.name));
    let has_copy = || fs::read_dir(&backups).unwrap().count() > 0;
    for (signal, leaves_them) in [("-INT", false), ("-KILL", true)] {
        let line = ["fleet", "upgrade-engine", "--rehearse", "--image", NEXT, "--cluster", f.name];
        let mut rehearsal = f.w.command(&line).spawn().unwrap();
        eventually("the temporary cluster exists", has_temporary_cluster);
        stead_testkit::host::run("kill", &[signal, &rehearsal.id().to_string()]);
        rehearsal.wait().unwrap();
        assert_eq!([has_temporary_cluster(), has_copy()], [leaves_them; 2], "{signal}");
    }
    for how in [["--run", &install], ["--image", NEXT]] {
        let output = upgrade(&[&how[..], &["--rehearse"]].concat());
        assert!(output.code == 0 && output.stdout.contains("has updated a copy"), "{output:?}");
    }
    assert_eq!([has_temporary_cluster(), has_copy()], [false; 2]);
    let output = upgrade(&["--run", "false", "--rehearse"]);
    assert!(output.code == 1 && output.stdout.contains("installs no other version"), "{output:?}");

    sql("CREATE TABLE networks_address_sets (id INTEGER)");
    let line = ["fleet", "upgrade-engine", "--image", NEXT, "--cluster", f.name];
    let mut aborted = f.w.command(&line).spawn().unwrap();
    eventually("the temporary cluster exists", has_temporary_cluster);
    // An upgrade aborts at the second signal. Two signals of one kind could be merged.
    for signal in ["-INT", "-TERM"] {
        stead_testkit::host::run("kill", &[signal, &aborted.id().to_string()]);
    }
    assert_eq!(aborted.wait().unwrap().code(), Some(130));
    assert!(!has_temporary_cluster());

    let output = upgrade(&["--run", &install, "--restart"]);
    assert!(output.code == 1 && output.stderr.contains("already exists"), "{output:?}");
    assert!(versions(&f).iter().all(|version| version.starts_with("6.")));
    assert_eq!(f.w.exec(f.name, "node2", &["ls", "/srv"]), "next.squashfs\n");

    // This command needs the network, so the first member has to get the new version before the rehearsal.
    let output = upgrade(&["--run", &format!("ip link show eth0 >/dev/null && {install}")]);
    assert!(output.code == 1 && output.stderr.contains("reinstall the old version on"), "{output:?}");
    assert!(sql("SELECT name FROM nodes").contains("node3"), "the API must still answer");
    f.w.down(f.name);
}

/// An engine upgrade resumes after being killed in any step.
#[stead_test(engine, long)]
fn killed_engine_upgrade_resumes() {
    let mut random = Random::new();
    let mut parts = Parts::new();
    for step in 1..=4 {
        parts.run(&format!("in step {step}"), || {
            let f = Fleet::with_disks("fl-kver", "incus-node", 91, DISKS);
            f.create("web", "node2", &[]);
            f.create("db", "node3", &[]);
            f.create("c9", "node1", &[]);
            let run = ["fleet", "upgrade-engine", "--image", NEXT, "--cluster", f.name];
            let progress = progress_file(&f);
            let mut child = f.w.command(&run).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
            within(Duration::from_secs(300), "the step has started", || {
                let text = fs::read_to_string(&progress).unwrap_or_default();
                let at: Value = serde_json::from_str(&text).unwrap_or_default();
                at["step"].as_u64().is_some_and(|at| at >= step)
            });
            std::thread::sleep(Duration::from_millis(random.below(3000)));
            child.kill().unwrap();
            child.wait().unwrap();
            let output = f.run_fleet(&run[1..4]);
            assert_eq!(output.code, 0, "{}", output.stderr);
            assert!(versions(&f).iter().all(|version| version.starts_with("7.")));
            assert_intact(&f);
            f.w.down(f.name);
        });
    }
    parts.end();
}

/// One member already has the new version and waits for the others, so the cluster lock cannot be written.
#[stead_test(engine, long)]
fn accidental_upgrade_is_completed() {
    let f = Fleet::with_disks("fl-oops", "incus-node", 84, DISKS);
    download(&f, "node2");
    f.w.exec(f.name, "node2", &["sh", "-c", &format!("{UNPACK} && {INSTALL} && kill -KILL {DAEMON}")]);
    within(Duration::from_secs(300), "node2 has recorded its version", || {
        std::thread::sleep(Duration::from_secs(1));
        let versions = "SELECT 'versions:' || COUNT(DISTINCT api_extensions) FROM nodes";
        f.w.stead(&["exec", f.name, "node1", "--", "incus", "admin", "sql", "global", versions])
            .stdout
            .contains("versions:2")
    });
    let output = f.run_fleet(&["upgrade-engine", "--image", NEXT]);
    assert!(output.code == 0 && output.stderr.contains("without the cluster lock"), "{}", output.stderr);
    assert!(versions(&f).iter().all(|version| version.starts_with("7.")));
    f.w.down(f.name);
}

/// A member that never gets the new version blocks the others until `--give-up-after` lets them continue.
#[stead_test(engine, long)]
fn upgrade_gives_up_on_a_missing_member() {
    let f = Fleet::with_disks("fl-left", "incus-node", 90, DISKS);
    f.create("web", "node2", &[]);
    let run = ["upgrade-engine", "--image", NEXT];
    let progress = progress_file(&f);
    let mut child = f.w.command(&[&["fleet"], &run[..], &["--cluster", f.name]].concat()).spawn().unwrap();
    within(Duration::from_secs(300), "the other members are being upgraded", || {
        let text = fs::read_to_string(&progress).unwrap_or_default();
        let at: Value = serde_json::from_str(&text).unwrap_or_default();
        at["step"].as_u64().is_some_and(|at| at >= 3)
    });
    f.cut_power("node3");
    child.kill().unwrap();
    child.wait().unwrap();
    let began = Instant::now();
    let output = f.run_fleet(&[&run[..], &["--give-up-after", "5"]].concat());
    assert!(output.code == 1 && output.stdout.contains("node3 did not come back"), "{output:?}");
    println!("continued without it after {:?}", began.elapsed());
    f.assert_runs_on("web", "node2");
    f.w.down(f.name);
}
