//! `stead fleet` with an Incus virtual machine. It has an empty disk, so it runs only its firmware.

use stead_host_tests::{Guest, Host};
use stead_testkit::{parts::Parts, stead_test};

const CLUSTER: &str = "{name: vms, image: incus-full, nodes: 2, machine: {backend: namespace}}";

#[stead_test(hosts)]
fn a_virtual_machine_moves_stopped_and_live() {
    let host = Host::fresh();
    let (root, mut parts) = (host.root(), Parts::new());
    let node = Guest::node(root, "vms", "node1");
    root.write("vms.yaml", CLUSTER);
    root.run("modprobe vhost_vsock && stead up vms.yaml");
    // With the default UEFI firmware and SMM, the reference host's emulator aborts.
    node.run(
        "incus create vm --vm --empty --target node1 -d root,size=16MiB -d root,size.state=512MiB \
           -c limits.memory=256MiB -c migration.stateful=true -c security.secureboot=false \
           -c security.csm=true -c raw.qemu='-machine smm=off' </dev/null",
    );
    let evacuate = |member: &str| {
        let plan = root.json(&format!("stead fleet evacuate {member} --cluster vms --dry-run --json"));
        assert_eq!(plan["moves"][0]["downtime"], "none", "{plan}");
        root.run(&format!("stead fleet evacuate {member} --cluster vms"));
    };
    let place = || node.run("incus list vm -c Ls -f csv");
    parts.run("stopped", || {
        evacuate("node1");
        assert_eq!(place(), "node2,STOPPED");
        root.run("stead fleet restore node1 --cluster vms");
        assert_eq!(place(), "node1,STOPPED");
    });
    parts.run("live", || {
        node.run("incus start vm");
        evacuate("node1");
        assert_eq!(place(), "node2,RUNNING");
        // The firmware ignores the power button, so only a live migration can also bring it back.
        root.run("stead fleet restore node1 --cluster vms");
        assert_eq!(place(), "node1,RUNNING");
    });
    root.run("stead down vms");
    parts.end();
}
