//! The target of a move loses power, in ZFS and LVM pools. The members are VMs, because they need their own kernel modules.

use super::{Lab, command::Running, lab::RECOVERY_TIMEOUT};
use crate::{
    common::World,
    fleet::{Fleet, client::run},
};
use std::{thread, time::Duration};
use stead_testkit::{parts::Parts, stead_test, wait::within};

const NAME: &str = "cr-drivers";
/// The source is the only voter, so the cluster outlasts the target. With `norandmaps`, QEMU 7.2 starts programs much faster.
const CLUSTER: &str = "
name: cr-drivers
image: incus-zfs
nodes: 2
networks: [{name: lan, ipv4: 10.61.0.0/24}]
machine:
  backend: qemu
  cpus: 1
  kernel_arguments: [norandmaps]
  memory: 2GiB
  persistent_root: true
  disks: [{name: data, size: 2GiB, role: data}, {name: zfs, size: 2GiB}, {name: lvm, size: 4GiB}]
engine:
  kind: incus
  preseed: {config: {cluster.offline_threshold: 90}}
";

/// A container on node1, in the pool that is named after its driver.
struct Container {
    name: String,
    runs: bool,
    sum: String,
}

impl Container {
    fn create(lab: &Lab, driver: &str, runs: bool, mib: u32) -> Self {
        let name = format!("{driver}-{}", if runs { "running" } else { "stopped" });
        run(&lab.f, &format!("launch stead-tiny {name} -s {driver} -c limits.memory=400MiB --target node1"));
        // ZFS does not store zeros, and an emulated CPU makes random bytes slowly.
        let write = format!(
            "head -c 1048576 /dev/urandom >/root/one; for i in $(busybox seq {mib}); do cat /root/one; done >/root/data; busybox sync"
        );
        lab.sh("node1", &format!("incus exec {name} -- sh -ec '{write}'"));
        let sum = checksum(lab, &name);
        if !runs {
            run(&lab.f, &format!("stop --force {name}"));
        }
        Self { name, runs, sum }
    }

    fn check_and_delete(&self, lab: &Lab) {
        let status = run(&lab.f, &format!("list ^{}$ -c s -f csv", self.name));
        assert_eq!(status.trim(), if self.runs { "RUNNING" } else { "STOPPED" }, "{}", self.name);
        if !self.runs {
            run(&lab.f, &format!("start {}", self.name));
        }
        assert_eq!(checksum(lab, &self.name), self.sum, "{} lacks synced data", self.name);
        run(&lab.f, &format!("delete --force {}", self.name));
    }
}

fn checksum(lab: &Lab, name: &str) -> String {
    lab.sh("node1", &format!("incus exec {name} -- busybox md5sum /root/data"))
}

fn cut_target_at(lab: &Lab, step: &str, containers: &[Container]) {
    let policy = lab.f.w.file("drain", "drain: [node1]\n");
    let rebalance = ["rebalance", "--policy", &policy, "--parallel", "4"];
    let running = Running::held_at(lab, &rebalance, step, containers.len());
    lab.f.w.ok(&["fault", NAME, "node2", "--power-cut"]);
    drop(running);
    lab.f.w.ok(&["heal", NAME, "node2"]);
    within(RECOVERY_TIMEOUT, "a rerun finishes the moves", || {
        thread::sleep(Duration::from_secs(5));
        lab.f.run_fleet(&rebalance).code == 0
    });
    assert_eq!(lab.f.instances().len(), containers.len());
    containers.iter().for_each(|container| container.check_and_delete(lab));
}

#[stead_test(vm, long, programs("qemu-system-x86_64"))]
fn containers_on_zfs_and_lvm_keep_their_data() {
    let w = World::new(&["base"]);
    w.ok(&["image", "build", "incus-zfs"]);
    let lab = Lab { f: Fleet::from_file(w, NAME, CLUSTER) };
    for (driver, settings) in [("zfs", ""), ("lvm", " volume.size=512MiB")] {
        for member in ["node1", "node2"] {
            let source = format!("source=/dev/disk/by-serial/{driver}");
            run(&lab.f, &format!("storage create {driver} {driver} {source} --target {member}"));
        }
        run(&lab.f, &format!("storage create {driver} {driver}{settings}"));
    }
    run(&lab.f, "profile set default user.stead.drop-links-and-acls=true");
    lab.sh("node2", "sync");
    let mut parts = Parts::new();
    for (driver, runs) in [("zfs", false), ("lvm", false), ("lvm", true)] {
        parts.run(&format!("copy-original-deleted, {driver}, runs: {runs}"), || {
            cut_target_at(&lab, "copy-original-deleted", &[Container::create(&lab, driver, runs, 200)]);
        });
    }
    for step in ["copy-renamed", "copy-refreshed"] {
        parts.run(step, || {
            cut_target_at(&lab, step, &["zfs", "lvm"].map(|driver| Container::create(&lab, driver, true, 8)));
        });
    }
    parts.end();
    lab.f.w.down(NAME);
}
