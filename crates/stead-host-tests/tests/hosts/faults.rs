//! The faults that depend on the host: on cgroup v2 in a systemd scope, on netem, and on KVM.

use stead_host_tests::{Guest, Host, Login};
use stead_testkit::{parts::Parts, stead_test};

const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";
/// Prints how many seconds 40 direct writes take.
const WRITE_TIME: &str =
    "TIMEFORMAT=%R; { time dd if=/dev/zero of=/root/direct bs=4k count=40 oflag=direct status=none; } 2>&1";
/// Prints how often a loop runs in two seconds.
const ROUNDS: &str = "end=$((${EPOCHREALTIME/./} + 2000000)); n=0
    while ((${EPOCHREALTIME/./} < end)); do ((++n)); done; echo $n";

fn inject_faults(host: &Host, login: Login, backend: &str) {
    host.share("tools/leftovers.sh");
    let disk = "disks: [{name: data, size: 256MiB, role: data}], persistent_root: true";
    let machine = format!("{{backend: {backend}, cpus: 1, memory: 256MiB, {disk}}}");
    login.write("lab.yaml", &format!("name: lab\nimage: base\nnodes: 2\nmachine: {machine}\n"));
    login.run("stead up lab.yaml");
    let [peer, node] = ["node1", "node2"].map(|name| Guest::node(login, "lab", name));
    let fault = |options: &str| login.run(&format!("stead fault lab {options}"));
    let heal = || login.run("stead heal lab");
    let number = |script: &str| node.run(script).parse::<f64>().unwrap();
    let mut parts = Parts::new();

    parts.run("a paused node is silent, and continues afterwards", || {
        let boot = node.run(BOOT_ID);
        fault("node2 --pause");
        peer.cannot_reach("node2");
        heal();
        assert_eq!(node.run(BOOT_ID), boot);
    });
    parts.run("a CPU limit", || {
        fault("node2 --cpu 10%");
        let slow = number(ROUNDS);
        heal();
        node.wait(&format!("(($({ROUNDS}) > 2 * {slow}))"));
    });
    parts.run("a slow disk", || {
        // With Firecracker, zeroing the inode tables takes thousands of operations.
        node.wait("! grep -qsx ext4lazyinit /proc/*/comm");
        fault("node2 --disk data --iops 5");
        let slow = number(WRITE_TIME);
        heal();
        assert!(slow > 4.0, "{slow}");
        node.wait(&format!("[[ $({WRITE_TIME}) = [0-3].* ]]"));
    });
    parts.run("a lossy link and a partition", || {
        for options in ["--link node2:lan --delay 10ms --loss 100%", "--partition node2"] {
            fault(options);
            peer.cannot_reach("node2");
            heal();
            peer.reaches("node2");
        }
    });
    parts.run("a power cut loses only unsynced writes", || {
        let write = node.command("cd /root; echo synced >safe; sync safe .; echo unsynced >loose");
        login.run(&format!("{write}; stead fault lab node2 --power-cut"));
        heal();
        assert_eq!(node.run("cat /root/safe /root/loose 2>/dev/null || true"), "synced");
    });
    parts.run("down leaves nothing of a node with faults", || {
        for options in ["--disk data --iops 2", "--cpu 5%", "--pause"] {
            fault(&format!("node2 {options}"));
        }
        login.run("stead down lab");
        host.root().wait(r#"bash "$SHARE/leftovers.sh""#);
    });
    parts.end();
}

#[stead_test(hosts)]
fn namespace_nodes_fail_with_cgroup_v2() {
    let host = Host::fresh();
    inject_faults(&host, host.root(), "namespace");
}

#[stead_test(hosts)]
fn rootless_vms_fail_with_kvm() {
    let host = Host::disposable();
    // Without lingering, the cluster stays in its login session, which has no delegated cgroups.
    host.root().run("loginctl enable-linger user");
    inject_faults(&host, host.user(), "qemu");
}

#[stead_test(hosts)]
fn firecracker_nodes_fail() {
    let host = Host::fresh();
    host.require_programs(&["firecracker"]);
    inject_faults(&host, host.root(), "firecracker");
}
