//! Tests `stead snapshot create --memory`.

use crate::common::{World, eventually, faults::kill_after};
use std::{
    fs,
    os::unix::fs::MetadataExt,
    time::{Duration, Instant, SystemTime},
};
use stead_testkit::{image, needs::repetitions, parts::Parts, stead_test};

/// node2 counts the lines that node1 sends on one connection. Both only sleep once it has broken.
const CLUSTER: &str = r#"
name: t-mem
image: base
nodes: 2
overlays: [overlay]
machine: {backend: qemu, cpus: 1, memory: 384MiB, persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}
services:
  - name: stream
    command: [perl, -MIO::Socket::INET, -e, '$SIG{PIPE} = "IGNORE";
      if (`hostname` =~ /2/) {
        $c = IO::Socket::INET->new(LocalPort => 7000, Listen => 1)->accept;
        while (<$c>) { open $f, ">>", "/run/count"; print $f "x"; close $f }
      } else {
        sleep 1 until $c = IO::Socket::INET->new("node2:7000");
        select undef, undef, undef, 0.2 while print $c "\n";
      } sleep']
"#;

fn sh(w: &World, cluster: &str, script: &str) -> String {
    w.exec(cluster, "node2", &["sh", "-ec", script]).trim().to_owned()
}

fn assert_streams(w: &World, cluster: &str) {
    let count = || sh(w, cluster, "cat /run/count | wc -c");
    let before = count();
    eventually("the connection carries data", || count() != before);
}

fn now() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs()
}

#[stead_test(vm, programs("qemu-system-x86_64"), soak)]
fn nodes_resume_with_their_memory_disks_and_connections() {
    let w = World::new(&["base"]);
    fs::create_dir(w.state.join("overlay")).unwrap();
    fs::write(w.state.join("overlay/mark"), "first").unwrap();
    w.ok(&["up", &w.file("cluster", CLUSTER)]);
    assert_streams(&w, "t-mem");
    let write =
        |cluster, text: &str| sh(&w, cluster, &format!("echo {text} | tee /run/note /root/note; sync"));
    let notes = |cluster| sh(&w, cluster, "echo 1 >/proc/sys/vm/drop_caches; cat /run/note /root/note");
    write("t-mem", "saved");
    let began = Instant::now();
    let taken = w.stead(&["snapshot", "create", "t-mem", "warm", "--memory"]);
    let duration = began.elapsed();
    assert!(taken.code == 0 && !taken.stderr.contains("warning"), "{taken:?}");
    write("t-mem", "later");
    let mut parts = Parts::new();

    parts.run("a killed snapshot lets the nodes continue", || {
        let rounds = repetitions(3, 20);
        for round in 1..=rounds {
            let name = format!("killed{round}");
            kill_after(
                &w,
                &["snapshot", "create", "t-mem", &name, "--memory"],
                duration * round / (rounds + 1),
            );
            eventually("node2 answers", || w.stead(&["exec", "t-mem", "node2", "--", "true"]).code == 0);
            assert_streams(&w, "t-mem");
            w.stead(&["snapshot", "rm", &name]);
        }
    });
    parts.run("a copy is independent and shares the memory", || {
        w.ok(&["create", "t-mem-a", "--from-snapshot", "warm"]);
        assert_eq!([notes("t-mem-a"), notes("t-mem")], ["saved\nsaved", "later\nlater"]);
        assert_streams(&w, "t-mem-a");
        assert!(sh(&w, "t-mem-a", "getent hosts node1.t-mem.internal").contains("node1"));
        assert!(w.ok(&["up", "t-mem-a", "--dry-run"]).contains("nothing to do"));
        let saved = w.state.join("clusters/.snapshots/warm/nodes/node2/memory/suspended.memory");
        let running = stead_machine::supervise::observe(&w.state.join("clusters/t-mem-a/nodes/node2"));
        let maps =
            fs::read_to_string(format!("/proc/{}/maps", running.unwrap().machine_pid.unwrap())).unwrap();
        let inode = format!(" {} ", saved.metadata().unwrap().ino());
        assert!(maps.lines().any(|line| line.contains(&inode) && line.contains("rw-p")), "{maps}");
        write("t-mem-a", "copied");
        w.down("t-mem-a");
    });
    parts.run("a reset returns to the saved state with the current time", || {
        w.ok(&["snapshot", "restore", "t-mem", "warm"]);
        let before = now();
        let clock: u64 = sh(&w, "t-mem", "date +%s").parse().unwrap();
        assert!((before - 2..=now() + 1).contains(&clock), "{clock} at {before}");
        assert_eq!(notes("t-mem"), "saved\nsaved");
        assert_streams(&w, "t-mem");
    });
    parts.run("faults and new keys are refused", || {
        for fault in ["--node node1 --service stream --pause", "--link node1:lan --no-carrier"] {
            w.ok(&Vec::from_iter(["fault", "t-mem"].into_iter().chain(fault.split(' '))));
            let faulty = w.stead(&["snapshot", "create", "t-mem", "other", "--memory"]);
            assert!(faulty.code == 2 && faulty.stderr.contains("stead heal t-mem"), "{faulty:?}");
            w.ok(&["heal", "t-mem"]);
        }
        let rotated = w.stead(&["snapshot", "restore", "t-mem", "warm", "--rotate-keys"]);
        assert!(rotated.code == 2 && rotated.stderr.contains("keys in memory"), "{rotated:?}");
    });
    parts.run("a damaged CA is found before the reset", || {
        let file = w.state.join("clusters/.snapshots/warm/pki/ca.key");
        let key = fs::read(&file).unwrap();
        fs::write(&file, &key[..10]).unwrap();
        let refused = w.stead(&["snapshot", "restore", "t-mem", "warm"]);
        fs::write(&file, key).unwrap();
        assert!(refused.code == 2 && refused.stderr.contains("not a valid CA"), "{refused:?}");
        assert_eq!(notes("t-mem"), "saved\nsaved");
    });
    parts.run("up boots a node whose memory cannot be loaded", || {
        let saved = w.state.join("clusters/.snapshots/warm/nodes/node2/memory/suspended.type");
        fs::write(&saved, fs::read_to_string(&saved).unwrap().replace('.', "x")).unwrap();
        assert_eq!(w.stead(&["snapshot", "restore", "t-mem", "warm"]).code, 1);
        w.ok(&["up", "t-mem"]);
        assert_eq!(sh(&w, "t-mem", "test ! -e /run/note; cat /root/note"), "saved");
    });
    parts.run("nodes with another overlay boot from their disks", || {
        fs::write(w.state.join("clusters/.snapshots/warm/files/overlay/mark"), "second").unwrap();
        let restored = w.stead(&["snapshot", "restore", "t-mem", "warm"]);
        assert!(restored.code == 0 && restored.stderr.contains("boots from its disks"), "{restored:?}");
        assert_eq!(sh(&w, "t-mem", "test ! -e /run/note; cat /root/note /mark"), "saved\nsecond");
    });
    parts.end();
    w.down("t-mem");
}

