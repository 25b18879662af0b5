//! Tests that a VM keeps its data when OpenNebula moves it or copies its disks.

use super::{
    TIMEOUT,
    cloud::{Cloud, Storage},
    vm::Vm,
};
use stead_testkit::wait::within;

pub fn cold(cloud: &Cloud<'_>) {
    let vm = Vm::busybox(cloud, Storage::Local);
    // The snapshot keeps an instance on the first host. That instance lacks the NIC, and must not be reused.
    vm.act("snapshot-create", "runn");
    vm.migrate(1, "", "runn");
    vm.await_boots(2);
    vm.act("nic-attach --network lan", "runn");
    vm.migrate(0, "", "runn");
    vm.await_boots(3);
    vm.inside("ip link show eth1");

    cloud.sh(&format!("onevm migrate --live {} {}", vm.id, cloud.hosts[1].node));
    let error = || vm.attribute("/USER_TEMPLATE/ERROR");
    within(TIMEOUT, "the live migration is refused", || !error().is_empty());
    assert!(error().contains("needs a shared system datastore"), "{}", error());
    vm.await_status("runn");
    vm.await_boots(3);
}

pub fn live(cloud: &Cloud<'_>) {
    let vm = Vm::busybox(cloud, Storage::Shared);
    for (host, boots) in [(1, 2), (0, 3)] {
        vm.migrate(host, "--live", "runn");
        vm.await_boots(boots);
    }
}

/// OpenNebula calls no script when a guest powers itself off.
pub fn after_poweroff(cloud: &Cloud<'_>, storage: Storage) {
    let vm = Vm::busybox(cloud, storage);
    let write_and_power_off = |line: &str| {
        vm.inside(&format!("echo {line} >>/unsynced"));
        // The command can fail because the guest exits.
        vm.succeeds("kill -PWR 1");
        vm.await_status("poff");
        assert_eq!(vm.host().leftovers(), "");
    };
    write_and_power_off("first");
    let copy = format!("copy-{}", vm.id);
    vm.act(&format!("disk-saveas 0 {copy}"), "poff");
    cloud.await_status("oneimage", &copy, "rdy");
    vm.act("undeploy", "unde");
    vm.deploy(1);
    vm.await_boots(2);

    write_and_power_off("second");
    vm.migrate(0, "", "poff");
    vm.act("resume", "runn");
    assert_eq!(vm.inside("cat /unsynced"), "first\nsecond\n");
    vm.act(&format!("disk-attach --image {copy}"), "runn");
    assert_eq!(vm.inside("cat /media/1/unsynced"), "first\n");
}
