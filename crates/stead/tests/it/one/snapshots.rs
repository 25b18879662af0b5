//! Tests that a snapshot covers everything that a VM can write to, or is refused.

use super::host::*;
use std::{fs, process::Command};
use stead_testkit::{root::succeed, skip::require_programs};

const DIRECTORY: &str = "/var/lib/one/datastores/0/7";

fn create(host: &Host<'_>) -> CommandOutput {
    host.call("snapshot_create", &["one-7", "0", "7", "host"], None)
}

fn revert(host: &Host<'_>) -> CommandOutput {
    host.call("snapshot_revert", &["one-7", "snap-0", "7", "host"], None)
}

/// Runs `attach_disk` or `detach_disk` for disk 2.
fn hotplug(host: &Host<'_>, script: &str, disk: &str) -> CommandOutput {
    let document = vm(7, "one-7", &disk.replace("</DISK>", "<ATTACH>YES</ATTACH></DISK>"), "");
    let more: &[&str] = if script == "attach_disk" { &["x"] } else { &[] };
    host.call(script, &[&["one-7", "/x", "vdb", "1"], more, &["7", "host"]].concat(), Some(&document))
}

fn remove(host: &Host<'_>) {
    host.act("cancel", 7);
    host.assert_clean();
    host.ok(&["rm", "-r", DIRECTORY]);
}

pub fn data_disks(host: &Host<'_>) {
    host.prepare(7);
    host.ok(&["truncate", "-s", "24M", &format!("{DIRECTORY}/disk.2")]);
    host.call_ok("deploy", &["/x", "host", "7", "host"], Some(&vm(7, "", VOLATILE, "")));
    create(host).assert_refused("and not disk 2");
    hotplug(host, "detach_disk", VOLATILE).assert_ok();
    host.inside("one-7", "echo old >/state");
    create(host).assert_ok();

    hotplug(host, "attach_disk", VOLATILE).assert_ok();
    host.inside("one-7", "echo new >/state");
    revert(host).assert_refused("does not cover disk 2");
    assert_eq!(host.inside("one-7", "cat /state; wc -l </var/boots"), "new\n1\n");

    hotplug(host, "detach_disk", VOLATILE).assert_ok();
    hotplug(host, "attach_disk", &VOLATILE.replace("<TARGET>", "<READONLY>YES</READONLY><TARGET>"))
        .assert_ok();
    revert(host).assert_ok();
    assert_eq!(host.inside("one-7", "cat /state"), "old\n");
    remove(host);
}

pub fn full_pool(host: &Host<'_>) {
    let volumes = format!("/var/lib/{}/storage-pools/default/containers", host.driver);
    host.ok(&["mount", "-t", "tmpfs", "-o", "size=8M", "none", &volumes]);
    host.prepare(7);
    host.deploy(7);
    host.inside("one-7", "/bin/busybox dd if=/dev/urandom of=/large bs=1M count=8 conv=fsync");
    let created = create(host);
    remove(host);
    host.ok(&["umount", &volumes]);
    created.assert_refused("storage pool can spare only 7 MiB");
}

/// The root disk has a second partition, which its fstab mounts at /var.
pub fn partitions(host: &Host<'_>) {
    require_programs(&["sfdisk"]);
    let disk = host.world.state.join("partitioned");
    let script = r#"cp -a "$0/root" "$0/first"; echo 'LABEL=var /var ext4 defaults 0 2' >"$0/first/etc/fstab"
        truncate -s 34M "$1"; printf ',24M\n,8M\n' | sfdisk -q "$1"
        mkfs.ext4 -qF -d "$0/first" -E offset=1048576 "$1" 24M; mkfs.ext4 -qF -L var -E offset=26214400 "$1" 8M"#;
    succeed(Command::new("sh").args(["-ec", script]).arg(&host.world.state).arg(&disk));
    host.prepare(7);
    for id in [0, 2] {
        host.put(&disk, &format!("{DIRECTORY}/disk.{id}"));
    }
    fs::remove_file(disk).unwrap();
    host.deploy(7);
    hotplug(host, "attach_disk", "<DISK><DISK_ID>2</DISK_ID></DISK>")
        .assert_refused("only one of its partitions");
    host.inside("one-7", "grep ' /var ' /proc/mounts");
    if host.driver == "lxd" {
        create(host).assert_refused("the other partitions");
    } else {
        host.inside("one-7", "echo old >/var/state");
        create(host).assert_ok();
        host.inside("one-7", "echo new >/var/state");
        revert(host).assert_ok();
        assert_eq!(host.inside("one-7", "grep -q ' /var ' /proc/mounts && cat /var/state"), "old\n");
    }
    remove(host);
}

/// The root disk has space after a partition that cannot grow, as an earlier release could leave it. The snapshot makes
/// `save` keep the instance.
pub fn saved_with_unused_space(host: &Host<'_>) {
    require_programs(&["sfdisk"]);
    let disk = host.world.state.join("unused-space");
    let script = r#"truncate -s 28M "$1"; printf ',24M\n,2M\n' | sfdisk -q "$1"
        mkfs.ext4 -qF -d "$0/root" -E offset=1048576 "$1" 24M"#;
    succeed(Command::new("sh").args(["-ec", script]).arg(&host.world.state).arg(&disk));
    host.prepare(7);
    let (root, checkpoint) = (format!("{DIRECTORY}/disk.0"), format!("{DIRECTORY}/checkpoint"));
    host.put(&disk, &root);
    fs::remove_file(disk).unwrap();
    host.deploy(7);
    create(host).assert_ok();
    host.call_ok("save", &["one-7", &checkpoint, "host", "7", "host"], None);
    host.ok(&["truncate", "-s", "64M", &root]);
    let sizes = "<DISK><SIZE>64</SIZE><ORIGINAL_SIZE>28</ORIGINAL_SIZE>";
    let resized = vm(7, "one-7", "", "").replacen("<DISK>", sizes, 1);
    host.call_ok("restore", &[&checkpoint, "host", "one-7", "7", "host"], Some(&resized));
    host.act("cancel", 7);
    host.call("deploy", &["/x", "host", "7", "host"], Some(&resized)).assert_refused("its last partition");
    remove(host);
}
