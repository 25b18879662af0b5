//! Tests the lifecycle and cleanup of namespace machines, using a small shell script as init.

use crate::{
    Test,
    network::Up,
    world::{SOON, alive, assert_no_traces, eventually, exe, sh, traces, wait_for_value},
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};
use stead_core::Bytes;
use stead_machine::{
    MachineError, MachinePhase, NodeMachine, StoredMachine, layers,
    stored::{MachineDisk, MachineNic},
    supervise,
};
use stead_spec::Backend;
use stead_testkit::{needs::Needs, skip::require_programs};

pub const TESTS: &[Test] = &[
    ("machine::lifecycle", Needs::host, lifecycle),
    ("machine::crash_timeout_and_kill", Needs::host, crash_timeout_and_kill),
    ("machine::killed_supervisor", Needs::host, killed_supervisor),
    ("machine::startup_errors_are_reported", Needs::host, startup_errors_are_reported),
];

/// An init script that prints its environment and then runs any commands written to the file `command`. That file is in
/// the same directory as the boot file.
const INIT: &str = r#"#!/bin/busybox sh
dir=${2%/*}
trap 'echo asked to end; if [ -e $dir/deaf ]; then :; else busybox poweroff -f; fi' TERM
busybox mount -t proc proc /proc
echo "boot pid $$ args $1"
echo "cgroups $(busybox cut -d: -f3 /proc/self/cgroup | busybox sort -u | busybox tr '\n' ' ')"
busybox ip addr add $(busybox cat $dir/address) dev eth0
busybox ip link set eth0 up
echo "links $(busybox ls /sys/class/net | busybox tr '\n' ' ')"
busybox mkdir -p /sys/fs/cgroup/pids/inner && echo $$ > /sys/fs/cgroup/pids/inner/cgroup.procs
busybox sleep 1000 &
echo up
while :; do
    if [ -e $dir/command ]; then
        command=$(busybox cat $dir/command)
        busybox rm $dir/command
        case $command in
        reboot) busybox reboot -f ;;
        poweroff) busybox poweroff -f ;;
        crash) exit 3 ;;
        esac
    fi
    busybox sleep 0.02
done
"#;

fn spec(up: &Up, name: &str, n: u8) -> NodeMachine {
    let dir = up.0.dir.join(name);
    let init = up.0.dir.join("init");
    fs::create_dir_all(&dir).unwrap();
    if !init.exists() {
        fs::write(&init, INIT).unwrap();
        fs::set_permissions(&init, fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::write(dir.join("address"), format!("10.88.0.{}/24", n + 1)).unwrap();
    NodeMachine {
        cluster: up.0.cluster.clone(),
        name: name.parse().unwrap(),
        backend: Backend::Namespace,
        accelerator: None,
        dir: dir.clone(),
        cpus: Some(1),
        memory: Some(Bytes::mib(64)),
        vmlinux: None,
        initrd: None,
        stead_node: init,
        keeps_stead_node: false,
        supplied: None,
        layers: vec![layer(&up.0.dir)],
        layers_dir: up.0.dir.join("layers"),
        spec_dir: dir.clone(),
        disks: vec![MachineDisk { serial: "data".into(), path: dir.join("data.img"), size: Bytes::mib(128) }],
        nics: vec![MachineNic {
            model: Default::default(),
            name: "eth0".into(),
            bridge: "lan".into(),
            mac: format!("02:00:00:00:00:0{n}").parse().unwrap(),
            mtu: 1400,
        }],
        netns: up.netns(),
        // Longer than any test may run, so that a test hangs if it relies on this timeout.
        stop_timeout_s: 3600,
        templates: None,
        kernel_arguments: vec![],
        hosting: None,
        mounts: vec![],
    }
}

/// Returns a small squashfs layer, built once per directory.
fn layer(dir: &Path) -> PathBuf {
    let (tree, file) = (dir.join("tree"), dir.join("root.squashfs"));
    if !file.exists() {
        fs::create_dir_all(&tree).unwrap();
        fs::write(tree.join("hello"), "from the layer").unwrap();
        let out =
            Command::new("mksquashfs").arg(&tree).arg(&file).arg("-quiet").output().expect("mksquashfs");
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    }
    file
}

fn console(spec: &NodeMachine) -> String {
    fs::read_to_string(spec.dir.join("console.log")).unwrap_or_default()
}

fn send_command(spec: &NodeMachine, command: &str) {
    fs::write(spec.dir.join(".command"), command).unwrap();
    fs::rename(spec.dir.join(".command"), spec.dir.join("command")).unwrap();
}

fn boots(spec: &NodeMachine) -> usize {
    console(spec).matches("\nup\n").count()
}

fn gone(spec: &NodeMachine) {
    let name = format!("{}/{}", spec.cluster, spec.name);
    eventually("the supervisor to exit", || supervise::observe(&spec.dir).is_none());
    // The lock is released shortly before the process exits.
    let left = || -> Vec<String> {
        traces(&name).into_iter().filter(|t| !t.starts_with("mount") && !t.contains("/layers/")).collect()
    };
    eventually("the machine's resources to be removed", || {
        let left = left();
        if !left.is_empty() {
            println!("leftovers: {left:#?}");
        }
        left.is_empty()
    });
}

fn lifecycle() {
    require_programs(&["mksquashfs"]);
    let up = Up::new("tst-m", |_| {});
    let (a, b) = (spec(&up, "node1", 1), spec(&up, "node2", 2));
    for s in [&a, &b] {
        supervise::spawn(&exe(), s, false).expect("spawn");
        eventually("the machine to be up", || boots(s) == 1);
    }
    let output = console(&a);
    assert!(output.contains("boot pid 1 args namespace"), "{output}");
    // In its own cgroup namespace, init sees itself at the root of every hierarchy.
    assert!(output.contains("cgroups / \n"), "{output}");
    let state = supervise::observe(&a.dir).unwrap();
    assert_eq!((state.phase, state.boots), (MachinePhase::Running, 1));
    assert!(matches!(supervise::spawn(&exe(), &a, false), Err(MachineError::AlreadyRunning(_))));
    sh(&up.netns(), &["ping", "-c1", "-W2", "10.88.0.2"]);
    sh(&up.netns(), &["ping", "-c1", "-W2", "10.88.0.3"]);
    let link = sh(&up.netns(), &["ip", "-d", "link", "show", "type", "veth"]);
    assert!(link.contains("mtu 1400") && link.contains("master lan"), "{link}");
    // Check the memory limit in whichever hierarchy this host uses.
    let path = format!("stead/{}/node1", a.cluster);
    let scope = format!("machine.slice/stead-cluster-{}.scope/", a.cluster);
    let limit = ["memory/", "", &scope]
        .iter()
        .flat_map(|h| {
            [
                format!("/sys/fs/cgroup/{h}{path}/memory.limit_in_bytes"),
                format!("/sys/fs/cgroup/{h}{path}/memory.max"),
            ]
        })
        .find_map(|f| fs::read_to_string(f).ok())
        .expect("a memory limit");
    assert_eq!(limit.trim(), (64u64 << 20).to_string());
    let boot: stead_spec::node::NamespaceBoot =
        serde_json::from_slice(&fs::read(a.dir.join("boot.json")).unwrap()).unwrap();
    assert_eq!(fs::read_to_string(boot.layers[0].join("hello")).unwrap(), "from the layer");
    assert_eq!(fs::metadata(a.dir.join("data.img")).unwrap().len(), 128 << 20);
    assert_eq!(
        traces(a.cluster.as_str())
            .iter()
            .filter(|t| t.starts_with("mount") && t.contains("/layers/"))
            .count(),
        1
    );
    // A reboot keeps the supervisor, starts a new init and restores the network.
    send_command(&a, "reboot");
    eventually("the second boot", || boots(&a) == 2);
    eventually("the state of the second boot", || supervise::observe(&a.dir).is_some_and(|s| s.boots == 2));
    sh(&up.netns(), &["ping", "-c1", "-W2", "10.88.0.2"]);
    // Power off from inside the machine.
    send_command(&a, "poweroff");
    gone(&a);
    assert_eq!(supervise::last_state(&a.dir).unwrap().phase, MachinePhase::Stopped);
    // Stop the machine from outside.
    supervise::stop(&b.dir, Duration::from_secs(10)).expect("stop");
    assert!(console(&b).contains("asked to end"));
    gone(&b);
    supervise::stop(&b.dir, Duration::from_secs(10)).expect("stop a machine that is not running");
    for s in [&a, &b] {
        supervise::cleanup(&[s.to_machine()]).expect("clean up after a graceful stop");
    }
    layers::unmount_all(&a.layers_dir).expect("unmount");
    layers::unmount_all(&a.layers_dir).expect("unmount again");
    up.down();
}

fn crash_timeout_and_kill() {
    let up = Up::new("tst-e", |_| {});
    let s = spec(&up, "node1", 1);
    supervise::spawn(&exe(), &s, false).unwrap();
    eventually("the machine to be up", || boots(&s) == 1);
    send_command(&s, "crash");
    gone(&s);
    let state = supervise::last_state(&s.dir).unwrap();
    assert_eq!(state.phase, MachinePhase::Failed);
    assert!(state.error.as_ref().unwrap().contains("exit status: 3"), "{state:?}");
    // A machine that ignores the signal is killed after its deadline.
    fs::write(s.dir.join("deaf"), "").unwrap();
    supervise::spawn(&exe(), &s, false).unwrap();
    eventually("the machine to be up again", || boots(&s) == 2);
    let pid = init_of(&s.dir);
    let begun = std::time::Instant::now();
    supervise::stop(&s.dir, Duration::from_secs(1)).expect("stop");
    assert!(begun.elapsed() >= Duration::from_secs(1), "{:?}", begun.elapsed());
    assert!(!alive(pid));
    gone(&s);
    supervise::spawn(&exe(), &s, false).unwrap();
    eventually("the machine to be up a third time", || boots(&s) == 3);
    supervise::kill(&s.dir).expect("kill");
    gone(&s);
    // Simulate a command that was killed after it marked the machine as stopping but before it sent the signal. The
    // machine is reported as stopping, and the next command completes the stop. A machine that was not marked is left
    // alone.
    supervise::spawn(&exe(), &s, false).unwrap();
    eventually("the machine to be up a fourth time", || boots(&s) == 4);
    supervise::finish_stop(&s.dir).expect("nothing to finish");
    assert_eq!(supervise::observe(&s.dir).unwrap().phase, MachinePhase::Running);
    supervise::mark_stopping(&s.dir).expect("announce");
    assert_eq!(supervise::observe(&s.dir).unwrap().phase, MachinePhase::Stopping);
    fs::remove_file(s.dir.join("deaf")).unwrap();
    supervise::finish_stop(&s.dir).expect("finish");
    gone(&s);
    layers::unmount_all(&s.layers_dir).expect("unmount");
    up.down();
}

/// Returns the PID of the machine's init. The machine may be up before its supervisor has recorded the PID.
fn init_of(dir: &Path) -> i32 {
    wait_for_value(SOON, "the PID of the machine's init", || supervise::observe(dir)?.machine_pid)
}

fn killed_supervisor() {
    let up = Up::new("tst-s", |_| {});
    let s = spec(&up, "node1", 1);
    for n in 1..=3 {
        let pid = supervise::spawn(&exe(), &s, false).expect("spawn after a killed supervisor");
        eventually("the machine to be up", || boots(&s) == n);
        let init = init_of(&s.dir);
        kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
        eventually("init to exit with its supervisor", || !alive(init));
        // Init gets its signal when one thread of the supervisor exits, which can be before the lock is released.
        eventually("the supervisor to release its lock", || supervise::observe(&s.dir).is_none());
    }
    supervise::cleanup(&[s.to_machine()]).expect("cleanup");
    supervise::cleanup(&[s.to_machine()]).expect("cleanup again");
    gone(&s);
    // Kill several machines at once and clean them up in one batch.
    let other = spec(&up, "node2", 2);
    for machine in [&s, &other] {
        supervise::spawn(&exe(), machine, false).expect("spawn the machines to kill");
    }
    eventually("both machines to be up", || boots(&s) == 4 && boots(&other) == 1);
    let dirs = [s.dir.clone(), other.dir.clone(), up.0.dir.join("none")];
    assert!(supervise::kill_all(&dirs).into_iter().all(|killed| killed.is_ok()));
    assert!(dirs.iter().all(|dir| supervise::observe(dir).is_none()));
    supervise::cleanup(&[s.to_machine(), other.to_machine()]).expect("clean up all machines");
    gone(&s);
    gone(&other);
    layers::unmount_all(&s.layers_dir).expect("unmount");
    // A killed supervisor's leftovers are removed even if the next machine uses a different backend.
    let pid = supervise::spawn(&exe(), &s, false).expect("spawn once more");
    eventually("the machine to be up once more", || boots(&s) == 5);
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    eventually("the lock to be released", || supervise::observe(&s.dir).is_none());
    let without_kernel = NodeMachine { backend: Backend::Qemu, ..s.clone() };
    let _ = supervise::spawn(&exe(), &without_kernel, false);
    gone(&s);
    let error_text = supervise::last_state(&s.dir).unwrap().error.unwrap();
    assert!(error_text.contains("on the qemu backend"), "{error_text}");
    layers::unmount_all(&s.layers_dir).expect("unmount again");
    let name = s.cluster.to_string();
    up.down();
    assert_no_traces(&name);
}

fn startup_errors_are_reported() {
    let up = Up::new("tst-r", |_| {});
    let mut s = spec(&up, "node1", 1);
    s.stead_node = "/nowhere/stead-node".into();
    let error = supervise::spawn(&exe(), &s, false).map(drop).map_err(|e| stead_os::chain(&e));
    // Either `spawn` reports that the supervisor exited early, or `spawn` succeeds and the error is in the supervisor's
    // last state.
    let reason = match error {
        Err(text) => text,
        Ok(()) => {
            eventually("the supervisor to exit", || supervise::observe(&s.dir).is_none());
            supervise::last_state(&s.dir).unwrap().error.unwrap()
        }
    };
    assert!(reason.contains("/nowhere/stead-node"), "{reason}");
    s = spec(&up, "node1", 1);
    s.netns = "stead-nowhere".into();
    let _ = supervise::spawn(&exe(), &s, false);
    eventually("the supervisor to exit", || supervise::observe(&s.dir).is_none());
    let reason = supervise::last_state(&s.dir).unwrap().error.unwrap();
    assert!(reason.contains("network namespace stead-nowhere"), "{reason}");
    gone(&s);
    layers::unmount_all(&s.layers_dir).expect("unmount");
    up.down();
}
