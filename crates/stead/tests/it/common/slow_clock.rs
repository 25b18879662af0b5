//! Slows the clocks of emulated machines with libfaketime. They then see faster CPUs, so that their timeouts hold and
//! their periodic work does not occupy the host.

use super::World;
use rustix::thread::UnshareFlags;
use std::{env::consts::ARCH, fs, os::unix::fs::PermissionsExt, path::Path, time::Instant};
use stead_testkit::{
    host::run,
    skip::{Skip, skip},
};

const QEMU: &str = "qemu-system-x86_64";

/// How many real seconds a second of the machines takes.
const SLOWDOWN: f64 = 3.0;
/// A netbooted node whose clock is behind takes the server's time, and would then disagree with the other nodes. It
/// keeps a clock that is less than 30 minutes fast.
const HEAD_START_S: f64 = 28.0 * 60.0;

/// Timeouts for emulated control planes.
pub const SLOW_COMPONENTS: &str = "
  components:
    etcd: {arguments: {heartbeat-interval: '1000', election-timeout: '10000'}}
    controller_manager: {arguments: {leader-elect-lease-duration: 90s, leader-elect-renew-deadline: 80s, leader-elect-retry-period: 10s}}
    scheduler: {arguments: {leader-elect-lease-duration: 90s, leader-elect-renew-deadline: 80s, leader-elect-retry-period: 10s}}";

/// One time for all machines of a test, whenever they are powered on.
pub struct SlowClock {
    library: String,
    began: Instant,
}

impl SlowClock {
    pub fn start() -> Self {
        let library = format!("/usr/lib/{ARCH}-linux-gnu/faketime/libfaketimeMT.so.1");
        if !Path::new(&library).exists() {
            skip(Skip::Other("needs the package libfaketime".into()));
        }
        Self { library, began: Instant::now() }
    }

    /// Returns the variables for an emulator that starts now, as arguments of `env`.
    pub fn variables(&self) -> [String; 4] {
        let rate = 1.0 / SLOWDOWN;
        let offset = HEAD_START_S - self.began.elapsed().as_secs_f64() * (1.0 - rate);
        [
            format!("LD_PRELOAD={}", self.library),
            format!("FAKETIME={offset:+.0} x{rate}"),
            "FAKETIME_CACHE_DURATION=100000".to_owned(),
            "NO_FAKE_STAT=1".to_owned(),
        ]
    }
}

/// Slows the clocks of the VMs that Stead starts from this thread, which gets its own mount namespace. They agree on the time
/// only if they start together.
pub fn slow_down_vms(w: &World) {
    let variables = SlowClock::start().variables().join("' '");
    let qemu = stead_os::command::find(QEMU).unwrap();
    let dir = w.state.join("sbin");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join(QEMU), format!("#!/bin/sh\nexec env '{variables}' '{}' \"$@\"\n", qemu.display()))
        .unwrap();
    fs::set_permissions(dir.join(QEMU), fs::Permissions::from_mode(0o755)).unwrap();
    stead_supervisor::sys::unshare_thread(UnshareFlags::NEWNS).unwrap();
    let mounts =
        r#"mount --make-rprivate /; mount --bind "$0" /usr/local/sbin; mount -t tmpfs none /dev/shm"#;
    run("sh", &["-ec", mounts, dir.to_str().unwrap()]);
}

/// Removes the files that libfaketime leaves behind when its process is killed.
pub fn clean_up(pid: u32) {
    for name in ["faketime_shm", "sem.faketime_sem"] {
        let _ = fs::remove_file(format!("/dev/shm/{name}_{pid}"));
    }
}
