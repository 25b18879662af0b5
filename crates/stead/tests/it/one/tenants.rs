//! Tests that a VM gets only what OpenNebula has assigned to it and what the administrator has allowed.

use super::host::*;
use crate::common::eventually;

const PRIVILEGED: &str = "<LXD_SECURITY_PRIVILEGED>true</LXD_SECURITY_PRIVILEGED>";
const CHECKPOINT: &str = "/var/lib/one/datastores/0/7/checkpoint";

fn deploy(host: &Host<'_>, more: &str, user: &str) -> CommandOutput {
    host.call("deploy", &["/x", "host", "7", "host"], Some(&vm(7, "", more, user)))
}

/// Runs a script in which `$0` is the engine's client.
#[track_caller]
fn client(host: &Host<'_>, script: &str) {
    host.ok(&["sh", "-ec", script, host.client()]);
}

/// Returns what `stead one check` reports about running VMs.
fn report(host: &Host<'_>) -> String {
    let check = host.run(&["/usr/local/bin/stead", "one", "check", "--driver", host.driver], "").stdout;
    let lines: Vec<&str> = check.lines().filter_map(|line| line.strip_prefix("running VMs")).collect();
    lines.concat().trim().to_owned()
}

fn is_privileged(host: &Host<'_>) -> bool {
    host.inside("one-7", "cat /proc/self/uid_map").split_whitespace().nth(1) == Some("0")
}

fn remove(host: &Host<'_>) {
    host.act("cancel", 7);
    host.assert_clean();
    host.ok(&["rm", "-r", "/var/lib/one/datastores/0/7"]);
}

pub fn permissions(host: &Host<'_>) {
    host.prepare(7);
    client(host, "mkdir -p /srv/shared; echo host >/srv/shared/file; $0 profile create shared");
    client(host, "$0 profile device add shared files disk source=/srv/shared path=/shared");
    let profile = "<LXD_PROFILE>shared</LXD_PROFILE>";
    let raw = "<RAW><TYPE>lxd</TYPE><DATA>\"raw.lxc\": \"lxc.tty.max=0\"</DATA></RAW>";
    for (more, user, key) in [
        ("", PRIVILEGED, ":privileged:"),
        ("", "<LXD_SECURITY_NESTING>true</LXD_SECURITY_NESTING>", ":nesting:"),
        ("", profile, ":profiles:"),
        (raw, "", ":raw:"),
        ("<PCI><ADDRESS>0000:ff:1f:7</ADDRESS></PCI>", "", ":pci:"),
        (&NIC.replace("one-7-0", "one-8-0"), "", ":nic_targets:"),
    ] {
        deploy(host, more, user).assert_refused(key);
        assert_eq!(host.status("one-7"), "absent");
    }

    host.allow("{privileged: true, profiles: [shared, gone], raw: [raw.lxc]}");
    deploy(host, "", "<LXD_PROFILE>gone</LXD_PROFILE>")
        .assert_refused("\"gone\" (set in LXD_PROFILE) not found");
    deploy(host, raw, &format!("{PRIVILEGED}{profile}")).assert_ok();
    assert!(is_privileged(host));
    assert_eq!(host.inside("one-7", "cat /shared/file"), "host\n");
    assert!(report(host).starts_with("good"), "{}", report(host));

    // The VM outlives its permissions, and no action stops it that could not start it again.
    host.allow("{}");
    assert_eq!(host.reported_state(7).unwrap(), "RUNNING");
    let reported = report(host);
    for expected in ["limited", "one-7", ":privileged:", "\"shared\"", "\"raw.lxc\""] {
        assert!(reported.contains(expected), "{reported}");
    }
    host.call("save", &["one-7", CHECKPOINT, "host", "7", "host"], None)
        .assert_refused("would not start it again");
    assert_eq!(host.inside("one-7", "wc -l </var/boots").trim(), "1");

    let volatile = "<DISK><DISK_ID>2</DISK_ID><TYPE>fs</TYPE><DISK_TYPE>RBD</DISK_TYPE><POOL_NAME>other</POOL_NAME>\
                    <ATTACH>YES</ATTACH></DISK>";
    let attach = ["one-7", "/var/lib/one/datastores/0/7/disk.2", "vdb", "1", "x", "7", "host"];
    host.call("attach_disk", &attach, Some(&vm(7, "one-7", volatile, ""))).assert_refused(":ceph_pools:");

    // A hotplug stores the current template, which no longer shows what the instance has.
    let attach = ["one-7", "02:00:c0:a8:00:01", "onebr0", "-", "bridge", "one-7-0", "7", "host"];
    let foreign = vm(7, "one-7", &NIC.replace("one-7-0", "uplink"), "");
    host.call("attach_nic", &attach, Some(&foreign)).assert_refused(":nic_targets:");
    host.call_ok("attach_nic", &attach, Some(&vm(7, "one-7", NIC, "")));
    let reported = report(host);
    assert!(reported.contains(":privileged:") && reported.contains("\"raw.lxc\""), "{reported}");
    let unlimited = "<RAW><TYPE>lxd</TYPE><DATA>\"limits.memory\": \"1TiB\"</DATA></RAW>";
    host.call("resize", &["one-7", "7", "host"], Some(&vm(7, "one-7", unlimited, "")))
        .assert_refused(":raw:");

    host.act("shutdown", 7);
    deploy(host, "", "").assert_ok();
    assert!(!is_privileged(host) && report(host).starts_with("good"), "{}", report(host));
    remove(host);
    client(host, "$0 profile delete shared");
}

