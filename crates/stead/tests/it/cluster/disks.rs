//! Tests of a node's disks that change size or fail.

use crate::common::{CommandOutput, World, decode_output, eventually};
use std::{fs, os::unix::fs::PermissionsExt, process::Command};
use stead_testkit::{binaries, parts::Parts, stead_test};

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
        is_refused(w.stead(&["cluster", "save", CLUSTER, w.state.join("saved").to_str().unwrap()]));
        is_refused(up("512MiB"));
        w.ok(&["node", "stop", CLUSTER, "node1"]);
        Command::new("e2fsck").arg("-fy").arg(&disk).output().unwrap();
        w.ok(&["up", CLUSTER]);
        assert_eq!(on("touch /root/new; cat /root/file"), "kept");
    });
    parts.end();
}

/// Waits until the test stops the node, and then takes longer than an interrupted boot needs to end.
const SLOW_RESIZE: &str = "#!/bin/sh
touch /run/resizing
until [ -e /run/stopping ]; do sleep 0.1; done
sleep 5
exec /usr/sbin/resize2fs \"$@\"
";

#[stead_test(engine, programs("setpriv", "dumpe2fs"), long)]
fn a_clean_stop_waits_for_an_offline_resize() {
    let w = World::new(&["incus-node"]);
    let program = w.state.join("overlay/usr/local/sbin/resize2fs");
    fs::create_dir_all(program.parent().unwrap()).unwrap();
    fs::write(&program, SLOW_RESIZE).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let file = |size: &str| {
        let yaml = format!(
            "name: t-grow\nimage: incus-node\nnodes: 1\noverlays: [overlay]\n\
             machine: {{backend: namespace, disks: [{{name: data, size: {size}, role: data}}]}}\n"
        );
        w.file("t-grow", &yaml)
    };
    let blocks = || {
        let disk = w.state.join("clusters/t-grow/nodes/node1/disks/data.raw");
        let header = decode_output(Command::new("dumpe2fs").arg("-h").arg(disk).output().unwrap()).stdout;
        let count = header.lines().find_map(|line| line.strip_prefix("Block count:"));
        count.unwrap().trim().parse::<u64>().unwrap()
    };
    w.ok(&["up", &file("1GiB")]);
    w.ok(&["down", "t-grow", "--keep-disks"]);
    let before = blocks();

    // Without this capability, a node cannot grow a mounted ext4 filesystem.
    let mut up = Command::new("setpriv")
        .args(["--bounding-set=-sys_resource", binaries::stead(), "up", &file("2GiB")])
        .env("STEAD_STATE_DIR", &w.state)
        .spawn()
        .unwrap();
    let is_resizing =
        || w.stead(&["exec", "-T", "t-grow", "node1", "--", "test", "-e", "/run/resizing"]).code == 0;
    eventually("the resize has started", || is_resizing() || up.try_wait().unwrap().is_some());
    up.kill().unwrap();
    up.wait().unwrap();
    assert!(is_resizing());
    w.exec("t-grow", "node1", &["touch", "/run/stopping"]);
    w.ok(&["node", "stop", "t-grow", "node1"]);
    assert!(blocks() >= 2 * before, "the stop interrupted the resize");
    w.ok(&["up", "t-grow"]);
    w.down("t-grow");
}
