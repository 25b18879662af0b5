//! Tests `stead fleet` on ZFS, LVM and Ceph, with an OVN network. The members are VMs, because they need their own
//! kernel modules. A node in namespaces runs Ceph and OVN's databases.

use super::{
    Fleet, PROJECT, ceph,
    ceph::MEMBERS,
    client::{cli, run},
    engine_upgrade::DAEMON,
};
use crate::common::World;
use std::time::Duration;
use stead_testkit::{image, parts::Parts, stead_test, wait::within};

const NAME: &str = "t-storage";
/// Each pool has one container of the same name.
const POOLS: [&str; 3] = ["zfs", "lvm", "ceph"];
const CENTRAL: &str = "10.73.0.250";
/// Emulated members are slow.
const TIMEOUT: Duration = Duration::from_secs(600);

const CENTRAL_RECIPE: &str = "
name: t-central
extends: base
base: {debian: {packages: [ceph-common, ceph-mgr, ceph-mon, ceph-osd, ovn-central]}}
kernel: null
";

/// A busy emulated member misses heartbeats. With `norandmaps`, QEMU 7.2 starts programs much faster.
const CLUSTER: &str = "
name: t-storage
image: incus-zfs
nodes: [{name: node1}, {name: node2}, {name: node3}, {name: central, role: central, addresses: [10.73.0.250]}]
roles: {central: {engine: false, image: t-central, machine: {backend: namespace, kernel_arguments: []}}}
networks: [{name: lan, ipv4: 10.73.0.0/24}]
machine:
  backend: qemu
  cpus: 1
  kernel_arguments: [norandmaps]
  memory: 1536MiB
  persistent_root: true
  disks: [{name: data, size: 2GiB, role: data}, {name: zfs, size: 2GiB}, {name: lvm, size: 4GiB}]
engine:
  kind: incus
  preseed: {config: {cluster.offline_threshold: 90}}
";

const START_OVN: &str = "/usr/share/ovn/scripts/ovn-ctl start_northd --db-nb-create-insecure-remote=yes --db-sb-create-insecure-remote=yes";

/// `rbd map` waits for udev.
const LXD_RECIPE: &str = "
name: t-lxd-ceph
extends: lxd-node
base: {debian: {packages: [ceph-common, udev]}}
services: [{name: udevd, command: [/lib/systemd/systemd-udevd]}]
";

impl Fleet {
    #[track_caller]
    fn sh(&self, node: &str, script: &str) -> String {
        self.w.exec(NAME, node, &["sh", "-ec", script])
    }

    /// Runs `incus` with arguments that contain no spaces.
    #[track_caller]
    fn incus(&self, arguments: &str) {
        let output = self.stock(&arguments.split(' ').collect::<Vec<_>>()).unwrap();
        assert_eq!(output.code, 0, "incus {arguments}: {output:?}");
    }

    /// Stead moves nothing from or to a member that has missed its heartbeats.
    #[track_caller]
    fn wait_for_heartbeats(&self) {
        within(TIMEOUT, "all members are online", || {
            std::thread::sleep(Duration::from_secs(2));
            let members = self.runtime.block_on(self.client.members());
            members.is_ok_and(|members| members.iter().all(|member| member.status == "Online"))
        });
    }

    #[track_caller]
    fn fleet_succeeds(&self, args: &[&str]) -> String {
        let output = self.run_fleet(args);
        assert_eq!(output.code, 0, "{output:?}");
        output.stdout
    }

    /// Asserts that each container has its file, and reaches all of them over OVN.
    #[track_caller]
    fn assert_serving(&self, names: &[&str]) {
        let pings: String = names.iter().map(|name| format!("ping -4 -c1 -W5 {name}; ")).collect();
        for name in names {
            let script = format!("{pings}[ $(cat /kept) = {name} ]");
            within(TIMEOUT, &format!("{name} has its file and reaches the others"), || {
                self.stock(&["exec", name, "--", "sh", "-ec", &script]).unwrap().code == 0
            });
        }
    }
}

