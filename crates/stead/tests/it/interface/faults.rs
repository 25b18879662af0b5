//! Checks the JSON keys of faults, test reports and snapshots with memory.

use super::scenario::Scenario;
use std::fs;
use stead_testkit::stead_test;

/// The workload reads a value that nobody wrote, so that the report has a failure.
pub const TEST: &str = r#"
cluster: cluster.yaml
workload:
  - run: |
      while sleep 0.5; do
        echo '{"type": "invoke", "f": "write", "key": "a", "value": 1}'; echo '{"type": "ok"}'
        echo '{"type": "invoke", "f": "read", "key": "a"}'; echo '{"type": "ok", "value": 2}'
      done
duration: 2s
faults: [{at: 500ms, for: 1s, partition: [[node1]]}]
checks: {linearizable: true, recovers_within: 30s}
"#;

pub const CLUSTER: &str = "image: base\nengine: none\nnodes: 3\nmachine: {backend: namespace}\n\
                           networks: [{name: lan, ipv4: 10.163.2.0/24, nat: false}]\n";

#[stead_test(host)]
fn json_keys_of_faults() {
    let mut run = Scenario::new(&["base"], "released-lab", CLUSTER);
    run.ok("up cluster.yaml");
    for command in [
        "cluster wait",
        "fault --node node2 --pause",
        "fault --node node3 --power-cut --for 1h",
        "fault --partition node1",
        "fault --link node1:lan --delay 1ms --at 1h --for 1s --every 1h",
        "status",
    ] {
        run.json(&format!("{command} --json"));
    }
    run.save_fixture_file("cluster-faults.json", "clusters/released-lab/faults.json");
    for command in ["heal", "node stop released-lab node3", "down released-lab"] {
        run.json(&format!("{command} --json"));
    }
    fs::write(run.world.state.join("test.yaml"), TEST).unwrap();
    run.json("test --dry-run --json");
    run.json("test --no-shrink --json");
    run.save_fixture_file("history.jsonl", "test.results/seed-1/history.jsonl");
    run.finish("faults");
}

#[stead_test(vm, programs("qemu-system-x86_64"), long)]
fn json_keys_of_saved_memory() {
    let file = "image: base\nengine: none\nnodes: 1\n\
                machine: {backend: qemu, cpus: 1, memory: 512MiB, disks: [{name: data, size: 128MiB, role: data}]}\n\
                networks: [{name: lan, ipv4: 10.163.3.0/24, nat: false}]\n";
    let mut run = Scenario::new(&["base"], "released-vm", file);
    run.ok("up cluster.yaml");
    run.json("snapshot create released-vm warm --memory --json");
    run.json("snapshot ls --json");
    run.save_fixture_file("cluster-snapshot.memory.json", "clusters/.snapshots/warm/snapshot.json");
    run.save_fixture_file("saved-node.json", "clusters/.snapshots/warm/nodes/node1/memory/booted.json");
    run.ok("down released-vm");
    run.finish("memory");
}
