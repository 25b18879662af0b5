//! Faults of nodes, their services and their disks.

use super::{HOLD, Lab, PERSISTENT};
use crate::common::{World, eventually};
use serde_json::Value;
use std::time::{SystemTime, UNIX_EPOCH};
use stead_testkit::{
    parts::Parts,
    stead_test,
    wait::{EMULATED, within},
};

const HOLD_STATE: &str = "grep -h '(perl)' /proc/[0-9]*/stat 2>/dev/null | cut -d' ' -f1,3";
/// Prints how many seconds 30 direct writes take.
const WRITE_TIME: &str =
    "TIMEFORMAT=%R; { time dd if=/dev/zero of=/root/direct bs=4k count=30 oflag=direct status=none; } 2>&1";

fn file(machine: &str) -> String {
    format!("image: base\nnodes: 2\nmachine: {{{machine}, {PERSISTENT}}}\nservices: [{HOLD}]\n")
}

/// Runs the faults that every local backend has.
fn common_faults(lab: Lab, parts: &mut Parts) {
    let mut part = |name: &str, body: &dyn Fn()| {
        parts.run(name, body);
        lab.heal();
    };
    part("a paused node is silent, and continues afterwards", &|| {
        let boot = lab.boot_id("node2");
        let reply: Value = serde_json::from_str(&lab.ok("fault --node node2 --pause --json")).unwrap();
        assert!(reply["faults"][0]["kind"] == "pause" && reply["faults"][0]["state"] == "active", "{reply}");
        assert!(!lab.pings("node1", "node2") && !lab.connects("node1", "node2", 7000));
        let exec = lab.try_sh("node2", "true");
        assert!(exec.code != 0 && exec.stderr.contains("injected fault: paused"), "{exec:?}");
        lab.heal();
        eventually("node2 responds", || lab.pings("node1", "node2"));
        assert_eq!(lab.boot_id("node2"), boot);
    });
    part("a CPU limit", &|| {
        lab.ok("fault --node node2 --cpu 10%");
        // CPU time would not show the limit, because a guest counts the time in which its CPU did not run.
        let rounds = "end=$((${EPOCHREALTIME/./} + 2000000)); n=0; while ((${EPOCHREALTIME/./} < end)); do ((++n)); done; echo $n";
        let slow = lab.number("node2", rounds);
        lab.heal();
        eventually("node2 is faster", || lab.number("node2", rounds) > 2.0 * slow);
    });
    part("a service is paused, killed and kept dead", &|| {
        let before = lab.sh("node2", HOLD_STATE);
        lab.ok("fault --node node2 --service hold --pause");
        assert_eq!(lab.sh("node2", HOLD_STATE), before.replace('S', "T"));
        lab.heal();
        eventually("the service continues", || lab.sh("node2", HOLD_STATE) == before);
        assert!(lab.ok("fault --node node2 --service hold --kill").contains("done"));
        eventually("the service restarts", || ![&before, ""].contains(&lab.sh("node2", HOLD_STATE).as_str()));
        lab.ok("fault --node node2 --service hold --kill --for 1h");
        for _ in 0..5 {
            assert!(!lab.connects("node1", "node2", 7000));
            lab.sh("node1", "sleep 0.3");
        }
        lab.heal();
        eventually("the service is back", || lab.connects("node1", "node2", 7000));
        lab.refuses("fault --node node2 --service missing --kill", "service missing on node2 does not exist");
    });
    part("a kill, a boot and `up` end the faults of a service", &|| {
        for (fault, end) in [
            ("--pause", "fault --node node2 --service hold --kill"),
            ("--kill --for 1h", "node reboot node2"),
            ("--kill --for 1h", "up"),
        ] {
            lab.ok(&format!("fault --node node2 --service hold {fault}"));
            lab.ok(end);
            lab.await_recovery("node2");
            eventually("the service is back", || lab.connects("node1", "node2", 7000));
        }
    });
    part("a slow disk", &|| {
        lab.ok("fault --node node2 --disk data --iops 10");
        assert!(lab.number("node2", WRITE_TIME) > 1.5);
        lab.heal();
        eventually("the disk is fast", || lab.number("node2", WRITE_TIME) < 1.0);
    });
    part("a full disk, also after a reboot", &|| {
        let is_full =
            || lab.try_sh("node2", "head -c 1M /dev/zero >/root/more").stderr.contains("No space left");
        lab.ok("fault --node node2 --disk data --full");
        assert!(is_full());
        lab.ok("node reboot node2");
        eventually("the disk is full again", is_full);
        lab.heal();
        lab.sh("node2", "head -c 100M /dev/zero >/root/more; rm /root/more");
    });
    part("a disk with errors", &|| {
        lab.sh("node2", "head -c 64K /dev/urandom >/root/direct; sync /root/direct /root");
        let read = "dd if=/root/direct of=/dev/null iflag=direct bs=4k";
        lab.sh("node2", read);
        lab.ok("fault --node node2 --disk data --errors");
        let failed = lab.try_sh("node2", read);
        assert!(failed.stderr.contains("Input/output error"), "{failed:?}");
        lab.heal();
        // The filesystem may have shut down, as it does on hardware.
        lab.ok("node reset node2");
        lab.sh("node2", read);
    });
    part("a timed power cut keeps the logs", &|| {
        let (boot, log) = (lab.boot_id("node2"), lab.ok("logs node2 hold"));
        lab.ok("fault --node node2 --power-cut --for 1s");
        within(EMULATED, "node2 has booted", || {
            let now = lab.try_sh("node2", "cat /proc/sys/kernel/random/boot_id");
            now.code == 0 && now.stdout.trim() != boot
        });
        lab.await_recovery("node2");
        assert!(log.contains("life ") && lab.ok("logs node2 hold --previous") == log, "{log}");
    });
    part("several nodes lose their power, and keep their logs", &|| {
        // The service logs one line some time after each boot. Until then, the earlier copy would pass as well.
        let earlier = lab.ok("logs node2 hold --previous");
        within(EMULATED, "the service has logged its start", || lab.ok("logs node2 hold") != earlier);
        let log = lab.ok("logs node2 hold");
        lab.ok("fault node1 node2 --power-cut");
        assert_eq!(lab.faults(), ["node1: power cut", "node2: power cut"]);
        lab.heal();
        assert_eq!(lab.ok("logs node2 hold --previous"), log);
    });
    part("a lost node comes back blank", &|| {
        lab.sh("node2", "touch /root/mine; sync /root/mine /root");
        lab.ok("fault --node node2 --lose");
        assert_eq!(lab.faults(), ["node2: lost with its disks"]);
        assert!(!lab.pings("node1", "node2"));
        lab.heal();
        assert_eq!(lab.sh("node2", "cat /etc/hostname; ls /root"), "node2");
    });
}

