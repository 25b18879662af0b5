//! End-to-end tests of the command line against real namespace nodes without an engine.

use crate::common::{World, eventually};
use std::{fs, io::Write, process::Stdio};
use stead_testkit::stead_test;

fn yaml(name: &str, nodes: u32, more: &str) -> String {
    format!("name: {name}\nimage: base\nnodes: {nodes}\nmachine: {{backend: namespace}}\n{more}")
}

#[stead_test(host)]
fn up_is_idempotent_and_down_leaves_nothing() {
    let w = World::new(&["base"]);
    let file = w.file("t-idem", &yaml("t-idem", 2, ""));
    let plan = w.ok(&["up", &file, "--dry-run"]);
    let lines = [
        "cluster t-idem:",
        "  1  create the network",
        "  2  node1: start                                after 1",
        "  3  node1: wait until its services are running  after 2",
        "  4  node2: start                                after 1",
        "  5  node2: wait until its services are running  after 4",
        "",
    ];
    assert_eq!(plan, lines.join("\n"));
    let plan: serde_json::Value = serde_json::from_str(&w.ok(&["up", &file, "--dry-run", "--json"])).unwrap();
    assert_eq!(plan["steps"][1], serde_json::json!({"id": 2, "do": "start", "node": "node1", "after": [1]}));
    assert!(w.leftovers("t-idem").is_empty(), "the dry run created resources");
    w.ok(&["up", &file]);
    let status = w.status("t-idem");
    assert_eq!(status["cluster"], "t-idem");
    for (i, node) in status["nodes"].as_array().unwrap().iter().enumerate() {
        assert_eq!(node["name"], format!("node{}", i + 1));
        assert_eq!(node["phase"], "running");
        assert_eq!(node["backend"], "namespace");
        assert_eq!(node["addresses"][0], format!("10.88.0.{}", i + 2));
        assert_eq!(node["engine"]["kind"], "none");
    }
    assert!(w.ok(&["up", &file]).contains("nothing to do"));
    assert_eq!(w.ok(&["up", &file, "--dry-run"]), "cluster t-idem: nothing to do\n");
    assert!(w.ok(&["ls"]).contains("t-idem   2/2"));
    w.down("t-idem");
    assert_eq!(w.stead(&["down", "t-idem"]).code, 2);
    w.ok(&["down", "t-idem", "--if-exists"]);
}

#[stead_test(host)]
fn name_used_by_another_state_directory_is_refused() {
    let (one, two) = (World::new(&["base"]), World::new(&["base"]));
    one.ok(&["up", &one.file("t-name", &yaml("t-name", 1, ""))]);
    let file = two.file("t-name", &yaml("t-name", 1, ""));
    for args in [&["up", file.as_str()][..], &["up", file.as_str(), "--dry-run"]] {
        let result = two.stead(args);
        assert_eq!(result.code, 2, "{}", result.stderr);
        let hint = format!("stead --state-dir {} down t-name", one.state.display());
        assert!(result.stderr.contains(&hint), "{}", result.stderr);
    }
    assert!(!two.state.join("clusters/t-name").exists(), "the rejected `up` created a cluster directory");
    assert_eq!(one.status("t-name")["nodes"][0]["phase"], "running");
    one.down("t-name");
    two.ok(&["up", &file]);
    two.down("t-name");
}

