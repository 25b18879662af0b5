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
        host.prepare(7);
        host.call_ok("deploy", &["/x", "host", "7", "host"], Some(&vm(7, "", NIC, "")));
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
        let (updated, before) = (vlans(), index());
        host.reported_state(7);
        host.run(&["incus", "exec", "one-7", "--", "/bin/busybox", "reboot", "-f"], "");
        eventually("the guest has rebooted itself", || {
            ![before.as_str(), ""].contains(&index().as_str()) && host.status("one-7") == "RUNNING"
        });
        host.reported_state(7);
        assert_eq!(vlans(), updated);
        host.act("cancel", 7);
        host.assert_clean();
    });
}
