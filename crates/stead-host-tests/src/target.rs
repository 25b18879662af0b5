//! Reaches the host under test: through `tools/reference-host.sh`, or directly.

use crate::quote;
use std::{env, path::PathBuf, process::Command};
use stead_testkit::{
    released::checkout,
    skip::{Skip, skip},
};

/// The directory that `tools/test-hosts.sh` has prepared. It has one subdirectory for each host.
const HOSTS_VARIABLE: &str = "STEAD_TEST_HOSTS";
/// In a direct run, the name of the ordinary user.
const USER_VARIABLE: &str = "STEAD_TEST_USER";

#[derive(Debug)]
pub(crate) enum Target {
    Reference { dir: PathBuf, arch: &'static str },
    Direct { dir: PathBuf, user: String },
}

impl Target {
    pub(crate) fn configured() -> Self {
        match env::var(USER_VARIABLE) {
            Ok(user) => Self::Direct { dir: hosts().join("direct"), user },
            Err(_) => Self::Reference { dir: hosts().join("amd64"), arch: "amd64" },
        }
    }

    pub(crate) fn arm64() -> Self {
        let dir = hosts().join("arm64");
        if !dir.join("disk.qcow2").exists() {
            skip(Skip::Other("needs the arm64 host, for which Rust needs its aarch64 target".into()));
        }
        Self::Reference { dir, arch: "arm64" }
    }

    pub(crate) fn share(&self) -> PathBuf {
        let (Self::Reference { dir, .. } | Self::Direct { dir, .. }) = self;
        dir.join("share")
    }

    /// Returns the host to the state after the installation.
    pub(crate) fn reset(&self) {
        match self {
            Self::Reference { .. } => succeed(self.tool().arg("restore")),
            Self::Direct { .. } => self.remove_everything(),
        }
    }

    /// Stops the host from using the CPU until the next test. A paused reference host can still be inspected.
    pub(crate) fn release(&self) {
        match self {
            // A failure shows at the next reset, and a panic here could hide the test's own.
            Self::Reference { .. } => drop(self.tool().args(["monitor", "stop"]).status()),
            Self::Direct { .. } => self.remove_everything(),
        }
    }

    pub(crate) fn reboot(&self) {
        succeed(self.tool().arg("reboot"));
    }

    /// Returns a command that runs `script` in a new login session.
    pub(crate) fn shell(&self, root: bool, script: &str) -> Command {
        let script = |environment: &str| {
            format!("export {environment}\nmkdir -p ~/stead-host-tests\ncd ~/stead-host-tests\n{script}")
        };
        match self {
            Self::Reference { .. } => {
                let script = script("SHARE=/mnt/share");
                let mut command = self.tool();
                command.arg(if root { "run" } else { "user" });
                command.arg(format!("bash -euo pipefail -c {}", quote(&script)));
                command
            }
            Self::Direct { user, .. } => {
                let script = script(&format!("SHARE={}", quote(&self.share().to_string_lossy())));
                let mut command = Command::new("systemd-run");
                command.args(["--quiet", "--wait", "--pipe", "--collect", "--expand-environment=no"]);
                command.args(["--property", "PAMName=login", "--uid", if root { "root" } else { user }]);
                command.args(["bash", "-euo", "pipefail", "-c", &script]);
                command
            }
        }
    }

    /// `tools/test-hosts.sh` has checked that this machine had no clusters or machines before the run.
    fn remove_everything(&self) {
        for root in [true, false] {
            // A failure shows in the next test, and a panic here could hide the test's own.
            drop(self.shell(root, include_str!("clean.sh")).status());
        }
    }

    fn tool(&self) -> Command {
        let Self::Reference { dir, arch } = self else { panic!("this test must use Host::disposable") };
        let mut command = Command::new(checkout().join("tools/reference-host.sh"));
        command.env("REFERENCE_DIR", dir).env("REFERENCE_ARCH", arch);
        command
    }
}

fn hosts() -> PathBuf {
    let unset = || skip(Skip::Other("needs a prepared host: run `make test-hosts`".into()));
    env::var_os(HOSTS_VARIABLE).map_or_else(unset, PathBuf::from)
}

#[track_caller]
fn succeed(command: &mut Command) {
    assert!(command.status().expect("a command").success(), "{command:?} failed");
}
