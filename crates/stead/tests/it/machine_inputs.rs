//! Tests of what `stead machine run` passes to a machine: a boot disk, user data, mounts and environment variables.

use crate::{
    common::{World, decode_output},
    qemu::rootless,
};
use std::fs;
use stead_testkit::{host::run, stead_test};

fn assert_mounts_and_variables_arrive(backend: &str) {
    let w = World::new(&["base"]);
    let shared = w.state.join("shared");
    fs::create_dir(&shared).unwrap();
    let mounts = ["/out", "/in:ro"].map(|target| format!("--mount={}:{target}", shared.display()));
    let script = r#"echo "$GIVEN $OTHER" >/out/file && cat /in/file && ! touch /in/other"#;
    let mut run = w.command(&["machine", "run", "base", "--backend", backend, "--nic", "none"]);
    run.args(mounts).args(["--env", "GIVEN=a=b", "--env", "OTHER=c d", "--", "sh", "-c", script]);
    let output = decode_output(run.output().unwrap());
    assert_eq!((output.code, output.stdout.as_str()), (0, "a=b c d\n"), "{output:?}");
    // Removing the machine has left the user's files alone.
    assert_eq!(fs::read_to_string(shared.join("file")).unwrap(), "a=b c d\n");
    fs::create_dir_all(w.state.join("machines/other")).unwrap();
    let inside_state = format!("--mount={}:/a", w.state.join("machines/other").display());
    for (flag, reason) in [
        ("--mount=missing:/a", "mount source"),
        ("--mount=/:/proc", "overlaps with /proc"),
        ("--env=NAME", "expected NAME=VALUE"),
        (&inside_state, "files of machines"),
    ] {
        let refused = w.stead(&["machine", "run", "base", "--backend", backend, flag, "--", "true"]);
        assert!(refused.code == 2 && refused.stderr.contains(reason), "{refused:?}");
    }
}

#[stead_test(host)]
fn a_namespace_machine_gets_mounts_and_variables() {
    assert_mounts_and_variables_arrive("namespace");
}

#[stead_test(vm, long)]
fn a_vm_gets_mounts_and_variables() {
    assert_mounts_and_variables_arrive("qemu");
}

#[stead_test(vm, programs("unshare", "setpriv"), long)]
fn a_rootless_vm_gets_mounts() {
    let w = World::new(&["base"]);
    let (stead, shared) = (rootless(&w), w.state.join("shared"));
    fs::create_dir(&shared).unwrap();
    run("chown", &["--reference", w.state.to_str().unwrap(), shared.to_str().unwrap()]);
    let [writable, read_only] =
        ["/out", "/in:ro"].map(|target| format!("--mount={}:{target}", shared.display()));
    let script = "echo guest >/out/file; cat /in/file; mount -o remount,rw /in; ! touch /in/other";
    let output = stead(&["machine", "run", "base", &writable, &read_only, "--", "sh", "-c", script]);
    assert_eq!((output.code, output.stdout.as_str()), (0, "guest\n"), "{output:?}");
    assert_eq!(fs::read_to_string(shared.join("file")).unwrap(), "guest\n");
}

/// The disk has GRUB and Debian's cloud-init, which prints what the user data asks for.
#[stead_test(vm, programs("grub-mkimage", "qemu-img"), long)]
fn a_qcow2_disk_boots_and_cloud_init_reads_its_user_data() {
    let w = World::new(&["base"]);
    let recipe = "name: test-cloud\nextends: base\nbase: {debian: {packages: [cloud-init]}}\n\
        files: [{path: /etc/cloud/cloud.cfg.d/99.cfg, contents: 'datasource_list: [NoCloud]'}]\n\
        onboot: [{name: cloud, timeout_s: 900, command: [sh, -c, \
        'cloud-init init --local; cloud-init init; cat /greeting /etc/hostname >/dev/console; kill -TERM 1']}]\n";
    w.ok(&["image", "build", &w.file("recipe", recipe)]);
    let spec = w.file("node", r#"{"schema":1,"cluster":"c","name":"n1"}"#);
    let [raw, qcow2] = ["disk.raw", "disk.qcow2"].map(|name| w.state.join(name).display().to_string());
    let arguments = "console=ttyS0 quiet mitigations=off";
    w.ok(&["image", "disk", "test-cloud", "--output", &raw, "--spec", &spec, "--cmdline", arguments]);
    w.ok(&["image", "rm", "test-cloud"]);
    run("qemu-img", &["convert", "-O", "qcow2", &raw, &qcow2]);
    let user_data =
        w.file("user", "#cloud-config\nwrite_files: [{path: /greeting, content: 'hello from '}]\n");
    let console =
        w.ok(&["machine", "run", &qcow2, "--name", "cloudy", "--nic", "none", "--user-data", &user_data]);
    assert!(console.contains("hello from cloudy"), "{console}");
}
