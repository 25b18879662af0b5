//! The CPU architectures that Stead supports, and their names in the tools that it uses.

use crate::{ImageName, ParseError, names::NameError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

/// A CPU architecture.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Architecture {
    /// 64-bit x86, also called x86_64.
    Amd64,
    /// 64-bit Arm, also called aarch64.
    Arm64,
}

impl Architecture {
    pub const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

    /// The architecture that this program was compiled for.
    #[cfg(target_arch = "x86_64")]
    pub const HOST: Self = Self::Amd64;
    /// The architecture that this program was compiled for.
    #[cfg(target_arch = "aarch64")]
    pub const HOST: Self = Self::Arm64;

    /// Returns the name that Debian, Go, OCI and image manifests use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns the name that `uname -m`, Rust, QEMU, Incus and LXD use.
    pub const fn machine(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Returns the serial console of a VM, as a device name under `/dev`.
    pub const fn serial_console(self) -> &'static str {
        match self {
            Self::Amd64 => "ttyS0",
            Self::Arm64 => "ttyAMA0",
        }
    }

    /// Returns the reason why a host of this architecture has no hardware virtualisation.
    pub const fn no_virtualisation(self) -> &'static str {
        match self {
            Self::Amd64 => "the CPU supports neither vmx nor svm",
            Self::Arm64 => "the kernel was not started in hypervisor mode (EL2)",
        }
    }

    /// Returns the name under which this host stores the image `name` for this architecture. An image for another
    /// architecture gets a suffix, as in `base-arm64`, so that it never replaces an image that the host can run.
    ///
    /// # Errors
    /// Fails if the suffix makes the name too long.
    pub fn stored_name(self, name: &ImageName) -> Result<ImageName, NameError> {
        let suffix = format!("-{self}");
        if self == Self::HOST || name.as_str().ends_with(&suffix) {
            return Ok(name.clone());
        }
        format!("{name}{suffix}").parse()
    }
}

/// Accepts both [`Architecture::name`] and [`Architecture::machine`].
impl FromStr for Architecture {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|it| [it.name(), it.machine()].contains(&text));
        found.ok_or_else(|| ParseError("expected amd64 or arm64".into()))
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_images_for_another_architecture_get_a_suffix() {
        assert_eq!(std::env::consts::ARCH.parse::<Architecture>().unwrap(), Architecture::HOST);
        let base: ImageName = "base".parse().unwrap();
        assert_eq!(Architecture::HOST.stored_name(&base).unwrap(), base);
        let other = Architecture::ALL.into_iter().find(|it| *it != Architecture::HOST).unwrap();
        let stored = other.stored_name(&base).unwrap();
        assert_eq!(stored.as_str(), format!("base-{other}"));
        assert_eq!(other.stored_name(&stored).unwrap(), stored);
    }
}
