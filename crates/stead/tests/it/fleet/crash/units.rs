//! The steps of a move with volumes, a replication, a promotion, a backup and a restore, on btrfs and on `dir`.
//!
//! Except for moves, one cell takes the same unit through all steps, so each attempt begins with what the previous one has left.

use super::{
    super::client::run,
    Fault, Lab, Matrix, SOURCE, TARGET,
    command::Running,
    lab::{BTRFS, DIR, MEMBERS, RECOVERY_TIMEOUT},
    moves::drain,
    unit::{Unit, client_beside},
};
use stead_instance::unit::record::Replica;
use stead_testkit::{stead_test, wait::within};

const MOVE: [&str; 4] =
    ["volumes-sent-ahead", "volumes-sent", "volumes-delivered", "volumes-original-deleted"];
const REPLICATION: [&str; 5] =
    ["point-paused", "point-taken", "replica-sent", "replica-synced", "replica-recorded"];
const PROMOTION: [&str; 6] = [
    "promotion-recorded",
    "promotion-original-renamed",
    "promotion-renamed",
    "promotion-rolled-back",
    "promotion-synced",
    "promotion-started",
];
const BACKUP: [&str; 4] = ["point-paused", "backup-copied", "backup-partly-sent", "backup-stored"];
const RESTORE: [&str; 4] = ["import-partly-sent", "import-unpacked", "import-recorded", "import-renamed"];

fn await_start(unit: &Unit<'_>) {
    within(RECOVERY_TIMEOUT / 5, "the unit runs", || {
        unit.guest.instance().is_some_and(|now| now.status == "Running")
    });
}

fn finish(lab: &Lab) {
    within(RECOVERY_TIMEOUT / 5, "the cluster is healthy", || {
        lab.f.run_fleet(&["repair"]).code == 0 && lab.problems().is_empty()
    });
    lab.clear();
    lab.assert_empty();
    lab.sync_members();
}

const EACH_SIDE: [Fault; 3] = [Fault::KillCommand, Fault::CutSource, Fault::CutTarget];

