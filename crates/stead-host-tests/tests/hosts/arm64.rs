//! Tests the arm64 package on the emulated arm64 host.

use std::fs;
use stead_host_tests::{Host, stead_here};
use stead_testkit::{parts::Parts, stead_test};

/// A root filesystem whose packages are only unpacked, so that building it needs no emulator.
const ROOT: &str = r#"
name: tiny-root
kind: container
base: {debian: {suite: trixie, essential: false, packages: [busybox-static]}}
container: {names: ["localhost/tiny:1"], command: [/usr/bin/busybox]}
"#;
const INSTANCE: &str = r#"
name: tiny
kind: instance
base: {oci: tiny-root.tar}
files:
  - {path: /sbin, symlink: usr/sbin}
  - {path: /usr/sbin/init, symlink: ../bin/busybox}
  - {path: /etc/inittab, contents: "::respawn:/usr/bin/busybox sleep 1d\n"}
"#;

#[stead_test(hosts)]
fn base_boots_and_amd64_images_are_refused() {
    let host = Host::arm64();
    let (root, mut parts) = (host.root(), Parts::new());
    parts.run("package", || {
        assert_eq!(
            root.run("dpkg-query -W -f '${Architecture} ${db:Status-Status}' stead"),
            "arm64 installed"
        );
        let report = root.run("stead doctor vms --json || true");
        assert!(report.contains("qemu-system-aarch64") && !report.contains("x86"));
    });
    parts.run("amd64 image", || {
        for command in [
            "stead create --image base-amd64 --nodes 1",
            "stead machine run -d base-amd64",
            "stead image save base-amd64 -o - | stead image import -",
        ] {
            let message = root.fails(2, command);
            assert!(message.contains("is built for") && message.contains("arm64"), "{command}");
        }
        assert_eq!(root.run("find /var/lib/stead -path '*/clusters/*' -o -path '*/machines/*'"), "");
    });
    parts.run("namespaces", || {
        assert_eq!(root.run("stead machine run --backend namespace --nic none base -- uname -m"), "aarch64");
    });
    parts.run("qemu", || {
        root.run("stead machine run -d --name vm --backend qemu --grace 600 base");
        assert!(root.run("stead machine exec vm -- uname -r").ends_with("-cloud-arm64"));
        root.run("stead machine stop vm");
        let console = root.run("cat /var/lib/stead/machines/vm/console.log");
        assert!(console.contains("reboot: Power down"), "the machine did not shut down cleanly");
    });
    parts.end();
}

#[stead_test(hosts)]
fn incus_runs_a_container() {
    let host = Host::arm64();
    let path = |name: &str| host.shared(name).to_str().unwrap().to_owned();
    let build = |recipe: &str| {
        fs::write(path("tiny.yaml"), recipe).unwrap();
        stead_here(&["image", "build", "--arch", "arm64", &path("tiny.yaml")]);
    };
    build(ROOT);
    stead_here(&["image", "export", "tiny-root-arm64", "-o", &path("tiny-root.tar")]);
    build(INSTANCE);
    stead_here(&["image", "save", "tiny-arm64", "-o", &path("tiny.tar")]);
    let root = host.root();
    root.run("stead image import $SHARE/tiny.tar; stead create --nodes 1 --no-internet");
    let machine = root.run(
        r#"eval "$(stead env dev)"
        incus image import $(stead image show tiny --json | jq -r '.paths.metadata, .paths.rootfs') --alias tiny >&2
        incus launch tiny web >&2
        incus exec web -- /usr/bin/busybox uname -m"#,
    );
    assert_eq!(machine, "aarch64");
    root.run("stead down dev");
}
