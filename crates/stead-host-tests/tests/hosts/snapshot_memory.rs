//! Tests `stead snapshot create --memory` with KVM.

use stead_host_tests::{CLOCK_TOLERANCE_S, Guest, Host, Login};
use stead_testkit::{parts::Parts, stead_test};

/// node2 counts the lines that node1 sends on one connection. Both only sleep once it has broken.
const CLUSTER: &str = r#"
name: mem
image: base
nodes: 2
machine: {MACHINE, cpus: 1, memory: 256MiB, persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}
services:
  - name: stream
    command: [perl, -MIO::Socket::INET, -e, '$SIG{PIPE} = "IGNORE";
      if (`hostname` =~ /2/) {
        $c = IO::Socket::INET->new(LocalPort => 7000, Listen => 1)->accept;
        while (<$c>) { open $f, ">>", "/run/count"; print $f "x"; close $f }
      } else {
        sleep 1 until $c = IO::Socket::INET->new("node2:7000");
        sleep 1 while print $c "\n";
      } sleep']
"#;
/// A guest script that waits until the connection carries data.
const STREAMS: &str =
    "rm -f /run/count; for _ in {1..120}; do [ -e /run/count ] && exit; sleep 1; done; exit 1";
const RANDOM: &str = "od -An -tx1 -N16 /dev/urandom";
const ROOT_CLUSTERS: &str = "/var/lib/stead/clusters";
const USER_CLUSTERS: &str = "~/.local/state/stead/clusters";

/// Writes a note to the memory and to the disk.
fn write_notes(guest: &Guest<'_>, text: &str) {
    guest.run(&format!("echo {text} | tee /run/note /root/note; sync"));
}

#[track_caller]
fn assert_resumed(guest: &Guest<'_>, text: &str) {
    guest.assert_right_time();
    let notes =
        guest.run(&format!("cat /run/note; dd if=/root/note iflag=direct bs=4k status=none; {STREAMS}"));
    assert_eq!(notes, format!("{text}\n{text}"));
}

/// Checks a cluster with these `machine` keys, and leaves the cluster `copy` running.
fn check(parts: &mut Parts, login: Login<'_>, clusters: &str, machine: &str) {
    let [original, copy] = ["mem", "copy"].map(|cluster| Guest::node(login, cluster, "node2"));
    let saved = format!("{clusters}/.snapshots/host-test-warm/nodes");
    login.write("mem.yaml", &CLUSTER.replace("MACHINE", machine));
    login.run(&format!(
        "stead up mem.yaml; jq -e '.accelerator == \"kvm\"' {clusters}/mem/nodes/node2/machine.json"
    ));
    original.run(STREAMS);
    write_notes(&original, "saved");
    assert!(!login.run("stead snapshot create mem host-test-warm --memory 2>&1").contains("warning"));
    let mut random = None;

    parts.run("the nodes continue after a snapshot, also a killed one", || {
        assert_resumed(&original, "saved");
        login.run(&format!(
            "stead snapshot create mem host-test-killed --memory &
            cd {clusters}/mem/nodes/node2
            until [ -s suspended.new ] || [ -e run/memory ]; do kill -0 $!; sleep 0.05; done
            kill -KILL $!"
        ));
        original.wait("true");
        assert_resumed(&original, "saved");
    });
    parts.run("a reset undoes later writes, and keeps the connection", || {
        write_notes(&original, "later");
        // A clock that has stayed at the snapshot's time must be outside the tolerance.
        login.run(&format!("sleep {CLOCK_TOLERANCE_S}; stead snapshot restore mem host-test-warm"));
        random = Some(original.run(RANDOM));
        assert_resumed(&original, "saved");
    });
    // The host runs only two guests at a time.
    login.run("stead down mem --keep-disks");
    let checksums = format!("cksum {clusters}/mem/nodes/node2/disks/* {saved}/node2/{{disks,memory}}/*");
    let before = login.run(&checksums);

    parts.run("a copy resumes with other random bytes", || {
        login.run("stead create copy --from-snapshot host-test-warm");
        assert_ne!(copy.run(RANDOM), random.take().expect("the bytes after the reset"));
        assert_resumed(&copy, "saved");
    });
    parts.run("a copy maps the saved memory, which is sparse", || {
        login.run(&format!(
            "read -r inode blocks size < <(stat -c '%i %b %s' {saved}/node2/memory/*memory)
            grep \"rw-p .* $inode \" /proc/$(jq .machine_pid {clusters}/copy/nodes/node2/state.json)/maps
            ((blocks * 512 < size))"
        ));
    });
    parts.run("a snapshot of a copy resumes", || {
        write_notes(&copy, "copied");
        login.run("stead snapshot create copy host-test-second --memory; stead snapshot restore copy host-test-second");
        assert_resumed(&copy, "copied");
    });
    parts.run("a copy changes neither the original's disks nor the snapshot", || {
        assert_eq!(login.run(&checksums), before);
    });
}

#[stead_test(hosts)]
fn qemu_nodes_resume() {
    let (host, mut parts) = (Host::fresh(), Parts::new());
    check(&mut parts, host.root(), ROOT_CLUSTERS, "backend: qemu");
    parts.end();
}

#[stead_test(hosts)]
fn rootless_firecracker_forks_resume() {
    let (host, mut parts) = (Host::fresh(), Parts::new());
    host.require_programs(&["firecracker"]);
    check(&mut parts, host.user(), USER_CLUSTERS, "backend: firecracker, fork: true");
    parts.end();
}

#[stead_test(hosts)]
fn firecracker_nodes_resume_on_xfs() {
    let (host, mut parts) = (Host::disposable(), Parts::new());
    host.require_programs(&["firecracker"]);
    let root = host.root();
    root.run(&format!("truncate -s 8G xfs.img; mkfs.xfs -q xfs.img; mount --mkdir xfs.img {ROOT_CLUSTERS}"));
    check(&mut parts, root, ROOT_CLUSTERS, "backend: firecracker, fork: false");
    let node = format!("{ROOT_CLUSTERS}/copy/nodes/node2");
    parts.run("a copy shares disk blocks", || {
        root.run(&format!("filefrag -v {node}/disks/data.raw | grep -c shared"));
    });
    parts.run("a node that dies fails the snapshot, and the other continues", || {
        let script = format!(
            "vmm=$(jq .machine_pid {node}/state.json)
            stead snapshot create copy cut --memory &
            until [ -e {node}/run/suspending ] || ! kill -0 $!; do sleep 0.05; done
            kill -KILL $vmm
            wait $!"
        );
        assert!(root.fails(1, &script).contains("stead status copy"));
        Guest::node(root, "copy", "node1").assert_right_time();
    });
    parts.run("up boots a node whose memory cannot be loaded", || {
        root.run(&format!(
            "shred --exact -n 1 {ROOT_CLUSTERS}/.snapshots/host-test-second/nodes/node2/memory/snapshot"
        ));
        assert!(root.fails(1, "stead snapshot restore copy host-test-second").contains("run `stead up`"));
        root.run("stead up copy");
        assert_eq!(Guest::node(root, "copy", "node2").run("test ! -e /run/note; cat /root/note"), "copied");
    });
    parts.end();
}