#[stead_test(vm, programs("qemu-system-x86_64", "busybox"), alone, long)]
fn incus_members_resume_online_with_their_instances() {
    let w = World::new(&["incus-node"]);
    w.ok(&["create", "t-memi", "--backend", "qemu", "--nodes", "2", "--memory", "1GiB", "--no-internet"]);
    let files = image::tiny(&w.state, "memory").unwrap();
    for (file, copy) in [(&files.metadata, "metadata"), (&files.rootfs, "rootfs")] {
        w.ok(&["node", "cp", file.to_str().unwrap(), &format!("t-memi/node2:/tmp/{copy}")]);
    }
    sh(
        &w,
        "t-memi",
        "incus image import /tmp/metadata /tmp/rootfs --alias tiny; incus launch tiny web --target node1",
    );
    // node2 forwards these requests, which needs a member that is online.
    let identity =
        "incus list --columns np --format csv; incus exec web -- cat /proc/sys/kernel/random/boot_id";
    let before = sh(&w, "t-memi", identity);
    w.ok(&["snapshot", "create", "t-memi", "warm", "--memory"]);
    w.down("t-memi");
    // The saved heartbeats expire after 20 seconds.
    std::thread::sleep(Duration::from_secs(25));
    println!("{}", w.ok(&["create", "t-memi-a", "--from-snapshot", "warm"]));
    assert_eq!(sh(&w, "t-memi-a", identity), before);
    w.down("t-memi-a");
}

#[stead_test(vm, programs("qemu-system-x86_64"), alone, long)]
fn kubernetes_resumes_with_its_pods() {
    let w = World::new(&["kubernetes-node"]);
    w.ok(&[
        "create",
        "t-memk",
        "--engine",
        "kubernetes",
        "--backend",
        "qemu",
        "--nodes",
        "1",
        "--no-internet",
    ]);
    let run = |cluster, script: &str| w.exec(cluster, "node1", &["sh", "-ec", script]);
    run(
        "t-memk",
        "kubectl create deployment web --image localhost/toolbox:1; kubectl expose deployment web --port 8080",
    );
    w.ok(&["cluster", "wait", "t-memk", "--timeout", "10min"]);
    // A restarted container would lose this file.
    run("t-memk", "kubectl exec deploy/web -- sh -c 'echo saved >/tmp/note'");
    w.ok(&["snapshot", "create", "t-memk", "warm", "--memory"]);
    w.down("t-memk");
    // The node's lease expires after 40 seconds, and the controllers' leases earlier.
    std::thread::sleep(Duration::from_secs(55));
    println!("{}", w.ok(&["create", "t-memk-a", "--from-snapshot", "warm"]));
    let answer =
        run("t-memk-a", "kubectl exec deploy/web -- sh -ec 'cat /tmp/note; wget -qO- -T60 http://web:8080'");
    assert!(answer.starts_with("saved\n") && answer.contains("web-"), "{answer}");
    // The controllers, the scheduler and the kubelet still act.
    run(
        "t-memk-a",
        "kubectl scale deployment web --replicas 2; kubectl rollout status deployment web --timeout 10m",
    );
    assert_eq!(run("t-memk-a", "kubectl get events --field-selector reason=NodeNotReady --output name"), "");
    w.down("t-memk-a");
}
