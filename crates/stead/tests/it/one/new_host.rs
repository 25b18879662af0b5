//! Tests the first deploy on a host without a storage pool, from a disk that `stead image rootfs` wrote.

use super::host::*;
use crate::common::{World, eventually};
use stead_testkit::stead_test;

/// A unit that depends on the CD drive in the same way as OpenNebula's context service.
const UNIT: &str =
    "[Unit]\nWants=dev-sr0.device\nAfter=dev-sr0.device\n[Service]\nType=oneshot\nExecStart=true\n";

#[stead_test(engine, uses(OneDatastores))]
fn a_new_host_runs_a_debian_disk() {
    let w = World::new(&["incus-node", "debian-12"]);
    let disk = w.state.join("debian.raw");
    let rootfs = |image, more: &[&str]| {
        w.stead(&[&["image", "rootfs", image, "-o", disk.to_str().unwrap()], more].concat())
    };
    for (refused, reason) in [
        (rootfs("incus-node", &[]), "not an instance image"),
        (rootfs("debian-12", &["--size", "8MiB"]), "too small"),
    ] {
        assert!(refused.code == 2 && refused.stderr.contains(reason) && !disk.exists(), "{refused:?}");
    }
    let written = rootfs("debian-12", &[]);
    assert_eq!(written.code, 0, "{written:?}");
    assert!(rootfs("debian-12", &[]).stderr.contains("already exists"));

    with_node(
        &w,
        "one-new",
        "incus",
        "7.4.0",
        "incus-node",
        "nodes: 1\nmachine: {backend: namespace}",
        |host| {
            host.ok(&[
                "sh",
                "-c",
                "incus profile device remove default root && incus storage delete default",
            ]);
            host.prepare(7);
            host.put(&disk, "/var/lib/one/datastores/0/7/disk.0");
            context_disk(host, 7, "A=1\n");
            let document = vm(7, "", CONTEXT, "").replace("<![CDATA[64]]>", "512");
            host.call_ok("deploy", &["/x", "host", "7", "host"], Some(&document));
            assert!(host.ok(&["incus", "storage", "list", "--format", "csv"]).starts_with("one,dir,"));

            let state =
                || host.run(&["incus", "exec", "one-7", "--", "systemctl", "is-system-running"], "").stdout;
            eventually("systemd has started", || matches!(state().trim(), "running" | "degraded"));
            assert_eq!(host.inside("one-7", "systemctl show -P LoadState dev-sr0.device"), "masked\n");
            host.inside(
                "one-7",
                &format!("printf '{UNIT}' >/run/systemd/system/context.service; systemctl start context"),
            );
            assert_eq!(host.inside("one-7", "stat -c '%U %a' /usr/bin/passwd"), "root 4755\n");

            // OpenNebula 7 logs the first line, and shows only the second as the VM's error.
            let failed = host.call("snapshot_revert", &["one-7", "snap-9", "7", "host"], None);
            let reason = "instance one-7 has no snapshot snap-9";
            assert_eq!(failed.stderr, format!("ERROR: snapshot_revert: {reason}\n{reason}.\n"));
            host.call_ok("cancel", &["one-7", "host", "7", "host"], None);
            host.assert_clean();
        },
    );
}
