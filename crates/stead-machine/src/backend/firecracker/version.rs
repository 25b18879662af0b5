//! Detects the installed Firecracker version and lists the version that introduced each feature.

use super::{PROGRAM, error::FirecrackerError};
use crate::MachineError;
use std::{fmt, str::FromStr, time::Duration};
use stead_os::Program;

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

    /// Returns the version of the `firecracker` binary on `PATH`.
    pub(super) fn installed() -> Result<Self, MachineError> {
        let program = stead_os::command::find_preferring_user_path(PROGRAM.name)
            .ok_or(MachineError::Missing(PROGRAM))?;
        let answer = Program::new(program).arg("--version").timeout(TIMEOUT).run();
        let text = answer.map_err(FirecrackerError::VersionQuery)?.text();
        let version: Self = text
            .split_whitespace()
            .find_map(|word| word.strip_prefix('v')?.parse().ok())
            .ok_or_else(|| FirecrackerError::UnknownVersion(text.clone()))?;
        match version < Self::OLDEST {
            true => Err(FirecrackerError::TooOld {
                found: version.to_string(),
                required: Self::OLDEST.to_string(),
            }
            .into()),
            false => Ok(version),
        }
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
