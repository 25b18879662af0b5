//! Tests that scripts do not damage instances, disks or files that appear to belong to their VM but do not.

use super::host::{Host, VM};
use std::{
    fs, io,
    time::{Duration, SystemTime},
};
use stead_incus::{Dialect, requests::instances::NewInstance};
use stead_one::log::ScriptStatus;
use stead_os::mountinfo;
use stead_testkit::{
    fake::{Fake, Fault, Usage},
    host::run,
    skip::require_device,
    stead_test,
};

const DEPLOY: [&str; 4] = ["/ds/0/7/deployment.0", "host", "7", "host"];

/// Another client creates an instance with the same name after the deploy has checked that the name is free.
#[stead_test(host, programs("mkfs.ext4"))]
fn failed_deploy_removes_only_what_it_created() {
    require_device("/dev/loop-control");
    let w = Host::new();
    let theirs = NewInstance { name: "one-7".into(), ..NewInstance::default() };
    w.fake.put_instance("default", "none", &theirs, true, Usage::default());
    let request = "GET /1.0/instances/one-7".to_owned();
    w.fake.inject(Fault::Refuse { request, code: 404, message: "Instance not found".into() }, 1);
    let output = w.run("deploy", &DEPLOY, VM.as_bytes());
    assert_eq!(output.status, ScriptStatus::Failure);
    let found = w
        .fake
        .location_and_status("default", "one-7")
        .expect("the other client's instance must not be deleted");
    assert_eq!(found.1, "Running", "{}", output.stderr);
    assert!(!output.stderr.contains("cannot"), "{}", output.stderr);
}

/// OpenNebula repeats an action if it does not receive the result. Remounting the disk would remove it from the
/// instance.
#[stead_test(host, programs("mkfs.ext4"))]
fn attach_disk_is_idempotent() {
    require_device("/dev/loop-control");
    let w = Host::new();
    assert_eq!(w.run("deploy", &DEPLOY, VM.as_bytes()).status, ScriptStatus::Success);
    fs::File::create(w.dir.join("ds/0/7/disk.4")).unwrap().set_len(4 << 20).unwrap();
    let disk = "<DISK><DISK_ID>4</DISK_ID><TYPE>fs</TYPE><SIZE>4</SIZE><TARGET>vdd</TARGET><ATTACH>YES</ATTACH></DISK>";
    let document = VM.replacen("<NIC>", &format!("{disk}<NIC>"), 1);
    let attach = ["one-7", "/ds/0/7/disk.4", "vdd", "3", "x", "7", "host"];
    let mounts: Vec<Option<u32>> = (0..2)
        .map(|_| {
            let attached = w.run("attach_disk", &attach, document.as_bytes());
            assert_eq!(attached.status, ScriptStatus::Success, "{}", attached.stderr);
            let at = w.dir.join("run/one-7/disk.4");
            mountinfo::read().unwrap().into_iter().find(|m| m.at == at).map(|m| m.id)
        })
        .collect();
    assert!(mounts[0].is_some() && mounts[0] == mounts[1], "{mounts:?}");
}

/// A member name may resolve to the wrong host. A successful release there would wrongly report the disks as free.
#[stead_test(host, programs("mkfs.ext4"))]
fn release_requires_the_named_member() {
    require_device("/dev/loop-control");
    let w = Host::with(|| Fake::cluster(Dialect::Incus, 2));
    let release = |member| w.run("release", &["one-7", member, "host", "7", "host"], io::empty());
    for own in ["node1", "-"] {
        let released = release(own);
        assert_eq!(released.status, ScriptStatus::Success, "{}", released.stderr);
    }
    for other in ["node2", "elsewhere"] {
        let refused = release(other);
        assert_eq!(refused.status, ScriptStatus::Failure);
        assert!(
            refused.stderr.contains(&format!("expected to reach cluster member {other},")),
            "{}",
            refused.stderr
        );
    }
}