#[stead_test(host, programs("mkfs.ext4"))]
fn faults_of_namespace_nodes() {
    let w = World::new(&["base"]);
    let lab = Lab::up(&w, "t-fnode", &file("backend: namespace"));
    let other = Lab::up(&w, "t-fother", &file("backend: namespace"));
    other.sh("node2", "echo unsynced >/root/file");
    let mut parts = Parts::new();
    common_faults(lab, &mut parts);
    parts.run("`up` says which faults it ends", || {
        lab.ok("fault node1 node2 --pause");
        assert!(lab.ok("up --dry-run").contains("end the fault node2: paused"));
        assert_eq!(lab.faults().len(), 2);
        assert!(lab.ok("up").contains("ended the fault node2: paused"));
        assert_eq!(lab.faults().len(), 0);
    });
    parts.run("bad requests change nothing", || {
        lab.refuses("fault node1 node2 --service missing --kill", "does not exist");
        lab.refuses("fault --node node2 --clock 1h", "shares the clock of its host's kernel");
        lab.refuses("fault --node node9 --pause", "node9");
        lab.refuses("fault --node node2 --disk other --full", "its disks are data");
        lab.refuses("fault --node node2 --pause --power-cut", "two faults");
        lab.refuses("fault --pod web --kill", "pods require Kubernetes");
    });
    parts.run("a power cut outlasts a shorter loss, and a scheduled fault is listed", || {
        lab.ok("fault --node node2 --power-cut");
        lab.ok("fault --node node2 --lose --for 1s");
        lab.sh("node1", "sleep 2");
        lab.ok("fault --node node1 --pause --at 1h");
        assert!(!lab.pings("node1", "node2"));
        let listed = lab.faults().join(", ");
        assert!(listed.contains("node2: power cut") && listed.contains("node1: paused"), "{listed}");
        lab.heal();
    });
    parts.run("a timeline repeats a fault of a node", || {
        let timeline = "faults: [{node: [node2], service: hold, kill: true, every: 300ms}]\n";
        Lab::up(&w, lab.name, &(file("backend: namespace") + timeline));
        eventually("the third kill", || {
            lab.ok("logs node2").matches("fault: killing service hold").count() >= 3
        });
        lab.heal();
    });
    parts.run("down works with every fault", || {
        for fault in [
            "--node node1 --disk data --full",
            "--node node1 --disk data --iops 2",
            "--node node1 --service hold --pause",
            "--node node1 --cpu 1%",
            "--node node1 --disk data --errors",
            "--node node1 --pause",
            "--node node2 --lose",
            "--link node1:lan --no-carrier --delay 1s",
        ] {
            lab.ok(&format!("fault {fault}"));
        }
        assert_eq!(lab.faults().len(), 8);
        w.down(lab.name);
    });
    parts.run("another cluster is unaffected", || {
        assert_eq!(other.sh("node2", "cat /root/file"), "unsynced");
        assert!(other.connects("node1", "node2", 7000) && other.faults().is_empty());
        w.down(other.name);
    });
    parts.end();
}

