//! The `firecracker` backend, which runs each machine as a Firecracker microVM. It requires KVM.
//!
//! This module manages the Firecracker process, its taps and its logs. It does not manage anything inside the guest.

mod api;
mod body;
pub(crate) mod client;
mod counters;
mod error;
mod jail;
mod serial;
mod version;

use super::driver::{ChangedDevices, Driver, LaunchPlan, LiveControl, OnPaused, Prepared, Profile, Traffic};
use crate::{
    Accelerator, MachineError, TeardownError, cgroup,
    cgroup::Cgroups,
    console, disks,
    guest::{Exit, Guest},
    host::{Device, HostFacts, Tool},
    links,
    links::LinkKind,
    machine::{Machine, NodeFiles},
    stored,
};
use api::{API_SOCKET, MEMORY, MESSAGES, METRICS, NEW_SNAPSHOT, RUN, Request, SNAPSHOT};
use counters::Counters;
use error::{ApiError, FirecrackerError};
use futures_util::future::LocalBoxFuture;
use jail::{Jail, Streams, VmmProcess};
use rustix::process::Signal;
use serial::ConsoleSocket;
use std::{
    fs,
    fs::File,
    io,
    io::{Read, Write},
    os::{fd::OwnedFd, unix::fs::FileTypeExt},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};
use stead_os::{PathContext, chain, note, poll::Poller};
use stead_supervisor::{child::SupervisedChild, files, teardown::Failures};
use tokio::{io::AsyncReadExt, sync::watch, task::JoinHandle, time::Instant};
use version::Version;

const PROGRAM: Tool = Tool { name: "firecracker", package: None };
/// The sandboxing tool that ships with Firecracker.
const JAILER: &str = "jailer";
/// The size at which Firecracker's own log is rotated. It normally holds only a few lines.
const MAX_LOG_BYTES: u64 = 1 << 20;
/// How long to wait for Firecracker to open its socket. This normally takes milliseconds, but can take much longer on
/// an overloaded host.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the log thread to write out Firecracker's final output.
const LOG_FLUSH_DELAY: Duration = Duration::from_millis(100);
/// How often Ctrl-Alt-Del is resent, since a kernel ignores it while booting. The interval must not be too short,
/// because systemd reboots immediately after seven presses within two seconds.
const SHUTDOWN_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The guest kernel counts as halted once its vCPUs have used no CPU time for this long. A kernel that is merely idle
/// still uses CPU time to handle timer interrupts.
const HALT_QUIET_PERIOD: Duration = Duration::from_secs(1);
/// How long to wait for Firecracker to flush its metrics. This normally takes milliseconds.
const METRICS_TIMEOUT: Duration = Duration::from_millis(300);

pub(super) struct Firecracker;

impl Driver for Firecracker {
    fn profile(&self) -> Profile {
        Profile::VM
    }

