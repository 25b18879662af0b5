//! Describes how the binary was invoked. The driver name, the remotes directory (where OpenNebula keeps its host
//! scripts) and the configuration path are derived from the invocation.
//!
//! The caller fills in a [`Context`]. This module does not read environment variables.

use crate::{driver, driver::Driver, log::FailureFormat};
use std::{fs, path::PathBuf};

/// The environment in which a driver script runs.
#[derive(Debug, Clone)]
pub struct Context {
    /// The path through which the script was invoked, or `None` if the command was run manually.
    pub script_path: Option<PathBuf>,
    /// Path of the `stead` binary, which is also run as the console process.
    pub program: PathBuf,
    /// The runtime directory, normally `/run/stead-one`.
    pub run: PathBuf,
    /// The sysfs mount point, normally `/sys`.
    pub sys: PathBuf,
    /// The user who invoked sudo. SSH connections to other hosts are made as this user.
    pub user: Option<String>,
    /// The socket of the SSH agent that OpenNebula forwards for connections to other hosts.
    pub ssh_agent: Option<PathBuf>,
}

impl Context {
    /// Returns the driver that the script belongs to. Defaults to `lxd`.
    pub fn driver(&self) -> Driver {
        self.script_path
            .as_deref()
            .and_then(driver::parse_script_path)
            .map_or(Driver::Lxd, |(_, driver)| driver)
    }
    /// Returns the directory that holds OpenNebula's remote scripts on this host.
    pub fn remotes(&self) -> PathBuf {
        let found =
            self.script_path.as_deref().and_then(driver::parse_script_path).map(|(remotes, _)| remotes);
        found.unwrap_or_else(|| PathBuf::from("/var/tmp/one"))
    }
    /// Returns the path of the driver's configuration file.
    pub fn lxdrc(&self) -> PathBuf {
        self.remotes().join("etc/vmm").join(self.driver().name()).join("lxdrc")
    }
    /// Returns true if OpenNebula calls the `reboot` and `reset` scripts twice. Releases 5.10 to 6.8 do so for a driver
    /// named `lxd`, and an unknown release is assumed to.
    pub fn restarts_twice(&self) -> bool {
        self.driver() == Driver::Lxd
            && self.release().is_none_or(|release| ((5, 10)..=(6, 8)).contains(&release))
    }
    /// Returns true if every user can create a VM from an existing instance. Before 5.12, oned.conf does not restrict the
    /// attribute IMPORT_VM_ID.
    pub fn lets_users_import(&self) -> bool {
        self.release().is_some_and(|release| release < (5, 12))
    }
    /// Returns the format for this release of OpenNebula. An unknown release gets the markers, which all releases show.
    pub fn failure_format(&self) -> FailureFormat {
        match self.release() {
            Some((7.., _)) => FailureFormat::PlainLine,
            Some((6, 2..)) => FailureFormat::LogLine,
            _ => FailureFormat::Markers,
        }
    }
    /// Returns OpenNebula's major and minor version, from `VERSION` in the remotes directory.
    fn release(&self) -> Option<(u32, u32)> {
        let version = fs::read_to_string(self.remotes().join("VERSION")).ok()?;
        let mut numbers = version.trim().split('.').map(|n| n.parse().ok());
        Some((numbers.next()??, numbers.next().flatten().unwrap_or(0)))
    }
}
