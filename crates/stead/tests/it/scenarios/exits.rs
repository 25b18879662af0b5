//! Tests that a run reports the exits of real instances and pods, except those that its faults caused.

use super::Bench;
use crate::common::World;
use serde_json::{Value, json};
use stead_testkit::stead_test;

/// Runs a scenario that must fail for an exit, and returns the summary of that check.
fn summary(bench: &Bench, text: &str) -> String {
    let found = bench.test(text, &["--no-shrink"], 1);
    let findings = found["runs"][0]["findings"].as_array().unwrap();
    let failed: Vec<&Value> = findings.iter().filter(|one| one["verdict"] != "passed").collect();
    assert!(failed.len() == 1 && failed[0]["check"] == "fail_on_exit", "{found:#}");
    failed[0]["summary"].as_str().unwrap().to_owned()
}

fn instances(image: &str, client: &str) {
    let bench = Bench { w: World::new(&[image, "debian-12"]) };
    let machine = "{backend: namespace, disks: [{name: data, size: 2GiB, role: data}]}";
    bench.w.file("cluster", &format!("name: exits\nimage: {image}\nnodes: 1\nmachine: {machine}\n"));
    let shown: Value = serde_json::from_str(&bench.w.ok(&["image", "show", "debian-12", "--json"])).unwrap();
    let copy =
        |part: &str| format!("stead node cp {} $STEAD_CLUSTER/node1:/run/{part}", shown["paths"][part]);
    let create = format!(
        "{client} image import /run/metadata /run/rootfs --alias debian && for name in killed crashes; do \
         {client} init debian $name -c 'raw.lxc=lxc.init.cmd=/usr/bin/perl /init.pl' </dev/null && \
         echo '$| = 1; sleep 1 until -e \"/crash\"; print \"last words\\n\"; unpack \"p\", pack \"Q\", 8' | \
         {client} file push - $name/init.pl || exit; done; {client} start killed crashes"
    );
    let crash = format!("{client} exec crashes -- touch /crash; echo node1");
    let scenario = json!({
        "setup": [{"run": copy("metadata")}, {"run": copy("rootfs")}, {"node": "node1", "run": create}],
        "workload": [{"tcp": "node1:8443"}],
        // The command of a target is a way to act during the run.
        "targets": {"host": {"node": "node1", "run": format!("until {client} exec killed true && {client} exec crashes true; do sleep 1; done; {crash}")}},
        "faults": [{"at": "1s", "for": "1s", "node": "host", "cpu": "100%"}, {"at": "3s", "instance": "killed", "kill": true}],
        "duration": "6s",
        "checks": {"recovers_within": "5min"},
    });
    let keys = scenario.as_object().unwrap().iter().map(|(key, value)| format!("{key}: {value}\n"));
    let summary = summary(&bench, &keys.collect::<String>());
    assert!(summary.starts_with("1 exit that no fault forced"), "{summary}");
    assert!(summary.contains("instance crashes on node1 ended with a segmentation fault"), "{summary}");
    assert!(summary.contains("last words"), "{summary}");
}

#[stead_test(engine)]
fn a_crash_of_an_incus_instance_fails_the_run() {
    instances("incus-node", "incus");
}

#[stead_test(engine, long)]
fn a_crash_of_an_lxd_instance_fails_the_run() {
    instances("lxd-node", "lxc");
}

#[stead_test(engine, uses(Kubernetes), long)]
fn a_crash_of_a_pod_fails_the_run() {
    let bench = Bench { w: World::new(&["kubernetes-node"]) };
    let machine = "{backend: namespace, disks: [{name: data, size: 4GiB, role: data}]}";
    bench.w.file("cluster", &format!("name: exits\nimage: kubernetes-node\nnodes: 1\nmachine: {machine}\n"));
    let text = r#"
workload: [{tcp: 'node1:10250'}]
targets:
  host:
    node: node1
    run: |
      export KUBECONFIG=/etc/kubernetes/admin.conf
      pod() { kubectl run $1 --image=localhost/toolbox:1 --restart=Never -- sh -c "$2" >&2; }
      pod killed 'sleep 9999'; pod job 'true'; pod crashes 'echo "panic: last words"; exit 2'
      kubectl wait --timeout=4m --for=condition=Ready pod/killed >&2
      kubectl wait --timeout=4m --for=jsonpath={.status.phase}=Succeeded pod/job >&2
      kubectl wait --timeout=4m --for=jsonpath={.status.phase}=Failed pod/crashes >&2
      echo node1
faults: [{at: 1s, for: 1s, node: host, cpu: 100%}, {at: 3s, pod: killed, kill: true}]
duration: 8s
checks: {recovers_within: 5min}"#;
    let summary = summary(&bench, text);
    assert!(summary.contains("pod default/crashes on node1 ended with a panic (exit 2)"), "{summary}");
    assert!(summary.contains("last words") && summary.contains("pod default/job on node1 ended with exit 0"));
    assert!(!summary.contains("killed"), "{summary}");
}