    fn tools(&self) -> &'static [Tool] {
        &[PROGRAM]
    }

    fn link_kind(&self) -> LinkKind {
        LinkKind::Tap
    }

    fn unmet_requirements(&self, host: &HostFacts) -> Vec<String> {
        let mut found = Vec::new();
        if !host.has(PROGRAM.name) {
            found.push("firecracker is not installed".to_owned());
        }
        if host.tun != Device::Accessible {
            found.push("cannot open /dev/net/tun".to_owned());
        }
        if !host.kvm_works() {
            found.push("KVM does not work on this host, and Firecracker has no emulation mode".to_owned());
        } else if !host.missing_kvm_capabilities.is_empty() {
            found.push(format!("this host's KVM lacks {}", host.missing_kvm_capabilities.join(", ")));
        }
        found
    }

    fn accelerator(&self, _: &HostFacts) -> Option<Accelerator> {
        Some(Accelerator::Kvm)
    }

    /// Firecracker guests have had too little testing under KVM, so users must select this backend explicitly.
    fn is_automatic(&self) -> bool {
        false
    }

    fn prepare(
        &self,
        machine: &Machine,
        console: Option<OwnedFd>,
    ) -> Result<Box<dyn Prepared>, MachineError> {
        machine.drives.iter().try_for_each(disks::ensure)?;
        machine.own_kernel()?;
        let vm = machine.clone();
        let console_socket =
            console.map(ConsoleSocket::new).transpose().map_err(MachineError::start(&vm.name))?;
        let version = Version::installed()?;
        let _drives = disks::lock(&vm.drives)?;
        let jail = planned_jail(&vm)?.map(Arc::new);
        let cgroups = jail.is_some().then(|| jail::cgroups(&vm)).transpose()?;
        Ok(Box::new(PreparedVm { vm, version, console_socket, jail, cgroups, _drives }))
    }

    fn launch_plan(&self, vm: &Machine) -> Result<LaunchPlan, MachineError> {
        // If Firecracker is not installed, show the requests for the newest supported version.
        let version = Version::installed().unwrap_or(Version::NEWEST);
        check_kernel(vm)?;
        let mut requests = api::boot(vm, version)?;
        requests.push(Request::start());
        let arguments = api::argv(vm);
        let jail = planned_jail(vm)?;
        let command = match &jail {
            Some(jail) => jail.command(&arguments),
            None => {
                [PROGRAM.name, "--id", &api::id(vm)].map(str::to_owned).into_iter().chain(arguments).collect()
            }
        };
        let requests = requests.into_iter().map(|r| serde_json::to_value(r).unwrap_or_default()).collect();
        let jail = jail.map(|jail| serde_json::to_value(jail).unwrap_or_default());
        Ok(LaunchPlan { commands: vec![command], requests, jail })
    }

    fn live(&self) -> Option<&dyn LiveControl> {
        Some(self)
    }

    fn runtime_files(&self) -> &'static [&'static str] {
        &[NodeFiles::DRIVE, API_SOCKET, METRICS, MESSAGES, NEW_SNAPSHOT]
    }

    /// Deletes the taps. Firecracker itself is killed when its supervisor exits.
    fn cleanup(&self, machines: &[&Machine]) -> Result<(), TeardownError> {
        let mut failures = Failures::default();
        failures.record(links::delete(LinkKind::Tap, machines));
        failures.into_result()
    }

    fn cleanup_stops_guest(&self) -> bool {
        false
    }
}

impl LiveControl for Firecracker {
    fn traffic<'a>(&self, vm: &'a Machine) -> LocalBoxFuture<'a, Option<Traffic>> {
        Box::pin(async {
            let before = counters::totals(&vm.dir);
            client::send(&vm.dir.join(API_SOCKET), Instant::now(), &[Request::flush_metrics()]).await.ok()?;
            let poller = Poller::new(METRICS_TIMEOUT, METRICS_TIMEOUT / 30);
            // The totals do not change if there was no new I/O, so wait for a change only until the timeout.
            while counters::totals(&vm.dir) == before && poller.wait().await {}
            counters::totals(&vm.dir)
        })
    }

    fn adjust<'a>(
        &self,
        vm: &'a Machine,
        changed: &'a ChangedDevices,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>> {
        Box::pin(async { send_requests(vm, &api::adjust(vm, changed)).await })
    }

    fn suspend<'a>(
        &self,
        vm: &'a Machine,
        on_paused: OnPaused<'a>,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>> {
        Box::pin(async move {
            let written = send_requests(vm, &api::suspend()).await;
            if let Err(e) = written.and_then(|()| Ok(on_paused().at("inspect the disks of", &vm.dir)?)) {
                // Resume the machine so that a failed suspend has no effect.
                let _ = send_requests(vm, &[Request::resume()]).await;
                return Err(e);
            }
            let path = vm.dir.join(SNAPSHOT);
            Ok(fs::rename(vm.dir.join(NEW_SNAPSHOT), &path).at("write", path)?)
        })
    }

    fn is_suspended(&self, dir: &Path) -> bool {
        dir.join(SNAPSHOT).exists()
    }

    fn suspended_files(&self) -> &'static [&'static str] {
        &[SNAPSHOT, MEMORY]
    }
}

