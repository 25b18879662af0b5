//! Runs lxcfs, the FUSE filesystem that shows a container its own limits in `/proc/meminfo`, `/proc/cpuinfo` and
//! similar files. liblxc mounts these files into each container that starts while lxcfs is running.
//!
//! lxcfs is reported as a service, but the service supervisor does not run it, for two reasons. A node without FUSE
//! must stay healthy and still start its engine. And lxcfs must outlive every container, so it is only stopped with the
//! node's remaining processes, after all services.

use crate::{
    handle::Handle,
    services::next_backoff,
    sys::{blocking::blocking, command, log::Log, mounts, reaper::Running},
};
use rustix::mount::{UnmountFlags, unmount};
use std::{
    collections::BTreeMap,
    fs, io,
    path::Path,
    time::{Duration, Instant},
};
use stead_os::chain;
use stead_os::{Program, mountinfo, mountinfo::Mount};
use stead_spec::{
    agent::{EventKind, ServiceState, ServiceStatus},
    recipe::{Service, SystemSpec},
};
use tokio::time::sleep;

/// The name of the service and of its log.
pub const SERVICE: &str = "lxcfs";
const PROGRAM: &str = "/usr/bin/lxcfs";
/// The directory in which liblxc's mount hook expects lxcfs.
const MOUNT_POINT: &str = "/var/lib/lxcfs";
const FILESYSTEM: &str = "fuse.lxcfs";
const FUSE_DEVICE: &str = "/dev/fuse";

/// How long to wait for lxcfs before continuing without it.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Poll interval while containers still have the mounts of an lxcfs process that exited.
const STALE_POLL_INTERVAL: Duration = Duration::from_secs(2);

const STALE_WARNING: &str = "lxcfs was restarted, so /proc/meminfo and similar files are unreadable in the containers \
                             that were running; restart those containers";

/// Starts lxcfs in the background, unless the image has no engine or no lxcfs, or one of the node's own services runs it.
pub fn start(system: &SystemSpec, in_namespace: bool, handle: &Handle) {
    if system.engine.is_none() || system.services.iter().any(runs_lxcfs) || !Path::new(PROGRAM).exists() {
        return;
    }
    let log = Log::new(handle.log_dir().join(format!("{SERVICE}.log")), handle.started());
    let mut lxcfs = Lxcfs { handle: handle.clone(), log, restarts: 0, last_exit: None };
    lxcfs.publish(ServiceState::Starting, None);
    let handle = handle.clone();
    tokio::spawn(async move {
        tokio::select! {
            biased;
            _ = handle.stop_requested() => {}
            () = lxcfs.supervise(in_namespace) => {}
        }
    });
}

/// Waits until the first start of lxcfs has succeeded or failed. A container that starts earlier does not get lxcfs.
pub async fn settled(handle: &Handle) {
    let is_starting = |service: ServiceStatus| {
        let elapsed = Duration::from_millis(handle.uptime_ms().saturating_sub(service.since_ms));
        service.state == ServiceState::Starting && elapsed < START_TIMEOUT
    };
    while handle.service(SERVICE).is_some_and(is_starting) {
        sleep(READY_POLL_INTERVAL).await;
    }
}

/// Like [`settled`], but only if the engine has containers, which its daemon may start by itself. Otherwise the daemon
/// and lxcfs can start concurrently.
pub async fn settled_for_autostart(system: &SystemSpec, handle: &Handle) {
    let Some(facts) = system.engine.facts() else { return };
    let containers = Path::new(facts.directory).join("containers");
    if blocking(move || fs::read_dir(containers).is_ok_and(|mut all| all.next().is_some())).await {
        settled(handle).await;
    }
}

/// Returns whether lxcfs is mounted, no matter which service runs it. Does not access the filesystem.
pub fn is_mounted() -> bool {
    own_mount().is_some()
}

fn own_mount() -> Option<Mount> {
    mounts::current().into_iter().rfind(|m| m.filesystem == FILESYSTEM && m.at == Path::new(MOUNT_POINT))
}

fn runs_lxcfs(service: &Service) -> bool {
    service.name == SERVICE
        || service.command.first().is_some_and(|program| Path::new(program).ends_with(SERVICE))
}

