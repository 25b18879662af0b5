//! Tests that nodes see the host's directories and files, and that no command harms them.

use crate::{
    common::{CommandOutput, World, eventually, faults::kill_after},
    qemu::rootless,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{fs, path::PathBuf, time::Duration};
use stead_testkit::{host::run, parts::Parts, stead_test};
use tempfile::TempDir;

const MOUNTS: &str = "mounts:
- {source: ./work, target: /work}
- {source: 'read, only', target: /srv/src, read_only: true}
- {source: settings.conf, target: /etc/app/settings.conf, read_only: true, nodes: [node1]}
";

/// A user's directory with a cluster file and the sources of [`MOUNTS`].
struct Project {
    dir: TempDir,
    cluster: &'static str,
}

impl Project {
    fn new(cluster: &'static str, settings: &str) -> Self {
        let project = Self { dir: tempfile::tempdir().unwrap(), cluster };
        let file = format!("name: {cluster}\nimage: base\n{settings}\n{MOUNTS}");
        for (name, text) in [
            ("cluster.yaml", &*file),
            ("work/deep/notes", "precious notes\n"),
            ("read, only/code", "code\n"),
            ("settings.conf", "setting\n"),
        ] {
            fs::create_dir_all(project.path(name).parent().unwrap()).unwrap();
            fs::write(project.path(name), text).unwrap();
        }
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn file(&self) -> String {
        self.path("cluster.yaml").display().to_string()
    }

    /// Returns the name, mode, owner, modification time and content of everything in the directory.
    fn snapshot(&self) -> String {
        let dir = self.dir.path().to_str().unwrap();
        run("find", &[dir, "-printf", "%p %m %U %T@\n", "-type", "f", "-exec", "cat", "{}", ";"])
    }

    fn assert_shared(&self, stead: &dyn Fn(&[&str]) -> CommandOutput) {
        let sh = |script: &str| stead(&["exec", "-T", self.cluster, "node1", "--", "sh", "-ec", script]);
        let read =
            sh("cat /work/deep/notes /srv/src/code /etc/app/settings.conf; echo node >/work/from-node");
        assert_eq!((read.code, &*read.stdout), (0, "precious notes\ncode\nsetting\n"), "{read:?}");
        assert_eq!(fs::read_to_string(self.path("work/from-node")).unwrap(), "node\n");
        fs::write(self.path("read, only/later"), "later\n").unwrap();
        eventually("the node sees a new file", || sh("cat /srv/src/later").stdout == "later\n");

        // Container runtimes remount volumes, so the flag that the node sees must not be what protects the files.
        let before = self.snapshot();
        for (target, file) in
            [("/srv/src", "/srv/src/code"), ("/etc/app/settings.conf", "/etc/app/settings.conf")]
        {
            let write = sh(&format!("mount -o remount,bind,rw {target} || true; echo changed >{file}"));
            assert!(write.code != 0 && write.stderr.contains("Read-only file system"), "{write:?}");
        }
        assert_eq!(self.snapshot(), before);
    }
}

#[stead_test(host)]
fn mounts_are_shared_and_survive_every_command() {
    const CLUSTER: &str = "t-mounts";
    let w = World::new(&["base"]);
    let project = Project::new(CLUSTER, "nodes: 2\nmachine: {backend: namespace}");
    w.ok(&["up", &project.file()]);
    let mut parts = Parts::new();
    parts.run("shared", || {
        project.assert_shared(&|args| w.stead(args));
        let other = w.exec(CLUSTER, "node2", &["sh", "-c", "cat /work/from-node; test ! -e /etc/app"]);
        assert_eq!(other, "node\n");
        let other_spelling = project.path("work/../cluster.yaml");
        assert!(w.ok(&["up", other_spelling.to_str().unwrap(), "--dry-run"]).contains("nothing to do"));
    });
    parts.run("the_host_has_no_mounts", || {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(project.dir.path().to_str().unwrap()), "{mounts}");
        assert_eq!(run("find", &[w.state.join("clusters").to_str().unwrap(), "-name", "notes"]), "");
    });
    parts.run("bad_sources", || {
        for (source, expected) in
            [("missing", "bad.yaml:4"), (".", "state directory"), ("/dev/null", "regular file")]
        {
            let text =
                format!("name: t-bad\nimage: base\nnodes: 1\nmounts: [{{source: {source}, target: /a}}]\n");
            let up = w.stead(&["up", &w.file("bad", &text)]);
            assert!(up.code == 2 && up.stderr.contains(expected), "{up:?}");
        }
    });

    let before = project.snapshot();
    let step = |args: &[&str]| {
        w.ok(args);
        assert_eq!(project.snapshot(), before, "after {args:?}");
    };
    let assert_mounted = || assert_eq!(w.exec(CLUSTER, "node1", &["cat", "/work/from-node"]), "node\n");
    parts.run("restarts", || {
        for command in ["reboot", "reset"] {
            step(&["node", command, CLUSTER, "node1"]);
            assert_mounted();
        }
        step(&["cluster", "scale", CLUSTER, "1"]);
    });
    parts.run("save_and_load", || {
        let archive = w.state.join("saved.stead").display().to_string();
        step(&["down", CLUSTER, "--keep-disks"]);
        step(&["cluster", "save", CLUSTER, &archive]);
        assert!(!run("tar", &["--zstd", "-tf", &archive]).contains("notes"));
        step(&["down", CLUSTER]);
        step(&["up", "--from", &archive]);
        assert_mounted();
    });
    parts.run("kills", || {
        let state = fs::read(w.state.join("clusters").join(CLUSTER).join("nodes/node1/state.json")).unwrap();
        let supervisor = serde_json::from_slice::<Value>(&state).unwrap()["supervisor_pid"].as_i64().unwrap();
        kill_process(Pid::from_raw(supervisor as i32).unwrap(), Signal::KILL).unwrap();
        step(&["down", CLUSTER]);
        for after in [20, 80, 200].map(Duration::from_millis) {
            kill_after(&w, &["up", &project.file()], after);
            step(&["up", &project.file()]);
            kill_after(&w, &["down", CLUSTER], after / 4);
        }
        step(&["up", &project.file()]);
    });
    parts.run("deleting_the_state_of_a_running_node", || {
        fs::remove_dir_all(w.state.join("clusters").join(CLUSTER).join("nodes")).unwrap();
        step(&["down", CLUSTER]);
        w.assert_nothing_left(CLUSTER);
    });
    parts.end();
}

/// Checks mounts and carrier loss in a VM. They share a test, because an emulated boot is slow.
fn check_vm(w: &World, project: &Project, stead: &dyn Fn(&[&str]) -> CommandOutput) {
    let cluster = project.cluster;
    let ok = |args: &[&str]| {
        let result = stead(args);
        assert!(result.code == 0, "{args:?}: {result:?}");
        result.stdout
    };
    ok(&["up", &project.file()]);
    let mut parts = Parts::new();
    parts.run("shared", || project.assert_shared(stead));
    parts.run("carrier", || {
        let link = || ok(&["exec", "-T", cluster, "node1", "--", "ip", "link", "show", "eth1"]);
        let reaches =
            || stead(&["exec", cluster, "node1", "--", "ping", "-c1", "-W2", "10.33.1.1"]).code == 0;
        ok(&["net", "fault", cluster, "node1:eth1", "--no-carrier"]);
        eventually("the guest sees no carrier", || link().contains("NO-CARRIER"));
        ok(&["net", "heal", cluster]);
        eventually("the link works again", || link().contains("LOWER_UP") && reaches());
    });
    parts.run("down", || {
        let before = project.snapshot();
        ok(&["down", cluster]);
        w.assert_nothing_left(cluster);
        assert_eq!(project.snapshot(), before);
    });
    parts.end();
}

const VM: &str = "nodes: 1\nmachine: {backend: qemu, cpus: 1, memory: 512MiB}
networks: [{name: lan}, {name: second}]\naddresses: ['10.33.{net}.{index}/24']";

#[stead_test(vm, long)]
fn vms_have_mounts_and_lose_their_carrier() {
    let w = World::new(&["base"]);
    check_vm(&w, &Project::new("t-vm-mounts", VM), &|args| w.stead(args));
}

#[stead_test(vm, programs("unshare", "setpriv"), long)]
fn rootless_vms_have_mounts_and_lose_their_carrier() {
    let w = World::new(&["base"]);
    let (project, stead) = (Project::new("t-own-mounts", VM), rootless(&w));
    run("chown", &["-R", "--reference", w.state.to_str().unwrap(), project.dir.path().to_str().unwrap()]);
    check_vm(&w, &project, &stead);
}