/// Runs a cell for each fault, with a new unit in `pool`.
fn cells(name: &'static str, pool: &'static str, faults: &[Fault], cell: impl Fn(&Lab, &Unit<'_>, Fault)) {
    let mut matrix = Matrix::new(|| Lab::up(name, "incus-node"));
    for fault in faults {
        matrix.cell(&format!("{fault:?}"), |lab| {
            cell(lab, &Unit::start(lab, pool), *fault);
            finish(lab);
        });
    }
    matrix.end();
}

fn delete(lab: &Lab, unit: &Unit<'_>) {
    lab.f.delete(unit.name());
    run(&lab.f, &format!("storage volume delete {} {}-data --target {SOURCE}", unit.guest.pool, unit.name()));
    lab.sync(SOURCE);
}

#[stead_test(engine, long)]
fn steps_of_a_move_with_volumes() {
    let mut matrix = Matrix::new(|| Lab::up("cr-cargo", "incus-node"));
    let cell = |lab: &Lab, step: &str, fault: Fault| {
        let units = [BTRFS, DIR].map(|pool| Unit::start(lab, pool));
        units.iter().for_each(Unit::stop_replicating);
        let rebalance = ["rebalance", "--policy", &drain(lab), "--parallel", "2"];
        // Only btrfs sends anything ahead.
        let is_ahead = step == MOVE[0];
        let running = Running::held_at(lab, &rebalance, step, if is_ahead { 1 } else { 2 });
        let written = [if is_ahead { units[0].write() } else { 1 }, 1];
        running.inject(fault, &[]);
        lab.rerun(|| lab.f.run_fleet(&rebalance));
        for (unit, written) in units.iter().zip(written) {
            await_start(unit);
            assert_eq!((unit.member(), unit.generation()), (TARGET.to_owned(), written));
            unit.assert_in_one_place(&MEMBERS);
        }
        finish(lab);
    };
    for (step, fault) in MOVE.into_iter().flat_map(|step| EACH_SIDE.map(|fault| (step, fault))) {
        matrix.cell(&format!("{step}, {fault:?}"), |lab| cell(lab, step, fault));
    }
    matrix.end();
}

/// Returns the replica with the newest recovery point, and the generation of that point on its disks, which must be whole.
fn recorded(lab: &Lab, unit: &Unit<'_>) -> (String, u32) {
    let replicas = Replica::list(&lab.f.instances()).unwrap();
    let (replica, point) =
        Replica::newest(&replicas, &unit.guest.instance().unwrap()).expect("a recovery point");
    let (copy, pool) =
        (&replica.instance.name, format!("{}/storage-pools/{}", lab.engine_dir(), unit.guest.pool));
    let script = format!(
        "cd {pool}/custom-snapshots/default_{copy}.{}-data/{point}; md5sum -c --quiet sums; test link -ef data
         cmp generation {pool}/containers-snapshots/{copy}/{point}/rootfs/root/generation; cat generation",
        unit.name(),
        point = point.name
    );
    (copy.clone(), lab.sh(TARGET, &script).trim().parse().unwrap())
}

fn replication_cells(name: &'static str, pool: &'static str) {
    cells(name, pool, &EACH_SIDE, |lab, unit, fault| {
        let replicate = ["replicate", unit.name()];
        lab.fleet_ok(&replicate);
        // The recorded point is then the latest one, and the last attempt has left something newer.
        for step in REPLICATION.into_iter().rev() {
            println!("--- {step}");
            let before = recorded(lab, unit).1;
            let written = unit.write();
            let is_done = Running::held_at(lab, &replicate, step, 1).inject(fault, &[]);
            let is_recorded = is_done || step == "replica-recorded";
            let now = recorded(lab, unit).1;
            assert!(
                now == written || !is_recorded && now == before,
                "{step}: the replica has generation {now}"
            );
            if step == "point-paused" {
                lab.rerun(|| lab.f.run_fleet(&["rebalance"]));
            }
            await_start(unit);
            assert_eq!(unit.generation(), written);
        }
        let (replica, generation) = recorded(lab, unit);
        delete(lab, unit);
        lab.fleet_ok(&["repair", "--put-back", &format!("{TARGET}:{replica}")]);
        client_beside(lab, unit.name(), &["start", unit.name()]);
        assert_eq!(unit.generation(), generation);
        unit.stop_replicating();
        lab.fleet_ok(&["replicate"]);
    });
}

#[stead_test(engine, long)]
fn steps_of_a_replication_on_btrfs() {
    replication_cells("cr-rep-btrfs", BTRFS);
}

#[stead_test(engine, long)]
fn steps_of_a_replication_on_dir() {
    replication_cells("cr-rep-dir", DIR);
}

fn promotion_cells(name: &'static str, pool: &'static str) {
    // The source has no power already, until it returns for the last step.
    cells(name, pool, &[Fault::KillCommand, Fault::CutTarget], |lab, unit, fault| {
        lab.fleet_ok(&["replicate"]);
        let lost = unit.write();
        lab.f.cut_power(SOURCE);
        lab.await_offline(SOURCE);
        let failover = ["failover", SOURCE, "--fence", "true"];
        for step in PROMOTION {
            println!("--- {step}");
            Running::held_at_without(lab, &failover, step, &[SOURCE]).kill_and_inject(fault, &[SOURCE]);
        }
        lab.rerun(|| lab.f.run_fleet(&failover));
        await_start(unit);
        assert_eq!(unit.generation(), 1);
        let written = unit.write();
        lab.f.w.ok(&["node", "start", name, SOURCE]);
        lab.await_members(&[]);
        let fault = if fault == Fault::CutTarget { Fault::CutSource } else { fault };
        Running::held_at(lab, &["restore", SOURCE], "diverged-renamed", 1).kill_and_inject(fault, &[]);
        lab.rerun(|| lab.f.run_fleet(&["restore", SOURCE]));
        assert_eq!((unit.member(), unit.generation()), (SOURCE.to_owned(), written));
        let diverged = format!("stead-diverged-1-{}", unit.name());
        let volume = format!(
            "{}/storage-pools/{pool}/custom/default_{diverged}.{}-data",
            lab.engine_dir(),
            unit.name()
        );
        assert_eq!(lab.sh(SOURCE, &format!("cat {volume}/generation")).trim(), lost.to_string());
        lab.fleet_ok(&["repair", "--discard", &format!("{SOURCE}:{diverged}")]);
        unit.stop_replicating();
    });
}

#[stead_test(engine, long)]
fn steps_of_a_promotion_on_btrfs() {
    promotion_cells("cr-pro-btrfs", BTRFS);
}

#[stead_test(engine, long)]
fn steps_of_a_promotion_on_dir() {
    promotion_cells("cr-pro-dir", DIR);
}

fn backup_cells(name: &'static str, pool: &'static str) {
    cells(name, pool, &[Fault::KillCommand, Fault::CutSource], |lab, unit, fault| {
        let (name, repository) = (unit.name(), lab.repository());
        let repository = repository.each_ref().map(String::as_str);
        unit.stop_replicating();
        let _ = std::fs::remove_dir_all(repository[1]);
        let backup = [&["backup-instances", name, "--init"][..], &repository].concat();
        let sum = unit.sh(name, "busybox md5sum </srv/data");
        for step in BACKUP {
            println!("--- {step}");
            let before = if step == BACKUP[0] { 0 } else { lab.snapshot_count() };
            Running::held_at(lab, &backup, step, 1).inject(fault, &[]);
            // A snapshot that exists is complete.
            if lab.snapshot_count() > before {
                let dump = format!("dump --no-lock latest /default.{name}.tar | tar -xO volume-1.tar");
                let unpack = "rm -rf backup; tar -x; md5sum <backup/volume/data";
                assert_eq!(lab.restic(&format!("{dump} | ({unpack})")), sum, "{step}");
            }
        }
        lab.rerun(|| lab.f.run_fleet(&backup));
        await_start(unit);
        let trial = [&["restore-instances", name, "--trial", "--to", SOURCE][..], &repository].concat();
        Running::held_at(lab, &trial, "trial-started", 1).inject(fault, &[]);
        delete(lab, unit);
        let restore = [&["restore-instances", "--all", "--to", SOURCE][..], &repository].concat();
        for step in RESTORE {
            println!("--- {step}");
            Running::held_at(lab, &restore, step, 1).kill_and_inject(fault, &[]);
        }
        lab.rerun(|| lab.f.run_fleet(&restore));
        client_beside(lab, unit.name(), &["start", unit.name()]);
        assert_eq!((unit.generation(), lab.f.instances().len()), (1, 1));
    });
}

#[stead_test(engine, long, programs("restic"))]
fn steps_of_a_backup_and_a_restore_on_btrfs() {
    backup_cells("cr-bak-btrfs", BTRFS);
}

#[stead_test(engine, long, programs("restic"))]
fn steps_of_a_backup_and_a_restore_on_dir() {
    backup_cells("cr-bak-dir", DIR);
}