fn connect_to_central(f: &Fleet) {
    ceph::start(&f.w, NAME, "central", CENTRAL);
    f.sh("central", START_OVN);
    for member in MEMBERS {
        f.sh(
            member,
            &format!(
                "address=$(incus config get cluster.https_address)
                 ovs-vsctl set open_vswitch . external_ids:ovn-remote=tcp:{CENTRAL}:6642 \\
                   external_ids:ovn-encap-type=geneve external_ids:ovn-encap-ip=${{address%:*}}"
            ),
        );
    }
    f.incus(&format!("config set network.ovn.northbound_connection=tcp:{CENTRAL}:6641"));
}

fn create_containers(f: &Fleet) {
    for member in MEMBERS {
        for (pool, source) in
            POOLS.into_iter().zip(["/dev/disk/by-serial/zfs", "/dev/disk/by-serial/lvm", "one"])
        {
            f.incus(&format!("storage create {pool} {pool} source={source} --target {member}"));
        }
    }
    f.incus("storage create zfs zfs");
    f.incus("storage create lvm lvm volume.size=128MiB");
    f.incus("storage create ceph ceph ceph.user.name=one volume.size=128MiB");
    f.incus("network create ovn0 --type ovn network=none ipv4.address=10.74.0.1/24 ipv6.address=none");
    let files = image::networked(&f.w.state, "storage").unwrap();
    f.runtime.block_on(async {
        let image = f.client.upload_image(PROJECT, &files.metadata, Some(&files.rootfs)).await.unwrap();
        f.client.set_image_alias(PROJECT, "networked", &image).await.unwrap();
    });
    for pool in POOLS {
        f.incus(&format!("launch networked {pool} -s {pool} -n ovn0 -c limits.memory=256MiB --target node1"));
        let written =
            f.stock(&["exec", pool, "--", "sh", "-ec", &format!("echo {pool} >/kept; busybox sync")]);
        assert_eq!(written.unwrap().code, 0);
    }
    f.assert_serving(&POOLS);
}

#[stead_test(vm, alone, long, programs("qemu-system-x86_64", "incus"))]
fn instances_move_on_zfs_lvm_and_ceph_with_ovn() {
    let w = World::new(&["base"]);
    w.ok(&["image", "build", "incus-zfs"]);
    w.ok(&["image", "build", &w.file("central", CENTRAL_RECIPE)]);
    let f = Fleet::from_file(w, NAME, CLUSTER);
    connect_to_central(&f);
    create_containers(&f);
    let mut parts = Parts::new();
    if parts.run("failover", || failover(&f)).is_none() {
        // The other parts need node1.
        f.w.stead(&["exec", "-T", NAME, "node1", "--", "sh", "-c", &format!("kill -CONT {DAEMON}")]);
        f.w.ok(&["up", NAME]);
        f.run_fleet(&["restore", "node1"]);
    }
    parts.run("evacuate and restore", || {
        f.wait_for_heartbeats();
        // A copy cannot share an OVN port with its original, and these pools have no safety copies.
        let refused = f.run_fleet(&["evacuate", "node1", "--dry-run"]);
        assert!(refused.code == 1 && refused.stdout.contains("unprotected-move"), "{refused:?}");
        f.incus("profile set default user.stead.unprotected-move=true");
        let plan = f.fleet_succeeds(&["evacuate", "node1", "--dry-run", "--json"]);
        let plan: serde_json::Value = serde_json::from_str(&plan).unwrap();
        let copies_nothing = super::moves(&plan).iter().filter(|m| m["size_mib"] == 0);
        assert_eq!(copies_nothing.map(|m| &m["instance"]["name"]).collect::<Vec<_>>(), ["ceph"], "{plan}");
        f.wait_for_heartbeats();
        f.fleet_succeeds(&["evacuate", "node1"]);
        assert!(!f.places(&POOLS).contains(&"node1".to_owned()));
        f.assert_serving(&POOLS);
        f.fleet_succeeds(&["restore", "node1"]);
        assert_eq!(f.places(&POOLS), ["node1"; 3]);
    });
    parts.run("rebalance", || {
        f.wait_for_heartbeats();
        f.fleet_succeeds(&["rebalance"]);
        let mut places = f.places(&POOLS);
        places.sort();
        assert_eq!(places, MEMBERS);
        f.assert_serving(&POOLS);
    });
    parts.run("rolling reboot", || {
        let boots = || MEMBERS.map(|member| f.sh(member, "cat /proc/sys/kernel/random/boot_id"));
        let (before, places) = (boots(), f.places(&POOLS));
        f.fleet_succeeds(&["upgrade", "--reboot"]);
        assert!(boots().iter().all(|id| !before.contains(id)));
        assert_eq!(f.places(&POOLS), places);
        f.assert_serving(&POOLS);
        f.assert_clean();
    });
    parts.end();
    f.w.down(NAME);
}

