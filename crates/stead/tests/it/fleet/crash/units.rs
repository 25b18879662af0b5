//! The steps of a move with volumes, a replication, a promotion, a backup and a restore, on btrfs and on `dir`.

use super::{
    super::client::run,
    Fault, Lab, Matrix, SOURCE, TARGET,
    command::Running,
    lab::{BTRFS, DIR, MEMBERS, RECOVERY_TIMEOUT},
    moves::drain,
    unit::Unit,
};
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

/// Runs a cell for each step and fault.
fn rows(name: &'static str, steps: &[&str], faults: &[Fault], cell: impl Fn(&Lab, &str, Fault)) {
    let mut matrix = Matrix::new(|| Lab::up(name, "incus-node"));
    for (step, fault) in steps.iter().flat_map(|step| faults.iter().map(move |fault| (step, *fault))) {
        matrix.cell(&format!("{step}, {fault:?}"), |lab| {
            cell(lab, step, fault);
            finish(lab);
        });
    }
    matrix.end();
}

const EACH_SIDE: [Fault; 3] = [Fault::KillCommand, Fault::CutSource, Fault::CutTarget];

#[stead_test(engine, long)]
fn steps_of_a_move_with_volumes() {
    rows("cr-cargo", &MOVE, &EACH_SIDE, |lab, step, fault| {
        let units = [BTRFS, DIR].map(|pool| Unit::start(lab, pool));
        units
            .iter()
            .for_each(|unit| drop(run(&lab.f, &format!("config unset {} user.stead.replica", unit.name()))));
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
    });
}

/// Promotes the replica as it is, without another replication.
fn promote(lab: &Lab, unit: &Unit<'_>) -> u32 {
    let name = unit.name();
    let replica = lab.fleet_ok(&["replicate", name, "--dry-run", "--json"]);
    let own = lab
        .f
        .instances()
        .into_iter()
        .filter(|i| i.config.get("user.stead.replica-of").is_some_and(|r| r.contains("taken")));
    let own = own.last().unwrap_or_else(|| panic!("no replica has a recovery point: {replica}"));
    lab.f.delete(name);
    run(&lab.f, &format!("storage volume delete {} {name}-data --target {SOURCE}", unit.guest.pool));
    lab.fleet_ok(&["repair", "--put-back", &format!("{TARGET}:{}", own.name)]);
    run(&lab.f, &format!("start {name}"));
    run(&lab.f, &format!("config unset {name} user.stead.replica"));
    lab.fleet_ok(&["replicate"]);
    unit.generation()
}

fn replication_rows(name: &'static str, pool: &'static str) {
    rows(name, &REPLICATION, &EACH_SIDE, |lab, step, fault| {
        let unit = Unit::start(lab, pool);
        lab.fleet_ok(&["replicate"]);
        let written = unit.write();
        let replicate = ["replicate", unit.name()];
        let is_done = Running::held_at(lab, &replicate, step, 1).inject(fault, &[]);
        // After a kill, the next run must continue. After a power cut, the replica must have what its record promises.
        if fault == Fault::KillCommand {
            lab.rerun(|| lab.f.run_fleet(&replicate));
        }
        let is_recorded = is_done || fault == Fault::KillCommand || step == "replica-recorded";
        lab.rerun(|| lab.f.run_fleet(&["rebalance"]));
        await_start(&unit);
        assert_eq!(unit.generation(), written);
        let promoted = promote(lab, &unit);
        assert!(
            promoted == written || !is_recorded && promoted == 1,
            "the replica has generation {promoted}"
        );
    });
}

#[stead_test(engine, long)]
fn steps_of_a_replication_on_btrfs() {
    replication_rows("cr-rep-btrfs", BTRFS);
}

#[stead_test(engine, long)]
fn steps_of_a_replication_on_dir() {
    replication_rows("cr-rep-dir", DIR);
}

