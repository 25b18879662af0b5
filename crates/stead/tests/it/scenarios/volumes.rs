//! Tests of what outlives `stead down`: a compose project's volumes and bind mounts, and a cluster that is not named.

use super::compose::{project, stead};
use crate::common::{World, decode_output};
use std::{fs, os::unix::fs::MetadataExt, path::Path};
use stead_testkit::{parts::Parts, stead_test};

const COMPOSE: &str = r#"
name: kept
x-service: &service {image: "localhost/app:1", environment: {SYNC: 1}, healthcheck: {test: [CMD, /app, check, x]}}
services:
  db: {<<: *service, volumes: [data:/data, outside:/outside, ./uploads:/uploads, ./settings:/settings]}
  reader: {<<: *service, command: idle, healthcheck: {}, volumes: ["data:/data:ro"]}
volumes: {data: , outside: {external: true}}
"#;

#[track_caller]
fn up(w: &World, compose: &str) {
    let output = stead(w, &["up", compose]);
    assert_eq!(output.code, 0, "{}", output.stderr);
}

#[stead_test(host, programs("gcc"))]
fn volumes_and_bind_mounts_outlive_down() {
    let (w, compose, directory) = project();
    fs::write(&compose, COMPOSE).unwrap();
    let volume = |name: &str| w.state.join("volumes").join(name).join("data");
    let cat = |node: &str, path: &str| w.exec("kept", node, &["/app", "cat", path]);
    let write = |node: &str, path: &str| w.stead(&["exec", "kept", node, "--", "/app", "write", path]).code;
    let mut parts = Parts::new();
    parts.run("a_missing_external_volume_is_refused_and_a_dry_run_creates_nothing", || {
        let refused = stead(&w, &["up", &compose]);
        assert!(refused.code == 2 && refused.stderr.contains("volumes.outside.external"), "{refused:?}");
        fs::create_dir_all(volume("outside")).unwrap();
        assert_eq!(stead(&w, &["up", &compose, "--dry-run"]).code, 0);
        assert!(!volume("kept_data").exists() && !directory.path().join("uploads").exists());
    });
    parts.run("a_suite_has_copies_and_can_take_a_snapshot", || {
        let started = stead(&w, &["up", &compose, "--name", "suite", "--for-test"]);
        assert_eq!(started.code, 0, "{}", started.stderr);
        w.exec("suite", "db", &["/app", "write", "/outside/set-up"]);
        assert!(!volume("outside").join("set-up").exists() && !volume("suite_data").exists());
        w.ok(&["snapshot", "create", "suite", "suite", "--no-restart"]);
        w.ok(&["down", "suite", "--volumes"]);
        w.ok(&["snapshot", "rm", "suite"]);
    });
    up(&w, &compose);
    parts.run("a_volume_is_filled_from_the_image_and_bind_mounts_are_the_hosts_files", || {
        assert_eq!([cat("reader", "/data/seed"), cat("reader", "/data/starts")], ["seed", "x"]);
        assert_eq!(volume("kept_data").metadata().unwrap().mode() & 0o777, 0o777);
        assert_eq!(
            [write("db", "/uploads/a"), write("db", "/outside/a"), write("reader", "/data/a")],
            [0, 0, 1]
        );
        assert!(directory.path().join("uploads/a").exists());
        fs::write(directory.path().join("settings"), "edited").unwrap();
        assert_eq!(cat("db", "/settings"), "edited");
        assert!(stead(&w, &["up", &compose]).stdout.contains("nothing to do"));
    });
    parts.run("a_snapshot_that_would_lack_the_volumes_is_refused", || {
        let refused = w.stead(&["snapshot", "create", "kept", "copy"]);
        assert!(refused.code == 2 && refused.stderr.contains("outside its disks"), "{refused:?}");
    });
    parts.run("down_without_a_name_needs_the_file_in_the_current_directory", || {
        let down = |at: &Path| decode_output(w.command(&["down"]).current_dir(at).output().unwrap());
        let refused = down(&w.state);
        assert!(refused.code == 2 && refused.stderr.contains("`stead down kept`"), "{refused:?}");
        let refused =
            decode_output(w.command(&["down", "--volumes"]).current_dir(&w.state).output().unwrap());
        assert!(refused.code == 2 && refused.stderr.contains("its disks and volumes"), "{refused:?}");
        let refused =
            decode_output(w.command(&["down", "--dry-run"]).current_dir(&w.state).output().unwrap());
        assert!(refused.code == 2 && refused.stderr.contains("`stead down kept`"), "{refused:?}");
        assert_eq!(cat("db", "/data/starts"), "x");
        let done = down(directory.path());
        assert!(done.code == 0 && done.stderr.contains("keeping the volumes kept_data"), "{done:?}");
    });
    parts.run("down_stops_services_cleanly_and_up_finds_their_files", || {
        up(&w, &compose);
        assert_eq!([cat("db", "/data/starts"), cat("db", "/data/stopped")], ["xx", ""]);
    });
    parts.run("only_down_with_volumes_deletes_and_only_the_projects_own", || {
        w.ok(&["down", "kept"]);
        assert!(
            w.ok(&["down", &compose, "--volumes", "--dry-run"]).contains("would delete volume kept_data")
        );
        assert!(volume("kept_data").exists());
        w.ok(&["down", &compose, "--volumes"]);
        assert_eq!(fs::read_dir(w.state.join("volumes")).unwrap().count(), 1);
        assert!(volume("outside").join("a").exists() && directory.path().join("uploads/a").exists());
    });
    parts.end();
    w.assert_nothing_left("kept");
}