/// A missing VM directory can mean that the VM was deleted, or just that its datastore is unmounted.
#[stead_test(host, programs("mkfs.ext4"))]
fn cleanup_removes_only_deleted_vms() {
    require_device("/dev/loop-control");
    let w = Host::new();
    let datastore = w.dir.join("ds/0");
    let mark = w.dir.join("run/gone/one-7");
    let run_cleanup = || w.run("vm-remains", &[], io::empty()).stderr;
    let instance_exists = || w.fake.location_and_status("default", "one-7").is_some();
    let backdate_marker = || {
        let file = fs::File::options().write(true).open(&mark);
        file.is_ok_and(|f| f.set_modified(SystemTime::now() - Duration::from_secs(3600)).is_ok())
    };

    // Put the datastore on its own filesystem and unmount it while the VM is stopped.
    let directory = datastore.to_str().unwrap();
    let backup = w.dir.join("aside");
    run("cp", &["-a", directory, backup.to_str().unwrap()]);
    run("mount", &["-t", "tmpfs", "none", directory]);
    run("cp", &["-a", backup.join(".").to_str().unwrap(), directory]);
    assert_eq!(w.run("deploy", &DEPLOY, VM.as_bytes()).status, ScriptStatus::Success);
    w.fake.set_status("default", "one-7", "Stopped");
    run("umount", &["--lazy", directory]);
    fs::remove_dir_all(datastore.join("7")).unwrap();
    for _ in 0..2 {
        run_cleanup();
        assert!(
            instance_exists() && !backdate_marker(),
            "an unmounted datastore was mistaken for a deleted VM"
        );
    }
    w.cancel_vm();

    // A deleted VM is cleaned up only after the grace period.
    run("cp", &["-a", backup.join("7").to_str().unwrap(), directory]);
    assert_eq!(w.run("deploy", &DEPLOY, VM.as_bytes()).status, ScriptStatus::Success);
    w.fake.set_status("default", "one-7", "Stopped");
    run_cleanup();
    assert!(!backdate_marker(), "a marker was created although the VM's directory exists");
    fs::remove_dir_all(datastore.join("7")).unwrap();
    for _ in 0..2 {
        run_cleanup();
        assert!(instance_exists());
    }
    // If the directory reappears briefly, the grace period starts again.
    assert!(backdate_marker());
    fs::create_dir(datastore.join("7")).unwrap();
    run_cleanup();
    fs::remove_dir(datastore.join("7")).unwrap();
    run_cleanup();
    assert!(instance_exists() && backdate_marker());
    let output = run_cleanup();
    assert!(!instance_exists(), "{output}");
    run_cleanup();
    assert!(!mark.exists());
}

/// The guest powered itself off, and the next deploy has an invalid document.
#[stead_test(host, programs("mkfs.ext4"))]
fn a_deploy_that_cannot_succeed_keeps_the_stopped_instance() {
    require_device("/dev/loop-control");
    let w = Host::new();
    assert_eq!(w.run("deploy", &DEPLOY, VM.as_bytes()).status, ScriptStatus::Success);
    w.fake.set_status("default", "one-7", "Stopped");
    let missing_disk = VM.replace("<DISK_ID>2</DISK_ID>", "<DISK_ID>5</DISK_ID>");
    assert_eq!(w.run("deploy", &DEPLOY, missing_disk.as_bytes()).status, ScriptStatus::Failure);
    assert!(w.fake.location_and_status("default", "one-7").is_some());
}

#[stead_test(host, programs("mkfs.ext4"))]
fn an_ephemeral_instance_is_not_deleted_by_a_restart() {
    require_device("/dev/loop-control");
    let w = Host::new();
    let imported = NewInstance { name: "wild".into(), ephemeral: true, ..NewInstance::default() };
    w.fake.put_instance("default", "none", &imported, true, Usage::default());
    for script in ["reboot", "reset"] {
        let refused = w.run(script, &["wild", "host", "7", "host"], io::empty());
        assert!(refused.stderr.contains("not supported for ephemeral instance"), "{}", refused.stderr);
        assert_eq!(w.fake.location_and_status("default", "wild").unwrap().1, "Running");
    }
}

/// An unreadable checkpoint might record that the VM is running on another host.
#[stead_test(host, programs("mkfs.ext4"))]
fn a_checkpoint_of_a_newer_release_stops_a_deploy() {
    require_device("/dev/loop-control");
    let w = Host::new();
    let checkpoint = w.dir.join("ds/0/7/checkpoint");
    fs::write(&checkpoint, r#"{"version":2}"#).unwrap();
    let refused = w.run("deploy", &DEPLOY, VM.as_bytes());
    assert!(refused.stderr.contains("upgrade Stead"), "{}", refused.stderr);
    assert!(checkpoint.exists() && w.fake.location_and_status("default", "one-7").is_none());
}
