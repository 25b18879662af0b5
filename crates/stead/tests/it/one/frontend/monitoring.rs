//! Tests the data that the frontend receives from the probes.

use super::{
    TIMEOUT,
    cloud::{Cloud, Storage},
    vm::Vm,
};
use stead_testkit::wait::within;

pub fn hosts(cloud: &Cloud<'_>) {
    for host in &cloud.hosts {
        let memory = host.ok(&["awk", "/^MemTotal/ { print $2 }", "/proc/meminfo"]);
        within(TIMEOUT, "the host's capacity and usage are known", || {
            let shown = cloud.show("onehost", host.node);
            shown["TEMPLATE"]["HYPERVISOR"] == "incus"
                && shown["HOST_SHARE"]["TOTAL_MEM"] == memory.trim()
                && shown["MONITORING"]["CAPACITY"]["USED_MEMORY"].is_string()
        });
        let check = host.run(&["stead", "one", "check", "--driver", "incus"], "").stdout;
        for name in ["engine", "monitoring", "networks", "sudo"] {
            assert!(check.lines().any(|line| line.starts_with(name) && line.contains(" good ")), "{check}");
        }
    }
}

pub fn usage(cloud: &Cloud<'_>) {
    const MIB: f64 = 1_048_576.0;
    let vm = Vm::busybox(cloud, Storage::Local);
    let value = |name: &str| vm.attribute(&format!("/MONITORING/{name}")).parse().unwrap_or(0.0);
    let write = || vm.inside("/bin/busybox dd if=/dev/urandom of=/file bs=1M count=4 conv=fsync");
    within(TIMEOUT, "the memory is reported", || value("MEMORY") > 0.0);
    write();
    within(TIMEOUT, "the write is reported", || value("DISKWRBYTES") >= 4.0 * MIB);
    assert!(value("DISKWRBYTES") < 8.0 * MIB, "the write was counted twice");

    let address = vm.address(0);
    for rate in ["CPU", "DISKWRBYTES_BW", "DISKWRIOPS_BW", "NETRX_BW", "NETTX_BW"] {
        within(TIMEOUT, &format!("{rate} is reported"), || {
            write();
            vm.answers_at(&address) && value(rate) > 0.0
        });
    }

    // The status probe runs twice as often as the usage probe.
    let updates = || cloud.sh(&format!("grep -c 'VM id: {}, state: RUNNING' /var/log/one/oned.log", vm.id));
    within(TIMEOUT, "an unchanged state is not sent again", || {
        let before = updates();
        let later = value("TIMESTAMP") + 20.0;
        within(TIMEOUT, "more usage is reported", || value("TIMESTAMP") >= later);
        updates() == before
    });
}
