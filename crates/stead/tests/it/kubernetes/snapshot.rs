//! Tests a snapshot of the disks of a control plane that has its own kernel.

use crate::common::World;
use stead_testkit::{
    stead_test,
    wait::{EMULATED, within},
};

const CLUSTER: &str = "t-kube-vm";

/// This is not a host test, because an idle control plane in a nested VM saturates the reference host.
#[stead_test(vm, programs("qemu-system-x86_64"), alone, long)]
fn kubernetes_runs_in_a_vm_and_returns_from_a_snapshot() {
    let w = World::new(&[super::IMAGE]);
    let service_answers = || {
        let request = "kubectl exec deploy/web -- wget -qO- -T60 http://web:8080";
        within(EMULATED, "the Service answers", || {
            w.stead(&["exec", "-T", CLUSTER, "node1", "--", "sh", "-c", request]).stdout.contains("web-")
        });
    };
    w.ok(&["create", CLUSTER, "--engine=kubernetes", "--backend=qemu", "--nodes=1", "--no-internet"]);
    let deploy = "kubectl create deployment web --image localhost/toolbox:1
                  kubectl expose deployment web --port 8080";
    w.exec(CLUSTER, "node1", &["sh", "-ec", deploy]);
    service_answers();
    w.ok(&["snapshot", "create", CLUSTER, "first", "--no-restart"]);
    w.down(CLUSTER);
    w.ok(&["snapshot", "restore", CLUSTER, "first"]);
    service_answers();
    w.down(CLUSTER);
}