#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("FUSE is not available: cannot open {FUSE_DEVICE}")]
    NoFuse(#[source] io::Error),
    #[error("cannot start {PROGRAM}")]
    Spawn(#[source] io::Error),
    #[error("{0} during startup; see the log of service {SERVICE}")]
    Exited(String),
}

struct Lxcfs {
    handle: Handle,
    log: Log,
    restarts: u32,
    last_exit: Option<String>,
}

impl Lxcfs {
    /// Starts lxcfs and restarts it whenever it exits. Returns if the first start fails, because the node then cannot
    /// run lxcfs at all.
    async fn supervise(&mut self, in_namespace: bool) {
        if !in_namespace && !Path::new(FUSE_DEVICE).exists() {
            // If this fails, the first start reports the missing device.
            let load = Program::new("modprobe").args(["-q", "fuse"]);
            let _ = command::run(&load, START_TIMEOUT, self.handle.reaper()).await;
        }
        let mut started = self.launch().await;
        if let Err(e) = &started {
            self.record_exit(chain(e));
            return self.publish(ServiceState::Stopped, None);
        }
        let mut backoff = None;
        loop {
            let start = Instant::now();
            let reason = match started {
                Ok(mut running) => {
                    let mount = own_mount();
                    let reason = wait_for_exit(&mut running).await;
                    if let Some(mount) = mount {
                        tokio::spawn(warn_while_in_use(mount.device, self.handle.clone()));
                    }
                    reason
                }
                Err(e) => chain(&e),
            };
            self.record_exit(reason);
            self.publish(ServiceState::Backoff, None);
            let delay = next_backoff(backoff, start.elapsed());
            backoff = Some(delay);
            sleep(delay).await;
            self.restarts = self.restarts.saturating_add(1);
            started = self.launch().await;
        }
    }

    /// Starts the process and waits until its filesystem responds.
    async fn launch(&self) -> Result<Running, StartError> {
        blocking(|| fs::File::open(FUSE_DEVICE).map(drop)).await.map_err(StartError::NoFuse)?;
        let mut running = self.spawn().map_err(StartError::Spawn)?;
        // The OOM killer must choose a container instead, because all of them depend on this process.
        let _ = fs::write(format!("/proc/{}/oom_score_adj", running.pid.as_raw_nonzero()), "-1000");
        let responds = async {
            while blocking(|| fs::metadata(Path::new(MOUNT_POINT).join("proc/meminfo"))).await.is_err() {
                sleep(READY_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            reason = wait_for_exit(&mut running) => return Err(StartError::Exited(reason)),
            () = responds => {}
        }
        self.handle.event(EventKind::ServiceReady, format!("service {SERVICE} ready"));
        self.publish(ServiceState::Ready, Some(running.pid.as_raw_nonzero().get().unsigned_abs()));
        Ok(running)
    }

    fn spawn(&self) -> io::Result<Running> {
        fs::create_dir_all(MOUNT_POINT)?;
        let mut command = command::base_command(&[PROGRAM.into(), MOUNT_POINT.into()], &BTreeMap::new());
        let writer = self.log.pipe(|_| ())?;
        command.stdout(writer.try_clone()?).stderr(writer);
        self.handle.reaper().spawn(&mut command)
    }

    /// Records why lxcfs is not running, and removes the mount that a crashed process leaves.
    fn record_exit(&mut self, reason: String) {
        let _ = unmount(MOUNT_POINT, UnmountFlags::DETACH);
        self.log.line(format!("stead-node: {reason}").as_bytes());
        self.handle.event(EventKind::ServiceEnded, format!("service {SERVICE} exited: {reason}"));
        self.last_exit = Some(reason);
    }

    fn publish(&self, state: ServiceState, pid: Option<u32>) {
        self.handle.set_service(ServiceStatus {
            name: SERVICE.to_owned(),
            state,
            since_ms: self.handle.uptime_ms(),
            checked: state == ServiceState::Ready,
            pid,
            restarts: self.restarts,
            last_exit: self.last_exit.clone(),
            check_error: None,
        });
    }
}

async fn wait_for_exit(running: &mut Running) -> String {
    (&mut running.exit).await.map_or_else(|_| "lost".to_owned(), |exit| exit.to_string())
}

/// Keeps a warning in the node's status for as long as a container has the filesystem on `device` mounted. A FUSE mount
/// cannot be reconnected to a new process.
async fn warn_while_in_use(device: String, handle: Handle) {
    loop {
        let device = device.clone();
        if !blocking(move || is_mounted_in_a_container(&device)).await {
            return handle.clear_warning(STALE_WARNING);
        }
        handle.warn_unmet(STALE_WARNING);
        sleep(STALE_POLL_INTERVAL).await;
    }
}

fn is_mounted_in_a_container(device: &str) -> bool {
    // Once its last mount is gone, the device number can be reused for the restarted lxcfs.
    if own_mount().is_some_and(|mount| mount.device == device) {
        return false;
    }
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut tables = processes.filter_map(|process| fs::read(process.path().join("mountinfo")).ok());
    let is_stale =
        |m: &Mount| m.filesystem == FILESYSTEM && m.device == device && m.at == Path::new("/proc/meminfo");
    tables.any(|table| mountinfo::parse(&table).iter().any(is_stale))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_runs_lxcfs_is_recognised() {
        let runs = |name: &str, program: &str| {
            let service = serde_json::json!({"name": name, "command": [program, MOUNT_POINT]});
            runs_lxcfs(&serde_json::from_value(service).unwrap())
        };
        assert!(runs("lxcfs", "/opt/wrapper") && runs("fuse", "lxcfs") && runs("fuse", PROGRAM));
        assert!(!runs("web", "/usr/bin/not-lxcfs"));
    }
}
