//! Moves supervisors out of their caller's systemd unit and into a transient scope with a delegated cgroup subtree.
//!
//! systemd kills a unit's processes when the unit stops, so a supervisor that stayed in the caller's unit would not
//! outlive a service, a CI job or a login. Each cluster, standalone machine and rootless session has one scope. Only
//! its first process calls systemd. The others join through the cgroup filesystem, so a node adds no unit.
//!
//! ```text
//! machine.slice/stead-cluster-demo.scope   managed by systemd, which removes the whole tree when it is empty
//!   network/                               the network's supervisor, dnsmasq and pasta
//!   supervisors/                           the machines' supervisors and their VMMs
//!   stead/demo/node1/                      a machine with limits (created by `stead-machine`)
//! ```
//!
//! The layout follows <https://systemd.io/CGROUP_DELEGATION>. Scopes are used only with systemd and cgroup v2.

mod logout;
mod manager;
mod stop;

pub use logout::LogoutRisk;

use logout::Placement;
use manager::Manager;
use rustix::process::getpid;
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{
    CommandError, PathError, cgroup, chain, note,
    poll::{Poller, poll_until_blocking},
};

/// How long a process may take to enter its scope. Commands wait 30 s for a supervisor to start.
const ENTER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long systemd may take to remove a scope after its last process has exited.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval for checking whether a requested scope has failed to start.
const UNIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a cluster may take to stop before systemd kills it. This includes the time that the engines need to stop
/// their instances.
pub const CLUSTER_STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// In a rootless session, the file that holds the name of the session's scope.
const SESSION_UNIT_FILE: &str = "/run/stead/session-scope";
/// The child cgroup that marks a scope as stopping. It never has processes.
const STOP_MARKER: &str = "stopping";

/// A failure to enter a scope.
#[derive(Debug, thiserror::Error)]
enum ScopeError {
    #[error(transparent)]
    Bus(#[from] CommandError),
    #[error(transparent)]
    Cgroup(#[from] PathError),
    #[error("the scope did not start within {} s", ENTER_TIMEOUT.as_secs())]
    Timeout,
}

/// The job of a process in a scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Supervises a machine, or holds a session.
    Supervisor,
    /// Supervises a cluster's network, and therefore stops last.
    Network,
}

impl Role {
    /// Returns the name of the child cgroup. A cgroup that enables controllers for its children cannot have processes.
    fn leaf(self) -> &'static str {
        match self {
            Self::Supervisor => "supervisors",
            Self::Network => "network",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Cluster,
    Machine,
    Session,
}

/// Identifies a transient scope, which need not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scope {
    kind: Kind,
    /// Contains only characters that are valid in a unit name.
    name: String,
    stop_timeout: Duration,
}

impl Scope {
    pub fn cluster(name: &str) -> Self {
        Self { kind: Kind::Cluster, name: name.to_owned(), stop_timeout: CLUSTER_STOP_TIMEOUT }
    }

    /// Returns the scope of a standalone machine. `id` must be unique on the host.
    pub fn machine(id: &str) -> Self {
        Self { kind: Kind::Machine, ..Self::cluster(id) }
    }

    /// Returns the scope of the rootless session that this process holds.
    pub fn session() -> Self {
        Self { kind: Kind::Session, ..Self::cluster(&std::process::id().to_string()) }
    }

    /// Sets how long systemd waits for a clean stop before it kills the scope's processes.
    #[must_use]
    pub fn with_stop_timeout(self, stop_timeout: Duration) -> Self {
        Self { stop_timeout, ..self }
    }

    fn noun(&self) -> &'static str {
        match self.kind {
            Kind::Cluster => "cluster",
            Kind::Machine => "machine",
            Kind::Session => "session",
        }
    }

    fn unit(&self) -> String {
        format!("stead-{}-{}.scope", self.noun(), self.name)
    }

    /// Returns the directory of the scope's cgroup, or `None` if it does not exist.
    pub fn cgroup(&self) -> Option<PathBuf> {
        Some(Manager::detect()?.cgroup(&self.unit())).filter(|dir| dir.exists())
    }

    /// Returns the directory of the scope's cgroup if this process is in the scope.
    pub fn delegated_cgroup(&self) -> Option<PathBuf> {
        self.cgroup().filter(|dir| manager::own_cgroup().parent() == Some(dir.as_path()))
    }

