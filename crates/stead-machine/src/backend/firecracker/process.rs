//! Starts a Firecracker process, with or without a jail, and configures it through its API.

use super::{
    PROGRAM, api,
    api::{API_SOCKET, MESSAGES, RUN, Request},
    client, counters,
    counters::Counters,
    error::{ApiError, FirecrackerError},
    jail::{Jail, Streams, VmmProcess},
    network::Netns,
};
use crate::{MachineError, cgroup::Cgroups, machine::Machine};
use rustix::process::Signal;
use std::{
    fs, io,
    io::{PipeReader, PipeWriter, Write},
    os::unix::fs::{FileTypeExt, symlink},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};
use stead_os::{PathContext, PathError, chain, command, unix_listener};
use stead_supervisor::{child::SupervisedChild, files};
use tokio::{io::AsyncReadExt, task::JoinSet, time::Instant};

/// Firecracker's own log, in the machine's directory.
pub(super) const LOG: &str = "firecracker.log";
/// The size at which that log is rotated. It normally holds only a few lines.
const MAX_LOG_BYTES: u64 = 1 << 20;
/// How long to wait for Firecracker to open its socket. This normally takes milliseconds, but can take much longer on
/// an overloaded host.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the log thread to write out Firecracker's final output.
const LOG_FLUSH_DELAY: Duration = Duration::from_millis(100);

/// The surroundings of a new process.
pub(super) struct Launch<'a> {
    /// The input and output of the serial console.
    pub input: PipeReader,
    pub output: PipeWriter,
    pub netns: Netns,
    pub jail: Option<(&'a Arc<Jail>, &'a Cgroups)>,
}

/// A Firecracker process, which is killed on drop.
pub(super) struct Process {
    vmm: VmmProcess,
    dir: PathBuf,
    /// The vsock socket, which may be outside the machine's directory.
    vsock: Option<PathBuf>,
    _log_relay: JoinSet<()>,
    _counters: Counters,
}

impl Process {
    pub(super) async fn start(vm: &Machine, launch: Launch<'_>) -> Result<Self, MachineError> {
        let failed = MachineError::start(&vm.name);
        let run = vm.dir.join(RUN);
        files::private_dir(&run).at("create", &run)?;
        if let Some(shared) =
            vm.extras.vsock.as_ref().filter(|path| path.exists() && !unix_listener::is_stale(path))
        {
            return Err(PathError::new("create a socket at", shared)(io::ErrorKind::AddrInUse).into());
        }
        let vsock = api::vsock(vm).map(|socket| vm.dir.join(socket));
        vsock.iter().chain([&vm.dir.join(API_SOCKET)]).for_each(|socket| remove_socket(socket));
        for (link, target) in api::drive_links(vm) {
            let link = vm.dir.join(link);
            let _ = fs::remove_file(&link);
            symlink(target, &link).at("create", &link)?;
        }
        let counters = Counters::start(&vm.dir).map_err(failed)?;
        let (log, messages) = io::pipe().map_err(failed)?;
        files::log_from(log, vm.dir.join(LOG), MAX_LOG_BYTES).map_err(failed)?;
        let streams = Streams { input: launch.input, output: launch.output, messages };
        let mut log_relay = JoinSet::new();
        let vmm = match launch.jail {
            Some((jail, cgroups)) => {
                log_relay.spawn(relay(&vm.dir, &streams).map_err(failed)?);
                Arc::clone(jail).start(&api::argv(vm), streams, cgroups, launch.netns.for_root()).await?
            }
            None => start_unjailed(vm, streams, launch.netns).await?,
        };
        Ok(Self { vmm, dir: vm.dir.clone(), vsock, _log_relay: log_relay, _counters: counters })
    }

    pub(super) fn child(&mut self) -> &mut SupervisedChild {
        &mut self.vmm.process
    }

    pub(super) fn pid(&self) -> i32 {
        self.vmm.process.pid
    }

    pub(super) fn kill(&self) {
        self.vmm.process.signal(Signal::KILL);
    }

    /// Sends requests in order. After a failure, the process has exited.
    pub(super) async fn configure(&mut self, requests: &[Request]) -> Result<(), FirecrackerError> {
        let socket = self.dir.join(API_SOCKET);
        let reason = tokio::select! {
            biased;
            sent = client::send(&socket, Instant::now() + LISTEN_TIMEOUT, requests) => {
                let Err(error) = sent else { return Ok(()) };
                self.kill();
                let _ = self.vmm.process.wait().await;
                match error {
                    ApiError::Connection(_) => chain(&error),
                    refused => return Err(FirecrackerError::Api(refused)),
                }
            }
            ended = self.vmm.process.wait() => {
                ended.map_or_else(|e| e.to_string(), |status| format!("the process exited: {status}"))
            }
        };
        tokio::time::sleep(LOG_FLUSH_DELAY).await;
        Err(FirecrackerError::Startup { reason, log: self.log_tail() })
    }

    pub(super) fn log_tail(&self) -> String {
        files::tail(&self.dir.join(LOG), 500)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        self.vsock.iter().for_each(|socket| remove_socket(socket));
    }
}

/// Returns the Firecracker binary. This process's PATH comes first, because Firecracker is rarely installed in a system
/// directory.
pub(super) fn program() -> Result<PathBuf, MachineError> {
    command::find_preferring_user_path(PROGRAM.name).ok_or(MachineError::Missing(PROGRAM))
}

/// Starts Firecracker without a jail, as the current user.
async fn start_unjailed(vm: &Machine, streams: Streams, netns: Netns) -> Result<VmmProcess, MachineError> {
    let program = program()?;
    let mut command = Command::new(&program);
    command
        .args(["--id", &api::id(vm)])
        .args(api::argv(vm))
        .current_dir(&vm.dir)
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/bin:/bin")
        .stdin(streams.input)
        .stdout(streams.output)
        .stderr(streams.messages);
    let netns = netns.apply(&mut command);
    let started = SupervisedChild::start_shielded(command, netns, Vec::new()).await;
    Ok(VmmProcess::unjailed(started.map_err(|source| MachineError::Exec { exe: program, source })?))
}

/// Removes a stale socket from an earlier run. Firecracker would refuse to replace it.
fn remove_socket(path: &Path) {
    if path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
        let _ = fs::remove_file(path);
    }
}

/// Returns a task that copies the log of a jailed Firecracker from its FIFO to the log pipe.
fn relay(machine: &Path, to: &Streams) -> io::Result<impl Future<Output = ()> + use<>> {
    let mut from = counters::pipe(&machine.join(MESSAGES))?;
    let mut to = to.messages.try_clone()?;
    Ok(async move {
        let mut buffer = [0; 4096];
        while let Ok(n @ 1..) = from.read(&mut buffer).await {
            let _ = to.write_all(&buffer[..n]);
        }
    })
}