#[stead_test(host, programs("gcc"))]
fn down_keeps_the_volumes_that_any_project_has_as_external() {
    let (w, compose, directory) = project();
    let write = |file: &Path, name: &str, mounts: &str, volumes: &str| {
        let service = format!("{{image: 'localhost/app:1', command: idle, volumes: [{mounts}]}}");
        fs::write(file, format!("name: {name}\nservices: {{db: {service}}}\nvolumes: {{{volumes}}}"))
            .unwrap();
    };
    let exists = |name: &str| w.state.join("volumes").join(name).join("data").exists();
    write(Path::new(&compose), "lender", "'lent:/a', 'edited:/b', 'dropped:/c', 'own:/d'", "");
    up(&w, &compose);
    w.ok(&["down", "lender"]);
    let other = directory.path().join("other.yaml");
    write(&other, "borrower", "'lender_lent:/a'", "lender_lent: {external: true}");
    up(&w, other.to_str().unwrap());
    w.ok(&["down", "borrower", "--volumes"]);

    write(Path::new(&compose), "lender", "'lent:/a', 'edited:/b', 'own:/d'", "edited: {external: true}");
    w.ok(&["down", &compose, "--volumes"]);
    let names = ["lender_lent", "lender_edited", "lender_dropped", "lender_own"];
    assert_eq!(names.map(exists), [true, true, true, false]);
    write(Path::new(&compose), "lender", "'${UNSET:?}:/b'", "edited: {external: true}");
    let mut down = w.command(&["down", "lender", "--volumes"]);
    assert!(down.current_dir(directory.path()).status().unwrap().success());
    assert_eq!(names.map(exists), [true, true, true, false]);
    w.ok(&["down", "lender", "--volumes"]);
    assert_eq!(names.map(exists), [true, false, false, false]);
    w.assert_nothing_left("lender");
}

#[stead_test(host, programs("gcc"))]
fn a_project_with_the_same_name_gets_no_volumes_and_anonymous_ones_are_kept() {
    let (w, _, directory) = project();
    let [own, other, similar] = ["a/my_app", "b/my_app", "c/my-app"].map(|path| {
        let file = directory.path().join(path).join("compose.yaml");
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        let service = "{image: 'localhost/app:1', command: idle, volumes: ['data:/named', /anonymous]}";
        fs::write(&file, format!("services: {{db: {service}}}")).unwrap();
        file.display().to_string()
    });
    let refused = |file: &str| {
        let output = stead(&w, &["up", file]);
        assert!(output.code == 2 && output.stderr.contains("a/my_app"), "{output:?}");
    };
    up(&w, &own);
    w.exec("my-app", "db", &["/app", "write", "/anonymous/rows"]);
    refused(&other);
    w.ok(&["down", &own]);
    let disk = w.state.join("volumes/my-app_db.anonymous-1/data/disk.img");
    let listed = stead_testkit::host::run("debugfs", &["-R", "ls /volumes", disk.to_str().unwrap()]);
    assert!(format!("{listed:?}").contains("anonymous"), "{listed:?}");

    for file in [&other, &similar] {
        refused(file);
        w.ok(&["down", file, "--volumes"]);
        assert!(disk.exists() && w.state.join("volumes/my-app_data/data").exists());
    }
    w.ok(&["down", &own, "--volumes"]);
    assert_eq!(fs::read_dir(w.state.join("volumes")).unwrap().count(), 0);
}