/// The saved instance is kept for its snapshot, and must not bring its privileges back.
pub fn saved_with_privileges(host: &Host<'_>) {
    host.prepare(7);
    host.allow("{privileged: true}");
    deploy(host, "", PRIVILEGED).assert_ok();
    host.call_ok("snapshot_create", &["one-7", "0", "7", "host"], None);
    host.call_ok("save", &["one-7", CHECKPOINT, "host", "7", "host"], None);
    host.allow("{}");
    let restore = |user| {
        host.call("restore", &[CHECKPOINT, "host", "one-7", "7", "host"], Some(&vm(7, "one-7", "", user)))
    };
    restore(PRIVILEGED).assert_refused(":privileged:");
    assert_eq!(host.status("one-7"), "STOPPED");
    restore("").assert_ok();
    assert!(!is_privileged(host));
    remove(host);
}

/// The disk has space after a partition without a filesystem, as if an earlier release had deployed it after a resize.
pub fn disk_that_cannot_grow(host: &Host<'_>) {
    let disk = "/var/lib/one/datastores/0/7/disk.2";
    // Write the partition table by hand: 8 MiB at 1 MiB, and the remaining 15 MiB of swap.
    let create = r"truncate -s 24M $0; mkfs.ext4 -qF -E offset=1048576 $0 8M
        printf '\0\0\0\0\203\0\0\0\0\10\0\0\0\100\0\0\0\0\0\0\202\0\0\0\0\110\0\0\0\170\0\0' |
            dd of=$0 bs=1 seek=446 conv=notrunc
        printf '\125\252' | dd of=$0 bs=1 seek=510 conv=notrunc";
    host.prepare(7);
    host.ok(&["sh", "-ec", create, disk]);
    deploy(host, VOLATILE, "").assert_ok();
    host.ok(&["truncate", "-s", "48M", disk]);
    let refused = host.call("save", &["one-7", CHECKPOINT, "host", "7", "host"], None);
    refused.assert_refused("would not start it again");
    refused.assert_refused("new space of disk 2");
    assert_eq!(host.inside("one-7", "wc -l </var/boots").trim(), "1");
    remove(host);
}

pub fn nics_and_cpus(host: &Host<'_>) {
    let add_nic = |name: &str| {
        client(
            host,
            &format!("$0 profile device add default {name} nic nictype=bridged parent=onebr0 name={name}"),
        );
    };
    let interfaces = || host.inside("one-7", "ls /sys/class/net | grep ^eth; true");
    let with_nic = vm(7, "one-7", NIC, "");
    let mac = "02:00:c0:a8:00:01";
    let attach = |document: &str| {
        host.call_ok(
            "attach_nic",
            &["one-7", mac, "onebr0", "-", "bridge", "one-7-0", "7", "host"],
            Some(document),
        );
    };
    let detach = || host.call_ok("detach_nic", &["one-7", mac, "7", "host"], Some(&with_nic));
    // The node's own eth0 is restored at the end.
    client(host, "$0 profile show default >/run/default.yaml; $0 profile device remove default eth0 || true");
    client(host, "$0 profile set default limits.processes=321");
    add_nic("eth0");
    host.prepare(7);
    let without_vcpu = vm(7, "", "", "").replace("<VCPU><![CDATA[1]]></VCPU>", "");
    host.call_ok("deploy", &["/x", "host", "7", "host"], Some(&without_vcpu));
    assert_eq!(host.setting("one-7", "limits.processes"), "321");
    assert_eq!(host.setting("one-7", "limits.cpu"), "1");
    // LXD 5.0 does not assign CPUs on these nodes.
    if host.driver == "incus" {
        eventually("the guest has one CPU", || host.inside("one-7", "/bin/busybox nproc") == "1\n");
    }
    add_nic("eth5");
    assert_eq!(interfaces(), "");
    attach(&with_nic);
    assert_eq!(interfaces(), "eth0\n");

    // The network plugin changes a rate limit in this way. The interface must stay, because it has the filters.
    let index = || host.ok(&["cat", "/sys/class/net/one-7-0/ifindex"]);
    let before = index();
    attach(&with_nic.replace(">1000<", ">2000<"));
    assert!(host.ok(&["tc", "class", "show", "dev", "one-7-0"]).contains("rate 16Mbit"));
    assert_eq!(index(), before);
    detach();
    assert_eq!(interfaces(), "");

    // An earlier release gave a VM with TOPOLOGY/NODE_AFFINITY all CPUs of the NUMA node.
    assert!(!report(host).contains("CPUs"), "{}", report(host));
    client(host, "$0 config set one-7 limits.cpu=0-1");
    assert!(report(host).contains("CPUs"), "{}", report(host));

    // OpenNebula's own driver attaches an instance to its profile, and may set no limit.
    attach(&with_nic);
    client(host, "$0 profile add one-7 default; $0 config unset one-7 limits.cpu");
    let reported = report(host);
    assert!(reported.contains("the NIC eth5") && reported.contains("CPUs"), "{reported}");
    detach();
    assert_eq!(interfaces(), "eth5\n");
    remove(host);
    client(host, "$0 profile edit default </run/default.yaml");
}

/// The engine's guest API would serve the VM document, which has the console password.
pub fn guest_api(host: &Host<'_>) {
    let has_socket =
        || !host.inside("one-7", &format!("ls /dev/{}/sock 2>/dev/null; true", host.driver)).is_empty();
    host.prepare(7);
    host.deploy(7);
    assert!(!has_socket());
    client(host, "$0 config unset one-7 security.$([ $0 = lxc ] && echo devlxd || echo guestapi)");
    assert!(has_socket());
    assert_eq!(host.reported_state(7).unwrap(), "RUNNING");
    assert!(!has_socket());
    remove(host);
}
