//! Runs the standard images in QEMU. Emulation is slow, so these tests run one at a time.

use crate::common::{CommandOutput, World, decode_output, slow_clock::slow_down_vms};
use serde_json::Value;
use std::{fs, os::unix::fs::chown, process::Command};
use stead_testkit::{stead_test, wait};

const QEMU: &str = "qemu-system-x86_64";

#[stead_test(vm, programs(QEMU))]
fn qemu_data_disk_survives_a_reboot() {
    let w = World::new(&["base"]);
    let base = w.file(
        "t-qbase",
        "name: t-qbase\nimage: base\nnodes: 1\nmachine: {backend: qemu, cpus: 1, memory: 512MiB, persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}\n",
    );
    w.ok(&["up", &base]);
    w.exec("t-qbase", "node1", &["sh", "-c", "echo kept > /root/file"]);
    w.ok(&["node", "reboot", "t-qbase", "node1"]);
    assert_eq!(w.exec("t-qbase", "node1", &["cat", "/root/file"]), "kept\n");
    w.down("t-qbase");
}

#[stead_test(vm, programs(QEMU))]
fn forks_have_their_own_identity() {
    let w = World::new(&["base"]);
    let file = w.file(
        "t-forks",
        "name: t-forks\nimage: base\nmachine: {backend: qemu, cpus: 1, memory: 512MiB, fork: true}\nnodes:\n\
         - {name: kept, machine: {persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}}\n\
         - name: one\n- name: two\n",
    );
    w.ok(&["up", &file]);
    let restores = |node: &str| {
        let console = w.state.join("clusters/t-forks/nodes").join(node).join("console.log");
        let console = fs::read_to_string(console).unwrap();
        assert!(!console.contains("rescue"), "{console}");
        console.matches("restored from a boot snapshot").count()
    };
    assert_eq!(["kept", "one", "two"].map(restores), [1; 3]);
    // Each fork has its own boot ID, MAC address, hostname and random numbers.
    let own = "cat /proc/sys/kernel/random/boot_id /sys/class/net/eth0/address /etc/hostname; head -c 16 /dev/urandom | od -An -tx1";
    let own = ["kept", "one", "two"].map(|node| w.exec("t-forks", node, &["sh", "-c", own]));
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        for (a, b) in own[a].lines().zip(own[b].lines()) {
            assert_ne!(a, b, "{own:?}");
        }
    }
    w.exec("t-forks", "one", &["ping", "-c1", "-W9", "two"]);
    let time: i64 = w.exec("t-forks", "one", &["date", "+%s"]).trim().parse().unwrap();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    assert!((now as i64 - time).abs() < 60, "{time} is not {now}");
    // The disk was blank when the boot snapshot was taken. A fork that trusted its cached view of that blank disk would
    // format its own disk again.
    w.exec("t-forks", "kept", &["sh", "-c", "echo mine > /root/file"]);
    w.ok(&["node", "reboot", "t-forks", "kept"]);
    assert_eq!(w.exec("t-forks", "kept", &["cat", "/root/file"]), "mine\n");
    w.down("t-forks");
}

#[stead_test(vm, programs(QEMU))]
fn an_edited_overlay_keeps_the_boot_snapshot() {
    let w = World::new(&["base"]);
    let yaml = "name: t-edit\nimage: base\nnodes: 1\noverlays: [overlay]\n\
                machine: {backend: qemu, cpus: 1, memory: 512MiB, fork: true}\n";
    let file = w.file("t-edit", yaml);
    fs::create_dir(w.state.join("overlay")).unwrap();
    for text in ["first", "the second version"] {
        fs::write(w.state.join("overlay/note"), text).unwrap();
        w.ok(&["up", &file]);
        assert_eq!(w.exec("t-edit", "node1", &["cat", "/note"]), text);
        assert!(w.status("t-edit").to_string().contains("restored from a boot snapshot"));
    }
    let entries = fs::read_dir(w.state.join("templates")).unwrap().flatten();
    assert_eq!(entries.filter(|entry| entry.path().is_dir()).count(), 1);
    w.down("t-edit");
}

