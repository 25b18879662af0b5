//! The two names under which the driver is installed, `lxd` and `incus`.

use std::path::{Path, PathBuf};
use stead_incus::Dialect;

/// The driver name under which a script was invoked. It determines which engine's socket is tried first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    /// The scripts in `vmm/lxd`.
    Lxd,
    /// The scripts in `vmm/incus`.
    Incus,
}

impl Driver {
    /// Returns the driver's directory name, which is also the host's HYPERVISOR value.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lxd => "lxd",
            Self::Incus => "incus",
        }
    }
    /// Returns the socket paths to try: first those of the driver's own engine, then those of the other engine.
    pub fn sockets(self) -> impl Iterator<Item = &'static str> {
        let dialects = match self {
            Self::Lxd => [Dialect::Lxd, Dialect::Incus],
            Self::Incus => [Dialect::Incus, Dialect::Lxd],
        };
        dialects.into_iter().flat_map(|d| d.facts().sockets).copied()
    }
}

/// Derives the remotes directory and the driver from a script's path.
///
/// Scripts are at `<remotes>/vmm/<driver>/<script>` and probes are under `<remotes>/im/<driver>-probes.d`. OpenNebula's
/// monitoring client invokes probes through `<remotes>/im/<driver>.d/..`.
pub fn parse_script_path(script: &Path) -> Option<(PathBuf, Driver)> {
    let mut parts: Vec<&std::ffi::OsStr> = Vec::new();
    for part in script {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    let at = parts.iter().rposition(|p| *p == "vmm" || *p == "im").filter(|at| at + 1 < parts.len())?;
    let name = parts[at + 1].to_str()?;
    let driver = match name.strip_suffix("-probes.d").unwrap_or(name) {
        "incus" => Driver::Incus,
        _ => Driver::Lxd,
    };
    Some((parts[..at].iter().collect(), driver))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_is_derived_from_script_path() {
        let found =
            |path: &str| parse_script_path(Path::new(path)).map(|(r, d)| (r.display().to_string(), d.name()));
        assert_eq!(found("/var/tmp/one/vmm/lxd/deploy"), Some(("/var/tmp/one".into(), "lxd")));
        assert_eq!(found("/var/tmp/one/vmm/incus/deploy"), Some(("/var/tmp/one".into(), "incus")));
        assert_eq!(
            found("/var/tmp/one/im/incus-probes.d/vm/status/x.sh"),
            Some(("/var/tmp/one".into(), "incus"))
        );
        for driver in ["incus", "lxd"] {
            let path = format!("/var/tmp/one/im/{driver}.d/../{driver}-probes.d/vm/status/x.sh");
            assert_eq!(found(&path), Some(("/var/tmp/one".into(), driver)));
        }
        assert_eq!(found("deploy"), None);
    }
}
