//! The steps of a move that has only the API. So has the command that recovers from it.

use super::{
    Fault, Lab, Matrix, TARGET, advice,
    command::Running,
    guest::Guest,
    lab::{BTRFS, DIR},
    moves::{AFTER_THE_SWAP, BEFORE_THE_SWAP, drain},
};
use stead_testkit::stead_test;

fn at_step(lab: &Lab, step: &str, fault: Fault, guests: &[Guest<'_>]) {
    let policy = drain(lab);
    let command = ["rebalance", "--policy", &policy, "--parallel", "2", "--socket"];
    let running = Running::held_at(lab, &[&command[..], &[&lab.socket()]].concat(), step, guests.len());
    guests.iter().for_each(Guest::write);
    running.inject(fault, &[]);
    advice::recover(lab, &[&command[..], &[&lab.socket()]].concat(), guests);
    for guest in guests {
        let now = guest.instance().unwrap();
        assert_eq!((now.location.as_str(), now.setting("boot.autostart")), (TARGET, Some("true")));
    }
    advice::finish(lab, guests);
}

/// One guest runs and the other is stopped. Both have a snapshot, so they are copied only once.
fn rows(name: &'static str, image: &str, [running, stopped]: [&'static str; 2], steps: &[&str]) {
    let mut matrix = Matrix::new(|| Lab::up(name, image));
    for step in steps {
        matrix.row(step, |lab, fault| {
            let start = |pool| Guest::start(lab, pool, 1, &[("boot.autostart", "true")]);
            let mut guests = vec![start(running)];
            if !["move-stopped", "move-started"].contains(step) {
                guests.push(start(stopped).stopped());
            }
            at_step(lab, step, fault, &guests);
        });
    }
    matrix.end();
}

#[stead_test(engine, long)]
fn steps_of_incus_before_the_swap() {
    rows("cr-api-copy", "incus-node", [DIR, BTRFS], &BEFORE_THE_SWAP[1..]);
}

#[stead_test(engine, long)]
fn steps_of_incus_after_the_swap() {
    rows("cr-api-swap", "incus-node", [DIR, BTRFS], &AFTER_THE_SWAP);
}

#[stead_test(engine, long)]
fn steps_of_lxd_before_the_swap() {
    rows("cr-lapi-copy", "lxd-node", [BTRFS, DIR], &BEFORE_THE_SWAP[1..]);
}

#[stead_test(engine, long)]
fn steps_of_lxd_after_the_swap() {
    rows("cr-lapi-swap", "lxd-node", [BTRFS, DIR], &AFTER_THE_SWAP);
}

#[stead_test(engine, long)]
fn steps_of_a_refreshed_copy() {
    let mut matrix = Matrix::new(|| Lab::up("cr-api", "incus-node"));
    for step in ["copy-refreshed", "copy-renamed", "copy-identified"] {
        matrix.cell(&format!("{step}, CutAll"), |lab| {
            at_step(lab, step, Fault::CutAll, &[Guest::start(lab, BTRFS, 0, &[("boot.autostart", "true")])]);
        });
    }
    matrix.end();
}