fn promotion_rows(name: &'static str, pool: &'static str) {
    // The source has no power already, until it returns for the last step.
    let steps = [&PROMOTION[..], &["diverged-renamed"]].concat();
    rows(name, &steps, &[Fault::KillCommand, Fault::CutTarget], |lab, step, fault| {
        let unit = Unit::start(lab, pool);
        lab.fleet_ok(&["replicate"]);
        let lost = unit.write();
        lab.f.cut_power(SOURCE);
        lab.await_offline(SOURCE);
        let failover = ["failover", SOURCE, "--fence", "true"];
        if PROMOTION.contains(&step) {
            Running::held_at(lab, &failover, step, 1).inject(fault, &[SOURCE]);
        }
        lab.rerun(|| lab.f.run_fleet(&failover));
        await_start(&unit);
        assert_eq!(unit.generation(), 1);
        let written = unit.write();
        lab.f.w.ok(&["node", "start", name, SOURCE]);
        lab.await_members(&[]);
        if !PROMOTION.contains(&step) {
            let fault = if fault == Fault::CutTarget { Fault::CutSource } else { fault };
            Running::held_at(lab, &["restore", SOURCE], step, 1).inject(fault, &[]);
        }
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
        lab.fleet_ok(&["replicate"]);
    });
}

#[stead_test(engine, long)]
fn steps_of_a_promotion_on_btrfs() {
    promotion_rows("cr-pro-btrfs", BTRFS);
}

#[stead_test(engine, long)]
fn steps_of_a_promotion_on_dir() {
    promotion_rows("cr-pro-dir", DIR);
}

fn backup_rows(name: &'static str, pool: &'static str) {
    let steps = [&BACKUP[..], &RESTORE, &["trial-started"]].concat();
    rows(name, &steps, &[Fault::KillCommand, Fault::CutSource], |lab, step, fault| {
        let unit = Unit::start(lab, pool);
        let (name, repository) = (unit.name(), lab.repository());
        run(&lab.f, &format!("config unset {name} user.stead.replica"));
        let interrupt = |command: &[&str], steps: &[&str]| {
            let command = [command, &repository.each_ref().map(String::as_str)].concat();
            let is_done =
                steps.contains(&step) && Running::held_at(lab, &command, step, 1).inject(fault, &[]);
            // A snapshot that exists is complete.
            if BACKUP.contains(&step) && lab.snapshot_count() > 0 {
                lab.restic(&format!(
                    "dump --no-lock latest /default.{name}.tar | tar -t | grep volume-1.tar"
                ));
                assert_eq!(
                    lab.restic(&format!(
                        "dump --no-lock latest /default.{name}.tar | tail -c 2048 | tr -d '\\0'"
                    )),
                    ""
                );
            }
            if !is_done {
                lab.rerun(|| lab.f.run_fleet(&command));
            }
        };
        let _ = std::fs::remove_dir_all(&repository[1]);
        interrupt(&["backup-instances", name, "--init"], &BACKUP);
        await_start(&unit);
        if step == "trial-started" {
            interrupt(&["restore-instances", name, "--trial", "--to", SOURCE], &[step]);
        }
        lab.f.delete(name);
        run(&lab.f, &format!("storage volume delete {pool} {name}-data --target {SOURCE}"));
        lab.sync(SOURCE);
        interrupt(&["restore-instances", "--all", "--to", SOURCE], &RESTORE);
        run(&lab.f, &format!("start {name}"));
        assert_eq!((unit.generation(), lab.f.instances().len()), (1, 1));
    });
}

#[stead_test(engine, long, programs("restic"))]
fn steps_of_a_backup_and_a_restore_on_btrfs() {
    backup_rows("cr-bak-btrfs", BTRFS);
}

#[stead_test(engine, long, programs("restic"))]
fn steps_of_a_backup_and_a_restore_on_dir() {
    backup_rows("cr-bak-dir", DIR);
}
