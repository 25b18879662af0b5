//! Tests of Firecracker machines that need no KVM. The guests run in QEMU behind a fake Firecracker API
//! ([`stead_testkit::firecracker`]). `stead-host-tests` runs real Firecracker guests.

use crate::{
    Test,
    network::Up,
    vm::{BOOT, Image, console, gone, spec},
    world::{alive, eventually, exe, in_netns, traces, within},
};
use std::{
    fs,
    fs::Permissions,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::Bytes;
use stead_machine::{
    Accelerator, MachinePhase, NodeMachine, StandaloneMachine, backend,
    backend::ChangedDevices,
    machine::{Drive, Extras, Machine, Owner},
    supervise,
};
use stead_spec::Backend;
use stead_testkit::needs::Needs;

pub const TESTS: &[Test] = &[
    ("firecracker::node_boots_stops_and_powers_off", Needs::vm, node_boots_stops_and_powers_off),
    ("firecracker::jail_confines_the_vmm", Needs::vm, jail_confines_the_vmm),
];

/// A service that prints the node's drives and powers the node off.
const PROBE: &str = r#"{"name":"probe","restart":"never","command":["sh","-c",
    "echo drives $(ls /dev/disk/by-serial) >/dev/console; kill -TERM 1"]}"#;

/// Returns a wrapper that runs the supervisor with a PATH in which each given name resolves to the given program.
fn supervisor(up: &Up, programs: &[(&str, &Path)]) -> PathBuf {
    let bin = up.0.dir.join("bin");
    let _ = fs::remove_dir_all(&bin);
    fs::create_dir_all(&bin).expect("a directory");
    for (name, program) in programs {
        // Copy instead of linking, because the jail is named after the program's real file name.
        fs::copy(program, bin.join(name)).expect("a copy");
    }
    let supervisor = bin.join("stead");
    let script = format!("#!/bin/sh\nPATH={}:$PATH exec {} \"$@\"\n", bin.display(), exe().display());
    fs::write(&supervisor, script).expect("a script");
    fs::set_permissions(&supervisor, Permissions::from_mode(0o755)).expect("an executable");
    supervisor
}

/// Returns a machine spec and a supervisor that uses `program` as Firecracker.
fn machine(up: &Up, image: &Image, program: &Path) -> (NodeMachine, PathBuf) {
    let supervisor = supervisor(up, &[("firecracker", program)]);
    let machine = spec(up, image);
    let (backend, accelerator) = (Backend::Firecracker, Some(Accelerator::Kvm));
    (NodeMachine { backend, accelerator, stop_timeout_s: 60, ..machine }, supervisor)
}

fn node_boots_stops_and_powers_off() {
    let image = Image::base();
    let up = Up::new("tst-f", |_| {});
    let (s, supervisor) = machine(&up, &image, &exe());
    supervise::spawn(&supervisor, &s, false).expect("spawn");
    let answers = || {
        assert!(
            supervise::observe(&s.dir).is_some(),
            "the machine exited: {:?}",
            supervise::last_state(&s.dir)
        );
        in_netns(&up.netns(), &["ping", "-c1", "-W1", "10.88.0.2"]).status.success()
    };
    within(BOOT, "the node to respond", answers);
    // Stopping uses Ctrl-Alt-Del.
    supervise::stop(&s.dir, Duration::from_secs(70)).expect("stop");
    gone(&s);
    assert!(console(&s).contains("services stopped"), "{}", console(&s));
    // Under Firecracker, a guest that powers off only halts its CPUs. The supervisor must detect that.
    let node = s.spec_dir.join("node.json");
    let text = fs::read_to_string(&node).expect("read the node spec");
    let services = format!("{{\"system\":{{\"services\":[{PROBE}]}},");
    fs::write(&node, text.replacen('{', &services, 1)).expect("write the node spec");
    supervise::spawn(&supervisor, &s, false).expect("spawn again");
    within(BOOT, "the node to power off", || supervise::observe(&s.dir).is_none());
    gone(&s);
    assert_eq!(supervise::last_state(&s.dir).expect("a state").phase, MachinePhase::Stopped);
    assert!(console(&s).contains("drives data"), "{}", console(&s));
    up.down();
}

