//! Chooses where a user's supervisors run, so that they survive a logout if the host allows it (logind.conf(5)).
//!
//! Without lingering, logind stops the user's manager and all its scopes after the last logout. A process that stays in
//! the login session's scope keeps running unless `KillUserProcesses=` is set, so that scope is then the safer place.

use super::{
    ENTER_TIMEOUT,
    manager::{Manager, own_cgroup},
};
use stead_os::Program;

/// The reason why a user's supervisors will not outlive the user's login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogoutRisk {
    /// The user does not linger, so the scopes stop cleanly after the user's last session ends.
    NoLingering { uid: u32 },
    /// The user's manager is unreachable, so the supervisors stop with the session or service that started them.
    NoUserBus { uid: u32 },
}

/// Where a new supervisor runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    Scope(Option<LogoutRisk>),
    Caller(Option<LogoutRisk>),
}

impl Placement {
    pub fn observe(manager: &Manager) -> Self {
        let Some(uid) = manager.user else { return Self::Scope(None) };
        Self::choose(uid, manager.socket().exists(), || lingers(uid), login_keeps_processes)
    }

    /// The facts that need a call to logind are passed as functions, so that they are collected only if needed.
    fn choose(
        uid: u32,
        has_bus: bool,
        lingers: impl FnOnce() -> bool,
        login_keeps_processes: impl FnOnce() -> bool,
    ) -> Self {
        if has_bus && lingers() {
            Self::Scope(None)
        } else if login_keeps_processes() {
            Self::Caller(None)
        } else if has_bus {
            Self::Scope(Some(LogoutRisk::NoLingering { uid }))
        } else {
            Self::Caller(Some(LogoutRisk::NoUserBus { uid }))
        }
    }

    pub fn uses_scope(self) -> bool {
        matches!(self, Self::Scope(_))
    }

    pub fn risk(self) -> Option<LogoutRisk> {
        let (Self::Scope(risk) | Self::Caller(risk)) = self;
        risk
    }
}

/// Reads properties of a logind object (org.freedesktop.login1(5)). Returns an empty string on failure.
fn properties(path: &str, interface: &str, names: &[&str]) -> String {
    let query = Program::new("busctl")
        .timeout(ENTER_TIMEOUT / 4)
        .args(["--system", "get-property", "org.freedesktop.login1"])
        .args([format!("/org/freedesktop/login1{path}"), format!("org.freedesktop.login1.{interface}")])
        .args(names);
    query.run().map(|output| output.text()).unwrap_or_default()
}

fn lingers(uid: u32) -> bool {
    properties(&format!("/user/_{uid}"), "User", &["Linger"]) == "b true\n"
}

/// Returns whether this process is in a login session whose processes keep running after it ends.
fn login_keeps_processes() -> bool {
    let is_login = |name: &str| name.starts_with("session-") && name.ends_with(".scope");
    own_cgroup().file_name().and_then(|name| name.to_str()).is_some_and(is_login)
        && properties("", "Manager", &["KillUserProcesses", "KillOnlyUsers"]) == "b false\nas 0\n"
}

#[cfg(test)]
mod tests {
    use super::{LogoutRisk::*, Placement::*, *};

    #[test]
    fn placement_survives_a_logout_if_possible() {
        for (has_bus, lingers, login_keeps_processes, expected) in [
            (true, true, true, Scope(None)),
            (true, true, false, Scope(None)),
            (true, false, true, Caller(None)),
            (true, false, false, Scope(Some(NoLingering { uid: 5 }))),
            (false, true, true, Caller(None)),
            (false, true, false, Caller(Some(NoUserBus { uid: 5 }))),
            (false, false, false, Caller(Some(NoUserBus { uid: 5 }))),
        ] {
            assert_eq!(Placement::choose(5, has_bus, || lingers, || login_keeps_processes), expected);
        }
    }
}
