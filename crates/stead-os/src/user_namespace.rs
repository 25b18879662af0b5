//! Creates user namespaces in child processes, and checks whether this program may do so.
//!
//! Sysctls alone cannot answer that: seccomp filters and AppArmor profiles also restrict user namespaces, and an AppArmor
//! profile can exempt a program from Ubuntu's restriction. The sysctls only explain a failure.

use rustix::{
    fs::{Mode, OFlags, open},
    io::{Errno, retry_on_intr},
    mount::{MountPropagationFlags, mount_change},
    process::{Pid, WaitOptions, getegid, geteuid, waitpid},
    thread::{UnshareFlags, unshare_unsafe},
};
use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

/// The installation prefixes whose `bin/stead` the AppArmor profile attaches to.
const PREFIXES: [&str; 2] = ["/usr", "/usr/local"];
/// The directory of the AppArmor profile, relative to the installation prefix.
const PROFILE: &str = "share/stead/apparmor";
/// Set in the child's exit code if the namespace was created. The other bits hold the error number.
const CREATED: i32 = 0x80;

/// The ID maps of a user namespace in which the current user is root.
#[derive(Debug, Clone)]
pub struct RootMapping {
    uid: String,
    gid: String,
}

impl RootMapping {
    /// Maps this process's effective user and group.
    pub fn current() -> Self {
        Self { uid: format!("0 {} 1", geteuid().as_raw()), gid: format!("0 {} 1", getegid().as_raw()) }
    }

    /// Returns `None` if the process is already root.
    pub fn unless_root() -> Option<Self> {
        (!geteuid().is_root()).then(Self::current)
    }

    /// Moves a single-threaded process into a new user namespace with these maps. Async-signal-safe.
    #[allow(unsafe_code)]
    pub fn enter(&self) -> Result<(), Errno> {
        // SAFETY: `unshare` is unsafe only with `UnshareFlags::FILES`.
        unsafe { unshare_unsafe(UnshareFlags::NEWUSER) }?;
        // The kernel requires setgroups(2) to be disabled before gid_map is written. Otherwise a process could drop a group
        // to get access that is denied to that group (user_namespaces(7)).
        for (path, text) in [
            (c"/proc/self/setgroups", "deny"),
            (c"/proc/self/uid_map", &self.uid),
            (c"/proc/self/gid_map", &self.gid),
        ] {
            rustix::io::write(open(path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?, text.as_bytes())?;
        }
        Ok(())
    }
}

/// The reason that user namespaces cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Restriction {
    #[error("user namespaces are disabled (user.max_user_namespaces is 0)")]
    Disabled,
    #[error("the limit on the number of user namespaces has been reached")]
    LimitReached,
    /// Only Debian's and Ubuntu's kernels and their derivatives have this setting.
    #[error("user namespaces are disabled for ordinary users (kernel.unprivileged_userns_clone is 0)")]
    RootOnly,
    #[error(
        "AppArmor denies capabilities in user namespaces (kernel.apparmor_restrict_unprivileged_userns is 1)"
    )]
    AppArmor {
        /// The directory of the packaged profile that exempts this program, if it is installed.
        profile: Option<PathBuf>,
    },
    #[error("the kernel does not support user namespaces")]
    Unsupported,
    #[error("a security policy forbids creating user namespaces: {0}")]
    CreationDenied(Errno),
    #[error("a user namespace can be created, but mounting in it fails: {0}")]
    MountDenied(Errno),
}

impl Restriction {
    /// Returns advice on how to lift the restriction.
    pub fn fix(&self) -> String {
        let sysctl =
            |setting| format!("run `sudo sysctl {setting}`, and persist the setting in /etc/sysctl.d");
        match self {
            Self::Disabled => sysctl("user.max_user_namespaces=15000"),
            Self::LimitReached => "stop programs that use them, or raise the sysctl user.max_user_namespaces".to_owned(),
            Self::RootOnly => sysctl("kernel.unprivileged_userns_clone=1"),
            Self::AppArmor { profile: Some(profile) } => format!(
                "enable Stead's AppArmor profile with `sudo cp -r {}/. /etc/apparmor.d/ && sudo systemctl reload \
                 apparmor`",
                profile.display()
            ),
            Self::AppArmor { profile: None } => format!(
                "install Stead from a package, which includes an AppArmor profile, or {}",
                sysctl("kernel.apparmor_restrict_unprivileged_userns=0")
            ),
            Self::Unsupported => "boot a kernel built with CONFIG_USER_NS".to_owned(),
            Self::CreationDenied(_) | Self::MountDenied(_) => {
                "run stead outside of the container, chroot or sandbox, or allow user namespaces and mounts in its \
                 seccomp, AppArmor or SELinux policy"
                    .to_owned()
            }
        }
    }
}

/// The step at which the child process failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    Create(Errno),
    Mount(Errno),
}

