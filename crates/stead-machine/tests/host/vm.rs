//! Tests QEMU machines with a real kernel from an image store. They use emulation if KVM is unavailable.
//!
//! `STEAD_TEST_STORE` must point to a store that contains the image `base`.

use crate::{
    Test,
    network::Up,
    world::{alive, eventually, exe, sh, traces, within},
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use stead_core::{Bytes, Digest};
use stead_machine::{
    MachinePhase, NodeMachine, StoredMachine, backend,
    stored::{MachineDisk, MachineNic},
    supervise,
};
use stead_spec::{Backend, Manifest};
use stead_testkit::{
    needs::Needs,
    skip::{require_images, require_programs},
};

pub const TESTS: &[Test] =
    &[("vm::lifecycle", Needs::vm, lifecycle), ("vm::node_boots_and_stops", Needs::vm, node_boots_and_stops)];

/// The boot timeout, which allows for emulation on a busy host.
pub const BOOT: Duration = Duration::from_secs(180);

/// An init that lists its PCI devices and then runs a shell on the serial console.
const INIT: &str = "echo \"pci $(cat /sys/bus/pci/devices/*/device | sort | uniq -c | tr '\\n' ' ')\"
echo the shell is up
exec sh
";

pub struct Image {
    manifest: Manifest,
    blobs: PathBuf,
}

impl Image {
    pub fn base() -> Self {
        require_programs(&["qemu-system-x86_64"]);
        let store = require_images(&["base"]);
        let digest: Digest = fs::read_to_string(store.join("images/base")).unwrap().trim().parse().unwrap();
        let blobs = store.join("blobs/sha256");
        let manifest = fs::read(blobs.join(digest.hex())).unwrap();
        Self { manifest: serde_json::from_slice(&manifest).unwrap(), blobs }
    }
    fn blob(&self, digest: &Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }
}

pub fn spec(up: &Up, image: &Image) -> NodeMachine {
    let dir = up.0.dir.join("node1");
    let spec_dir = dir.join("spec");
    fs::create_dir_all(&spec_dir).unwrap();
    fs::write(
        spec_dir.join("node.json"),
        r#"{"schema":1,"cluster":"c","name":"node1","network":{"interfaces":[
            {"name":"eth0","mac":"02:00:00:00:00:01","addresses":["10.88.0.2/24","fd88::2/64"]}]}}"#,
    )
    .unwrap();
    let boot = image.manifest.boot.as_ref().expect("an image that boots");
    NodeMachine {
        cluster: up.0.cluster.clone(),
        name: "node1".parse().unwrap(),
        backend: Backend::Qemu,
        accelerator: backend::accelerator(Backend::Qemu, &stead_machine::doctor::observe(Path::new("/"))),
        dir: dir.clone(),
        cpus: Some(1),
        memory: Some(Bytes::mib(512)),
        vmlinux: Some(image.blob(&boot.vmlinux.as_ref().expect("a kernel").digest)),
        initrd: Some(image.blob(&boot.initrd.as_ref().expect("an initrd").digest)),
        stead_node: image.blob(&boot.stead_node.digest),
        keeps_stead_node: false,
        supplied: None,
        layers: image.manifest.layers.iter().map(|l| image.blob(&l.artifact.digest)).collect(),
        layers_dir: up.0.dir.join("layers"),
        spec_dir,
        disks: vec![MachineDisk { serial: "data".into(), path: dir.join("data.img"), size: Bytes::mib(256) }],
        nics: vec![MachineNic {
            model: Default::default(),
            name: "eth0".into(),
            bridge: "lan".into(),
            mac: "02:00:00:00:00:01".parse().unwrap(),
            mtu: 1500,
        }],
        netns: up.netns(),
        stop_timeout_s: 2,
        templates: None,
        kernel_arguments: vec![],
        hosting: None,
        mounts: vec![],
    }
}

pub fn console(spec: &NodeMachine) -> String {
    String::from_utf8_lossy(&fs::read(spec.dir.join("console.log")).unwrap_or_default()).into_owned()
}

fn shells(spec: &NodeMachine) -> usize {
    console(spec).matches("the shell is up").count()
}

