//! The main paths of units without faults: moves, replicas, failover, backups, and the replacement of a member.

use super::{
    super::client::run,
    Lab, SOURCE, TARGET,
    command::Running,
    lab::{BTRFS, DIR, MEMBERS, RECOVERY_TIMEOUT},
    unit::Unit,
};
use crate::{
    common::{CommandOutput, World},
    fleet::Fleet,
};
use serde_json::Value;
use std::{
    fs,
    process::Command,
    time::{Duration, Instant},
};
use stead_incus::Scope;
use stead_testkit::{parts::Parts, stead_test, wait::within};

fn moves_as_a_whole(lab: &Lab, units: &[Unit<'_>], members: &[&str]) {
    let plan: Value =
        serde_json::from_str(&lab.fleet_ok(&["evacuate", SOURCE, "--dry-run", "--json"])).unwrap();
    assert!(
        plan["moves"].as_array().unwrap().iter().all(|planned| planned["size_mib"].as_u64() > Some(2)),
        "{plan}"
    );
    for (command, is_home) in [("evacuate", false), ("restore", true)] {
        let written = Vec::from_iter(units.iter().map(Unit::write));
        lab.fleet_ok(&[command, SOURCE]);
        for (unit, written) in units.iter().zip(written) {
            assert_eq!((unit.member() == SOURCE, unit.generation()), (is_home, written));
            unit.assert_in_one_place(members);
        }
    }
}

fn replicates(lab: &Lab, units: &[Unit<'_>], refreshes: bool) {
    assert!(lab.problems().contains(&"replica-lagging".to_owned()));
    lab.fleet_ok(&["replicate"]);
    assert!(lab.fleet_ok(&["replicate"]).contains("no replica is due"));
    for unit in units.iter().chain(units) {
        unit.write();
        let report: Value =
            serde_json::from_str(&lab.fleet_ok(&["replicate", unit.name(), "--json"])).unwrap();
        assert!(
            !refreshes && unit.guest.pool == BTRFS || report["replicas"][0]["action"] == "refresh",
            "{report}"
        );
    }
    assert_eq!(lab.f.instances().len(), 2 * units.len());
    assert_eq!(lab.problems(), [""; 0]);
    assert!(
        lab.fleet_ok(&["health", "--metrics"])
            .contains("stead_fleet_replica_timestamp_seconds{project=\"default\"")
    );
}

fn fails_over_and_back(lab: &Lab, units: &[Unit<'_>]) {
    let recorded = Vec::from_iter(units.iter().map(Unit::generation));
    let lost = Vec::from_iter(units.iter().map(Unit::write));
    let settings = || Vec::from_iter(units.iter().map(Unit::settings));
    let before = settings();
    lab.f.w.ok(&["fault", lab.f.name, SOURCE, "--power-cut"]);
    lab.await_offline(SOURCE);
    assert!(lab.fleet_ok(&["failover", SOURCE, "--dry-run"]).contains(" ago)"));
    let output = lab.f.run_fleet(&["failover", SOURCE, "--fence", "true"]);
    assert!(
        output.code == 0 && output.stderr.find("with the data of") < output.stderr.find("fencing"),
        "{output:?}"
    );
    let read =
        |unit: &Unit<'_>, name: &str| unit.sh(name, "cat /srv/generation").trim().parse::<u32>().unwrap();
    assert_eq!(Vec::from_iter(units.iter().map(|unit| read(unit, unit.name()))), recorded);
    assert_eq!(settings(), before);
    assert!(units.iter().all(|unit| unit.volumes().contains(&format!(
        "{}-data/own@{}",
        unit.name(),
        unit.member()
    ))));
    let written = Vec::from_iter(units.iter().map(Unit::write));
    lab.f.w.ok(&["heal", lab.f.name, SOURCE]);
    // The member counts as online before its daemon reports on its instances.
    within(RECOVERY_TIMEOUT, "the member is back", || {
        lab.f.member_status(SOURCE) == "Online" && lab.f.instances().iter().all(|i| i.status != "Error")
    });
    let running = || lab.f.instances().iter().filter(|instance| instance.status != "Stopped").count();
    assert_eq!(running(), units.len());
    lab.rerun(|| lab.f.run_fleet(&["restore", SOURCE]));
    assert!(lab.problems().contains(&"copy-kept".to_owned()));
    for ((unit, written), lost) in units.iter().zip(written).zip(lost) {
        assert_eq!((unit.member(), read(unit, unit.name())), (SOURCE.to_owned(), written));
        let diverged = format!("stead-diverged-1-{}", unit.name());
        run(&lab.f, &format!("start {diverged}"));
        assert_eq!(read(unit, &diverged), lost);
        assert_eq!(
            unit.sh(&diverged, "ls /sys/class/net")
                .split_whitespace()
                .filter(|nic| nic.starts_with("eth"))
                .count(),
            0
        );
        run(&lab.f, &format!("stop --force {diverged}"));
        lab.fleet_ok(&["repair", "--discard", &format!("{SOURCE}:{diverged}")]);
    }
    lab.fleet_ok(&["replicate"]);
    assert_eq!(lab.problems(), [""; 0]);
}

fn backs_up_and_restores(lab: &Lab, units: &[Unit<'_>], to: &str) {
    let ok = |arguments: &[&str]| assert_eq!(lab.with_repository(arguments).code, 0, "{arguments:?}");
    ok(&["backup-instances", "--all", "--init"]);
    let saved = Vec::from_iter(units.iter().map(Unit::write));
    ok(&["backup-instances", "--all", "--keep-last", "1"]);
    assert_eq!(lab.snapshot_count(), units.len());
    ok(&["restore-instances", "--all", "--trial"]);
    for (unit, saved) in units.iter().zip(saved) {
        let (name, pool) = (unit.name(), unit.guest.pool);
        let dump = format!("dump --path /default.{name}.tar latest /default.{name}.tar");
        assert_eq!(
            lab.restic(&format!("{dump} | tar -xO volume-1.tar | tar -xO backup/volume/generation")),
            format!("{saved}\n")
        );
        let before = unit.settings();
        let refused = lab.with_repository(&["restore-instances", name]);
        assert!(refused.code == 1 && refused.stdout.contains("it exists"), "{refused:?}");
        lab.f.delete(name);
        run(&lab.f, &format!("storage volume delete {pool} {name}-data --target {SOURCE}"));
        ok(&["restore-instances", name, "--to", to]);
        run(&lab.f, &format!("start {name}"));
        assert_eq!((unit.generation(), unit.member(), unit.settings()), (saved, to.to_owned(), before));
    }
}

/// The engine forgets the import of the root disk five seconds after its end, and a large volume takes longer to upload.
fn a_slow_upload_is_restored(lab: &Lab, unit: &Unit<'_>) {
    let repository = lab.repository();
    let repository = repository.each_ref().map(String::as_str);
    let trial = [&["restore-instances", unit.name(), "--trial"][..], &repository].concat();
    let running = Running::held_at(lab, &trial, "import-partly-sent", 1);
    let client = &lab.f.client;
    within(RECOVERY_TIMEOUT, "the engine forgets its operations", || {
        lab.f.runtime.block_on(client.operations(Scope::AllProjects)).unwrap().is_empty()
    });
    assert!(running.finish());
}

fn bad_repositories_lose_nothing(lab: &Lab, unit: &Unit<'_>) {
    let (before, [_, repository, _, password]) = (lab.snapshot_count(), lab.repository());
    let fails = |repository: &str, password: &str, reason: &str| {
        let output = lab.f.run_fleet(&[
            "backup-instances",
            unit.name(),
            "--repo",
            repository,
            "--password-file",
            password,
        ]);
        assert!(output.code == 1 && (output.stderr + &output.stdout).contains(reason), "{reason}");
    };
    fails(&repository, &lab.f.w.file("wrong", "wrong"), "wrong password");
    fails(&format!("{repository}-missing"), &password, "Is there a repository");
    // restic retries for minutes before it gives up, so a script stands in for a repository that fills up.
    let full = lab.f.w.state.join("full");
    fs::create_dir_all(&full).unwrap();
    let script = "#!/bin/sh\n[ $1 = backup ] || exit 0\nhead -c 1000000 >/dev/null\necho 'Fatal: no space left on device' >&2; exit 1\n";
    fs::write(full.join("restic"), script).unwrap();
    assert!(Command::new("chmod").arg("+x").arg(full.join("restic")).status().unwrap().success());
    let mut backup = lab.f.w.command(&["fleet", "backup-instances", unit.name(), "--cluster", lab.f.name]);
    backup
        .args(lab.repository())
        .env("PATH", format!("{}:{}", full.display(), std::env::var("PATH").unwrap()));
    let output = crate::common::decode_output(backup.output().unwrap());
    assert!(output.code == 1 && output.stdout.contains("no space left on device"), "{output:?}");
    assert_eq!(lab.snapshot_count(), before);
    assert!(lab.f.instances().iter().all(|instance| !instance.name.starts_with("stead-backup")));
    unit.sh(unit.name(), "echo damaged >/srv/data");
    assert!(lab.problems().contains(&"service-down".to_owned()));
    assert_eq!(lab.with_repository(&["backup-instances", unit.name()]).code, 0);
    let trial = lab.with_repository(&["restore-instances", unit.name(), "--trial"]);
    assert!(trial.code == 1 && trial.stdout.contains("user.stead.check exits with 1"), "{trial:?}");
    unit.write();
}

/// Stead must not take an instance that a user has imported for its own temporary copy.
fn an_imported_export_stays(lab: &Lab, unit: &Unit<'_>) {
    let name = format!("stead-backup-1-{}", unit.name());
    run(&lab.f, &format!("init stead-tiny {name}"));
    assert_eq!(lab.with_repository(&["backup-instances", unit.name()]).code, 0);
    run(&lab.f, &format!("delete {name}"));
}

fn a_damaged_replica_is_replaced(lab: &Lab, unit: &Unit<'_>) {
    lab.fleet_ok(&["replicate", unit.name()]);
    let is_replica = |name: &str| name.starts_with("stead-replica-") && name.ends_with(unit.name());
    let replica = lab
        .f
        .instances()
        .into_iter()
        .map(|instance| instance.name)
        .filter(|name| is_replica(name))
        .max()
        .unwrap();
    let snapshots: Vec<String> =
        serde_json::from_str(&run(&lab.f, &format!("query /1.0/instances/{replica}/snapshots"))).unwrap();
    run(
        &lab.f,
        &format!(
            "query --wait -X DELETE {}",
            snapshots.iter().find(|url| url.contains("stead-point-")).unwrap()
        ),
    );
    assert!(lab.f.run_fleet(&["health"]).stdout.contains("lacks its recovery point"));
    lab.fleet_ok(&["replicate", unit.name()]);
    assert!(!lab.f.run_fleet(&["health"]).stdout.contains("lacks its recovery point"));
}

/// `unit` is on btrfs.
fn what_the_engine_would_lose_is_refused(lab: &Lab, unit: &Unit<'_>) {
    let (name, member) = (unit.name(), unit.member());
    let on_volume = |script: &str| {
        lab.sh(
            &member,
            &format!("cd {}/storage-pools/{BTRFS}/custom/default_{name}-data && {script}", lab.engine_dir()),
        )
    };
    let refused = |output: CommandOutput, reason: &str| {
        assert!(
            output.code == 1 && format!("{}{}", output.stdout, output.stderr).contains(reason),
            "{output:?}"
        );
    };
    on_volume("btrfs subvolume create 'my files'");
    refused(lab.f.run_fleet(&["replicate", name]), "white space");
    refused(lab.with_repository(&["backup-instances", name]), "white space");
    refused(lab.f.run_fleet(&["evacuate", &member]), "white space");
    lab.fleet_ok(&["restore", &member]);
    on_volume(
        "btrfs subvolume delete 'my files' && for s in a b; do btrfs subvolume create $s; echo $s >$s/f; ln $s/f $s/g; done",
    );
    refused(lab.with_repository(&["backup-instances", name]), "hard links");
    on_volume("btrfs subvolume delete a b && ln -s backup/volume1 relative");
    refused(lab.with_repository(&["backup-instances", name]), "symbolic link");
    on_volume("rm relative && truncate -s 100G sparse");
    refused(lab.with_repository(&["backup-instances", name]), "MiB for temporary files");
    on_volume("rm sparse");
}

fn the_last_serving_instance_stays(lab: &Lab) {
    let settings = [("user.stead.group", "lb"), ("user.stead.check", "test ! -e /root/down")];
    [("lb1", SOURCE), ("lb2", TARGET)]
        .into_iter()
        .for_each(|(name, member)| lab.f.create(name, member, &settings));
    run(&lab.f, "exec lb2 -- busybox touch /root/down");
    let started = || lab.f.runtime.block_on(lab.f.client.instance_state("default", "lb1")).unwrap().pid;
    let pid = started();
    for command in [
        &["evacuate", SOURCE, "--dry-run"][..],
        &["evacuate", SOURCE, "--stop"],
        &["upgrade", "--run", "true"],
    ] {
        let output = lab.f.run_fleet(command);
        assert!(
            output.code == 1 && (output.stderr + &output.stdout).contains("--allow-outage lb1"),
            "{command:?}"
        );
    }
    let drain = lab.f.run_fleet(&["rebalance", "--policy", &super::moves::drain(lab)]);
    assert!(drain.code == 1 && drain.stderr.contains("no serving instance"), "{drain:?}");
    let unattended = lab.f.run_fleet(&["upgrade", "--run", "true", "--unattended", "--allow-outage", "lb1"]);
    assert!(unattended.code == 1 && unattended.stderr.contains("not healthy"), "{unattended:?}");
    assert_eq!(started(), pid);
    lab.fleet_ok(&["evacuate", SOURCE, "--allow-outage", "lb1"]);
    lab.fleet_ok(&["restore", SOURCE, "--allow-outage", "lb1"]);
    let inventory: Value = serde_json::from_str(&lab.fleet_ok(&["inventory"])).unwrap();
    assert_eq!(inventory["lb"]["hosts"], serde_json::json!(["lb1", "lb2"]));
}

fn a_bridge_is_evacuated_as_a_whole(lab: &Lab) {
    run(&lab.f, "cluster unset node1 scheduler.instance");
    MEMBERS.iter().for_each(|member| drop(run(&lab.f, &format!("network create apps --target {member}"))));
    run(&lab.f, "network create apps ipv4.address=none ipv6.address=none");
    for name in ["app", "db"] {
        run(
            &lab.f,
            &format!("launch stead-tiny {name} --network apps --target {SOURCE} -c limits.memory=1GiB"),
        );
    }
    assert!(lab.fleet_ok(&["rebalance"]).contains("stay together"));
    lab.fleet_ok(&["evacuate", SOURCE]);
    let places = lab.f.places(&["app", "db"]);
    assert!(places[0] == places[1] && places[0] != SOURCE, "{places:?}");
    lab.fleet_ok(&["restore", SOURCE]);
}

fn check_units(name: &'static str, image: &str) {
    let lab = Lab::up(name, image);
    let units = [BTRFS, DIR].map(|pool| Unit::start(&lab, pool));
    let mut parts = Parts::new();
    parts.run("move", || moves_as_a_whole(&lab, &units, &MEMBERS));
    parts.run("replicate", || replicates(&lab, &units, image != "lxd-node"));
    parts.run("a replica never starts by itself", || {
        lab.f.w.ok(&["fault", name, TARGET, "--power-cut"]);
        lab.f.w.ok(&["heal", name, TARGET]);
        lab.await_members(&[]);
        assert_eq!(
            lab.f.instances().iter().filter(|instance| instance.status != "Stopped").count(),
            units.len()
        );
    });
    parts.run("fail over and back", || fails_over_and_back(&lab, &units));
    parts.run("back up and restore", || backs_up_and_restores(&lab, &units, TARGET));
    parts.run("imported export", || an_imported_export_stays(&lab, &units[1]));
    parts.run("damaged replica", || a_damaged_replica_is_replaced(&lab, &units[1]));
    parts.run("engine's losses", || what_the_engine_would_lose_is_refused(&lab, &units[0]));
    parts.run("bad repositories", || bad_repositories_lose_nothing(&lab, &units[0]));
    parts.end();
    lab.f.w.down(name);
}

#[stead_test(engine, long, programs("restic"))]
fn units_are_protected_on_incus() {
    check_units("un-incus", "incus-node");
}

#[stead_test(engine, long, programs("restic"))]
fn units_are_protected_on_lxd() {
    check_units("un-lxd", "lxd-node");
}

#[stead_test(engine, programs("restic"))]
fn a_unit_has_a_replica_and_a_tested_backup() {
    let lab = Lab::up("un-short", "incus-node");
    let unit = Unit::start(&lab, BTRFS);
    run(&lab.f, &format!("storage volume set {BTRFS} {}-data size=24MiB --target {SOURCE}", unit.name()));
    unit.sh(unit.name(), "busybox truncate -s 40M /srv/sparse");
    lab.fleet_ok(&["replicate"]);
    assert!(
        lab.fleet_ok(&["failover", SOURCE, "--dry-run"]).contains("would start from its replica on node3")
    );
    assert_eq!(lab.with_repository(&["backup-instances", unit.name(), "--init"]).code, 0);
    assert!(
        lab.with_repository(&["restore-instances", unit.name(), "--trial"])
            .stdout
            .contains("passes its check")
    );
    a_slow_upload_is_restored(&lab, &unit);
    lab.f.delete(unit.name());
    run(&lab.f, &format!("storage volume delete {BTRFS} {}-data --target {SOURCE}", unit.name()));
    lab.fleet_ok(&["repair", "--put-back", &format!("{TARGET}:stead-replica-1-{}", unit.name())]);
    run(&lab.f, &format!("start {}", unit.name()));
    assert_eq!(unit.generation(), 1);
    unit.sh(unit.name(), "! busybox dd if=/dev/urandom of=/srv/beyond-the-quota bs=1M count=40 conv=fsync");
    lab.f.w.down(lab.f.name);
}

#[stead_test(engine, long)]
fn a_replication_waits_for_a_member_that_misses_its_heartbeats() {
    let lab = Lab::up("un-busy", "incus-node");
    let unit = Unit::start(&lab, DIR);
    let mut running = Running::held_at(&lab, &["replicate", unit.name()], "replica-synced", 1);
    lab.f.w.ok(&["fault", lab.f.name, TARGET, "--service", "incusd", "--pause"]);
    lab.await_offline(TARGET);
    let seen = Instant::now();
    assert!(running.poll(Duration::from_millis(100), || seen.elapsed() > Duration::from_secs(6)));
    lab.f.w.ok(&["heal", lab.f.name]);
    assert!(running.finish());
    assert!(lab.fleet_ok(&["replicate"]).contains("no replica is due"));
    lab.f.w.down(lab.f.name);
}

#[stead_test(engine, long)]
fn services_stay_up_and_together() {
    let lab = Lab::up("un-services", "incus-node");
    let mut parts = Parts::new();
    parts.run("last serving instance", || the_last_serving_instance_stays(&lab));
    lab.clear();
    parts.run("bridge", || a_bridge_is_evacuated_as_a_whole(&lab));
    parts.end();
    lab.f.w.down(lab.f.name);
}

fn check_older_backup(name: &'static str, image: &str) {
    let lab = Lab::up(name, image);
    let backup = lab.f.w.state.join("backup").display().to_string();
    let restore = |members: usize| {
        run(&lab.f, "profile delete pg");
        lab.fleet_ok(&["restore-database", &backup]);
        run(&lab.f, "profile show pg");
        within(RECOVERY_TIMEOUT / 4, "the cluster is healthy", || lab.problems().is_empty());
        assert_eq!(lab.f.runtime.block_on(lab.f.client.members()).unwrap().len(), members);
    };
    run(&lab.f, "profile create pg");
    run(&lab.f, "cluster set node3 user.stead.domain=rack3");
    lab.f.create("lost", TARGET, &[]);
    lab.fleet_ok(&["backup", "--to", &backup]);
    lab.f.w.ok(&["fault", name, TARGET, "--lose"]);
    lab.await_offline(TARGET);
    let remove = ["remove", TARGET, "--replace", "--fence", "true", "--discard", "lost"];
    assert!(lab.f.run_fleet(&remove[..5]).stderr.contains("--discard lost"));
    lab.fleet_ok(&remove);
    lab.f.w.ok(&["heal", name]);
    lab.fleet_ok(&["restore", TARGET]);
    assert_eq!(run(&lab.f, "cluster get node3 user.stead.domain").trim(), "rack3");
    restore(3);
    lab.f.create("new", TARGET, &[]);
    assert!(lab.f.run_fleet(&["remove", TARGET]).stderr.contains("it still has new"));
    lab.fleet_ok(&["evacuate", TARGET]);
    lab.fleet_ok(&["remove", TARGET]);
    lab.f.w.ok(&["node", "stop", "--kill", name, TARGET]);
    restore(2);
    lab.f.assert_runs_on("new", SOURCE);
    lab.f.w.down(name);
}

#[stead_test(engine, long)]
fn a_backup_outlasts_the_replacement_and_removal_of_a_member_on_incus() {
    check_older_backup("un-new-i", "incus-node");
}

#[stead_test(engine, long)]
fn a_backup_outlasts_the_replacement_and_removal_of_a_member_on_lxd() {
    check_older_backup("un-new-l", "lxd-node");
}

/// node1 is the only voter, so the cluster outlasts the other member.
const ZFS_CLUSTER: &str = "
name: un-zfs
image: incus-zfs
nodes: 2
networks: [{name: lan, ipv4: 10.61.0.0/24}]
machine:
  backend: qemu
  cpus: 1
  kernel_arguments: [norandmaps]
  memory: 2GiB
  persistent_root: true
  disks: [{name: data, size: 2GiB, role: data}, {name: zfs, size: 2GiB}]
engine:
  kind: incus
  preseed: {config: {cluster.offline_threshold: 60}}
";

#[stead_test(vm, long, programs("qemu-system-x86_64", "restic"))]
fn units_are_protected_on_zfs() {
    let w = World::new(&["base"]);
    w.ok(&["image", "build", "incus-zfs"]);
    let lab = Lab { f: Fleet::from_file(w, "un-zfs", ZFS_CLUSTER) };
    for member in &MEMBERS[..2] {
        run(&lab.f, &format!("storage create zfs zfs source=/dev/disk/by-serial/zfs --target {member}"));
    }
    run(&lab.f, "storage create zfs zfs");
    run(&lab.f, "profile set default limits.memory=200MiB");
    let units = [Unit::start(&lab, "zfs")];
    run(&lab.f, &format!("config set {} user.stead.check.timeout=5m", units[0].name()));
    let mut parts = Parts::new();
    parts.run("move", || moves_as_a_whole(&lab, &units, &MEMBERS[..2]));
    parts.run("replicate", || replicates(&lab, &units, true));
    parts.run("fail over and back", || fails_over_and_back(&lab, &units));
    parts.run("back up and restore", || backs_up_and_restores(&lab, &units, "node1"));
    parts.end();
    lab.f.w.down(lab.f.name);
}
