//! Turns `systemctl stop` of a scope, or a host shutdown, into a clean and ordered stop.
//!
//! systemd sends a scope's stop signal to all of its processes at once, including those inside namespace machines, and
//! a scope has no `ExecStop=`. The scopes therefore use a signal that other programs ignore. On receiving it:
//!
//! 1. One supervisor of a cluster runs `stead down`, which stops the workloads, then the nodes, then the network.
//! 2. If that leaves anything running, or for a standalone machine, each machine's supervisor raises SIGTERM.
//! 3. The network's supervisor raises SIGTERM after the machines' supervisors have exited.

use super::{Kind, Role, STOP_MARKER, Scope};
use rustix::{
    fs::{FlockOperation, flock},
    process::{Signal, getpid, kill_process},
};
use std::{
    ffi::OsString,
    fs,
    fs::File,
    io,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};
use stead_os::{cgroup::is_populated, note, poll::poll_until_blocking};
use tokio::signal::unix::{SignalKind, signal};

/// The scopes' `KillSignal=`. It is ignored by default, and programs that handle it expect spurious deliveries. The
/// kernel sends it only to processes that have requested it with `F_SETOWN`.
pub(super) const SIGNAL: Signal = Signal::URG;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Handles [`SIGNAL`] in the background. `dir` is the supervised directory, and `cgroup` is the scope's.
pub(super) fn listen(scope: &Scope, role: Role, dir: &Path, cgroup: PathBuf) -> io::Result<()> {
    let mut requests = signal(SignalKind::from_raw(SIGNAL.as_raw()))?;
    let (unit, arguments) = (scope.unit(), down_arguments(scope, dir));
    let stop = move || {
        note(format!("{unit} is stopping"));
        if let Err(e) = run_once(&cgroup, arguments) {
            note(format!("cannot run `stead down`: {e}"));
        }
        if role == Role::Network {
            let machines = cgroup.join(Role::Supervisor.leaf());
            poll_until_blocking(Duration::MAX, POLL_INTERVAL, || (!is_populated(&machines)).then_some(()));
        }
        terminate();
    };
    tokio::spawn(async move {
        // The runtime would wait for one of its own blocking threads before the supervisor could exit.
        if requests.recv().await.is_some() && thread::Builder::new().name("stop".into()).spawn(stop).is_err()
        {
            terminate();
        }
    });
    Ok(())
}

fn terminate() {
    let _ = kill_process(getpid(), Signal::TERM);
}

/// Returns the arguments that stop the scope's cluster, given a directory below `STATE/clusters/NAME`.
fn down_arguments(scope: &Scope, dir: &Path) -> Option<Vec<OsString>> {
    let cluster = (scope.kind == Kind::Cluster).then(|| Path::new("clusters").join(&scope.name))?;
    let state_dir = dir.ancestors().skip(1).find(|dir| dir.ends_with(&cluster))?.ancestors().nth(2)?;
    let mut arguments = vec!["--state-dir".into(), state_dir.into()];
    arguments.extend(["down", &scope.name, "--keep-disks", "--until-boot"].map(OsString::from));
    Some(arguments)
}

/// Marks the scope as stopping and runs Stead with `arguments`, unless another supervisor has done so. In both cases,
/// returns after that command has exited.
fn run_once(cgroup: &Path, arguments: Option<Vec<OsString>>) -> io::Result<()> {
    let lock = File::open(cgroup)?;
    flock(&lock, FlockOperation::LockExclusive)?;
    let is_first = fs::create_dir(cgroup.join(STOP_MARKER)).is_ok();
    if let Some(arguments) = arguments.filter(|_| is_first) {
        // The command inherits the lock, because it stops this supervisor too. /proc/self/exe still works after the
        // package has been upgraded or removed.
        Command::new("/proc/self/exe").arg0("stead").args(arguments).stdin(lock).status()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clusters_are_stopped_by_a_command() {
        let arguments = |scope, dir| Some(down_arguments(&scope, Path::new(dir))?.join(" ".as_ref()));
        for dir in ["/s/clusters/demo/network", "/s/clusters/demo/nodes/demo"] {
            let expected = "--state-dir /s down demo --keep-disks --until-boot";
            assert_eq!(arguments(Scope::cluster("demo"), dir), Some(expected.into()));
        }
        assert_eq!(arguments(Scope::cluster("demo"), "/elsewhere/node1"), None);
        assert_eq!(arguments(Scope::machine("demo"), "/clusters/demo/machines/demo"), None);
    }
}
