//! Finds the systemd manager that is responsible for this user, and calls it (org.freedesktop.systemd1(5)).
//!
//! The calls go through `busctl`, which is part of systemd. There are too few of them to justify a D-Bus library.

use super::{ENTER_TIMEOUT, Kind, SESSION_UNIT_FILE, Scope, stop};
use rustix::process::geteuid;
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_os::{CommandError, Program, cgroup::container_root};

/// systemd always mounts the unified hierarchy here.
const CGROUP_MOUNT: &str = "/sys/fs/cgroup";
/// The units that must still be active while a machine stops.
const STOPPED_LATER: [&str; 3] = ["local-fs.target", "remote-fs.target", "network.target"];
/// The packaged unit, whose `ExecStop=` must run before systemd stops the clusters' scopes.
const PACKAGED_UNIT: &str = "stead.service";

/// The system manager, or the manager of one user, which need not be running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Manager {
    /// The user's ID, or `None` for the system manager.
    pub user: Option<u32>,
    /// The directory of the manager's cgroup subtree.
    root: PathBuf,
}

impl Manager {
    /// Returns `None` unless the host or container was booted with systemd and uses only cgroup v2.
    pub fn detect() -> Option<Self> {
        // A container may see the host's /run, but its process IDs would name other processes there. With `hidepid`, a
        // user cannot see PID 1 at all.
        let has_other_init = || fs::read_to_string("/proc/1/comm").is_ok_and(|name| name.trim() != "systemd");
        if !Path::new("/run/systemd/system").is_dir()
            || !Path::new(CGROUP_MOUNT).join("cgroup.controllers").exists()
            || has_other_init()
        {
            return None;
        }
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let uid = outer_uid(&read("/proc/self/uid_map")).unwrap_or(geteuid().as_raw());
        Some(Self::new(&Path::new(CGROUP_MOUNT).join(container_root(&read("/proc/1/cgroup"))), uid))
    }

    fn new(system_root: &Path, uid: u32) -> Self {
        match uid {
            0 => Self { user: None, root: system_root.to_owned() },
            _ => Self {
                user: Some(uid),
                root: system_root.join(format!("user.slice/user-{uid}.slice/user@{uid}.service")),
            },
        }
    }

    fn slice(&self) -> &'static str {
        if self.user.is_some() { "app.slice" } else { "machine.slice" }
    }

    /// Returns the directory of a scope's cgroup.
    pub fn cgroup(&self, unit: &str) -> PathBuf {
        self.root.join(self.slice()).join(unit)
    }

    /// Returns the socket of the manager's bus. The environment is not used, because services and `sudo` do not set it.
    pub fn socket(&self) -> PathBuf {
        self.user.map_or("/run/dbus/system_bus_socket".into(), |uid| format!("/run/user/{uid}/bus").into())
    }

    fn call(&self, method: &str, signature: &str) -> Program {
        Program::new("busctl")
            .package("systemd")
            .timeout(ENTER_TIMEOUT)
            .arg(format!("--address=unix:path={}", self.socket().display()))
            .args(["--allow-interactive-authorization=no", "call", "org.freedesktop.systemd1"])
            .args(["/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager", method, signature])
    }

    /// Requests a scope that contains this process, and does not wait for it. Returns `false` if the unit exists.
    pub fn start(&self, scope: &Scope) -> Result<bool, CommandError> {
        let session = fs::read_to_string(SESSION_UNIT_FILE).ok();
        let properties = self.properties(scope, std::process::id(), &own_cgroup(), session.as_deref());
        let call = self
            .call("StartTransientUnit", "ssa(sv)a(sa(sv))")
            .args([scope.unit(), "fail".to_owned(), properties.len().to_string()])
            .args(properties.concat())
            .arg("0");
        match call.run() {
            // busctl does not print the error's name. The message is "already exists" or "was already loaded".
            Err(CommandError::Failed { output, .. }) if output.contains(" already ") => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Returns the properties of a scope. Each is a name, a D-Bus signature and a value, in the notation of busctl(1).
    /// `caller` is the cgroup that the process is leaving, and `session` is the scope of its rootless session.
    fn properties(&self, scope: &Scope, pid: u32, caller: &Path, session: Option<&str>) -> Vec<Vec<String>> {
        let one = |name: &str, signature: &str, value: &dyn ToString| {
            vec![name.to_owned(), signature.to_owned(), value.to_string()]
        };
        let list = |name: &str, signature: &str, items: &[&str]| {
            let mut words = one(name, signature, &items.len());
            words.extend(items.iter().copied().map(str::to_owned));
            words
        };
        let mut properties = vec![
            one("Description", "s", &format!("Stead {} {}", scope.noun(), scope.name)),
            one("Slice", "s", &self.slice()),
            list("PIDs", "au", &[&pid.to_string()]),
            one("Delegate", "b", &true),
            one("TasksMax", "t", &u64::MAX),
            one("CollectMode", "s", &"inactive-or-failed"),
        ];
        if scope.kind == Kind::Session {
            return properties;
        }
        let mut before = vec![PACKAGED_UNIT];
        // The calling service may stop the cluster in its own `ExecStop=`.
        before.extend(self.service_of(caller).filter(|unit| *unit != PACKAGED_UNIT));
        properties.extend([
            one("KillSignal", "i", &stop::SIGNAL.as_raw()),
            one("TimeoutStopUSec", "t", &scope.stop_timeout.as_micros()),
            list("Before", "as", &before),
        ]);
        if self.user.is_none() {
            properties.push(list("After", "as", &STOPPED_LATER));
        } else if let Some(session) = session {
            properties.extend([list("After", "as", &[session]), list("PartOf", "as", &[session])]);
        }
        properties
    }

    /// Returns the service of this manager that a cgroup belongs to.
    fn service_of<'a>(&self, cgroup: &'a Path) -> Option<&'a str> {
        let mut names = cgroup.strip_prefix(&self.root).ok()?.iter().filter_map(|name| name.to_str());
        names.find(|name| !name.ends_with(".slice")).filter(|unit| unit.ends_with(".service"))
    }

    /// Fails unless the unit is loaded. A scope that fails to start is unloaded.
    pub fn require_unit(&self, unit: &str) -> Result<(), CommandError> {
        self.call("GetUnit", "s").arg(unit).run().map(drop)
    }

    /// Makes the manager move this process into a child cgroup of a running scope.
    pub fn attach(&self, unit: &str, leaf: &str) -> Result<(), CommandError> {
        let arguments = [unit.to_owned(), format!("/{leaf}"), "1".to_owned(), std::process::id().to_string()];
        self.call("AttachProcessesToUnit", "ssau").args(arguments).run().map(drop)
    }
}