/// Sends API requests to a running machine.
async fn send_requests(vm: &Machine, requests: &[Request]) -> Result<(), MachineError> {
    let sent = client::send(&vm.dir.join(API_SOCKET), Instant::now(), requests).await;
    Ok(sent.map_err(FirecrackerError::Api)?)
}

/// Rejects a kernel that is not an uncompressed ELF file.
fn check_kernel(vm: &Machine) -> Result<(), MachineError> {
    let mut first = [0; 4];
    let (kernel, _) = vm.own_kernel()?;
    // A missing kernel is reported elsewhere.
    let read = File::open(kernel).and_then(|mut kernel| kernel.read_exact(&mut first));
    match read.is_ok() && first != *b"\x7fELF" {
        true => Err(vm.unsupported(format!(
            "Firecracker requires an uncompressed kernel (vmlinux), but {} is not an ELF file",
            kernel.display()
        ))),
        false => Ok(()),
    }
}

/// Plans and validates the machine's jail. Returns `None` if the machine is not jailed.
fn planned_jail(vm: &Machine) -> Result<Option<Jail>, MachineError> {
    let program =
        stead_os::command::find_preferring_user_path(PROGRAM.name).unwrap_or_else(|| PROGRAM.name.into());
    let program = program.canonicalize().unwrap_or(program);
    let jail = Jail::plan(vm, &program, stead_os::command::find_preferring_user_path(JAILER));
    if let Some(jail) = &jail {
        jail.check(vm)?;
    }
    Ok(jail)
}

/// A machine whose disks exist and are locked.
struct PreparedVm {
    vm: Machine,
    version: Version,
    /// The socket attached to the serial console. Without it, console output goes to a log.
    console_socket: Option<ConsoleSocket>,
    jail: Option<Arc<Jail>>,
    cgroups: Option<Cgroups>,
    /// The open drive files, which hold the drives' locks. These are POSIX locks, so a lock is released as soon as this
    /// process closes any descriptor of its file.
    _drives: Vec<File>,
}

impl Prepared for PreparedVm {
    fn boot(&mut self) -> LocalBoxFuture<'_, Result<Box<dyn Guest>, MachineError>> {
        Box::pin(async {
            // Pick up limits that were changed while the machine was running.
            stored::reload(&mut self.vm);
            if let Some(node) = &self.vm.node {
                node.write_drive(&self.vm.dir, None)?;
            }
            Ok(Box::new(self.start().await?) as Box<dyn Guest>)
        })
    }
}

