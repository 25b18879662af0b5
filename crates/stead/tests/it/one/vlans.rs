//! Tests that a VM's port keeps the VLANs that OpenNebula has set on a Linux bridge.

use super::{host::*, lifecycle::restart};
use crate::common::eventually;
use stead_testkit::stead_test;

/// Runs on Debian's kernel, because namespace nodes may lack VLAN filtering.
#[stead_test(vm, programs("qemu-system-x86_64"), long)]
fn a_port_keeps_its_vlans_across_reboots() {
    with_machine("one-trunk", "incus", "7.4.0", "backend: qemu, memory: 1GiB", |host| {
        let vlans = || host.run(&["bridge", "vlan", "show", "dev", "one-7-0"], "").stdout;
        let index = || host.run(&["cat", "/sys/class/net/one-7-0/ifindex"], "").stdout;
        let deploy = || host.call_ok("deploy", &["/x", "host", "7", "host"], Some(&vm(7, "", NIC, "")));
        let guest_reboots = || {
            let before = index();
            host.reported_state(7);
            host.run(&["incus", "exec", "one-7", "--", "/bin/busybox", "reboot", "-f"], "");
            eventually("the guest has rebooted itself", || {
                ![before.as_str(), ""].contains(&index().as_str()) && host.status("one-7") == "RUNNING"
            });
            assert!(!vlans().contains("Untagged"), "the new port is in a VLAN: {}", vlans());
            host.reported_state(7);
        };
        host.prepare(7);
        deploy();
        // OpenNebula's 802.1Q driver runs these commands for a network with CVLANS.
        let post = "bridge vlan add dev one-7-0 vid 100 pvid untagged; bridge vlan add dev one-7-0 vid 200
                    ip link set dev onebr0 type bridge vlan_filtering 1";
        host.ok(&["sh", "-ec", post]);
        let configured = vlans();
        assert!(configured.contains("100 PVID") && configured.contains("200"), "{configured}");
        restart(host, "reboot");
        assert_eq!(vlans(), configured);

        // A VLAN that an update of the network has removed must not return.
        host.ok(&["bridge", "vlan", "del", "dev", "one-7-0", "vid", "200"]);
        let updated = vlans();
        guest_reboots();
        assert_eq!(vlans(), updated);

        // On a bridge that already filters, a network without VLANs uses the default one.
        host.act("cancel", 7);
        deploy();
        assert!(vlans().contains(" 1 PVID Egress Untagged"), "{}", vlans());
        // A hook of the administrator moves the port to another VLAN.
        let hook = "bridge vlan del dev one-7-0 vid 1; bridge vlan add dev one-7-0 vid 30 pvid untagged";
        host.ok(&["sh", "-ec", hook]);
        let moved = vlans();
        guest_reboots();
        assert_eq!(vlans(), moved);

        host.ok(&["ip", "link", "set", "dev", "onebr0", "type", "bridge", "vlan_filtering", "0"]);
        restart(host, "reboot");
        host.act("cancel", 7);
        host.assert_clean();
    });
}