#[stead_test(vm, long)]
fn faults_of_qemu_nodes() {
    let w = World::new(&["base"]);
    let lab = Lab::up(&w, "t-fqemu", &file("backend: qemu, cpus: 1, memory: 384MiB"));
    let mut parts = Parts::new();
    parts.run("the clock is shifted", || {
        let offset = || {
            let node = lab.number("node2", "date +%s");
            node - SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
        };
        for (fault, seconds) in [("2h", 7200.0), ("-30min", -1800.0)] {
            lab.ok(&format!("fault --node node2 --clock {fault}"));
            assert!((offset() - seconds).abs() < 60.0);
        }
        lab.heal();
        assert!(offset().abs() < 60.0);
    });
    common_faults(lab, &mut parts);
    parts.run("commands reach a VM whose link is cut, unless it has no carrier", || {
        lab.ok("fault --link node2:lan --down");
        assert!(!lab.pings("node2", "node1") && lab.ok("logs node2 hold").contains("life "));
        lab.ok("fault --link node2:lan --no-carrier");
        let exec = lab.try_sh("node2", "true");
        assert!(exec.code != 0 && exec.stderr.contains("no carrier"), "{exec:?}");
        lab.heal();
    });
    parts.run("down works with a paused node", || {
        lab.ok("fault --node node1 --disk data --errors");
        lab.ok("fault --node node1 --pause");
        w.down(lab.name);
    });
    parts.end();
}

/// The storage pools of Incus and LXD use btrfs, and users may format a disk with any filesystem.
#[stead_test(host, programs("mkfs.ext4", "mkfs.btrfs"))]
fn a_power_cut_loses_only_unsynced_writes_on_every_disk() {
    let w = World::new(&["incus-node"]);
    let disks = "[{name: ext4, size: 128MiB}, {name: btrfs, size: 256MiB}]";
    let file = format!(
        "image: incus-node\nengine: none\nnodes: 1\nmachine: {{backend: namespace, disks: {disks}}}\n"
    );
    let lab = Lab::up(&w, "t-fdisks", &file);
    let each = |body: &str| lab.sh("node1", &format!("for fs in ext4 btrfs; do cd /; {body}; done"));
    let mount = "mkdir -p /mnt/$fs; mount /dev/disk/by-serial/$fs /mnt/$fs; cd /mnt/$fs";
    each(&format!("mkfs.$fs -q /dev/disk/by-serial/$fs >&2; {mount}"));
    for cut in [&["node stop node1 --kill", "node start node1"][..], &["node reset node1"]] {
        // Any `sync` on this host writes everything, and other tests run beside this one.
        eventually("unsynced writes are lost", || {
            let sums =
                each("cd /mnt/$fs; rm -f loose; head -c 4M /dev/urandom >safe; sync safe .; md5sum safe");
            each("head -c 4M /dev/urandom >/mnt/$fs/loose");
            cut.iter().for_each(|line| assert!(!lab.run(line).stderr.contains("warning")));
            assert_eq!(each(&format!("{mount}; md5sum safe")), sums);
            each("find /mnt/$fs -name loose -size +1").is_empty()
        });
    }
    w.down(lab.name);
}

#[stead_test(host)]
fn no_process_runs_again_during_a_power_cut() {
    let (w, beats) = (World::new(&["base"]), tempfile::tempdir().unwrap());
    let beat = "{name: beat, command: [bash, -c, 'exec >>/beats/$(hostname); exec 4<> <(:); while :; do echo; read -t 0.005 -u 4; done']}";
    let file = format!(
        "image: base\nnodes: 5\nmachine: {{backend: namespace}}\nservices: [{beat}]\n\
         mounts: [{{source: {:?}, target: /beats}}]\n",
        beats.path()
    );
    let lab = Lab::up(&w, "t-fbeats", &file);
    let count = || {
        let files = std::fs::read_dir(beats.path()).unwrap();
        files.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>()
    };
    for _ in 0..5 {
        let earlier = count();
        eventually("the nodes run", || count() > earlier + 50);
        // A power cut begins by freezing the node too.
        lab.ok("fault --node node --pause");
        let frozen = count();
        lab.ok("fault --node node --power-cut");
        assert_eq!(count(), frozen);
        lab.heal();
    }
    w.down(lab.name);
}
