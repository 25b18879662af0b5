//! Tests migration between hosts.

use super::{host::*, members, protection};
use crate::common::World;
use std::{fs, process::Command, thread, time::Duration};
use stead_testkit::stead_test;

/// Uses two hosts with shared datastores. A fake `ssh` passes each call to the test, which runs the script on the other
/// node.
#[stead_test(engine, uses(OneDatastores))]
fn vms_move_between_members_of_a_cluster() {
    with_two_hosts(
        &World::new(&["incus-node"]),
        "incus-node",
        Kernel::Shared,
        [("one-move", "node1"), ("one-move", "node2")],
        |hosts| {
            moves(hosts);
            migrate_imported_instance(hosts);
            members::another_members_instance(hosts);
            protection::in_a_cluster(hosts);
        },
    );
}

#[stead_test(engine, uses(OneDatastores), long)]
fn vms_move_between_hosts_that_share_datastores_only() {
    with_two_hosts(
        &World::new(&["incus-node"]),
        "incus-node",
        Kernel::Shared,
        [("one-move-a", "node1"), ("one-move-b", "node1")],
        moves,
    );
}

/// OpenNebula's names for the two hosts.
pub const NAMES: [&str; 2] = ["host-a", "host-b"];

/// Whether the hosts run in namespaces or in VMs.
#[derive(Clone, Copy, PartialEq)]
pub enum Kernel {
    Shared,
    Own,
}

/// Mounts one loop device on hosts that share a kernel, which gives them a shared filesystem. Returns the device.
fn share_loop_device(hosts: &[Host<'_>], file: &std::path::Path) -> String {
    fs::File::create(file).unwrap().set_len(256 << 20).unwrap();
    assert!(Command::new("mkfs.ext4").arg("-qF").arg(file).status().unwrap().success());
    let device = Command::new("losetup").args(["--find", "--show"]).arg(file).output().unwrap();
    let device = String::from_utf8(device.stdout).unwrap().trim().to_owned();
    for host in hosts {
        host.ok(&["mount", &device, "/var/lib/one/datastores"]);
    }
    device
}

pub fn with_two_hosts(
    w: &World,
    base: &str,
    kernel: Kernel,
    places: [(&'static str, &'static str); 2],
    work: impl Fn(&[Host<'_>; 2]),
) {
    let image = image(w);
    let mut clusters: Vec<&str> = places.iter().map(|(cluster, _)| *cluster).collect();
    clusters.dedup();
    let nodes = places.len() / clusters.len();
    // A mount's source must be outside the state directory.
    let shared = tempfile::tempdir().unwrap();
    let machines = match kernel {
        Kernel::Shared => "machine: {backend: namespace}".to_owned(),
        Kernel::Own => format!(
            "machine: {{backend: qemu, memory: 1GiB}}\nmounts: [{{source: {}, target: /var/lib/one/datastores}}]",
            shared.path().display()
        ),
    };
    for cluster in &clusters {
        let file = format!("name: {cluster}\nimage: {base}\nnodes: {nodes}\nengine: incus\n{machines}\n");
        w.ok(&["up", &w.file(cluster, &file)]);
    }
    let hosts = places.map(|(cluster, node)| Host { world: w, cluster, node, driver: "incus", local: false });
    for host in &hosts {
        host.install(&image, "6.6.0");
    }
    let device = (kernel == Kernel::Shared).then(|| share_loop_device(&hosts, &w.state.join("datastores")));
    // The fake ssh takes `-o OPTION … -- HOST SCRIPT ARGUMENT…`, and exchanges the call and its result through the
    // shared filesystem. If the file `down` exists, all hosts are unreachable. If the file `lost` exists, the fake
    // sources it after a restore and then simulates a lost connection. The path of the SSH agent's socket is written to
    // the file `agent`.
    let ssh = "#!/bin/sh\nwhile [ \"$1\" != -- ]; do shift; done; shift\ncd /var/lib/one/datastores/ssh\necho $SSH_AUTH_SOCK >agent\n\
               [ ! -e down ] || { echo \"ssh: connect to host $1 port 22: No route to host\" >&2; exit 255; }\n\
               d=$(mktemp -d /var/lib/one/datastores/ssh/XXXXXX)\ncat >$d/input\necho \"$@\" >$d/new\n\
               mv $d/new $d/asked\nwhile [ ! -e $d/code ]; do sleep 0.1; done\n\
               case $2 in */restore) [ ! -e lost ] || { . ./lost; rm lost; exit 255; } ;; esac\ncat $d/stderr >&2\nexit $(cat $d/code)\n";
    for host in &hosts {
        host.ok(&["mkdir", "-p", "/var/lib/one/datastores/ssh"]);
        host.run(&["sh", "-c", "cat >/usr/local/bin/ssh && chmod +x /usr/local/bin/ssh"], ssh);
    }
    let answer = |call: &str| {
        let [one, _] = &hosts;
        let read = |file: &str| one.ok(&["cat", &format!("{call}/{file}")]);
        let request = read("taken");
        let words: Vec<&str> = request.split_whitespace().collect();
        let script = words[1].rsplit('/').next().unwrap();
        let is_called = |host: &Host<'_>, name: &str| name == words[0] || host.node == words[0];
        let other = hosts.iter().zip(NAMES).find(|(host, name)| is_called(host, name)).unwrap().0;
        let answer = other.call(script, &words[2..], Some(&read("input")));
        one.run(&["sh", "-c", &format!("cat >{call}/stderr")], &answer.stderr);
        one.ok(&["sh", "-c", &format!("echo {} >{call}/new && mv {call}/new {call}/code", answer.code)]);
    };
    let finished = std::sync::atomic::AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !finished.load(std::sync::atomic::Ordering::Relaxed) {
                // Frequent commands would take all of an emulated CPU.
                thread::sleep(Duration::from_millis(if kernel == Kernel::Own { 5000 } else { 100 }));
                let take = "cd /var/lib/one/datastores/ssh && for a in */asked; do \
                            [ -e $a ] && mv $a ${a%asked}taken && echo $PWD/${a%/asked}; done; true";
                for call in hosts[0].ok(&["sh", "-c", take]).lines().map(str::to_owned) {
                    let answer = &answer;
                    // Handle each call on its own thread, because a script may call another host in turn.
                    scope.spawn(move || answer(&call));
                }
            }
        });
        let moved = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&hosts)));
        finished.store(true, std::sync::atomic::Ordering::Relaxed);
        if let Err(panic) = moved {
            std::panic::resume_unwind(panic);
        }
    });
    for host in &hosts {
        host.ok(&["umount", "/var/lib/one/datastores"]);
        host.ok(&["ip", "link", "del", "onebr0"]);
    }
    if let Some(device) = device {
        assert!(Command::new("losetup").args(["--detach", &device]).status().unwrap().success());
    }
    for cluster in clusters {
        w.down(cluster);
    }
}