#[stead_test(vm, programs(QEMU, "incus"), alone, long)]
fn forks_form_a_cluster() {
    let w = World::new(&["incus-node"]);
    let file = "name: t-twins\nimage: incus-node\nnodes: 3\n\
        machine: {backend: qemu, fork: true, cpus: 1, memory: 1GiB, disks: [{name: data, size: 4GiB, role: data}]}\n";
    w.ok(&["up", &w.file("t-twins", file)]);
    for node in ["node1", "node2", "node3"] {
        assert!(
            w.ok(&["node", "console", "t-twins", node]).contains("restored from a boot snapshot"),
            "{node}"
        );
    }
    assert_eq!(incus(&w, "t-twins", &["cluster", "list", "-f", "csv"]).matches("ONLINE").count(), 3);
    w.down("t-twins");
}

#[stead_test(vm, programs(QEMU, "incus"), long)]
fn an_engine_in_qemu_runs_instances() {
    let w = World::new(&["incus-node", "debian-12"]);
    let file = w.file(
        "t-qemu",
        "name: t-qemu\nimage: incus-node\nnodes: 1\nengine: incus\nmachine: {backend: qemu, cpus: 2, memory: 2GiB, disks: [{name: data, size: 4GiB, role: data}]}\n",
    );
    w.ok(&["up", &file]);
    assert_eq!(w.status("t-qemu")["nodes"][0]["engine"]["state"], "online");
    import_debian(&w, "t-qemu");
    incus(&w, "t-qemu", &["launch", "debian-12", "c1", "-c", "limits.memory=128MiB"]);
    wait::within(wait::EMULATED, "the instance to get a LAN address", || {
        let s = w.status("t-qemu");
        s["instances"][0]["addresses"]
            .as_array()
            .is_some_and(|a| a.iter().any(|a| a.as_str().is_some_and(|a| a.starts_with("10.88.0."))))
    });
    // The node has its own kernel, so these hold on every host.
    let node = &w.status("t-qemu")["nodes"][0];
    let active = serde_json::json!({"apparmor": {"active": true}, "lxcfs": {"active": true}});
    assert_eq!(node["engine"]["containers"], active);
    assert!(!node["agent"]["warnings"].to_string().contains("sysctl"), "{}", node["agent"]["warnings"]);
    let label =
        w.exec("t-qemu", "node1", &["sh", "-c", "cat /proc/$(incus list c1 -c p -f csv)/attr/current"]);
    assert!(label.starts_with("incus-c1_") && label.contains("//&:incus-c1_"), "{label}");
    let inside = |script: &str| w.client("t-qemu", &["exec", "c1", "--", "sh", "-c", script]).unwrap();
    // Root in the container owns this setting, and only the profile denies the write.
    let denied = inside("echo 5 > /proc/sys/fs/mqueue/msg_max");
    assert!(denied.stderr.contains("Permission denied"), "{denied:?}");
    assert!(inside("grep MemTotal /proc/meminfo").stdout.contains(" 131072 kB"));
    w.down("t-qemu");
}

/// Runs the stock Incus client, asserts success and returns its standard output.
#[track_caller]
fn incus(w: &World, cluster: &str, args: &[&str]) -> String {
    let output = w.client(cluster, args).unwrap();
    assert!(output.code == 0, "client {args:?}: {}\n{}", output.stdout, output.stderr);
    output.stdout
}

/// Imports the image `debian-12` into a cluster.
fn import_debian(w: &World, cluster: &str) {
    let shown: Value = serde_json::from_str(&w.ok(&["image", "show", "debian-12", "--json"])).unwrap();
    let path = |key: &str| shown["paths"][key].as_str().unwrap().to_owned();
    incus(w, cluster, &["image", "import", &path("metadata"), &path("rootfs"), "--alias", "debian-12"]);
}

