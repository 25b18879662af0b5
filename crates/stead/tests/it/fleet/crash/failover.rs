//! The steps of a failover, and the failover of a member that dies during a move.
//!
//! The engine is real, but `rbd.sh` takes the place of Ceph, so these tests say nothing about Ceph. `fleet::storage` has
//! a failover on the real one.

use super::{
    super::client::run,
    Fault, Lab, Matrix, SOURCE, TARGET, advice,
    command::Running,
    guest::Guest,
    lab::{MEMBERS, RECOVERY_TIMEOUT},
    moves::{drain, recover},
};
use crate::{common::World, fleet::Fleet};
use std::{fs, path::Path, time::Duration};
use stead_testkit::{stead_test, wait::within};

const STEPS: [&str; 4] = ["failover-fenced", "failover-recorded", "failover-relocated", "failover-started"];
const POOL: &str = "shared";

/// `images` is the directory with the volumes, which all members mount.
fn up(name: &'static str, images: &Path) -> Lab {
    let w = World::new(&["incus-node"]);
    fs::read_dir(images).unwrap().flatten().for_each(|old| fs::remove_file(old.path()).unwrap());
    let images = images.display();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/fleet/crash/rbd.sh");
    let file = format!(
        "name: {name}\nimage: incus-node\nnodes: 3\nnetworks: [{{name: lan, ipv4: 10.61.0.0/24}}]\n\
         machine: {{backend: namespace, disks: [{{name: data, size: 1GiB, role: data}}]}}\n\
         mounts:\n- {{source: {images}, target: /images}}\n\
         - {{source: {script}, target: /usr/sbin/rbd, read_only: true}}\n\
         - {{source: {script}, target: /usr/sbin/ceph, read_only: true}}\n"
    );
    let lab = Lab::new(Fleet::from_file(w, name, &file));
    for member in MEMBERS {
        run(&lab.f, &format!("storage create {POOL} ceph source={POOL} --target {member}"));
    }
    run(&lab.f, &format!("storage create {POOL} ceph volume.size=64MiB"));
    lab.sync_members();
    lab
}

fn kill_member(lab: &Lab, member: &str) {
    lab.f.cut_power(member);
    within(RECOVERY_TIMEOUT, "the member is offline", || {
        lab.f.runtime.block_on(lab.f.client.member(member)).is_ok_and(|found| found.value.status == "Offline")
    });
}

/// Reruns the failover until it succeeds, which must mean that the guest runs. Then brings the member back.
fn fail_over_and_restore(lab: &Lab, dead: &str, guest: Guest<'_>) {
    within(RECOVERY_TIMEOUT / 4, "the failover succeeds", || {
        lab.f.run_fleet(&["failover", dead, "--fence", "true"]).code == 0
    });
    // After a power cut, the engine itself starts the instances that were running.
    within(RECOVERY_TIMEOUT / 10, "the guest runs after the failover", || guest.copies_running() > 0);
    guest.assert_sound("after the failover");
    guest.write();
    lab.f.w.ok(&["node", "start", lab.f.name, dead]);
    lab.await_members(&[]);
    let guests = [guest];
    advice::recover(lab, &["restore", dead], &guests);
    advice::finish(lab, &guests);
}

#[stead_test(engine, long)]
fn steps_of_a_failover() {
    let images = tempfile::tempdir().unwrap();
    let mut matrix = Matrix::new(|| up("cr-failover", images.path()));
    for step in STEPS {
        // The source has no power already.
        for fault in [Fault::KillCommand, Fault::CutTarget, Fault::CutAll] {
            matrix.cell(&format!("{step}, {fault:?}"), |lab| {
                let guest = Guest::start(lab, POOL, 0, &[]);
                kill_member(lab, SOURCE);
                let running = Running::held_at(lab, &["failover", SOURCE, "--fence", "true"], step, 1);
                guest.write();
                running.inject(fault, &[SOURCE]);
                fail_over_and_restore(lab, SOURCE, guest);
            });
        }
    }
    matrix.end();
}

#[stead_test(engine, long)]
fn steps_of_a_move_on_shared_storage() {
    let images = tempfile::tempdir().unwrap();
    let mut matrix = Matrix::new(|| up("cr-shared", images.path()));
    matrix.cell("move-transferred, CutTarget", |lab| {
        let guests = [Guest::start(lab, POOL, 0, &[])];
        let running = Running::held_at(lab, &["rebalance", "--policy", &drain(lab)], "move-transferred", 1);
        running.inject(Fault::CutTarget, &[]);
        recover(lab, &guests);
    });
    matrix.end();
}

#[stead_test(engine, long)]
fn failover_after_an_interrupted_move() {
    let images = tempfile::tempdir().unwrap();
    let mut matrix = Matrix::new(|| up("cr-halfway", images.path()));
    matrix.cell("the source dies while it unmaps the volume", |lab| {
        let guest = Guest::start(lab, POOL, 0, &[]);
        let hold = images.path().join("hold");
        let held = hold.with_file_name("held");
        fs::write(&hold, "").unwrap();
        let running = Running::until_reached(lab, &["evacuate", SOURCE], None, |running| {
            running.poll(Duration::from_millis(20), || held.exists())
        });
        drop(running);
        kill_member(lab, SOURCE);
        fs::remove_file(hold).unwrap();
        fail_over_and_restore(lab, SOURCE, guest);
    });
    for (step, dead) in [("move-stopped", SOURCE), ("move-transferred", TARGET)] {
        matrix.cell(&format!("{step}, {dead} dies"), |lab| {
            let guest = Guest::start(lab, POOL, 0, &[]);
            drop(Running::held_at(lab, &["rebalance", "--policy", &drain(lab)], step, 1));
            kill_member(lab, dead);
            fail_over_and_restore(lab, dead, guest);
        });
    }
    matrix.end();
}