/// The daemon of node1 hangs, so the member is offline while its containers keep running.
fn failover(f: &Fleet) {
    super::failover::hang_first_member(f);
    let refused = f.run_fleet(&["failover", "node1", "--fence", "true"]);
    assert!(refused.code == 1 && refused.stderr.contains("node1 is still up"), "{refused:?}");

    let moved =
        f.run_fleet(&["failover", "node1", "--fence", &format!("kill -KILL {}", f.machine_pid("node1"))]);
    assert!(moved.code == 1 && moved.stdout.contains("zfs stays on node1"), "{moved:?}");
    assert_ne!(f.places(&["ceph"]), ["node1"]);
    f.assert_serving(&["ceph"]);

    f.w.ok(&["up", NAME]);
    f.fleet_succeeds(&["restore", "node1"]);
    assert_eq!(f.places(&POOLS), ["node1"; 3]);
    f.assert_serving(&POOLS);
}

#[stead_test(vm, alone, long, programs("qemu-system-x86_64"))]
fn lxd_instances_on_ceph_fail_over_and_return() {
    let w = World::new(&["base", "lxd-node"]);
    w.ok(&["image", "build", &w.file("members", LXD_RECIPE)]);
    w.ok(&["image", "build", &w.file("central", CENTRAL_RECIPE)]);
    let file = CLUSTER.replace("incus-zfs", "t-lxd-ceph").replace("kind: incus", "kind: lxd");
    let f = Fleet::from_file(w, NAME, &file);
    ceph::start(&f.w, NAME, "central", CENTRAL);
    for member in MEMBERS {
        run(&f, &format!("storage create ceph ceph source=one --target {member}"));
    }
    run(&f, "storage create ceph ceph ceph.user.name=one volume.size=64MiB");
    run(&f, "launch stead-tiny running -s ceph -c limits.memory=64MiB --target node3");
    run(&f, "init stead-tiny stopped -s ceph -c limits.memory=64MiB --target node3");
    cli(&f, &["exec", "running", "--", "sh", "-ec", "echo kept >/file; busybox sync"]);
    let assert_intact = || {
        assert_eq!(run(&f, "list -c ns -f csv"), "running,RUNNING\nstopped,STOPPED\n");
        assert_eq!(run(&f, "exec running -- cat /file"), "kept\n");
        f.places(&["running", "stopped"])
    };

    f.cut_power("node3");
    within(TIMEOUT, "node3 is offline", || {
        std::thread::sleep(Duration::from_secs(2));
        f.runtime.block_on(f.client.member("node3")).is_ok_and(|member| member.value.status == "Offline")
    });
    f.fleet_succeeds(&["failover", "node3", "--fence", "true"]);
    assert!(!assert_intact().contains(&"node3".to_owned()));

    f.w.ok(&["up", NAME]);
    assert!(!assert_intact().contains(&"node3".to_owned()));
    f.fleet_succeeds(&["restore", "node3"]);
    assert_eq!(assert_intact(), ["node3"; 2]);
    f.assert_clean();
    f.w.down(NAME);
}