impl PreparedVm {
    async fn start(&self) -> Result<Running, MachineError> {
        let vm = &self.vm;
        let failed = MachineError::start(&vm.name);
        let is_suspended = Firecracker.is_suspended(&vm.dir);
        let requests =
            if is_suspended { api::restore(vm, self.version)? } else { api::boot(vm, self.version)? };
        check_kernel(vm)?;
        for (port, _) in vm.bridge_ports() {
            // Firecracker opens its taps by name, so they must outlive this descriptor.
            stead_network::tap::persist(&links::open_bridged_tap(&vm.name, port)?).map_err(failed)?;
        }
        let run = vm.dir.join(RUN);
        files::private_dir(&run).at("create", &run)?;
        for socket in [Some(&vm.dir.join(API_SOCKET)), vm.extras.vsock.as_ref()].into_iter().flatten() {
            remove_socket(socket);
        }
        let counters = Counters::start(&vm.dir).map_err(failed)?;
        let (log, messages) = io::pipe().map_err(failed)?;
        let log_path = vm.dir.join("firecracker.log");
        files::log_from(log, log_path, MAX_LOG_BYTES).map_err(failed)?;
        let (stdout_reader, stdout_writer) = io::pipe().map_err(failed)?;
        // Keep the write end open so that Firecracker never sees end of file on stdin.
        let (stdin_reader, stdin_writer) = io::pipe().map_err(failed)?;
        let halted = match &self.console_socket {
            Some(console_socket) => {
                console_socket.connect(stdin_writer.try_clone().map_err(failed)?);
                serial::copy(stdout_reader, console_socket.output().map_err(failed)?)
            }
            None => serial::copy(stdout_reader, console::writer(&vm.name, &vm.dir)?),
        }
        .map_err(failed)?;
        let streams = Streams { input: stdin_reader, output: stdout_writer, messages };
        let (vmm, relay) = match (&self.jail, &self.cgroups) {
            (Some(jail), Some(cgroups)) => {
                let relay = relay(&vm.dir, &streams).map_err(failed)?;
                (Arc::clone(jail).start(&api::argv(vm), streams, cgroups).await?, Some(relay))
            }
            _ => (self.start_unjailed(streams).await?, None),
        };
        let mut running = Running {
            vmm,
            vm: vm.clone(),
            halted,
            shutdown_task: std::cell::OnceCell::new(),
            relay,
            _counters: counters,
            _input: stdin_writer,
        };
        let socket = vm.dir.join(API_SOCKET);
        let until = Instant::now() + LISTEN_TIMEOUT;
        let last = if is_suspended { Request::resume() } else { Request::start() };
        let configure = async {
            client::send(&socket, until, &requests).await?;
            if is_suspended {
                // Delete the snapshot before resuming. The disks are about to change, so it must never be restored
                // again.
                for file in [SNAPSHOT, MEMORY] {
                    let _ = fs::remove_file(vm.dir.join(file));
                }
            }
            client::send(&socket, until, &[last]).await
        };
        let reason = tokio::select! {
            result = configure => match result {
                Ok(()) => return Ok(running),
                Err(e @ (ApiError::Refused { .. } | ApiError::Unreadable { .. })) => {
                    let error = match Firecracker.is_suspended(&vm.dir) {
                        true => FirecrackerError::Restore { cause: e, snapshot: vm.dir.join(SNAPSHOT) },
                        false => FirecrackerError::Api(e),
                    };
                    return Err(error.into());
                }
                Err(e) => chain(&e),
            },
            ended = running.vmm.process.wait() => ended.map_or_else(|e| e.to_string(), |status| format!("the process exited: {status}")),
        };
        // Wait for Firecracker's final output to reach the log.
        tokio::time::sleep(LOG_FLUSH_DELAY).await;
        Err(FirecrackerError::Startup { reason, log: running.log_tail() }.into())
    }

    /// Starts Firecracker without a jail, as the current user.
    async fn start_unjailed(&self, streams: Streams) -> Result<VmmProcess, MachineError> {
        // Resolve the binary with this process's PATH, because Firecracker is rarely installed in a system directory.
        let program = stead_os::command::find_preferring_user_path(PROGRAM.name)
            .ok_or(MachineError::Missing(PROGRAM))?;
        let mut command = Command::new(&program);
        command
            .args(["--id", &api::id(&self.vm)])
            .args(api::argv(&self.vm))
            .current_dir(&self.vm.dir)
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/bin:/bin")
            .stdin(streams.input)
            .stdout(streams.output)
            .stderr(streams.messages);
        let netns = self.vm.netns().map(links::open_netns).transpose()?;
        let failed = |source| MachineError::Exec { exe: program, source };
        Ok(VmmProcess::unjailed(
            SupervisedChild::start_shielded(command, netns, Vec::new()).await.map_err(failed)?,
        ))
    }
}

impl Drop for PreparedVm {
    fn drop(&mut self) {
        if let Some(Err(e)) = self.cgroups.is_some().then(|| cgroup::remove(&[self.vm.cgroup()])) {
            note(chain(&e));
        }
    }
}

/// Removes a stale socket from an earlier run. Firecracker would refuse to replace it.
fn remove_socket(path: &Path) {
    if path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
        let _ = fs::remove_file(path);
    }
}

