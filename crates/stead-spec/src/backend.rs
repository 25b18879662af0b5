//! The technologies that run a machine, and what each of them supports.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de::Error};
use std::fmt;
use stead_core::text;

/// The technology that runs a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Hash)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// Linux namespaces that share the host's kernel.
    Namespace,
    /// A QEMU virtual machine, using KVM if it is available.
    Qemu,
    /// A Firecracker microVM. Requires KVM.
    Firecracker,
    /// A system container on a remote Incus or LXD cluster that trusts this host.
    Incus,
    /// A physical machine that boots from `stead cluster serve` or from its own disk.
    Metal,
}
impl Backend {
    /// Returns whether machines boot the image's own kernel instead of sharing the host's.
    pub fn has_kernel(self) -> bool {
        match self {
            Self::Namespace | Self::Incus => false,
            Self::Qemu | Self::Firecracker | Self::Metal => true,
        }
    }

    /// Returns whether the backend's rate limits support a one-time burst.
    pub fn supports_bursts(self) -> bool {
        self == Self::Firecracker
    }

    /// Returns whether the backend can serve metadata on a tap device of the host.
    pub fn serves_metadata_on_taps(self) -> bool {
        self == Self::Firecracker
    }

    /// Returns whether machines can mount directories and files of this host.
    pub fn supports_mounts(self) -> bool {
        matches!(self, Self::Namespace | Self::Qemu)
    }

    /// Returns whether this host can remove the carrier of a machine's interface.
    pub fn supports_carrier_loss(self) -> bool {
        matches!(self, Self::Namespace | Self::Qemu)
    }

    /// Returns whether a machine can have another [`NicModel`](crate::NicModel) than virtio.
    pub fn supports_nic_models(self) -> bool {
        self == Self::Qemu
    }

    /// Returns whether this host can make the reads and writes of a machine's disk fail.
    pub fn supports_disk_errors(self) -> bool {
        matches!(self, Self::Namespace | Self::Qemu)
    }

    /// Returns whether a node can make its own disk fail one write, which needs a loop device.
    pub fn supports_failed_writes(self) -> bool {
        self == Self::Namespace
    }

    /// Returns whether machines run on the remote cluster given by `machine.remote`.
    pub fn is_remote(self) -> bool {
        self == Self::Incus
    }

    /// Returns whether machines are hardware, which Stead can neither create nor power on.
    pub fn is_bare_metal(self) -> bool {
        self == Self::Metal
    }
}
impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A backend name, or `auto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema, Default, Hash)]
#[serde(rename_all = "lowercase")]
pub enum BackendChoice {
    /// For a cluster, use the best backend that works on this host. Run `stead doctor` to see which one is
    /// chosen and why.
    #[default]
    Auto,
    /// Use a specific backend.
    #[serde(untagged)]
    Fixed(Backend),
}
impl BackendChoice {
    /// Returns the chosen backend, or the `auto` argument if the choice is automatic.
    pub fn or(self, auto: Backend) -> Backend {
        match self {
            Self::Auto => auto,
            Self::Fixed(backend) => backend,
        }
    }

    /// See [`Backend::is_bare_metal`].
    pub fn is_bare_metal(self) -> bool {
        matches!(self, Self::Fixed(backend) if backend.is_bare_metal())
    }
}
impl From<Backend> for BackendChoice {
    fn from(backend: Backend) -> Self {
        Self::Fixed(backend)
    }
}
impl fmt::Display for BackendChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
/// Implemented manually, because with a derived implementation the error for an invalid name would not list the valid
/// names.
impl<'de> Deserialize<'de> for BackendChoice {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let name = String::deserialize(d)?;
        if name.eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        let named: Result<_, serde::de::value::Error> = text::variant(&name);
        named.map(Self::Fixed).map_err(|e| Error::custom(format_args!("{e}, or `auto`")))
    }
}