/// Returns a standalone machine that boots a kernel and runs `script`.
fn standalone(up: &Up, image: &Image, script: &str) -> Machine {
    let dir = up.0.dir.join("alone");
    Machine {
        backend: Backend::Firecracker,
        cluster: None,
        name: "alone".into(),
        accelerator: Some(Accelerator::Kvm),
        dir,
        cpus: Some(1),
        memory: Some(Bytes::mib(256)),
        kernel: Some(spec(up, image).vmlinux.expect("a kernel")),
        stead_node: None,
        initrd: Some(stead_testkit::initrd::from_script(&up.0.dir, script)),
        arguments: "quiet".into(),
        drives: Vec::new(),
        node: None,
        nics: Vec::new(),
        extras: Extras::default(),
        stop_timeout_s: 2,
        templates: None,
    }
}

fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}

/// Returns the PID of a running machine's VMM.
fn process(dir: &Path) -> Option<i32> {
    supervise::observe(dir).filter(|state| state.phase == MachinePhase::Running)?.machine_pid
}

/// Tests the built-in jail, and also Firecracker's `jailer` if it is installed.
fn jail_confines_the_vmm() {
    let image = Image::base();
    let up = Up::new("tst-j", |_| {});
    let jailer = stead_os::command::find_preferring_user_path("jailer");
    let (exe, owner) = (exe(), Owner { uid: 61_234, gid: 61_235 });
    for jailer in [None, jailer.as_deref()].into_iter().take(1 + usize::from(jailer.is_some())) {
        let mut programs = vec![("firecracker", exe.as_path())];
        programs.extend(jailer.map(|jailer| ("jailer", jailer)));
        let supervisor = supervisor(&up, &programs);
        let mut s = standalone(&up, &image, "");
        let disk = up.0.dir.join("alone/own.img");
        fs::create_dir_all(&s.dir).expect("a directory");
        fs::write(&disk, [0; 4096]).expect("a disk");
        s.drives = vec![Drive { serial: "disk0".into(), path: disk, ..Drive::default() }];
        s.extras.jail = Some(owner);
        let supervisor_pid =
            supervise::spawn(&supervisor, &StandaloneMachine(s.clone()), false).expect("spawn");
        within(BOOT, "the machine to run", || {
            let ended = supervise::observe(&s.dir).is_none();
            assert!(!ended, "{jailer:?}: {:?}", supervise::last_state(&s.dir));
            process(&s.dir).is_some()
        });
        let pid = process(&s.dir).expect("a process");
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("read the process status");
        assert!(status.contains("Uid:\t61234\t61234\t61234\t61234"), "{status}");
        assert!(status.contains("Gid:\t61235\t61235\t61235\t61235"), "{status}");
        assert!(status.contains("CapEff:\t0000000000000000") && status.contains("Groups:\t \n"), "{status}");
        let entries: Vec<String> = fs::read_dir(format!("/proc/{pid}/root"))
            .expect("read the process's root")
            .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
            .collect();
        assert!(
            !entries.contains(&"usr".to_owned()) && entries.contains(&"drive0".to_owned()),
            "{entries:?}"
        );
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).expect("read the process's cgroups");
        assert!(groups.contains("/stead/-alone/alone-"), "{groups}");
        let traffic = wait(backend::traffic(&s)).expect("traffic counters");
        assert_eq!((traffic.read, traffic.sent), (Bytes(4096), Some(Bytes(60))));
        wait(backend::adjust(&s, &ChangedDevices { drives: vec![0], ..ChangedDevices::default() }))
            .expect("adjust");
        // The jailed process must die with its supervisor.
        stead_testkit::host::run("kill", &["-KILL", &supervisor_pid.to_string()]);
        eventually("the VMM to exit with its supervisor", || !alive(pid));
        eventually("the lock to be released", || supervise::observe(&s.dir).is_none());
        supervise::spawn(&supervisor, &StandaloneMachine(s.clone()), false).expect("spawn again");
        within(BOOT, "the machine to run again", || process(&s.dir).is_some());
        supervise::stop(&s.dir, Duration::from_secs(20)).expect("stop");
        eventually("the cgroups to be removed", || traces("-alone/alone-").is_empty());
    }
    up.down();
}