/// Copies the log of a jailed Firecracker from its FIFO to the log pipe.
fn relay(machine: &Path, to: &Streams) -> io::Result<JoinHandle<()>> {
    let mut from = counters::pipe(&machine.join(MESSAGES))?;
    let mut to = to.messages.try_clone()?;
    Ok(tokio::spawn(async move {
        let mut buffer = [0; 4096];
        while let Ok(n @ 1..) = from.read(&mut buffer).await {
            let _ = to.write_all(&buffer[..n]);
        }
    }))
}

/// A running Firecracker process, which is killed on drop.
struct Running {
    vmm: VmmProcess,
    vm: Machine,
    halted: watch::Receiver<bool>,
    shutdown_task: std::cell::OnceCell<JoinHandle<()>>,
    relay: Option<JoinHandle<()>>,
    _counters: Counters,
    _input: io::PipeWriter,
}

impl Running {
    fn log_tail(&self) -> String {
        files::tail(&self.vm.dir.join("firecracker.log"), 500)
    }
}

/// Waits until the guest halts, which means that its last console line is the kernel's halt message and its vCPUs have
/// stopped running. Returns `false` if the console closes first.
async fn wait_for_halt(halted: &mut watch::Receiver<bool>, pid: i32) -> bool {
    while halted.wait_for(|halted| *halted).await.is_ok() {
        let before = vcpu_times(pid);
        tokio::time::sleep(HALT_QUIET_PERIOD).await;
        if *halted.borrow() && vcpu_times(pid) == before {
            return true;
        }
    }
    false
}

/// Returns the CPU time of each vCPU thread, in nanoseconds.
fn vcpu_times(pid: i32) -> Vec<(PathBuf, String)> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut times: Vec<_> = threads
        .map(|thread| thread.path())
        .filter(|thread| {
            fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.starts_with("fc_vcpu"))
        })
        .map(|thread| {
            let time = fs::read_to_string(thread.join("schedstat")).unwrap_or_default();
            let ran = time.split(' ').next().unwrap_or_default().to_owned();
            (thread, ran)
        })
        .collect();
    times.sort();
    times
}

impl Drop for Running {
    fn drop(&mut self) {
        for task in self.shutdown_task.get().into_iter().chain(&self.relay) {
            task.abort();
        }
        self.kill();
        self.vm.extras.vsock.iter().for_each(|socket| remove_socket(socket));
    }
}

impl Guest for Running {
    fn pid(&self) -> i32 {
        self.vmm.process.pid
    }
    fn exit(&mut self) -> LocalBoxFuture<'_, Exit> {
        Box::pin(async {
            // Read the console to its end before reaping the process, because the output shows why the guest rebooted.
            if wait_for_halt(&mut self.halted, self.vmm.process.pid).await {
                self.vmm.process.signal(Signal::KILL);
                let _ = self.vmm.process.wait().await;
                return Exit::PowerOff;
            }
            match self.vmm.process.wait().await {
                Err(e) => Exit::Crashed(format!("cannot wait for firecracker: {e}")),
                // Firecracker exits successfully only when the guest resets.
                Ok(status) if status.success() => Exit::Reboot,
                Ok(status) => Exit::Crashed(format!("firecracker exited: {status}; {}", self.log_tail())),
            }
        })
    }
    fn request_shutdown(&self) {
        let socket = self.vm.dir.join(API_SOCKET);
        let _ = self.shutdown_task.set(tokio::spawn(async move {
            loop {
                if let Err(e) = client::send(&socket, Instant::now(), &[Request::ctrl_alt_del()]).await {
                    note(format_args!("firecracker: {}", chain(&e)));
                }
                tokio::time::sleep(SHUTDOWN_RETRY_INTERVAL).await;
            }
        }));
    }
    fn kill(&self) {
        self.vmm.process.signal(Signal::KILL);
    }
}
