//! Tests the actions that change a VM's state and devices.

use super::{
    TIMEOUT,
    cloud::{Cloud, Storage},
    vm::Vm,
};
use stead_testkit::wait::within;

pub fn life_cycle(cloud: &Cloud<'_>) {
    let vm = Vm::busybox(cloud, Storage::Local);
    let mut boots = 1;
    for action in ["reboot", "reboot --hard"] {
        vm.act(action, "runn");
        boots += 1;
        vm.await_boots(boots);
    }
    for (action, status) in [
        ("poweroff", "poff"),
        ("poweroff --hard", "poff"),
        ("suspend", "susp"),
        ("stop", "stop"),
        ("undeploy", "unde"),
    ] {
        vm.act(action, status);
        vm.host().assert_clean();
        match status {
            "stop" | "unde" => vm.deploy(1),
            _ => vm.act("resume", "runn"),
        }
        boots += 1;
        vm.await_boots(boots);
    }

    vm.act("poweroff", "poff");
    vm.act("disk-resize 0 64", "poff");
    vm.act("resume", "runn");
    vm.inside("/bin/busybox dd if=/dev/zero of=/large bs=1M count=32");
}

pub fn snapshots(cloud: &Cloud<'_>) {
    let vm = Vm::busybox(cloud, Storage::Local);
    // OpenNebula discards the first snapshot when it suspends the VM, and gives its ID to the second.
    vm.act("snapshot-create", "runn");
    vm.act("suspend", "susp");
    vm.act("resume", "runn");
    vm.inside("echo before >/state");
    vm.act("snapshot-create", "runn");
    vm.inside("echo after >/state");
    vm.act("snapshot-revert 0", "runn");
    assert_eq!(vm.inside("cat /state"), "before\n");
    vm.act("snapshot-delete 0", "runn");
    assert_eq!(vm.host().ok(&["incus", "snapshot", "list", "--format", "csv", &vm.instance()]), "");
}

pub fn hotplug(cloud: &Cloud<'_>) {
    let vm = Vm::busybox(cloud, Storage::Local);
    vm.act(&format!("disk-attach --image {}", Storage::Local.image()), "runn");
    vm.inside("ls /media/1/sbin/init");
    vm.act("disk-attach <<<'DISK = [ TYPE = fs, SIZE = 32, FORMAT = qcow2, TARGET = /data ]'", "runn");
    vm.inside("grep ' /data ' /proc/mounts && touch /data/file");
    vm.act("disk-detach 1", "runn");
    vm.inside("! grep /media/1 /proc/mounts");

    vm.act("nic-attach --network lan", "runn");
    assert_eq!(vm.inside("cat /sys/class/net/eth1/address").trim(), vm.attribute("/TEMPLATE/NIC/1/MAC"));
    vm.act("nic-update 1 --append <<<'NIC = [ INBOUND_AVG_BW = 2000 ]'", "runn");
    let class = vm.host().ok(&["tc", "class", "show", "dev", &format!("{}-1", vm.instance())]);
    assert!(class.contains("rate 16Mbit"), "{class}");
    vm.act("nic-detach 1", "runn");
    vm.inside("! ip link show eth1");

    vm.act("resize --memory 128", "runn");
    assert_eq!(vm.host().setting(&vm.instance(), "limits.memory"), "128MiB");
    vm.await_boots(1);

    vm.act("poweroff", "poff");
    vm.act("disk-resize 2 128", "poff");
    vm.act("resume", "runn");
    vm.inside("/bin/busybox dd if=/dev/zero of=/data/large bs=1M count=64");
    cloud.sh(&format!("onevm snapshot-create {}", vm.id));
    within(TIMEOUT, "the snapshot is refused", || {
        vm.attribute("/USER_TEMPLATE/ERROR").contains("not disk 2")
    });
    vm.await_status("runn");
}

pub fn security_groups(cloud: &Cloud<'_>) {
    let vm = Vm::busybox(cloud, Storage::Shared);
    let address = vm.address(0);
    let allow = |protocol: &str| {
        let rule = |direction| format!("RULE = [ PROTOCOL = {protocol}, RULE_TYPE = {direction} ]\n");
        cloud.submit("onesecgroup update default", &["INBOUND", "OUTBOUND"].map(rule).concat());
        within(TIMEOUT, "the rules are applied", || {
            cloud.show("onesecgroup", "default")["UPDATED_VMS"]
                .to_string()
                .contains(&format!("\"{}\"", vm.id))
        });
    };
    within(TIMEOUT, "the guest answers", || vm.answers_at(&address));
    assert!(!vm.answers_at("10.70.0.200"), "the guest can use an address that it has not leased");
    allow("TCP");
    assert!(!vm.answers_at(&address), "a ping passes a group that allows only TCP");
    vm.migrate(1, "--live", "runn");
    assert!(!vm.answers_at(&address), "the rules were lost in the migration");
    allow("ALL");
    within(TIMEOUT, "the guest answers again", || vm.answers_at(&address));
}