/// Returns the directory of this process's cgroup.
pub(super) fn own_cgroup() -> PathBuf {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    Path::new(CGROUP_MOUNT)
        .join(groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default())
}

/// Returns the ID that the host knows the user by, if `uid_map` maps only one ID, as in a rootless session.
fn outer_uid(uid_map: &str) -> Option<u32> {
    match Vec::from_iter(uid_map.split_whitespace())[..] {
        [_, outer, "1"] => outer.parse().ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn properties(uid: u32, scope: &Scope, caller: &str, session: Option<&str>) -> Vec<String> {
        let manager = Manager::new(Path::new("/cg"), uid);
        let properties = manager.properties(scope, 7, &Path::new("/cg").join(caller), session);
        properties.iter().map(|words| words.join(" ")).collect()
    }

    #[test]
    fn cluster_of_root_stops_after_its_service_and_before_the_network() {
        assert_eq!(
            properties(0, &Scope::cluster("demo"), "system.slice/lab.service", None),
            [
                "Description s Stead cluster demo",
                "Slice s machine.slice",
                "PIDs au 1 7",
                "Delegate b true",
                "TasksMax t 18446744073709551615",
                "CollectMode s inactive-or-failed",
                "KillSignal i 23",
                "TimeoutStopUSec t 600000000",
                "Before as 2 stead.service lab.service",
                "After as 3 local-fs.target remote-fs.target network.target",
            ]
        );
    }

    #[test]
    fn rootless_cluster_stops_before_its_session() {
        let found = properties(1000, &Scope::cluster("demo"), "system.slice/ci.service", Some("s.scope"));
        assert_eq!(found[8..], ["Before as 1 stead.service", "After as 1 s.scope", "PartOf as 1 s.scope"]);
        // The holder has no handler for the supervisors' stop signal.
        let session = properties(1000, &Scope::session(), "", None);
        assert!(!session.iter().any(|property| property.starts_with("KillSignal")), "{session:?}");
    }

    #[test]
    fn caller_is_a_service_of_the_same_manager() {
        let service = |uid, cgroup| Manager::new(Path::new("/cg"), uid).service_of(Path::new(cgroup));
        let of_user = "/cg/user.slice/user-5.slice/user@5.service/app.slice/lab.service";
        assert_eq!(service(5, of_user), Some("lab.service"));
        assert_eq!(service(0, of_user), Some("user@5.service"));
        assert_eq!(service(0, "/cg/system.slice/ci.service/job"), Some("ci.service"));
        assert_eq!(service(5, "/cg/system.slice/ci.service"), None);
        assert_eq!(service(0, "/cg/user.slice/user-0.slice/session-1.scope"), None);
    }

    #[test]
    fn only_a_map_of_one_id_identifies_a_rootless_user() {
        assert_eq!(outer_uid("         0       1000          1\n"), Some(1000));
        for other in ["0 0 4294967295\n", "0 1000000 65536\n", "0 1000 1\n1 100000 65536\n", ""] {
            assert_eq!(outer_uid(other), None);
        }
    }
}
