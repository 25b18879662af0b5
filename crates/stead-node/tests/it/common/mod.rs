//! Starts `stead-node` as PID 1 in new namespaces, as the machine supervisor does, but with a small root filesystem for
//! testing.

pub mod agent;

use rustix::process::{Pid, Signal, kill_process};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::{fs::symlink, process::ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, ExitStatus},
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};
use stead_os::cgroup::{CgroupHandles, Hierarchy, hierarchies, subtree};
pub use stead_os::command::find;
pub use stead_testkit::host::{command, run};
use stead_testkit::{
    host::{LoopDisk, Scratch},
    wait,
};
use tempfile::TempDir;

pub use stead_testkit::binaries::stead_node;

/// Timeout for every wait.
pub const TIMEOUT: Duration = wait::SOON;

/// A two-layer root filesystem that contains only busybox.
pub struct Layers {
    dir: TempDir,
}

impl Layers {
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("stead-node-test-").tempdir().unwrap();
        let base = dir.path().join("base");
        for subdir in
            ["bin", "sbin", "etc", "proc", "sys", "dev", "run", "tmp", "root", "var/lib", "usr/lib/stead"]
        {
            fs::create_dir_all(base.join(subdir)).unwrap();
        }
        fs::copy(find("busybox").unwrap(), base.join("bin/busybox")).unwrap();
        for applet in
            ["sh", "cat", "ls", "sleep", "ip", "mount", "touch", "kill", "nc", "hostname", "env", "test"]
        {
            symlink("busybox", base.join("bin").join(applet)).unwrap();
        }
        fs::write(base.join("etc/layer"), "base").unwrap();
        let over = dir.path().join("over");
        fs::create_dir_all(over.join("etc")).unwrap();
        fs::write(over.join("etc/layer"), "over").unwrap();
        Self { dir }
    }

    /// Copies a host binary and its shared libraries into the base layer.
    pub fn with_program(self, program: &str) -> Self {
        let base = self.dir.path().join("base");
        let path = find(program).unwrap();
        fs::copy(&path, base.join("sbin").join(program)).unwrap();
        for word in run("ldd", &[path.to_str().unwrap()]).split_whitespace().filter(|w| w.starts_with('/')) {
            let to = base.join(word.trim_start_matches('/'));
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            fs::copy(word, to).unwrap();
        }
        self
    }

    fn paths(&self) -> Vec<PathBuf> {
        ["base", "over"].iter().map(|l| self.dir.path().join(l)).collect()
    }
}

/// A loop device backed by a temporary file.
pub struct Disk {
    pub file: PathBuf,
    pub device: PathBuf,
    _attached: LoopDisk,
    _dir: Scratch,
}

impl Disk {
    /// Creates a blank disk of `mib` MiB.
    pub fn blank(mib: u64) -> Self {
        Self::prepared(mib, |_| {})
    }
    /// Creates a disk and lets `work` modify its backing file before it is attached.
    pub fn prepared(mib: u64, work: impl FnOnce(&Path)) -> Self {
        let dir = Scratch::new("stead-node-disk");
        let file = dir.join("disk");
        fs::File::create(&file).unwrap().set_len(mib << 20).unwrap();
        work(&file);
        let attached = LoopDisk::attach(&file);
        Self { file, device: attached.device.clone(), _attached: attached, _dir: dir }
    }
}

/// A test machine's cgroups, one in each of the host's hierarchies.
struct Cgroups(Vec<PathBuf>);

impl Cgroups {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("stead-node-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let usable = |h: &Hierarchy| !h.has_v1("cpuset") && h.root.starts_with("/sys/fs/cgroup");
        let roots = hierarchies(&stead_init::sys::mounts::current()).into_iter().filter(usable);
        let dirs: Vec<PathBuf> =
            roots.map(|h| h.root.join(&name)).filter(|f| fs::create_dir(f).is_ok()).collect();
        Self(dirs)
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        // Remove children before their parents.
        for dir in self.0.iter().flat_map(|top| subtree(top).into_iter().rev()) {
            // A cgroup stays busy for a moment after its processes exit.
            let deadline = Instant::now() + Duration::from_secs(5);
            while fs::remove_dir(&dir).is_err() && dir.exists() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }
}

/// A running node.
pub struct Node {
    child: Child,
    init: Option<Pid>,
    console: PathBuf,
    dir: TempDir,
    _cgroups: Cgroups,
}

impl Node {
    /// Boots a node. `spec` holds the fields that follow `{"schema":1,"cluster":"c","name":"n1", …}`.
    pub fn boot(layers: &Layers, spec: &str, disks: &[(&str, &Disk)]) -> Self {
        Self::boot_in(layers, spec, disks, None)
    }