#[stead_test(vm, programs(QEMU, "incus"), long)]
fn memory_pressure_stops_the_right_instance() {
    let w = World::new(&["incus-node", "debian-12"]);
    let cluster = "t-short";
    let file = w.file(
        cluster,
        "name: t-short\nimage: incus-node\nnodes: 1\nengine: {kind: incus, pressure: {}}\n\
         machine: {backend: qemu, cpus: 2, memory: 1GiB, disks: [{name: data, size: 4GiB, role: data}]}\n",
    );
    w.ok(&["up", &file]);
    import_debian(&w, cluster);
    // Launch the instances from oldest to youngest.
    incus(&w, cluster, &["launch", "debian-12", "kept", "-c", "user.oomSkip=true"]);
    incus(&w, cluster, &["launch", "debian-12", "old"]);
    incus(&w, cluster, &["launch", "debian-12", "young"]);
    let states = || {
        let listed = incus(&w, cluster, &["list", "-f", "csv", "-c", "ns"]);
        listed.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let agent = || w.status(cluster)["nodes"][0]["agent"].clone();
    let boot_id = agent()["boot_id"].as_str().unwrap().to_owned();
    assert_eq!(states(), ["kept,RUNNING", "old,RUNNING", "young,RUNNING"]);

    // Makes an instance fill a tmpfs in small steps, but not far enough to trigger the kernel's OOM killer.
    let eat = |name: &str, until: &[&str]| {
        incus(&w, cluster, &["exec", name, "--", "mount", "-t", "tmpfs", "-o", "size=100%", "none", "/mnt"]);
        wait::within(wait::EMULATED * 3, "an instance to be stopped for memory pressure", || {
            let memory = w.exec(cluster, "node1", &["cat", "/proc/meminfo"]);
            let line = memory.lines().find_map(|l| l.strip_prefix("MemAvailable:")).unwrap();
            let available_mib: u64 = line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10;
            let size = available_mib.saturating_sub(LEFT_MIB).min(128);
            if size > 0 {
                let file = format!("head -c {size}M /dev/zero >$(mktemp -p /mnt)");
                // The instance may be stopped while this runs.
                let _ = w.client(cluster, &["exec", name, "--", "sh", "-c", &file]);
            }
            states() == until
        });
    };
    // The timeline entry is written last, after the instance has stopped and the reason for stopping it has been
    // recorded.
    let await_timeline =
        |what: &str| wait::within(wait::EMULATED, what, || agent()["timeline"].to_string().contains(what));
    eat("old", &["kept,RUNNING", "old,STOPPED", "young,RUNNING"]);
    await_timeline("stopped old");
    let reason = incus(&w, cluster, &["config", "get", "old", "user.stead.stopped"]);
    assert!(reason.starts_with("memory pressure, 20"), "{reason}");
    // A protected instance is not stopped, even though it is the one using the memory.
    eat("kept", &["kept,RUNNING", "old,STOPPED", "young,STOPPED"]);
    await_timeline("stopped young");

    let agent = agent();
    let pressure_events = agent["timeline"].as_array().unwrap().iter().filter(|e| e["kind"] == "pressure");
    let steps: Vec<&str> = pressure_events.map(|e| e["event"].as_str().unwrap()).collect();
    let at = |what: &str| {
        let found = steps.iter().position(|e| e.contains(what));
        found.unwrap_or_else(|| panic!("no {what:?} in {steps:#?}"))
    };
    assert!(at("reclaimed") < at("stopped old") && at("stopped old") < at("stopped young"), "{steps:#?}");
    assert!(!steps.iter().any(|e| e.contains("stopped kept")), "{steps:#?}");
    // The node never rebooted.
    assert_eq!((&agent["boot_id"], &agent["engine"]["state"]), (&boot_id.into(), &"online".into()));
    w.down(cluster);
}

/// The memory in MiB that the test leaves available: below the node's threshold, but enough for the engine to work.
const LEFT_MIB: u64 = 40;

/// A user ID that has no account on this host.
const USER: u32 = 61_234;
/// A script that runs its arguments as that user, with a world-writable /dev/net/tun as on Debian with udev.
const AS_USER: &str = "mount -t tmpfs none /dev/net && mknod -m 666 /dev/net/tun c 10 200 &&
    exec setpriv --reuid=\"$0\" --regid=\"$0\" --clear-groups \"$@\"";

/// Gives the state directory to [`USER`], and returns a function that runs `stead` as that user.
pub fn rootless(w: &World) -> impl Fn(&[&str]) -> CommandOutput {
    chown(&w.state, Some(USER), Some(USER)).unwrap();
    // The user may not have access to the build directory, so copy the binary.
    let program = w.state.join("stead");
    fs::copy(w.command(&[]).get_program(), &program).unwrap();
    move |args: &[&str]| {
        let command = w.command(args);
        let mut wrapped = Command::new("unshare");
        wrapped.args(["--mount", "sh", "-c", AS_USER, &USER.to_string()]);
        wrapped.arg(&program).args(command.get_args()).env("HOME", &w.state).current_dir("/");
        decode_output(wrapped.output().unwrap())
    }
}

/// Starts a rootless cluster, and runs `script` on the first node until it succeeds.
fn check_rootless_engine(w: &World, name: &str, yaml: &str, script: &str) {
    let stead = rootless(w);
    let file = w.file(name, &format!("name: {name}\n{yaml}"));
    let up = stead(&["up", &file]);
    assert!(up.code == 0, "{up:?}");
    // A busy emulated engine misses some health checks.
    wait::within(wait::EMULATED, "the engine is online", || {
        let status: Value = serde_json::from_str(&stead(&["status", name, "--json"]).stdout).unwrap();
        assert_eq!(status["nodes"][0]["backend"], "qemu");
        status["nodes"][0]["engine"]["state"] == "online"
    });
    wait::within(wait::EMULATED, "the engine answers its client", || {
        stead(&["exec", "-T", name, "node1", "--", "sh", "-c", script]).code == 0
    });
    let down = stead(&["down", name]);
    assert!(down.code == 0, "{down:?}");
    w.assert_nothing_left(name);
}

#[stead_test(vm, programs(QEMU, "unshare", "setpriv"), long)]
fn rootless_lxd_cluster() {
    let w = World::new(&["lxd-node"]);
    let yaml = "image: lxd-node\nnodes: 1\n\
                machine: {cpus: 1, memory: 2GiB, disks: [{name: data, size: 8GiB, role: data}]}\n";
    check_rootless_engine(&w, "t-own-lxd", yaml, "lxc cluster list -f csv | grep ONLINE");
}

#[stead_test(vm, programs(QEMU, "unshare", "setpriv"), alone, long)]
fn rootless_kubernetes_cluster() {
    let w = World::new(&["kubernetes-node"]);
    slow_down_vms(&w);
    // With random addresses, QEMU 7 translates each program again whenever it starts.
    let yaml = "image: kubernetes-node\nnodes: 2\n\
                machine: {cpus: 1, memory: 2GiB, kernel_arguments: [norandmaps], \
                disks: [{name: data, size: 8GiB, role: data}]}\n";
    check_rootless_engine(
        &w,
        "t-own-k8s",
        yaml,
        "kubectl --kubeconfig=/etc/kubernetes/admin.conf get nodes | grep -cw Ready | grep -x 2",
    );
}

#[stead_test(vm, programs(QEMU, "incus", "passt", "unshare", "setpriv"), alone)]
fn rootless_incus_cluster() {
    crate::common::network::isolate("t-own");
    let w = World::new(&["incus-node"]);
    // Simulate a concurrent image build by root.
    fs::create_dir(w.state.join("images/tmp/w1")).unwrap();
    let stead = rootless(&w);
    let file = w.file(
        "t-own",
        "name: t-own\nimage: incus-node\nnodes: 3\nnetworks: [{name: lan, ipv4: 10.88.0.0/24, nat: true}]\n\
         machine: {cpus: 1, memory: 1GiB, disks: [{name: data, size: 4GiB, role: data}]}\n",
    );
    // The cluster file does not choose a backend.
    let up = stead(&["up", &file]);
    assert!(up.code == 0, "{up:?}");
    let status = stead(&["status", "t-own", "--json"]);
    let status: Value = serde_json::from_str(&status.stdout).unwrap();
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!(
            (&node["backend"], &node["engine"]["state"]),
            (&"qemu".into(), &"online".into()),
            "{node}"
        );
    }
    // The gateway is reachable, and the stock Incus client can connect from outside.
    let route = stead(&["exec", "-T", "t-own", "node3", "--", "ping", "-c1", "-W9", "10.88.0.1"]);
    assert_eq!(route.code, 0, "{route:?}");
    let client = stead(&["env", "t-own"]);
    let config =
        client.stdout.trim().strip_prefix("export INCUS_CONF=").unwrap().trim_matches('\'').to_owned();
    let mut members = Command::new("incus");
    members.args(["cluster", "list", "-f", "csv"]).env("INCUS_CONF", config);
    let members = decode_output(members.output().unwrap());
    assert_eq!(members.stdout.matches("ONLINE").count(), 3, "{members:?}");
    let down = stead(&["down", "t-own"]);
    assert!(down.code == 0, "{down:?}");
    w.assert_nothing_left("t-own");
}