fn moves(hosts: &[Host<'_>; 2]) {
    let [one, two] = hosts;
    let [a, b] = NAMES;
    one.ok(&["mkdir", "-p", "/var/lib/one/datastores/1"]);
    one.prepare(7);
    let document = action("one-7", &vm(7, "one-7", NIC, ""));
    one.call_ok("deploy", &["/x", a, "7", a], Some(&vm(7, "", NIC, "")));
    one.inside("one-7", "echo moved >/state");
    one.call_ok("migrate", &["one-7", b, a, "7", a], Some(&document));
    one.assert_clean();
    let runs_on = |host: &Host<'_>| {
        let root = "/var/lib/incus/storage-pools/default/containers/one-7/rootfs";
        host.status("one-7") == "RUNNING" && host.run(&["mountpoint", "-q", root], "").code == 0
    };
    assert!(runs_on(two) && !runs_on(one));
    assert_eq!(two.inside("one-7", "cat /state"), "moved\n");
    // OpenNebula's CLEANUP action cancels the VM on the source host. This must not affect the migrated VM. If both
    // hosts are in the same cluster, the cancel fails, and CLEANUP ignores the failure.
    let left = one.call("cancel", &["one-7", a, "7", a], None);
    assert_eq!(left.code == 0, one.cluster != two.cluster, "{}", left.stderr);
    assert!(runs_on(two));
    // Migration is rejected if the VM has snapshots, because they would be lost.
    two.call_ok("snapshot_create", &["one-7", "0", "7", b], None);
    let output = two.call("migrate", &["one-7", a, b, "7", b], Some(&document));
    assert!(output.code == 1 && output.stderr.contains("snapshots"), "{}", output.stderr);
    two.call_ok("snapshot_delete", &["one-7", "snap-0", "7", b], None);
    // An unreachable destination or a missing bridge is detected before the VM is stopped.
    two.inside("one-7", "touch /tmp/not-restarted");
    let down = "/var/lib/one/datastores/ssh/down";
    one.ok(&["touch", down]);
    let output = two.call("migrate", &["one-7", a, b, "7", b], Some(&document));
    assert!(
        output.code == 1 && output.stderr.contains("No route to host; migration requires SSH access"),
        "{}",
        output.stderr
    );
    one.ok(&["rm", down]);
    one.ok(&["ip", "link", "del", "onebr0"]);
    let output = two.call("migrate", &["one-7", a, b, "7", b], Some(&document));
    assert!(
        output.code == 1 && output.stderr.contains("bridge onebr0 not found on this host"),
        "{}",
        output.stderr
    );
    two.inside("one-7", "ls /tmp/not-restarted");
    one.ok(&["ip", "link", "add", "onebr0", "type", "bridge"]);
    // If the destination fails after the VM was stopped, the VM restarts on the source.
    let e2fsck = "/usr/local/sbin/e2fsck";
    one.ok(&["sh", "-c", &format!("printf '#!/bin/sh\\nexit 8\\n' >{e2fsck} && chmod +x {e2fsck}")]);
    let output = two.call("migrate", &["one-7", a, b, "7", b], Some(&document));
    assert!(output.code == 1 && output.stderr.contains("migration failed on host"), "{}", output.stderr);
    assert!(runs_on(two) && !runs_on(one));
    assert_eq!(two.inside("one-7", "cat /state; ls /tmp"), "moved\nnot-restarted\n");
    one.assert_clean();
    one.ok(&["rm", e2fsck]);
    // Migrate back through the frontend, which delegates to the VM's host. The result of the first `restore` call is
    // lost, so the call is retried. Then save the VM on one host and restore it on the other.
    one.ok(&["touch", "/var/lib/one/datastores/ssh/lost"]);
    let frontend = Host { local: true, ..*one };
    frontend.call_ok("migrate_local", &["one-7", a, b, "7", b], Some(&document));
    assert!(runs_on(one) && !runs_on(two));
    two.assert_clean();
    let checkpoint = "/var/lib/one//datastores/0/7/checkpoint";
    one.call_ok("save", &["one-7", checkpoint, a, "7", a], None);
    one.assert_clean();
    two.call_ok("restore", &[checkpoint, b, "one-7", "7", b], Some(&document));
    assert!(runs_on(two) && !runs_on(one));
    assert_eq!(two.inside("one-7", "cat /state"), "moved\n");

    // The destination becomes unreachable after it starts the VM. The source cannot find out whether the VM started, so
    // it must not start a second copy.
    one.ok(&["sh", "-c", "echo 'touch down' >/var/lib/one/datastores/ssh/lost"]);
    let lost = two.call("migrate", &["one-7", a, b, "7", b], Some(&document));
    let assert_not_started = |output: &CommandOutput, what: &str| {
        let sent = "cannot start instance one-7: it was migrated to host host-a and may be running there";
        assert!(output.code == 1 && output.stderr.contains(sent), "{}", output.stderr);
        assert!(output.stderr.contains(what), "{}", output.stderr);
        assert!(runs_on(one) && !runs_on(two));
    };
    assert_not_started(&lost, "No route to host");
    let deploy = || two.call("deploy", &["/x", b, "7", b], Some(&vm(7, "", NIC, "")));
    assert_not_started(&deploy(), "No route to host");
    one.ok(&["rm", down]);
    assert_not_started(&deploy(), "instance one-7 is already running");
    one.call_ok("shutdown", &["one-7", a, "7", a], None);
    one.assert_clean();
    assert_eq!(deploy().code, 0);
    two.ok(&["test", "!", "-e", checkpoint]);
    two.call_ok("shutdown", &["one-7", b, "7", b], None);
    two.assert_clean();
}

