//! Kills Stead while it injects or heals faults.

use super::{HOLD, Lab, PERSISTENT};
use crate::common::{World, eventually, faults::kill_after};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{fs, time::Instant};
use stead_testkit::{needs::repetitions, random::Random, stead_test};

/// A fault's options, and a test that passes only if it has no effect.
type Case = (&'static str, fn(Lab) -> bool);

const CASES: [Case; 7] = [
    ("--node node2 --power-cut", |lab| lab.pings("node1", "node2")),
    ("--node node2 --lose", |lab| lab.pings("node1", "node2")),
    ("--node node2 --pause", |lab| lab.pings("node1", "node2")),
    ("--partition node2", |lab| lab.pings("node1", "node2")),
    ("--link node2:lan --no-carrier", |lab| lab.pings("node1", "node2")),
    ("--node node2 --service hold --kill --for 1h", |lab| lab.connects("node1", "node2", 7000)),
    ("--node node2 --disk data --full", |lab| lab.try_sh("node2", "head -c 1M /dev/zero >/root/f").code == 0),
];

fn kill_supervisor(lab: Lab) {
    let state = fs::read(lab.w.state.join("clusters").join(lab.name).join("network/state.json")).unwrap();
    let pid = serde_json::from_slice::<Value>(&state).unwrap()["supervisor_pid"].as_i64().unwrap();
    kill_process(Pid::from_raw(pid as i32).unwrap(), Signal::KILL).unwrap();
    eventually("the supervisor has exited", || lab.w.stead(&["net", "status", lab.name]).code != 0);
}

#[stead_test(host, programs("nft", "mkfs.ext4"), soak)]
fn a_fault_with_an_effect_is_listed_and_healed_after_a_kill() {
    let w = World::new(&["base"]);
    let file =
        format!("image: base\nnodes: 2\nmachine: {{backend: namespace, {PERSISTENT}}}\nservices: [{HOLD}]\n");
    let lab = Lab::up(&w, "t-fkills", &file);
    let mut random = Random::new();
    for (options, is_healthy) in CASES {
        let fault = Vec::from_iter(["fault", lab.name].into_iter().chain(options.split(' ')));
        let heal = ["heal", lab.name];
        let time = |command: &[&str]| {
            let began = Instant::now();
            w.ok(command);
            began.elapsed()
        };
        let injecting = time(&fault);
        assert!(!is_healthy(lab), "{options} has no effect");
        let healing = time(&heal);
        for round in 0..repetitions(4, 40) {
            eventually(&format!("{options} is healed"), || is_healthy(lab));
            let share = random.below(1000) as f64 / 1000.0;
            if round % 2 == 0 {
                kill_after(&w, &fault, injecting.mul_f64(share));
            } else {
                w.ok(&fault);
                kill_after(&w, &heal, healing.mul_f64(share));
            }
            if random.below(3) == 0 {
                kill_supervisor(lab);
            }
            // A node or service that has been healed needs a moment to start.
            eventually(&format!("{options} is listed or has no effect"), || {
                !lab.faults().is_empty() || is_healthy(lab)
            });
            lab.heal();
        }
        eventually(&format!("{options} is healed"), || {
            is_healthy(lab) && lab.try_sh("node2", "true").code == 0
        });
    }
    w.down(lab.name);
}