    /// Moves this process into the scope, and starts the scope if necessary. Returns whether the process has moved.
    ///
    /// Children that already exist are not moved. A failure is only logged, because a supervisor also works in its
    /// caller's unit.
    pub fn enter(&self, role: Role) -> bool {
        let Some(manager) = Manager::detect() else { return false };
        self.try_enter(&manager, role).unwrap_or_else(|e| {
            note(format!(
                "cannot enter {}, so this process stops with the unit that started it: {}",
                self.unit(),
                chain(&e)
            ));
            false
        })
    }

    /// Like [`Self::enter`], and raises SIGTERM in this process when its turn comes during a stop of the scope. `dir`
    /// is the supervised directory. Call this inside a Tokio runtime.
    pub fn enter_as_supervisor(&self, role: Role, dir: &Path) -> io::Result<()> {
        if let Some(manager) = Manager::detect() {
            stop::listen(self, role, dir, manager.cgroup(&self.unit()))?;
            self.enter(role);
        }
        Ok(())
    }

    fn try_enter(&self, manager: &Manager, role: Role) -> Result<bool, ScopeError> {
        let (unit, dir) = (self.unit(), manager.cgroup(&self.unit()));
        if !cgroup::is_populated(&dir) && !Placement::observe(manager).uses_scope() {
            return Ok(false);
        }
        let poller = Poller::new(ENTER_TIMEOUT, POLL_INTERVAL);
        let mut next_check = None;
        // Never join an empty scope, because systemd is about to remove it.
        while !is_open(&dir) {
            match next_check {
                None if cgroup::is_populated(&dir) => {}
                None => next_check = manager.start(self)?.then(|| poller.elapsed() + UNIT_CHECK_INTERVAL),
                Some(due) if poller.elapsed() >= due => {
                    manager.require_unit(&unit)?;
                    next_check = Some(poller.elapsed() + UNIT_CHECK_INTERVAL);
                }
                Some(_) => {}
            }
            if !poller.wait_blocking() && !is_open(&dir) {
                return Err(ScopeError::Timeout);
            }
        }
        let leaf = dir.join(role.leaf());
        if let Err(e) = fs::create_dir(&leaf)
            && !matches!(e.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound)
        {
            return Err(PathError::new("create cgroup", &leaf)(e).into());
        }
        match fs::write(leaf.join("cgroup.procs"), "0") {
            Ok(()) => {}
            // The scope's last process has exited in the meantime.
            Err(_) if !cgroup::is_populated(&dir) => return self.try_enter(manager, role),
            // The kernel refuses the move if a user's process comes from a cgroup outside the user's manager.
            Err(_) => manager.attach(&unit, role.leaf())?,
        }
        Ok(true)
    }

    /// Makes the scopes that are later started in this rootless session stop before this scope.
    pub fn record_as_session(&self) -> io::Result<()> {
        fs::write(SESSION_UNIT_FILE, self.unit())
    }

    /// Waits until systemd has removed the scope, whose supervisors must have been stopped. Returns immediately if this
    /// process is in the scope.
    pub fn wait_for_removal(&self) {
        if let Some(dir) = self.cgroup().filter(|dir| !manager::own_cgroup().starts_with(dir)) {
            poll_until_blocking(REMOVAL_TIMEOUT, POLL_INTERVAL, || (!dir.exists()).then_some(()));
        }
    }
}

/// Returns why this user's supervisors would not survive a logout, or `None` if they would.
pub fn logout_risk() -> Option<LogoutRisk> {
    Placement::observe(&Manager::detect()?).risk()
}

/// Returns whether this process can join the scope whose cgroup is `dir`: the scope is running and is not stopping, and
/// the process that started it has moved to a child cgroup or is this process.
fn is_open(dir: &Path) -> bool {
    cgroup::is_populated(dir)
        && !dir.join(STOP_MARKER).exists()
        && cgroup::processes(dir).iter().all(|pid| *pid == getpid())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_scope_is_joined() {
        let scope = tempfile::tempdir().unwrap();
        let dir = scope.path();
        let is_open_with = |populated: u8, processes: &str| {
            fs::write(dir.join("cgroup.events"), format!("populated {populated}\nfrozen 0\n")).unwrap();
            fs::write(dir.join("cgroup.procs"), processes).unwrap();
            is_open(dir)
        };
        assert!(!is_open(dir));
        assert!(!is_open_with(0, ""));
        assert!(!is_open_with(1, &format!("{}\n", std::process::id() + 1)));
        assert!(is_open_with(1, &format!("{}\n", std::process::id())));
        assert!(is_open_with(1, ""));
        fs::create_dir(dir.join(STOP_MARKER)).unwrap();
        assert!(!is_open_with(1, ""));
    }
}