/// Imported instances are stored in the engine's pool, so the engine migrates them.
fn migrate_imported_instance(hosts: &[Host<'_>; 2]) {
    let [one, two] = hosts;
    one.ok(&[
        "incus",
        "init",
        "--empty",
        "web",
        "--target",
        "node1",
        "-c",
        "user.stead.drop-links-and-acls=true",
    ]);
    let root = "/var/lib/incus/storage-pools/default/containers/web/rootfs";
    let fill = format!(
        "mkdir -p {root} /mnt && mount -o loop /var/lib/one/image /mnt && cp -a /mnt/. {root}/ && umount /mnt"
    );
    one.ok(&["sh", "-c", &fill]);
    one.ok(&["incus", "start", "web"]);
    let document = action("web", &vm(42, "web", "", ""));
    let location = || one.ok(&["incus", "list", "web", "--format", "csv", "-c", "nsL"]).trim().to_owned();
    let unknown_host = one.call("migrate", &["web", "elsewhere", "node1", "42", "node1"], Some(&document));
    assert!(
        unknown_host.code == 1 && unknown_host.stderr.contains("not a member"),
        "{}",
        unknown_host.stderr
    );
    assert_eq!(location(), "web,RUNNING,node1");
    one.inside("web", "echo moved >/state");
    one.call_ok("migrate", &["web", "node2", "node1", "42", "node1"], Some(&document));
    assert_eq!(location(), "web,RUNNING,node2");
    assert_eq!(two.inside("web", "cat /state"), "moved\n");
    one.ok(&["incus", "delete", "-f", "web"]);
}