/// Types a line on the serial console every second until `done` returns true. The line is repeated because a shell
/// discards input that arrives while it is starting.
fn type_until(spec: &NodeMachine, line: &str, what: &str, done: impl Fn() -> bool) {
    let mut typed: Option<Instant> = None;
    within(BOOT, what, || {
        if typed.is_none_or(|t| t.elapsed() > Duration::from_secs(1)) {
            typed = Some(Instant::now());
            // The socket disappears when the guest exits, which is the intended effect.
            if let Ok(mut console) = UnixStream::connect(spec.dir.join("console.sock")) {
                let _ = console.write_all(format!("{line}\n").as_bytes());
                let _ = console.set_read_timeout(Some(Duration::from_millis(200)));
                let _ = console.read(&mut [0; 1024]);
            }
        }
        done()
    });
}

pub fn gone(spec: &NodeMachine) {
    eventually(&format!("the supervisor to exit; console: {}", console(spec)), || {
        supervise::observe(&spec.dir).is_none()
    });
    let dir = spec.dir.display().to_string();
    // The lock is released shortly before the process exits.
    eventually("the machine's resources to be removed", || traces(&dir).is_empty());
    let links = sh(&spec.netns, &["ip", "-br", "link", "show", "type", "tun"]);
    assert_eq!(links, "", "a tap was left behind");
}

fn lifecycle() {
    let image = Image::base();
    let up = Up::new("tst-v", |_| {});
    let mut s = spec(&up, &image);
    s.initrd = Some(stead_testkit::initrd::from_script(&up.0.dir, INIT));
    supervise::spawn(&exe(), &s, false).expect("spawn");
    within(BOOT, "the guest's shell", || shells(&s) == 1);
    // Expect these virtio PCI devices: one drive (ID 1001) for each layer, one for the spec and one for the disk, plus
    // a NIC (1000) and an RNG (1005).
    let drives = s.layers.len() + 2;
    let seen = console(&s);
    assert!(
        seen.contains(&format!("{drives} 0x1001")) && seen.contains("1 0x1000") && seen.contains("1 0x1005"),
        "{seen}"
    );
    let first = supervise::observe(&s.dir).unwrap();
    // A guest reset starts a new QEMU under the same supervisor.
    let pid = first.machine_pid;
    type_until(&s, "/bin/busybox reboot -f", "the reboot", || {
        supervise::observe(&s.dir).is_some_and(|x| x.machine_pid != pid)
    });
    within(BOOT, "the second boot", || shells(&s) == 2);
    eventually("the state of the second boot", || supervise::observe(&s.dir).is_some_and(|x| x.boots == 2));
    let second = supervise::observe(&s.dir).unwrap();
    assert_eq!(second.supervisor_pid, first.supervisor_pid);
    assert_ne!(second.machine_pid, first.machine_pid);
    // Power off from inside the guest.
    type_until(&s, "/bin/busybox poweroff -f", "power off", || supervise::observe(&s.dir).is_none());
    gone(&s);
    assert_eq!(supervise::last_state(&s.dir).unwrap().phase, MachinePhase::Stopped);
    // The shell ignores the power button, so the machine is killed after its timeout.
    supervise::spawn(&exe(), &s, false).expect("spawn again");
    within(BOOT, "the third boot", || shells(&s) == 3);
    supervise::stop(&s.dir, Duration::from_secs(20)).expect("stop");
    gone(&s);
    // QEMU dies with its supervisor.
    let pid = supervise::spawn(&exe(), &s, false).expect("spawn once more");
    let qemu = || supervise::observe(&s.dir)?.machine_pid;
    eventually("a running QEMU", || qemu().is_some());
    let qemu = qemu().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    eventually("QEMU to exit with its supervisor", || !alive(qemu));
    supervise::cleanup(&[s.to_machine()]).expect("cleanup");
    gone(&s);
    up.down();
}

fn node_boots_and_stops() {
    let image = Image::base();
    let up = Up::new("tst-w", |_| {});
    let mut s = spec(&up, &image);
    s.stop_timeout_s = 20;
    supervise::spawn(&exe(), &s, false).expect("spawn");
    let answers = |address: &str| {
        crate::world::in_netns(&up.netns(), &["ping", "-c1", "-W1", address]).status.success()
    };
    within(BOOT, "the node to respond over IPv4", || answers("10.88.0.2"));
    eventually("the node to respond over IPv6", || answers("fd88::2"));
    supervise::stop(&s.dir, Duration::from_secs(30)).expect("stop");
    gone(&s);
    let output = console(&s);
    assert!(output.contains("power button") && output.contains("services stopped"), "{output}");
    up.down();
}