/// The cluster that release 0.4.0 made of a service with two named volumes and two bind mounts.
const EARLIER: &str = r#"
name: moved
image: IMAGE
engine: none
machine: {persistent_root: true, disks: [{name: data, size: 8GiB, role: data}]}
networks: [{name: lan, ipv4: 10.88.0.0/20, dhcp: false}]
nodes: [{name: db, role: db, addresses: [10.88.0.2]}]
mounts: [{source: ./source, target: /.stead-host/2, read_only: true, nodes: [db]}]
roles:
  db:
    container: {volumes: [{target: /data}, {target: /uploads}, {target: /source, source: /.stead-host/2}, {target: /dropped}]}
    services:
      - {name: app, command: [/proc/1/exe, as, "", /, --, /app, serve], environment: {SYNC: "1"}, ready: {tcp_port: 7000}}
"#;

#[stead_test(host, programs("gcc"))]
fn volumes_of_an_earlier_release_move_off_the_nodes_disk() {
    let (w, compose, directory) = project();
    let service = "{image: 'localhost/app:1', environment: {SYNC: 1}, healthcheck: {test: [CMD, /app, check, x]}, \
                   volumes: ['data:/data', './uploads:/uploads', './source:/source']}";
    fs::write(&compose, format!("name: moved\nservices: {{other: {service}}}")).unwrap();
    fs::create_dir(directory.path().join("source")).unwrap();
    fs::write(directory.path().join("source/main"), "").unwrap();
    let built = stead(&w, &["up", &compose, "--dry-run"]).stderr;
    let image = built.split([' ', ',']).find(|word| word.starts_with("oci-")).unwrap();
    let earlier = directory.path().join("earlier.yaml");
    fs::write(&earlier, EARLIER.replace("IMAGE", image)).unwrap();
    up(&w, earlier.to_str().unwrap());
    for path in ["/uploads/new", "/source/new", "/dropped/new"] {
        w.exec("moved", "db", &["/app", "write", path]);
    }

    let refused = |args: &[&str], expected: &str| {
        let output = stead(&w, args);
        assert!(output.code != 0 && output.stderr.contains(expected), "{output:?}");
    };
    refused(&["down", "moved"], "on the disks of db");
    refused(&["up", &compose], "kept the volumes of db on its disk");
    fs::write(&compose, format!("name: moved\nservices: {{db: {service}}}")).unwrap();
    refused(&["up", &compose], "/source differs from");

    // The node starts with its earlier settings, and so writes to its disk again.
    w.ok(&["node", "start", "moved", "db"]);
    w.exec("moved", "db", &["/app", "write", "/dropped/later"]);
    fs::remove_dir_all(w.state.join("volumes/moved_data/data")).unwrap();
    refused(&["up", &compose], "/dropped is no longer a volume");

    // The rerun keeps a change to a volume that has already moved.
    fs::write(w.state.join("volumes/moved_data/data/starts"), "edited-").unwrap();
    up(&w, &compose);
    assert_eq!(w.exec("moved", "db", &["/app", "cat", "/data/starts"]), "edited-x");

    w.ok(&["down", "moved"]);
    let volumes = w.state.join("volumes");
    assert!(volumes.join("moved_data/data/seed").exists());
    assert!(volumes.join("moved_db.earlier-4/data/later").exists());
    assert!(volumes.join("moved_db.earlier-1/data/new").exists());
    assert!(directory.path().join("uploads/new").exists() && !directory.path().join("source/new").exists());
}