#[stead_test(host)]
fn node_commands_reach_the_nodes() {
    let w = World::new(&["base"]);
    let file = w.file("t-reach", &yaml("t-reach", 2, ""));
    w.ok(&["up", &file]);
    // exec: output, exit codes, stdin and environment.
    assert_eq!(w.exec("t-reach", "node2", &["cat", "/etc/hostname"]).trim(), "node2");
    assert_eq!(w.stead(&["exec", "-T", "t-reach", "node1", "--", "sh", "-c", "exit 7"]).code, 7);
    assert_eq!(w.stead(&["exec", "-T", "t-reach", "node1", "--", "no-such-program"]).code, 127);
    assert_eq!(w.stead(&["exec", "-T", "t-reach", "node9", "--", "true"]).code, 2);
    let mut child = w
        .command(&[
            "exec",
            "-T",
            "-e",
            "X=y z",
            "t-reach",
            "node1",
            "--",
            "sh",
            "-c",
            "printf %s \"$X\"; wc -c",
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let writer = std::thread::spawn(move || stdin.write_all(&vec![b'x'; 3_000_000]).unwrap());
    let out = child.wait_with_output().unwrap();
    writer.join().unwrap();
    assert_eq!(
        String::from_utf8(out.stdout).unwrap().split_whitespace().collect::<Vec<_>>(),
        ["y", "z3000000"]
    );
    // cp in both directions, for files and directories.
    let tree = w.state.join("tree");
    fs::create_dir_all(tree.join("sub")).unwrap();
    fs::write(tree.join("sub/file"), "content").unwrap();
    w.ok(&["node", "cp", tree.to_str().unwrap(), "t-reach/node1:/tmp/"]);
    assert_eq!(w.exec("t-reach", "node1", &["cat", "/tmp/tree/sub/file"]), "content");
    let back = w.state.join("back");
    w.ok(&["node", "cp", "t-reach/node1:/tmp/tree", back.to_str().unwrap()]);
    assert_eq!(fs::read_to_string(back.join("sub/file")).unwrap(), "content");
    assert_eq!(w.stead(&["node", "cp", "t-reach/node1:/nowhere", back.to_str().unwrap()]).code, 2);
    copies_as_cp_does(&w);
    // Nodes resolve each other by name over IPv4 and IPv6.
    for family in ["ahostsv4", "ahostsv6"] {
        let text = w.exec("t-reach", "node1", &["getent", family, "node2"]);
        assert!(text.contains(if family == "ahostsv4" { "10.88.0.3" } else { "fd88::3" }), "{text}");
    }
    assert!(w.ok(&["logs", "t-reach", "node1"]).contains("network up"));
    w.down("t-reach");
}

/// Checks that `stead node cp` interprets its arguments like cp(1), in both directions.
fn copies_as_cp_does(w: &World) {
    let here = w.state.join("cp");
    let local = |name: &str| here.join(name).to_str().unwrap().to_owned();
    let remote = |path: &str| format!("t-reach/node1:{path}");
    let on_node = |script: &str| w.exec("t-reach", "node1", &["sh", "-c", script]).trim().to_owned();
    for dir in ["tree/sub", "dir"] {
        fs::create_dir_all(here.join(dir)).unwrap();
    }
    fs::write(here.join("one"), "1").unwrap();
    fs::write(here.join("two"), "2").unwrap();
    fs::write(here.join("tree/sub/file"), "f").unwrap();
    std::os::unix::fs::symlink("one", here.join("link.txt")).unwrap();
    std::os::unix::fs::symlink("tree", here.join("linked")).unwrap();
    on_node("mkdir -p /tmp/cp/dir; ln -s dir /tmp/cp/linked");
    // Copy into an existing directory, named with a trailing slash, without one, and through a symlink. Then copy to a
    // new name, and copy several sources at once.
    w.ok(&["node", "cp", &local("one"), &remote("/tmp/cp/dir")]);
    w.ok(&["node", "cp", &local("one"), &local("two"), &local("link.txt"), &remote("/tmp/cp/linked")]);
    w.ok(&["node", "cp", &local("two"), &remote("/tmp/cp/dir/new")]);
    w.ok(&["node", "cp", &local("tree"), &remote("/tmp/cp/copy")]);
    w.ok(&["node", "cp", &local("tree/."), &remote("/tmp/cp/dir/")]);
    w.ok(&["node", "cp", &local("linked/"), &remote("/tmp/cp/dir")]);
    let list = "cd /tmp/cp && find . -mindepth 1 | sort && readlink dir/link.txt && cat dir/one dir/new copy/sub/file";
    let want = "./copy ./copy/sub ./copy/sub/file ./dir ./dir/link.txt ./dir/linked ./dir/linked/sub \
                ./dir/linked/sub/file ./dir/new ./dir/one ./dir/sub ./dir/sub/file ./dir/two ./linked one 12f";
    let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>().join(" ");
    assert_eq!(words(&on_node(list)), words(want));
    // Copy from the node to the host.
    w.ok(&["node", "cp", &remote("/tmp/cp/dir/one"), &local("dir")]);
    w.ok(&["node", "cp", &remote("/tmp/cp/dir/link.txt"), &remote("/tmp/cp/dir/two"), &local("dir/")]);
    w.ok(&["node", "cp", &remote("/tmp/cp/copy/."), &local("dir")]);
    w.ok(&[
        "node",
        "cp",
        &remote("/proc/version"),
        &remote("/sys/kernel/mm/transparent_hugepage/enabled"),
        &local("dir"),
    ]);
    assert_eq!(fs::read_to_string(here.join("dir/one")).unwrap(), "1");
    assert_eq!(fs::read_link(here.join("dir/link.txt")).unwrap(), std::path::Path::new("one"));
    assert_eq!(fs::read_to_string(here.join("dir/sub/file")).unwrap(), "f");
    assert_eq!(fs::read(here.join("dir/version")).unwrap(), fs::read("/proc/version").unwrap());
    let knob = "/sys/kernel/mm/transparent_hugepage/enabled";
    assert_eq!(fs::read(here.join("dir/enabled")).unwrap(), fs::read(knob).unwrap());
    // Arguments that cp(1) rejects.
    for (from, to) in [
        (local("one"), remote("/tmp/cp/none/new")),
        (local("one"), remote("/tmp/cp/none/")),
        (remote("/tmp/cp/dir/one"), local("none/new")),
        (remote("/tmp/cp/dir/one"), local("none/")),
        (local("none"), remote("/tmp")),
    ] {
        let result = w.stead(&["node", "cp", &from, &to]);
        assert_eq!(result.code, 2, "{from} to {to}: {}", result.stderr);
    }
    let several = w.stead(&["node", "cp", &local("one"), &local("two"), &remote("/tmp/cp/none")]);
    assert!(several.code == 2 && several.stderr.contains("is not a directory"), "{}", several.stderr);
    // A skipped device node is reported, and the remaining files are still copied.
    on_node(
        "mkdir /tmp/cp/special; mkfifo /tmp/cp/special/fifo; mknod /tmp/cp/special/device c 1 3; echo x >/tmp/cp/special/z",
    );
    let result = w.stead(&["node", "cp", &remote("/tmp/cp/special"), &local("dir")]);
    assert!(
        result.code == 1 && result.stderr.contains("special/device: is a device node"),
        "{}",
        result.stderr
    );
    assert_eq!(fs::read_to_string(here.join("dir/special/z")).unwrap(), "x\n");
    assert!(fs::symlink_metadata(here.join("dir/special/fifo")).is_ok());
}

/// Leaves a frozen process on a node, like a frozen container. Under cgroup v1, even SIGKILL does not terminate it.
fn freeze(w: &World, cluster: &str, node: &str) {
    let script = "cd /sys/fs/cgroup/freezer 2>/dev/null || exit 0; mkdir ice; sleep 1000 >/dev/null 2>&1 </dev/null & \
                  echo $! >ice/cgroup.procs && echo FROZEN >ice/freezer.state";
    w.exec(cluster, node, &["sh", "-c", script]);
}

#[stead_test(host)]
fn a_node_reboots_and_comes_back() {
    let w = World::new(&["base"]);
    // Sysctl warnings appear in the normal output, without --verbose.
    let swappiness = fs::read_to_string("/proc/sys/vm/swappiness").unwrap().trim().to_owned();
    let file =
        w.file("t-reboot", &yaml("t-reboot", 1, "sysctl: {net.ipv4.no_such: 1, vm.swappiness: 199}\n"));
    for result in [w.ok(&["up", &file]), w.ok(&["status", "t-reboot"])] {
        assert!(result.contains("warning: node1: sysctl net.ipv4.no_such cannot be set to 1"), "{result}");
        assert!(
            result.contains(&format!("sysctl vm.swappiness stays {swappiness} instead of 199")),
            "{result}"
        );
    }
    freeze(&w, "t-reboot", "node1");
    w.exec("t-reboot", "node1", &["touch", "/tmp/there"]);
    let boot_id =
        |w: &World| w.status("t-reboot")["nodes"][0]["agent"]["boot_id"].as_str().unwrap().to_owned();
    let before = boot_id(&w);
    assert!(w.ok(&["node", "reboot", "t-reboot", "node1"]).contains("is running again"));
    assert_ne!(boot_id(&w), before);
    assert_eq!(w.stead(&["exec", "-T", "t-reboot", "node1", "--", "test", "-e", "/tmp/there"]).code, 1);
    assert!(w.ok(&["up", &file]).contains("nothing to do"));
    w.down("t-reboot");
}

#[stead_test(host)]
fn scaling_and_overlays_converge() {
    let w = World::new(&["base"]);
    let overlay = w.state.join("overlay");
    fs::create_dir_all(overlay.join("etc")).unwrap();
    fs::write(overlay.join("etc/motd"), "one\n").unwrap();
    let file = w.file("t-scale", &yaml("t-scale", 1, "overlays: [overlay]\n"));
    w.ok(&["up", &file]);
    assert_eq!(w.exec("t-scale", "node1", &["cat", "/etc/motd"]), "one\n");
    w.ok(&["cluster", "scale", "t-scale", "3"]);
    assert_eq!(w.status("t-scale")["nodes"].as_array().unwrap().len(), 3);
    let boots = |w: &World| {
        let s = w.status("t-scale");
        s["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|n| n["agent"]["boot_id"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    let before = boots(&w);
    w.ok(&["cluster", "scale", "t-scale", "2"]);
    // Neither `scale` command restarted the nodes that stayed in the cluster.
    assert_eq!(boots(&w), before[..2]);
    // Changing an overlay restarts the nodes that use it.
    freeze(&w, "t-scale", "node2");
    fs::write(overlay.join("etc/motd"), "two\n").unwrap();
    assert!(w.ok(&["up", &file, "--dry-run"]).contains("node1: kill (layers changed)"));
    let smaller = w.file("t-scale", &yaml("t-scale", 2, "overlays: [overlay]\n"));
    w.ok(&["up", &smaller]);
    assert_eq!(w.exec("t-scale", "node2", &["cat", "/etc/motd"]), "two\n");
    w.down("t-scale");
}

#[stead_test(host)]
fn disks_outlive_a_reboot_and_down_with_keep_disks() {
    let w = World::new(&["base"]);
    let text = "name: t-disk\nimage: base\nnodes: 1\nmachine:\n  backend: namespace\n  persistent_root: true\n  disks: [{name: data, size: 256MiB, role: data}]\n";
    let file = w.file("t-disk", text);
    w.ok(&["up", &file]);
    w.exec("t-disk", "node1", &["sh", "-c", "echo kept > /root/file"]);
    w.ok(&["node", "reboot", "t-disk", "node1"]);
    assert_eq!(w.exec("t-disk", "node1", &["cat", "/root/file"]), "kept\n");
    w.ok(&["down", "t-disk", "--keep-disks"]);
    assert_eq!(w.status("t-disk")["nodes"][0]["phase"], "stopped");
    w.ok(&["up", &file]);
    assert_eq!(w.exec("t-disk", "node1", &["cat", "/root/file"]), "kept\n");
    super::disks::grow_and_repair(&w, text);
    w.down("t-disk");
}

#[stead_test(host)]
fn a_persistent_root_does_not_hide_a_changed_overlay() {
    const NAME: &str = "t-hidden";
    let w = World::new(&["base"]);
    let machine =
        "{backend: namespace, persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}";
    let file = w.file(
        NAME,
        &format!("name: {NAME}\nimage: base\nnodes: 1\nmachine: {machine}\noverlays: [hidden]\n"),
    );
    let overlay = std::path::Path::new(&file).with_file_name("hidden");
    let up_with = |text: &str| {
        fs::create_dir_all(overlay.join("app/recreated")).unwrap();
        for name in ["edited", "deleted", "recreated/file"] {
            fs::write(overlay.join("app").join(name), text).unwrap();
        }
        w.ok(&["up", &file]);
    };
    let sh = |script: &str| w.exec(NAME, "node1", &["sh", "-ec", script]);
    up_with("old ");
    sh("cd /app; printf edit >edited; printf 'own ' >own; rm -r deleted recreated; mkdir recreated; sync");
    up_with("new ");
    assert_eq!(
        sh("cd /app; cat edited deleted recreated/file own /stead-replaced/1/app/edited"),
        "new new new own edit"
    );
    w.down(NAME);
}

#[stead_test(host)]
fn two_clusters_with_the_same_addresses_run_side_by_side() {
    let w = World::new(&["base"]);
    let a = w.file("t-side-a", &yaml("t-side-a", 1, "publish: ['127.0.0.1:0:node1:8484']\n"));
    let b = w.file("t-side-b", &yaml("t-side-b", 1, ""));
    w.ok(&["up", &a]);
    w.ok(&["up", &b]);
    w.exec("t-side-a", "node1", &["touch", "/tmp/a"]);
    assert_eq!(w.stead(&["exec", "-T", "t-side-b", "node1", "--", "test", "-e", "/tmp/a"]).code, 1);
    assert_eq!(w.status("t-side-a")["nodes"][0]["addresses"], w.status("t-side-b")["nodes"][0]["addresses"]);
    w.down("t-side-a");
    assert_eq!(w.exec("t-side-b", "node1", &["echo", "alive"]), "alive\n");
    w.down("t-side-b");
}

#[stead_test(host)]
fn failing_service_is_reported_and_the_node_keeps_running() {
    let w = World::new(&["base"]);
    let more = "services: [{name: broken, command: [/bin/false], restart: never}, {name: ticker, command: [/bin/sh, -c, 'while sleep 0.1; do echo tick; done']}]\n";
    let file = w.file("t-fail", &yaml("t-fail", 1, more));
    let up = w.stead(&["up", &file]);
    assert!(
        up.code == 1 && up.stderr.contains("node node1: service broken failed permanently: exit 1"),
        "{}",
        up.stderr
    );
    assert_eq!(w.status("t-fail")["nodes"][0]["phase"], "degraded");
    assert!(w.stead(&["status", "t-fail"]).stdout.contains("service broken: exit 1"));
    eventually("the ticker's log", || w.ok(&["logs", "t-fail", "node1", "ticker"]).contains("tick"));
    let unknown = w.stead(&["logs", "t-fail", "node1", "nosuch"]);
    assert!(unknown.code == 2 && unknown.stderr.contains("nosuch"), "{}", unknown.stderr);
    drop(up);
    w.down("t-fail");
}

#[stead_test(host, long)]
fn a_service_that_cannot_run_ends_up_with_its_cause() {
    let w = World::new(&["base"]);
    let up = |command: &str| {
        let more = format!("services: [{{name: web, command: {command}}}]\n");
        w.stead(&["up", &w.file("t-typo", &yaml("t-typo", 1, &more))])
    };
    for (command, cause, output) in [
        ("[/usr/sbin/ngnix]", "cannot start: /usr/sbin/ngnix was not found", "correct its `command`"),
        ("[/etc/passwd]", "cannot start: /etc/passwd is not executable", "mode 0755"),
        ("[sh, -c, 'echo no settings; exit 3']", "exit 3", "no settings"),
    ] {
        let failed = up(command);
        assert!(
            failed.code == 1 && failed.stderr.contains(&format!("service web keeps failing: {cause}")),
            "{failed:?}"
        );
        assert!(failed.stderr.contains(output) && !failed.stderr.contains("\\n"), "{failed:?}");
        assert!(w.ok(&["status", "t-typo"]).contains(&format!("service web: {cause}")));
    }
    assert_eq!(up("[sleep, infinity]").code, 0);
    w.down("t-typo");
}

/// A cluster's files are deleted while it is running.
#[stead_test(host)]
fn machines_whose_files_were_deleted_are_stopped() {
    let w = World::new(&["base"]);
    let file = w.file("t-gone", &yaml("t-gone", 2, ""));
    for left in [None, Some("cluster.json")] {
        w.ok(&["up", &file]);
        let dir = w.state.join("clusters/t-gone");
        let record = left.map(|name| (dir.join(name), fs::read(dir.join(name)).unwrap()));
        // rm fails on the mounted layers, which is expected.
        let _ = std::process::Command::new("rm").arg("-rf").arg(&dir).output();
        if let Some((path, bytes)) = record {
            fs::create_dir_all(&dir).unwrap();
            fs::write(path, bytes).unwrap();
        } else {
            let up = w.stead(&["up", &file]);
            assert!(
                up.code == 2 && up.stderr.contains("`stead down t-gone`"),
                "exit {}: {}",
                up.code,
                up.stderr
            );
        }
        let down = w.stead(&["down", "t-gone"]);
        assert!(
            down.code == 0 && down.stderr.contains("were deleted while it was running"),
            "{}",
            down.stderr
        );
        w.assert_nothing_left("t-gone");
    }
    // A network that lost its lock file is recreated, without leaving a duplicate.
    w.ok(&["up", &file]);
    fs::remove_file(w.state.join("clusters/t-gone/network/lock")).unwrap();
    let repair = "stop the machines whose files are missing";
    // The second dry run shows that the first has repaired nothing.
    for _ in 0..2 {
        assert!(w.ok(&["up", &file, "--dry-run"]).contains(repair));
    }
    w.ok(&["up", &file]);
    assert_eq!(w.ok(&["up", &file, "--dry-run"]), "cluster t-gone: nothing to do\n");
    let status = w.ok(&["status", "t-gone"]);
    assert!(!status.contains("supervisor is not running"), "{status}");
    w.down("t-gone");
}

#[stead_test(host, programs("nft"))]
fn a_booting_node_does_not_flood_a_large_network() {
    let w = World::new(&["base"]);
    let c = "t-flood";
    w.ok(&[
        "up",
        &w.file(c, &format!("name: {c}\nimage: base\nnodes: 64\nmachine: {{backend: namespace}}\n")),
    ]);
    let received = || -> u32 {
        w.exec(c, "node1", &["cat", "/sys/class/net/eth0/statistics/rx_packets"]).trim().parse().unwrap()
    };
    let before = received();
    w.ok(&["cluster", "scale", c, "128"]);
    // Stead's own requests take a few dozen frames. Flooding would add at least three for each new node.
    let frames = received() - before;
    assert!(frames < 128, "{frames} frames");
    for address in ["10.88.0.2", "fd88::2"] {
        w.exec(c, "node128", &["ping", "-c", "1", "-w", "20", address]);
    }
    w.down(c);
}
