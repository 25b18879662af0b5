//! The steps of the engine's move, with Stead's steps around it, and of copy and refresh.

use super::{
    Fault, Lab, Matrix, TARGET, advice,
    command::{ENGINE_STEPS, EngineStep, Running},
    guest::Guest,
    lab::{BTRFS, DIR},
};
use stead_testkit::stead_test;

const AROUND_THE_ENGINE: [&str; 7] = [
    "move-begun",
    "move-stopped",
    "move-kept",
    "move-transferred",
    "move-synced",
    "move-source-given-up",
    "move-started",
];
pub const BEFORE_THE_SWAP: [&str; 4] = ["copy-made", "move-stopped", "copy-refreshed", "copy-synced"];
pub const AFTER_THE_SWAP: [&str; 6] = [
    "copy-original-renamed",
    "copy-renamed",
    "copy-identified",
    "move-started",
    "copy-original-deleted",
    "copy-base-deleted",
];
/// Deleting this many takes long enough for the test to see it.
pub const SNAPSHOTS: usize = 3;

/// Returns a policy file that empties the source.
pub fn drain(lab: &Lab) -> String {
    lab.f.w.file("drain", "drain: [node2]\n")
}

/// Injects `fault` into a command that moves `guests`, and recovers.
fn interrupt(lab: &Lab, running: Running<'_>, fault: Fault, guests: &[Guest<'_>]) {
    running.inject(fault, &[]);
    recover(lab, guests);
}

pub fn recover(lab: &Lab, guests: &[Guest<'_>]) {
    advice::recover(lab, &["rebalance", "--policy", &drain(lab), "--parallel", "2"], guests);
    advice::finish(lab, guests);
}

fn at_step(lab: &Lab, step: &str, fault: Fault, guests: &[Guest<'_>]) {
    let running =
        Running::held_at(lab, &["rebalance", "--policy", &drain(lab), "--parallel", "2"], step, guests.len());
    guests.iter().for_each(Guest::write);
    interrupt(lab, running, fault, guests);
}

fn on_both_pools(lab: &Lab, step: &str, fault: Fault) {
    at_step(lab, step, fault, &[BTRFS, DIR].map(|pool| Guest::start(lab, pool, 1, &[])));
}

fn in_engine(lab: &Lab, step: EngineStep, fault: Fault, pool: &'static str) {
    let guest = Guest::start(lab, pool, SNAPSHOTS, &[]);
    let running = Running::held_in_engine(lab, &["rebalance", "--policy", &drain(lab)], &guest, step);
    interrupt(lab, running, fault, &[guest]);
}

fn engine_rows(name: &'static str, image: &str, pool: &'static str) {
    let mut matrix = Matrix::new(|| Lab::up(name, image));
    for step in ENGINE_STEPS {
        matrix.row(&format!("{step:?}"), |lab, fault| in_engine(lab, step, fault, pool));
    }
    matrix.end();
}

fn copy_rows(name: &'static str, steps: &[&str]) {
    let mut matrix = Matrix::new(|| Lab::up(name, "incus-node"));
    for step in steps {
        matrix.row(step, |lab, fault| at_step(lab, step, fault, &[Guest::start(lab, BTRFS, 0, &[])]));
    }
    matrix.end();
}

#[stead_test(engine)]
fn a_power_cut_after_the_engine_has_deleted_the_source_loses_nothing() {
    let lab = Lab::up("cr-gap", "incus-node");
    let guest = Guest::start(&lab, BTRFS, SNAPSHOTS, &[]);
    let running =
        Running::held_in_engine(&lab, &["rebalance", "--policy", &drain(&lab)], &guest, EngineStep::Done);
    assert!(guest.is_intact_at(TARGET, &guest.volume()));
    interrupt(&lab, running, Fault::CutAll, &[guest]);
    lab.f.w.down(lab.f.name);
}

/// The target boots with a damaged volume, and no command runs.
#[stead_test(engine, long)]
fn an_unproven_volume_does_not_start_by_itself() {
    let lab = Lab::up("cr-auto", "incus-node");
    let guest = Guest::start(&lab, DIR, 0, &[("boot.autostart", "true")]);
    guest.write_large();
    let command = ["rebalance", "--policy", &drain(&lab)];
    Running::held_in_engine(&lab, &command, &guest, EngineStep::Done).inject(Fault::CutAll, &[]);
    lab.sh(TARGET, "incus admin waitready");
    assert_eq!(guest.instance().unwrap().setting("boot.autostart"), Some("false"));
    assert_eq!(guest.copies_running(), 0);
    let guests = [guest];
    advice::recover(&lab, &command, &guests);
    assert_eq!(guests[0].instance().unwrap().setting("boot.autostart"), Some("true"));
    advice::finish(&lab, &guests);
    lab.f.w.down(lab.f.name);
}

#[stead_test(engine, long)]
fn steps_before_the_engine_move() {
    let mut matrix = Matrix::new(|| Lab::up("cr-before", "incus-node"));
    for step in &AROUND_THE_ENGINE[..3] {
        matrix.row(step, |lab, fault| on_both_pools(lab, step, fault));
    }
    matrix.end();
}

#[stead_test(engine, long)]
fn steps_after_the_engine_move() {
    let mut matrix = Matrix::new(|| Lab::up("cr-after", "incus-node"));
    for step in &AROUND_THE_ENGINE[3..] {
        matrix.row(step, |lab, fault| on_both_pools(lab, step, fault));
    }
    matrix.end();
}

#[stead_test(engine, long)]
fn steps_of_incus_on_btrfs() {
    engine_rows("cr-btrfs", "incus-node", BTRFS);
}

#[stead_test(engine, long)]
fn steps_of_incus_on_dir() {
    engine_rows("cr-dir", "incus-node", DIR);
}

/// LXD copies an instance under a temporary name, deletes the original, and renames the copy.
#[stead_test(engine, long)]
fn steps_of_lxd_on_btrfs() {
    engine_rows("cr-lxd-btrfs", "lxd-node", BTRFS);
}

#[stead_test(engine, long)]
fn steps_of_lxd_on_dir() {
    engine_rows("cr-lxd-dir", "lxd-node", DIR);
}

#[stead_test(engine, long)]
fn steps_of_a_copy_before_the_swap() {
    copy_rows("cr-copy", &BEFORE_THE_SWAP);
}

#[stead_test(engine, long)]
fn steps_of_a_copy_after_the_swap() {
    copy_rows("cr-swap", &AFTER_THE_SWAP);
}