/// Returns the reason that this program cannot use a user namespace. Returns `None` if it can, or if no child process
/// could be run to find out.
pub fn restriction() -> Option<Restriction> {
    let failure =
        try_in_child().inspect_err(|e| tracing::debug!("cannot test user namespaces: {e}")).ok()??;
    let sysctl = |key: &str| fs::read_to_string(Path::new("/proc/sys").join(key)).ok()?.trim().parse().ok();
    Some(explain(failure, sysctl, installed_profile()))
}

/// Forks without executing another program, because AppArmor decides by executable.
#[allow(unsafe_code)]
fn try_in_child() -> io::Result<Option<Failure>> {
    // SAFETY: the child only makes system calls and then exits, so it uses no lock that another thread might hold.
    let child = match unsafe { libc::fork() } {
        -1 => return Err(io::Error::last_os_error()),
        pid => Pid::from_raw(pid),
    };
    let Some(child) = child else {
        // SAFETY: `unshare` is unsafe only with `UnshareFlags::FILES`.
        let unshare = |flags| unsafe { unshare_unsafe(flags) };
        // Both steps require CAP_SYS_ADMIN in the new user namespace, and affect only the new mount namespace.
        let mount = || {
            unshare(UnshareFlags::NEWNS)?;
            mount_change(c"/", MountPropagationFlags::DOWNSTREAM)
        };
        let number = |e: Errno| e.raw_os_error().min(CREATED - 1);
        let code = match unshare(UnshareFlags::NEWUSER) {
            Ok(()) => mount().map_or_else(|e| CREATED | number(e), |()| 0),
            Err(e) => number(e),
        };
        // SAFETY: `_exit` is async-signal-safe.
        unsafe { libc::_exit(code) }
    };
    let status = retry_on_intr(|| waitpid(Some(child), WaitOptions::empty()))?;
    Ok(match status.and_then(|(_, status)| status.exit_status()) {
        Some(0) => None,
        Some(code) if code & CREATED == 0 => Some(Failure::Create(Errno::from_raw_os_error(code))),
        Some(code) => Some(Failure::Mount(Errno::from_raw_os_error(code & !CREATED))),
        // A seccomp filter can kill the process instead of returning an error.
        None => Some(Failure::Create(Errno::PERM)),
    })
}

fn explain(failure: Failure, sysctl: impl Fn(&str) -> Option<u64>, profile: Option<PathBuf>) -> Restriction {
    match failure {
        Failure::Create(Errno::NOSPC) if sysctl("user/max_user_namespaces") == Some(0) => {
            Restriction::Disabled
        }
        Failure::Create(Errno::NOSPC) => Restriction::LimitReached,
        Failure::Create(Errno::INVAL) => Restriction::Unsupported,
        Failure::Create(Errno::PERM) if sysctl("kernel/unprivileged_userns_clone") == Some(0) => {
            Restriction::RootOnly
        }
        // Ubuntu refuses to create the namespace if its profile `unprivileged_userns` is not loaded.
        Failure::Create(Errno::ACCESS) | Failure::Mount(Errno::PERM | Errno::ACCESS)
            if sysctl("kernel/apparmor_restrict_unprivileged_userns") == Some(1) =>
        {
            Restriction::AppArmor { profile }
        }
        Failure::Create(errno) => Restriction::CreationDenied(errno),
        Failure::Mount(errno) => Restriction::MountDenied(errno),
    }
}

/// Returns the directory of the packaged profile if it would attach to this executable.
fn installed_profile() -> Option<PathBuf> {
    let exe = env::current_exe().ok()?;
    let prefix = PREFIXES.into_iter().map(Path::new).find(|prefix| exe == prefix.join("bin/stead"))?;
    Some(prefix.join(PROFILE)).filter(|profile| profile.exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sysctl_is_blamed_only_for_the_failure_that_it_causes() {
        // All three restrictions are on.
        let strict = |key: &str| Some(u64::from(key.contains("apparmor")));
        let apparmor = Restriction::AppArmor { profile: None };
        for (failure, if_strict, otherwise) in [
            (Failure::Create(Errno::NOSPC), Restriction::Disabled, Restriction::LimitReached),
            (Failure::Create(Errno::PERM), Restriction::RootOnly, Restriction::CreationDenied(Errno::PERM)),
            (Failure::Create(Errno::ACCESS), apparmor.clone(), Restriction::CreationDenied(Errno::ACCESS)),
            (Failure::Create(Errno::INVAL), Restriction::Unsupported, Restriction::Unsupported),
            (Failure::Mount(Errno::PERM), apparmor, Restriction::MountDenied(Errno::PERM)),
        ] {
            assert_eq!(explain(failure, strict, None), if_strict);
            assert_eq!(explain(failure, |_| None, None), otherwise);
        }
    }
}
