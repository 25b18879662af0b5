//! Checks of a node's disks that change size or fail. They run on the cluster of another test.

use crate::common::{CommandOutput, World, eventually};
use std::{fs, process::Command};
use stead_testkit::parts::Parts;

const CLUSTER: &str = "t-disk";

/// `yaml` describes the running cluster, whose node has `/root/file` on a persistent root of 256MiB.
pub fn grow_and_repair(w: &World, yaml: &str) {
    let on = |script: &str| w.exec(CLUSTER, "node1", &["sh", "-ec", script]).trim().to_owned();
    let up = |size: &str| w.stead(&["up", &w.file(CLUSTER, &yaml.replace("256MiB", size))]);
    let boot = || w.status(CLUSTER)["nodes"][0]["agent"]["boot_id"].clone();
    let mut parts = Parts::new();
    parts.run("a larger size grows the filesystem", || {
        let grown = up("512MiB");
        assert_eq!(grown.code, 0, "{grown:?}");
        let mib: u32 = on("df -BM --output=size / | tr -dc 0-9").parse().unwrap();
        assert!(mib > 400, "{mib} MiB");
        assert_eq!(on("cat /root/file"), "kept");
    });
    parts.run("a smaller size is reported, and restarts nothing", || {
        let before = boot();
        let kept = up("128MiB");
        assert!(kept.code == 0 && kept.stderr.contains("keeps its size of 512MiB"), "{kept:?}");
        assert_eq!(boot(), before);
    });
    parts.run("a failed disk is named, is not copied, and can be repaired as advised", || {
        let device = on("basename $(readlink /dev/disk/by-serial/data)");
        on("sync");
        fs::write(format!("/sys/fs/ext4/{device}/trigger_fs_error"), "test").unwrap();
        eventually("status names the disk", || {
            w.ok(&["status", CLUSTER]).contains("disk data has become read-only")
        });
        let disk = w.state.join("clusters/t-disk/nodes/node1/disks/data.raw");
        let is_refused = |output: CommandOutput| {
            let advice = format!("`e2fsck -fy {}`", disk.display());
            assert!(output.code == 1 && output.stderr.contains(&advice), "{output:?}");
        };
        let before = boot();
        is_refused(up("512MiB"));
        is_refused(w.stead(&["snapshot", "create", CLUSTER, "bad"]));
        assert_eq!(boot(), before);
        w.ok(&["down", CLUSTER, "--keep-disks"]);
        is_refused(w.stead(&["snapshot", "create", CLUSTER, "bad"]));
        is_refused(w.stead(&["save", CLUSTER, w.state.join("saved").to_str().unwrap()]));
        is_refused(up("512MiB"));
        w.ok(&["stop", CLUSTER, "node1"]);
        Command::new("e2fsck").arg("-fy").arg(&disk).output().unwrap();
        w.ok(&["up", CLUSTER]);
        assert_eq!(on("touch /root/new; cat /root/file"), "kept");
    });
    parts.end();
}
