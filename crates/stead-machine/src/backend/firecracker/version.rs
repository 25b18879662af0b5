//! Detects the installed Firecracker version and lists the version that introduced each feature.

use super::{PROGRAM, error::FirecrackerError};
use crate::{MachineError, host::Probed};
use std::{fmt, str::FromStr, time::Duration};
use stead_os::{Program, chain};

/// The timeout for `firecracker --version`. It normally returns within milliseconds, but can take much longer on an
/// overloaded host.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A Firecracker version as (major, minor). It determines which API fields can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(pub u32, pub u32);

impl Version {
    /// The oldest supported version. It is the first to describe devices through ACPI, which distribution kernels
    /// require.
    pub(super) const OLDEST: Self = Self(1, 8);
    /// The newest version whose API specification Stead was checked against.
    pub(super) const NEWEST: Self = Self(1, 16);
    /// The first version that can restore a snapshot with different taps.
    pub(super) const NETWORK_OVERRIDES: Self = Self(1, 12);
    /// The first version with a PCI bus, which is faster than MMIO and supports more devices.
    pub(super) const PCI: Self = Self(1, 13);
    /// The first version that can pass a NIC's MTU to the guest.
    pub(super) const MTU: Self = Self(1, 16);
    /// The first version that can rate-limit console output.
    pub(super) const CONSOLE_RATE: Self = Self(1, 16);
    /// The first version that can advance the guest's clock when a snapshot is restored.
    pub(super) const CLOCK: Self = Self(1, 16);
    /// The first version that can restore a snapshot with a different vsock socket.
    pub(super) const VSOCK_OVERRIDE: Self = Self(1, 16);
    /// The first version that boots a compressed x86-64 kernel (firecracker-microvm/firecracker#6037).
    pub(super) const BZIMAGE: Self = Self(1, 17);

    /// Returns the version of the `firecracker` binary on `PATH`. Fails if it is not supported.
    pub(super) fn installed() -> Result<Self, MachineError> {
        let version = Self::query()?;
        if version < Self::OLDEST {
            let (found, required) = (version.to_string(), Self::OLDEST.to_string());
            return Err(FirecrackerError::TooOld { found, required }.into());
        }
        Ok(version)
    }

    /// Describes the installed binary for `stead doctor`. Returns `None` if there is none.
    pub(super) fn probe() -> Option<Probed> {
        match Self::query() {
            Ok(version) => Some(version.into()),
            Err(MachineError::Missing(_)) => None,
            Err(e) => Some(Probed { version: String::new(), problems: vec![chain(&e)] }),
        }
    }

    fn query() -> Result<Self, MachineError> {
        let program = stead_os::command::find_preferring_user_path(PROGRAM.name)
            .ok_or(MachineError::Missing(PROGRAM))?;
        let answer = Program::new(program).arg("--version").timeout(TIMEOUT).run();
        let text = answer.map_err(FirecrackerError::VersionQuery)?.text();
        let version = text.split_whitespace().find_map(|word| word.strip_prefix('v')?.parse().ok());
        Ok(version.ok_or(FirecrackerError::UnknownVersion(text))?)
    }
}

impl From<Version> for Probed {
    fn from(version: Version) -> Self {
        let too_old = (version < Version::OLDEST)
            .then(|| format!("version {version} is older than {}", Version::OLDEST));
        Self { version: version.to_string(), problems: too_old.into_iter().collect() }
    }
}

impl FromStr for Version {
    type Err = std::num::ParseIntError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        let mut numbers = s.split(['.', '-']);
        let mut next = || numbers.next().unwrap_or_default().parse();
        Ok(Self(next()?, next()?))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_parse_and_compare() {
        let version = |text: &str| text.parse::<Version>().unwrap();
        assert_eq!(version("1.16.1"), Version(1, 16));
        assert_eq!(version("1.9-dev"), Version(1, 9));
        assert!(version("1.8.0") < version("1.13.2") && "x".parse::<Version>().is_err());
    }
}