    /// Boots with an extra layer on top.
    pub fn boot_over(layers: &Layers, over: &Path, spec: &str) -> Self {
        let mut paths = layers.paths();
        paths.push(over.to_owned());
        Self::boot_raw(&paths, &format!(r#"{{"schema":1,"cluster":"c","name":"n1"{spec}}}"#), &[], None)
    }

    /// Boots with devices attached by the caller.
    pub fn boot_with_devices(layers: &Layers, spec: &str, devices: &[(&str, &Path)]) -> Self {
        let spec = format!(r#"{{"schema":1,"cluster":"c","name":"n1",{spec}}}"#);
        Self::boot_devices(&layers.paths(), &spec, devices, None)
    }

    /// Boots in an existing network namespace.
    pub fn boot_in(layers: &Layers, spec: &str, disks: &[(&str, &Disk)], netns: Option<&str>) -> Self {
        let spec = format!(
            r#"{{"schema":1,"cluster":"c","name":"n1"{}{spec}}}"#,
            if spec.is_empty() { "" } else { "," }
        );
        Self::boot_raw(&layers.paths(), &spec, disks, netns)
    }

    /// Boots with arbitrary spec text and layers.
    pub fn boot_raw(layers: &[PathBuf], spec: &str, disks: &[(&str, &Disk)], netns: Option<&str>) -> Self {
        let devices: Vec<(&str, &Path)> = disks.iter().map(|(s, d)| (*s, d.device.as_path())).collect();
        Self::boot_devices(layers, spec, &devices, netns)
    }

    fn boot_devices(layers: &[PathBuf], spec: &str, devices: &[(&str, &Path)], netns: Option<&str>) -> Self {
        let dir = tempfile::Builder::new().prefix("stead-node-machine-").tempdir().unwrap();
        let spec_dir = dir.path().join("spec");
        fs::create_dir(&spec_dir).unwrap();
        fs::write(spec_dir.join("node.json"), spec).unwrap();
        let disks: BTreeMap<&str, &Path> = devices.iter().copied().collect();
        let boot = serde_json::json!({"layers": layers, "spec_dir": spec_dir, "disks": disks, "root_limit": "64MiB"});
        let file = dir.path().join("boot.json");
        fs::write(&file, boot.to_string()).unwrap();
        let console = dir.path().join("console");
        let log = || fs::OpenOptions::new().append(true).create(true).open(&console).unwrap();
        let cgroups = Cgroups::new();
        let mut argv: Vec<String> = Vec::new();
        if let Some(netns) = netns {
            argv.extend(["ip", "netns", "exec", netns].map(str::to_owned));
        }
        argv.extend(
            ["unshare", "--pid", "--fork", "--mount", "--uts", "--ipc", "--cgroup", "--kill-child"]
                .map(str::to_owned),
        );
        if netns.is_none() {
            argv.push("--net".into());
        }
        argv.extend([stead_node().to_owned(), "namespace".into(), file.display().to_string()]);
        let arguments: Vec<&str> = argv[1..].iter().map(String::as_str).collect();
        let mut command = command(&argv[0], &arguments);
        command.stdout(log()).stderr(log());
        CgroupHandles::open(&cgroups.0).unwrap().before_exec(&mut command);
        let child = command.spawn().unwrap();
        Self { child, init: None, console, dir, _cgroups: cgroups }
    }

    pub fn console(&self) -> String {
        fs::read_to_string(&self.console).unwrap_or_default()
    }

    /// Waits until the console contains `text`.
    pub fn wait_for(&self, text: &str) {
        self.wait_until(text, || self.console().contains(text));
    }

    pub fn wait_until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !holds() {
            assert!(Instant::now() < deadline, "timed out waiting for {what}; console:\n{}", self.console());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the host PID of the node's init.
    pub fn init(&mut self) -> Pid {
        if let Some(pid) = self.init {
            return pid;
        }
        let parent = self.child.id();
        let children = format!("/proc/{parent}/task/{parent}/children");
        let first = || fs::read_to_string(&children).ok()?.split_whitespace().next()?.parse().ok();
        let pid = wait::wait_for_value(TIMEOUT, "the node's init", || Pid::from_raw(first()?));
        self.init = Some(pid);
        pid
    }

    /// Returns the host path of a path inside the node.
    pub fn path(&mut self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.init().as_raw_nonzero()))
    }

    pub fn read(&mut self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    /// Reads a service's log.
    pub fn log(&mut self, service: &str) -> String {
        self.read(&format!("/var/log/stead/{service}.log"))
    }

    pub fn signal(&mut self, signal: Signal) {
        kill_process(self.init(), signal).unwrap();
    }

    /// Waits for the node to exit. unshare(1) forwards the signal that killed init.
    pub fn wait(mut self) -> (ExitStatus, String) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return (status, self.console());
            }
            assert!(Instant::now() < deadline, "the node did not exit; console:\n{}", self.console());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Stops the node and asserts that it powers off.
    pub fn shut_down(mut self) -> String {
        self.signal(Signal::TERM);
        let (status, console) = self.wait();
        assert_eq!(status.signal(), Some(Signal::INT.as_raw()), "{status}\n{console}");
        console
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // With `--kill-child`, killing unshare also kills the node.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(pid) = self.init {
            let deadline = Instant::now() + Duration::from_secs(5);
            while Path::new(&format!("/proc/{}", pid.as_raw_nonzero())).exists() && Instant::now() < deadline
            {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        let _ = &self.dir;
    }
}
